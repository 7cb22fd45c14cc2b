"""The spawner client: concurrent calls, deadlines, lost connections and unclaimed fds."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from discovery.wire.errors import DeadlineExceeded, Internal
from hostd.errors import HostFull, JobExists, JobNotFound, LaunchFailed, SpawnerUnavailable
from hostd.runtime.spawner.client import ProcessStep, Spawner
from hostd.runtime.spawner.messages import ProcessExit, SpawnRequest
from tests.hostd.runtime.isolation import PATH, TIMEOUT_S, read_all, run, running_spawner, wait_for_exit_event

UNUSED_PID = 2**30
"""A PID that does not exist."""

needs_root = pytest.mark.needs_root


@pytest.fixture
async def spawner(tmp_path: Path) -> AsyncIterator[Spawner]:
    async with running_spawner(tmp_path / "run") as spawner:
        yield spawner


def plain_request(job_id: str, *args: str, **fields: object) -> SpawnRequest:
    settings: dict[str, object] = {"env": {"PATH": PATH}} | fields
    return SpawnRequest(id=job_id, args=args, **settings)  # type: ignore[arg-type]


def open_fd_count() -> int:
    return len(os.listdir("/proc/self/fd"))


class FakeSpawner:
    """The server end of a client's socket, driven by the test."""

    def __init__(self) -> None:
        client_socket, self.server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        self.server_socket.setblocking(False)
        self.client = Spawner(client_socket)

    async def receive(self) -> dict[str, object]:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(TIMEOUT_S):
            size_bytes = int.from_bytes(await loop.sock_recv(self.server_socket, 4), "big")
            body = await loop.sock_recv(self.server_socket, size_bytes)
        decoded: dict[str, object] = msgspec.json.decode(body)
        return decoded

    def send(self, message: dict[str, object], fds: list[int] | None = None) -> None:
        body = msgspec.json.encode(message)
        socket.send_fds(self.server_socket, [len(body).to_bytes(4, "big") + body], fds or [])

    async def close(self) -> None:
        await self.client.close()
        self.server_socket.close()


@pytest.fixture
async def fake_spawner() -> AsyncIterator[FakeSpawner]:
    fake_spawner = FakeSpawner()
    yield fake_spawner
    await fake_spawner.close()


async def test_late_reply_raises_deadline_exceeded(fake_spawner: FakeSpawner) -> None:
    with pytest.raises(DeadlineExceeded, match=r"spawn within 0.05 s"):
        await fake_spawner.client.spawn(plain_request("job", "true"), timeout_s=0.05)


async def test_unclaimed_fds_are_closed(fake_spawner: FakeSpawner) -> None:
    with pytest.raises(DeadlineExceeded):
        await fake_spawner.client.spawn(plain_request("late", "true"), timeout_s=0.05)
    request = await fake_spawner.receive()
    fd_count_before = open_fd_count()
    read_fd, write_fd = os.pipe()
    fake_spawner.send({"n": request["n"], "pid": UNUSED_PID, "streams": ["stdout"], "fds": 1}, [read_fd])
    os.close(read_fd)
    os.close(write_fd)
    async with asyncio.TaskGroup() as group:  # A later call still gets its own reply and fds.
        take_task = group.create_task(fake_spawner.client.take("other"))
        request = await fake_spawner.receive()
        read_fd, write_fd = os.pipe()
        fake_spawner.send({"n": request["n"], "pid": UNUSED_PID, "streams": ["stderr"], "fds": 1}, [write_fd])
        os.close(write_fd)
    fds = take_task.result()
    assert fds.pid == UNUSED_PID
    os.write(fds.stderr_fd, b"x")
    assert os.read(read_fd, 1) == b"x"
    os.close(read_fd)
    fds.close()
    assert open_fd_count() == fd_count_before


async def test_a_cancelled_call_leaks_nothing(fake_spawner: FakeSpawner) -> None:
    fd_count_before = open_fd_count()
    task: asyncio.Task[object]
    async with asyncio.TaskGroup() as group:
        task = group.create_task(fake_spawner.client.take("job"))
        request = await fake_spawner.receive()
        read_fd, write_fd = os.pipe()
        fake_spawner.send({"n": request["n"], "pid": UNUSED_PID, "streams": ["stdout"], "fds": 1}, [read_fd])
        os.close(read_fd)
        os.close(write_fd)
        asyncio.get_running_loop().call_soon(task.cancel)
    assert task.cancelled() or task.done()
    if not task.cancelled():
        task.result().close()
    assert open_fd_count() == fd_count_before


async def test_fragmented_and_reordered_replies_reach_their_callers(fake_spawner: FakeSpawner) -> None:
    async with asyncio.TaskGroup() as group:
        first = group.create_task(fake_spawner.client.kill("a"))
        first_request = await fake_spawner.receive()
        second = group.create_task(fake_spawner.client.kill("b"))
        second_request = await fake_spawner.receive()
        body = b""
        for request in (second_request, first_request):
            text = msgspec.json.encode({"n": request["n"], "id": request["id"], "pid": 1, "status": 0, "ended_at": 1.5})
            body += len(text).to_bytes(4, "big") + text
        for index in range(len(body)):
            fake_spawner.server_socket.send(body[index : index + 1])
            await asyncio.sleep(0)
    assert (first.result().id, second.result().id) == ("a", "b")


async def test_lost_connection_fails_all_calls_and_watches(fake_spawner: FakeSpawner) -> None:
    async def watch() -> None:
        async for _ in fake_spawner.client.exits():
            pass

    async with asyncio.TaskGroup() as group:
        call = group.create_task(asyncio.wait_for(_raised_error_name(fake_spawner.client.listing()), TIMEOUT_S))
        watcher = group.create_task(asyncio.wait_for(_raised_error_name(watch()), TIMEOUT_S))
        await fake_spawner.receive()
        await fake_spawner.receive()
        fake_spawner.server_socket.close()
    assert call.result() == watcher.result() == "SpawnerUnavailable"
    assert not fake_spawner.client.is_connected
    assert await _raised_error_name(fake_spawner.client.ack("x")) == "SpawnerUnavailable"


async def _raised_error_name(call: object) -> str:
    try:
        await call  # type: ignore[misc]
    except SpawnerUnavailable as error:
        return type(error).__name__
    return "no error"


async def test_error_replies_become_exceptions(fake_spawner: FakeSpawner) -> None:
    cases: list[tuple[dict[str, object], type[Exception]]] = [
        ({"code": "not_found", "message": "m"}, JobNotFound),
        ({"code": "exists", "message": "m"}, JobExists),
        ({"code": "step", "message": "m", "step": "exec", "errno": 2}, LaunchFailed),
        ({"code": "kernel", "message": "m", "errno": 12, "syscall": "clone3"}, LaunchFailed),
        ({"code": "kernel", "message": "m", "errno": 24, "syscall": "clone3"}, HostFull),
        ({"code": "unknown", "message": "m"}, Internal),
    ]
    for error, expected in cases:
        call = asyncio.ensure_future(fake_spawner.client.take("x"))
        request = await fake_spawner.receive()
        fake_spawner.send({"n": request["n"], "error": error})
        with pytest.raises(expected):
            await asyncio.wait_for(call, TIMEOUT_S)


async def test_open_fails_without_spawner_if_start_is_disabled(tmp_path: Path) -> None:
    with pytest.raises(SpawnerUnavailable):
        await Spawner.open(tmp_path, may_start=False)


@needs_root
async def test_spawner_start_failure_reports_reason(tmp_path: Path) -> None:
    (tmp_path / "spawner.log").mkdir()
    with pytest.raises(SpawnerUnavailable, match=r"did not start[\s\S]*spawner\.log"):
        await Spawner.open(tmp_path)


@needs_root
async def test_protocol_mismatch_is_rejected_if_start_is_disabled(
    spawner: Spawner, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("hostd.runtime.spawner.client.PROTOCOL_VERSION", 99)
    with pytest.raises(SpawnerUnavailable, match=r"uses protocol \d+, but this hostd needs protocol 99"):
        await Spawner.open(tmp_path / "run", may_start=False)


@needs_root
async def test_spawner_is_detached_from_client(spawner: Spawner) -> None:
    stat = Path(f"/proc/{spawner.pid}/stat").read_text().rsplit(")", 1)[1].split()
    parent, session = int(stat[1]), int(stat[3])
    assert parent != os.getpid()
    assert session == spawner.pid
    assert Path(f"/proc/{spawner.pid}/cwd").readlink() == Path("/")


@needs_root
async def test_concurrent_calls_get_their_own_replies(spawner: Spawner) -> None:
    async def run_job(number: int) -> None:
        fds = await spawner.spawn(plain_request(f"job{number}", "sh", "-c", f"echo {number}; exit {number}"))
        assert await read_all(fds.stdout_fd) == f"{number}\n"
        os.close(fds.stderr_fd)
        assert (await wait_for_exit_event(spawner, f"job{number}")).status == number
        await spawner.ack(f"job{number}")

    async with asyncio.TaskGroup() as group:
        for number in range(20):
            group.create_task(run_job(number))
    assert (await spawner.listing()).children == ()


@needs_root
async def test_large_request_is_delivered(spawner: Spawner) -> None:
    env = {"PATH": PATH} | {f"V{number}": "x" * 100_000 for number in range(15)}
    status, out, _ = await run(spawner, plain_request("big", "sh", "-c", "echo ${#V14}", env=env))
    assert (status, out) == (0, "100000\n")


@needs_root
async def test_exits_are_reported_once_per_watcher_until_acked(spawner: Spawner) -> None:
    async def collect_exit_ids(count: int) -> list[str]:
        exits: list[ProcessExit] = []
        async for exited in spawner.exits():
            exits.append(exited)
            if len(exits) == count:
                break
        return sorted(exited.id for exited in exits)

    for name in ("a", "b"):
        (await spawner.spawn(plain_request(name, "true"))).close()
        await wait_for_exit_event(spawner, name)
    assert await asyncio.wait_for(collect_exit_ids(2), TIMEOUT_S) == ["a", "b"]
    await spawner.ack("a")
    async with asyncio.TaskGroup() as group:
        watchers = [group.create_task(asyncio.wait_for(collect_exit_ids(2), TIMEOUT_S)) for _ in range(3)]
        (await spawner.spawn(plain_request("c", "sleep", "0.1"))).close()
    assert [watcher.result() for watcher in watchers] == [["b", "c"]] * 3


@needs_root
async def test_id_is_reserved_until_acked(spawner: Spawner) -> None:
    (await spawner.spawn(plain_request("job", "true"))).close()
    await wait_for_exit_event(spawner, "job")
    with pytest.raises(JobExists):
        await spawner.spawn(plain_request("job", "true"))
    await spawner.ack("job")
    await spawner.ack("job")
    assert (await run(spawner, plain_request("job", "true")))[0] == 0
    with pytest.raises(JobNotFound):
        await spawner.take("job")


@needs_root
async def test_stalled_client_does_not_block_others(spawner: Spawner, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as stalled_socket:
        stalled_socket.connect(str(tmp_path / "run" / "spawner.sock"))
        body = b'{"n":1,"op":"list"}'
        stalled_socket.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                stalled_socket.send((len(body).to_bytes(4, "big") + body) * 1000)
        assert (await run(spawner, plain_request("job", "echo", "fine")))[1] == "fine\n"


@needs_root
async def test_undo_is_idempotent_and_succeeds_without_apply(spawner: Spawner) -> None:
    step = ProcessStep(spawner)
    await step.undo("never")
    await step.discard("never")
    fds = await step.apply(plain_request("job", "sleep", "60"))
    await step.undo("job")
    await step.undo("job")
    assert [child.status for child in (await spawner.listing()).children] == [137]
    await step.discard("job")
    assert (await spawner.listing()).children == ()
    fds.close()


@needs_root
async def test_reported_exit_is_remembered_until_acked(spawner: Spawner) -> None:
    (await spawner.spawn(plain_request("job", "true"))).close()
    assert (await wait_for_exit_event(spawner, "job")).status == 0
    (await spawner.spawn(plain_request("other", "sleep", "60"))).close()
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(spawner.exits()) as exits:  # type: ignore[type-var]
        await spawner.kill("other")
        async for exited in exits:
            if exited.id == "other":
                break
    step = ProcessStep(spawner)
    await step.undo("other")
    await spawner.ack("other")
    assert not spawner.has_reported_exit("other")
    replacement = await spawner.spawn(plain_request("other", "sleep", "60"))
    assert not spawner.has_reported_exit("other")
    await step.discard("other")  # A new process with the same ID must be killed, not mistaken for the old one.
    assert [child.id for child in (await spawner.listing()).children] == ["job"]
    replacement.close()
