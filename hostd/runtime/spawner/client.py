"""Speak with the spawner: start it when none answers, have it run processes, hear when they end.

The spawner (`hostd/runtime/spawner/daemon.py`, where the protocol is drawn) is the parent of every job and
outlives hostd. `Spawner` is its asyncio client and `ProcessStep` the last step of a launch. Called
by `launch`, `network` (for namespaces) and the daemon (for its own plain processes).

Jobs outlive the spawner: when it dies, `exits` says so, and `reopen` starts another and tells it of every
process that lives. Calls that may be made twice wait for that, the others (`spawn`, `create_netns`) fail.

Refuses to guess: an answer that does not come in time is `DeadlineExceeded`, a spawner that went
away is `SpawnerUnavailable`, a child that failed before its program ran is `LaunchFailed` with the
step, the errno and the target; how a process ended that nobody could see is `None`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from discovery.wire import clock
from discovery.wire.errors import Conflict, DeadlineExceeded, Internal, Invalid, ServiceError
from hostd.errors import JobExists, JobNotFound, LaunchFailed, SpawnerUnavailable
from hostd.runtime.spawner import adoption
from hostd.runtime.spawner.adoption import Living
from hostd.runtime.spawner.connect import START_S, connect_to, reach
from hostd.runtime.spawner.connection import PROTOCOL, Connection, close_fds
from hostd.runtime.spawner.messages import Belongings, Child, ExecRequest, Exited, Listing, Netns, Spawned, SpawnRequest

_OUTLIVED_SINCE = 2
"""Jobs of a spawner with an older protocol die with it."""


class _Held(NamedTuple):
    """A process that we have started or taken: held fast if it lives, and the job that it is an extra process of."""

    living: Living | None
    job_id: str = ""


_HINTS = {
    "working_dir": "name a directory inside the job; links such as /proc/self/fd/7 are not followed",
    "mount_setattr": "jobs have their own users, so `state_dir` and what they mount has to be on ext4, xfs or btrfs",
}
"""By the step that failed, or the system call."""
_ONCE = frozenset({"spawn", "exec", "create_netns", "quit"})
"""What must not be asked of a second spawner when the first may have done it."""


class Spawner:
    """The asyncio client of one spawner. Any number of calls may be under way at once."""

    def __init__(self, connection: socket.socket) -> None:
        """Take a connected socket; `open` is the usual way."""
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._calls: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._held: dict[str, _Held] = {}
        self._watchers: set[asyncio.Queue[Exited | None]] = set()
        self._ended: set[str] = set()
        self._is_closed = False
        self.pid = 0
        """The spawner's own process id."""
        self._start_again: Callable[[], Awaitable[socket.socket]] | None = None
        self._run_dir: Path | None = None
        self._is_back = asyncio.Event()
        self._is_back.set()
        self.has_keeper = False
        """Somebody calls `reopen` when the spawner has died, so what can wait for that does."""
        self._attach(connection)

    @classmethod
    async def open(
        cls, run_dir: Path, *, may_start: bool = True, is_outdated: Callable[[int], bool] = lambda _: False
    ) -> Spawner:
        """Connect to the spawner of `run_dir`, starting one if none answers and `may_start`.

        One of another version hands everything over to a new one of ours, and is ended. Raises `SpawnerUnavailable`:
        none answers and none could be started; the message says why. A spawner is also replaced if `is_outdated(pid)`.
        """

        async def connect() -> socket.socket:
            return await reach(run_dir) if may_start else connect_to(run_dir)

        self = cls(await connect())
        self._run_dir, self._start_again = run_dir, connect
        try:
            protocol = await self._greet()
            if may_start and (protocol != PROTOCOL or is_outdated(self.pid)) and protocol >= _OUTLIVED_SINCE:
                await self._replace()
                protocol = await self._greet()
            if protocol != PROTOCOL:
                raise SpawnerUnavailable(
                    f"the spawner {self.pid} speaks protocol {protocol}, we speak {PROTOCOL}",
                    hint="it is of another version: stop the node's jobs and start it again (hostd down; hostd up)",
                )
        except BaseException:
            await self.close()
            raise
        return self

    async def _greet(self) -> int:
        """Say hello and return the protocol; a spawner that is just dying may have let us in."""
        for is_last in (False, False, True):
            try:
                hello = await self._exchange("hello", timeout_s=START_S, is_urgent=True, protocol=PROTOCOL)
            except SpawnerUnavailable:
                if is_last or self._start_again is None:
                    raise
                self._attach(await self._start_again())
            else:
                break
        self.pid = hello["pid"]
        return int(hello["protocol"])

    async def _replace(self) -> None:
        """End a spawner of another version and have a new one go on with all that it held."""
        assert self._start_again is not None
        assert self._run_dir is not None
        children = [child for child in (await self.listing()).children if child.state in ("running", "exited")]
        with contextlib.ExitStack() as stack:
            held = []
            for child in children:
                fds = await self.take(child.id)
                stack.callback(fds.close)
                held.append((child, fds))
            os.kill(self.pid, signal.SIGKILL)
            self._disconnect()
            adoption.kill_stragglers(self._run_dir)
            self._attach(await self._start_again())
            await self._greet()
            for child, fds in held:
                await self._adopt_child(child, fds)

    async def reopen(self, belongings_of: Callable[[str], Belongings | None]) -> None:
        """Go on with a new spawner after ours has died, and tell it of all that lives; then calls that wait go on.

        A process whose belongings are `None` is left out. Raises `SpawnerUnavailable`: none could be started; may be
        called again.
        """
        assert self._start_again is not None
        self._attach(await self._start_again())
        try:
            if (protocol := await self._greet()) != PROTOCOL:
                raise SpawnerUnavailable(f"a spawner of protocol {protocol} has come in between")
            known = {child.id for child in (await self.listing(is_urgent=True)).children}
            for job_id in [job_id for job_id in self._held if job_id not in known and job_id not in self._ended]:
                if (belongings := belongings_of(job_id)) is None:
                    self._let_go(job_id)
                else:
                    await self._adopt_held(job_id, belongings)
        except BaseException:
            self._disconnect()
            raise
        self._is_back.set()

    async def _adopt_held(self, job_id: str, belongings: Belongings) -> None:
        living, extra_of = self._held[job_id]
        child = Child(
            id=job_id,
            pid=0 if living is None else living.pid,
            state="exited" if living is None else "running",
            job_id=extra_of,
            netns=belongings.netns,
            uid_base=belongings.uid_base,
            started_at=belongings.started_at,
            ended_at=clock.now_s() if living is None else 0,
        )
        await self._tell(child, belongings.streams if living is None else {"pidfd": living.pidfd, **belongings.streams})

    async def _tell(self, child: Child, fds: Mapping[str, int]) -> None:
        """Tell the spawner of a process that it did not start; one that lives comes with a pidfd."""
        told = msgspec.structs.asdict(child) | {"streams": tuple(fds)}
        await self._exchange("adopt", fds=list(fds.values()), is_urgent=True, process=told)

    async def adopt(self, living: Living | None, job_id: str, belongings: Belongings) -> None:
        """Tell the spawner of a process that another one started; `living` is ours from here on, without it has ended.

        Raises `JobExists`: it holds one of that id.
        """
        await self._is_back.wait()
        self._let_go(job_id)
        self._held[job_id] = _Held(living)
        await self._adopt_held(job_id, belongings)

    async def _adopt_child(self, child: Child, fds: Spawned) -> None:
        """Tell the spawner what another one knew."""
        if child.state == "exited":
            await self._tell(child, fds.by_name())
        else:
            self._held[child.id] = _Held(adoption.hold(child.pid), child.job_id)
            await self._adopt_held(child.id, Belongings(child.netns, child.uid_base, child.started_at, fds.by_name()))

    @property
    def is_connected(self) -> bool:
        """Whether the spawner is still there."""
        return self._connection.is_open

    async def close(self) -> None:
        """Leave the spawner alone with its jobs; calls under way raise `SpawnerUnavailable`."""
        self._is_closed = True
        self._disconnect()
        self._is_back.set()
        for job_id in list(self._held):
            self._let_go(job_id)

    async def create_netns(self, name: str, uid_base: int = 0) -> Netns:
        """Make a network namespace that lives until `drop_netns`.

        The user namespace of `uid_base` owns it, so its root can change it (0 = the host's). Raises `JobExists`: the
        spawner holds one of that name already.
        """
        answer = await self._exchange("create_netns", name=name, uid_base=uid_base)
        return Netns(*answer["fds"])

    async def drop_netns(self, name: str) -> None:
        """Forget a namespace; the kernel frees it once no process is inside. An unknown name is fine."""
        await self._exchange("drop_netns", name=name)

    async def spawn(self, request: SpawnRequest, pipes: Sequence[int] = (), *, timeout_s: float = 30.0) -> Spawned:
        """Run a process; returns once its program is running (or, with `waits`, about to).

        `pipes` are the read ends of its stdout and stderr, and stay the caller's; without them the spawner makes some.
        Raises `LaunchFailed`, whose `detail` has `step`, `errno` and `target`; then nothing is left to `ack`. Raises
        `JobExists` if the spawner has a process of that id, also an ended one that nobody has acked.
        """
        answer = await self._exchange("spawn", timeout_s=timeout_s, fds=pipes, request=request)
        return self._held_fast(request.id, answer)

    async def exec(self, request: ExecRequest) -> Spawned:
        """Run a process inside a living job; its end is told like any other's, and wants its `ack`.

        Raises `JobNotFound` (the spawner holds no process `job_id`), `Conflict` (the job has ended, or its own program
        does not run yet), `LaunchFailed` (as `spawn`) or `JobExists` (as `spawn`).
        """
        answer = await self._exchange("exec", request=request)
        return self._held_fast(request.id, answer, request.job_id)

    async def start(self, job_id: str) -> None:
        """Release a process that waits; returns once its program is running. A running one is fine.

        Raises `JobNotFound` (the spawner holds none of that id) or `LaunchFailed` (its program could not be executed;
        it ends with status 127, as `exits` tells).
        """
        await self._exchange("start", id=job_id)

    async def signal(self, job_id: str, number: int) -> None:
        """Send a signal to the process alone (a job's init passes it on to the program). An ended one is fine.

        Raises `JobNotFound`: the spawner holds none of that id.
        """
        await self._exchange("signal", id=job_id, number=number)

    async def kill(self, job_id: str, *, timeout_s: float = 30.0) -> Exited:
        """SIGKILL the process (with a pid namespace: everything in it) and return when it is dead.

        Raises `JobNotFound`: the spawner holds none of that id.
        """
        return msgspec.convert(await self._exchange("kill", timeout_s=timeout_s, id=job_id), Exited)

    async def close_stdin(self, job_id: str) -> None:
        """Drop the spawner's own copy of the write end, so that closing yours ends the job's stdin. Unknown is fine."""
        await self._exchange("close_stdin", id=job_id)

    async def take(self, job_id: str) -> Spawned:
        """Return fresh fds of a process that the spawner holds, living or ended. Raises `JobNotFound`."""
        return self._held_fast(job_id, await self._exchange("take", id=job_id))

    def _held_fast(self, job_id: str, answer: dict[str, Any], extra_of: str = "") -> Spawned:
        """Hold a process by a pidfd of our own: with it the kernel tells how it ended, whoever its parent is then."""
        streams = {f"{name}_fd": fd for name, fd in zip(answer["streams"], answer["fds"], strict=True)}
        spawned = Spawned(answer["pid"], **streams)
        if job_id not in self._held:
            self._held[job_id] = _Held(adoption.hold(spawned.pid), extra_of)
        return spawned

    def _let_go(self, job_id: str) -> None:
        held = self._held.pop(job_id, None)
        if held is not None and held.living is not None:
            os.close(held.living.pidfd)

    def is_alive(self, job_id: str) -> bool:
        """Tell whether a process lives that this client has started or taken, without asking the spawner."""
        held = self._held.get(job_id)
        return held is not None and held.living is not None and not held.living.is_over

    def has_ended(self, job_id: str) -> bool:
        """Tell whether the spawner has said that this process ended, and still holds it (False: it may have)."""
        return job_id in self._ended

    async def ack(self, job_id: str) -> None:
        """Forget an ended process: its status and output are safe with you. An unknown id is fine.

        Raises `Conflict`: it has not ended.
        """
        self._ended.discard(job_id)  # first: from here on the id may belong to another process
        self._let_go(job_id)
        await self._exchange("ack", id=job_id)

    async def fence(self, job_ids: Sequence[str], after_s: float) -> None:
        """Have these processes killed `after_s` from now, whatever becomes of us, unless this is asked again."""
        await self._exchange("fence", timeout_s=1.0, ids=job_ids, after_s=after_s)

    async def listing(self, *, is_urgent: bool = False) -> Listing:
        """Return all that the spawner holds."""
        return msgspec.convert(await self._exchange("list", is_urgent=is_urgent), Listing)

    async def exits(self) -> AsyncIterator[Exited]:
        """Yield every end of a process: first those that nobody has acked yet, then each as it happens, once.

        Raises `SpawnerUnavailable`: the connection is gone (the iterator never ends otherwise).
        """
        queue: asyncio.Queue[Exited | None] = asyncio.Queue()
        self._watchers.add(queue)
        try:
            answer = await self._exchange("watch", is_urgent=True)  # who asks is who calls `reopen`
            early = msgspec.convert(answer["exits"], tuple[Exited, ...])
            seen = {(exited.id, exited.pid) for exited in early}
            self._ended |= {exited.id for exited in early}
            for exited in early:
                yield exited
            while (next_one := await queue.get()) is not None:
                if (next_one.id, next_one.pid) not in seen:  # a second watcher hears events before its own answer
                    yield next_one
        finally:
            self._watchers.discard(queue)
        raise SpawnerUnavailable("the spawner is gone")

    async def quit(self, *, kill_all: bool = False) -> None:
        """End the spawner, after SIGKILL to all its processes if `kill_all`. Raises `Conflict`."""
        await self._exchange("quit", kill_all=kill_all)
        await self.close()

    async def _exchange(
        self, op: str, *, timeout_s: float = 30.0, fds: Sequence[int] = (), is_urgent: bool = False, **fields: Any
    ) -> dict[str, Any]:
        """Send one request and wait for its answer, whose fds are the caller's; `fds` go with it and stay ours."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    if not is_urgent:
                        await self._is_back.wait()
                    try:
                        return await self._ask(op, fds, fields)
                    except SpawnerUnavailable:
                        if op in _ONCE or is_urgent or self._is_closed or not self.has_keeper:
                            raise
        except TimeoutError:
            raise DeadlineExceeded(f"the spawner did not answer {op} within {timeout_s:g} s") from None

    async def _ask(self, op: str, fds: Sequence[int], fields: dict[str, Any]) -> dict[str, Any]:
        if not self._connection.is_open:
            raise SpawnerUnavailable("the spawner is gone")
        number = next(self._numbers)
        future: asyncio.Future[dict[str, Any]] = self._loop.create_future()
        self._calls[number] = future
        self._connection.send({"n": number, "op": op, **fields}, list(fds))
        if self._connection.has_backlog:
            self._loop.add_writer(self._connection.sock.fileno(), self._on_writable)
        self._look()
        try:
            return await future
        except BaseException:
            if future.done() and not future.cancelled() and future.exception() is None:
                close_fds(future.result()["fds"])  # the answer came, and nobody takes it
            raise
        finally:
            self._calls.pop(number, None)

    def _on_writable(self) -> None:
        self._connection.flush()
        if not self._connection.has_backlog:
            self._loop.remove_writer(self._connection.sock.fileno())
        self._look()

    def _on_readable(self) -> None:
        for message in self._connection.messages():
            self._on_message(message)
        self._look()

    def _look(self) -> None:
        """Take note if the spawner is gone."""
        if not self._connection.is_open:
            self._disconnect()

    def _on_message(self, message: dict[str, Any]) -> None:
        if message.get("event") == "exited":
            exited = msgspec.convert(message, Exited)
            self._ended.add(exited.id)
            for queue in self._watchers:
                queue.put_nowait(exited)
            return
        future = self._calls.get(message.get("n") or 0)
        if future is None or future.done():  # nobody waits for it any more
            close_fds(message["fds"])
        elif "error" in message:
            future.set_exception(_refusal(message["error"]))
        else:
            future.set_result(message)

    def _attach(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self._connection = Connection(connection, msgspec.json.encode)
        self._loop.add_reader(connection.fileno(), self._on_readable)

    def _disconnect(self) -> None:
        if self._connection.sock.fileno() < 0:
            return
        if self.has_keeper and not self._is_closed:
            self._is_back.clear()
            if self._run_dir is not None:  # before anyone acts on it: what is alive after this is a program
                adoption.kill_stragglers(self._run_dir)
        self._loop.remove_reader(self._connection.sock.fileno())
        self._loop.remove_writer(self._connection.sock.fileno())
        self._connection.close()
        for future in self._calls.values():
            if not future.done():
                future.set_exception(SpawnerUnavailable("the spawner is gone"))
        for queue in self._watchers:
            queue.put_nowait(None)


class ProcessStep:
    """The last step of a launch: have the spawner run it; undone by killing it."""

    def __init__(self, spawner: Spawner) -> None:
        self.spawner = spawner

    async def apply(self, request: SpawnRequest, pipes: Sequence[int] = ()) -> Spawned:
        """Run it; see `Spawner.spawn`."""
        return await self.spawner.spawn(request, pipes)

    async def adopt(self, job_id: str, living: Living | None, belongings: Belongings) -> Spawned:
        """Go on with one that another spawner ran, and that has ended if not `living`, which is ours from here on."""
        await self.spawner.adopt(living, job_id, belongings)
        return await self.spawner.take(job_id)

    async def undo(self, job_id: str) -> None:
        """Kill what lives of it; may be called twice, or without `apply`.

        How it ended stays with the spawner until `Spawner.ack`, for the record has to be written first.
        """
        if self.spawner.has_ended(job_id):  # the usual way: no need to ask
            return
        with contextlib.suppress(JobNotFound):
            await self.spawner.kill(job_id)

    async def discard(self, job_id: str) -> None:
        """Undo, and forget how it ended: nobody was told that it ran."""
        await self.undo(job_id)
        await self.spawner.ack(job_id)


def _refusal(error: dict[str, Any]) -> ServiceError:
    """Turn the spawner's error into ours."""
    code, message = error.pop("code", ""), error.pop("message", "")
    if code == "step":
        hint = _HINTS.get(error.get("step", "")) or _HINTS.get(error.get("syscall", ""), "")
        if error.get("step") in ("exec", "working_dir"):  # as shells say it
            is_missing = error["step"] == "exec" and error.get("errno") == errno.ENOENT
            error["exit_code"] = 127 if is_missing else 126
        return LaunchFailed(message, hint=hint, **error)
    if code == "kernel":
        return LaunchFailed(f"the spawner: {message}", step="spawner", **error)
    families = {"not_found": JobNotFound, "exists": JobExists, "conflict": Conflict, "invalid": Invalid}
    return families.get(code, Internal)(message, **error)
