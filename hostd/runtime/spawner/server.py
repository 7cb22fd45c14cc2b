"""The spawner's event loop, which serves requests, starts processes and collects their exit statuses.

`hostd.runtime.spawner.daemon` describes the protocol. This module must not import third-party packages.
"""

from __future__ import annotations

import array
import contextlib
import gc
import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable
from typing import Any

from hostd.runtime.spawner import child as children
from hostd.runtime.spawner import exit_status
from hostd.runtime.spawner.children import USER_IDS, Asker, Process, make_netns_of, make_streams, make_userns, now_s
from hostd.runtime.spawner.connection import PROTOCOL, Connection, close_fds
from hostd.runtime.spawner.syscall_program import Table
from hostd.runtime.spawner.zygote import Seed
from netns import syscalls
from netns.errors import KernelError

COLLECT_EVERY = 512
FENCE_MAX_S = 3600
_INSIDE: dict[str, Any] = {
    "hostname": "",
    "netns": "",
    "namespaces": [],
    "mounts": None,
    "root": "",
    "uid_base": 0,
    "has_init": False,
    "log_path": "",
    "note_path": "",
    "waits": False,
}
"""Values for the spawn fields that an exec request omits."""


_KINDS: dict[str, type | tuple[type, ...]] = {
    **dict.fromkeys(("id", "job_id", "working_dir", "hostname", "netns", "root"), str),
    **dict.fromkeys(("seccomp_path", "log_path", "note_path"), str),
    **dict.fromkeys(("uid", "gid", "uid_base", "rows", "columns"), int),
    **dict.fromkeys(("args", "namespaces", "cgroup_procs", "groups"), (list, tuple)),
    **dict.fromkeys(("env", "rlimits"), dict),
    **dict.fromkeys(("has_no_new_privs", "has_init", "has_tty", "has_stdin", "waits"), bool),
    **dict.fromkeys(("mounts", "capabilities"), (list, type(None))),
}


class Refusal(Exception):
    """A request failed. `body` is the error to reply with."""

    def __init__(self, code: str, message: str, **detail: Any) -> None:
        super().__init__(message)
        self.body = {"code": code, "message": message, **detail}


class Parent:
    """The event loop and its state: processes by ID, namespaces by name, and handlers by fd."""

    def __init__(self, run_dir: str, listener: socket.socket, seed: Seed) -> None:
        self._seed = seed
        self._root_dir = os.path.join(run_dir, "root")
        os.makedirs(self._root_dir, mode=0o700, exist_ok=True)
        self._listener = listener
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[int], None]] = {}
        self._connections: set[Connection] = set()
        self._processes: dict[str, Process] = {}
        self._netns: dict[str, int] = {}
        self._programs: dict[str, bytes] = {"": b""}
        self._userns: dict[int, int] = {}
        self._own_netns = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        self._bounding_set = syscalls.capability_bounding_set()
        self._known_capabilities = syscalls.supported_capabilities()
        self._has_lowered_oom_score = _lower_oom_score()
        self._fenced: list[str] = []
        self._fence_at = 0.0
        self._quitter: Asker | None = None
        self._is_done = False
        self._served = 0
        self._ops: dict[str, Callable[[dict[str, Any], Asker], None]] = {
            "hello": self._hello,
            "create_netns": self._create_netns,
            "drop_netns": self._drop_netns,
            "spawn": self._spawn,
            "exec": self._exec,
            "start": self._start,
            "signal": self._signal,
            "kill": self._kill,
            "close_stdin": self._close_stdin,
            "take": self._take,
            "adopt": self._adopt,
            "ack": self._ack,
            "fence": self._fence,
            "list": self._list,
            "watch": self._watch,
            "quit": self._quit,
        }

    def run(self) -> None:
        """Serve until a `quit` request."""
        self._listen_to(self._listener.fileno(), self._accept)
        while not self._is_done:
            timeout_s = max(0.0, self._fence_at - time.monotonic()) if self._fenced else None
            for fd, events in self._epoll.poll(timeout_s):
                # Events can be spurious: an earlier handler in this batch may have closed and reused the fd.
                handler = self._handlers.get(fd)
                if handler is not None:
                    handler(events)
            if self._fenced and time.monotonic() >= self._fence_at:
                self._kill_fenced()

    # Connections

    def _listen_to(self, fd: int, handler: Callable[[int], None]) -> None:
        self._handlers[fd] = handler
        self._epoll.register(fd, select.EPOLLIN)

    def _forget(self, fd: int) -> None:
        if self._handlers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def _accept(self, _: int) -> None:
        try:
            sock, _address = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:  # Out of fds. The connection stays queued, so sleep to avoid a busy loop.
            say(f"accept failed: {error}")
            time.sleep(0.05)
            return
        uid = struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1]
        if uid != 0:
            say(f"rejected a connection from uid {uid}")
            sock.close()
            return
        sock.setblocking(False)
        connection = Connection(sock)
        self._connections.add(connection)
        self._listen_to(sock.fileno(), lambda events: self._on_connection(connection, events))

    def _on_connection(self, connection: Connection, events: int) -> None:
        if events & select.EPOLLOUT:
            connection.flush()
        if events & ~select.EPOLLOUT:
            try:
                for message in connection.messages():
                    self._serve(message, (connection, message.get("n")))
            except (ValueError, AttributeError, TypeError) as error:  # Not a JSON object.
                say(f"closing a connection after a malformed message: {error}")
                connection.is_open = False
        self._look_after(connection)

    def _look_after(self, connection: Connection) -> None:
        """Poll for writability while the connection has a backlog, and close it if it is broken."""
        fd = connection.sock.fileno()
        if fd < 0:
            return
        if connection.is_open:
            if connection.waits_for_room != connection.has_backlog:
                connection.waits_for_room = connection.has_backlog
                self._epoll.modify(fd, select.EPOLLIN | (select.EPOLLOUT if connection.has_backlog else 0))
            return
        self._forget(fd)
        self._connections.discard(connection)
        connection.close()

    def _serve(self, message: dict[str, Any], asker: Asker) -> None:
        self._served += 1
        if self._served % COLLECT_EVERY == 0:
            gc.collect()
        try:
            op = self._ops.get(message.get("op", ""))
            if op is None:
                raise Refusal("invalid", f"unknown op {message.get('op')!r}")
            op(message, asker)
        except Refusal as refusal:
            self._refuse(asker, refusal.body)
        except OSError as error:
            body = {"errno": error.errno or 0, "syscall": getattr(error, "syscall", ""), "message": str(error)}
            self._refuse(asker, {"code": "kernel", **body})
        except Exception as error:  # A bad request must not stop the spawner.
            import traceback  # Imported late to save memory: only a bug gets here.

            say(traceback.format_exc())
            self._refuse(asker, {"code": "invalid", "message": f"{type(error).__name__}: {error}"})
        finally:
            close_fds(message.get("fds", ()))  # Those that the handler did not take.

    def _answer(self, asker: Asker | None, body: dict[str, Any], fds: list[int] | None = None) -> None:
        if asker is not None and asker[0].is_open:
            asker[0].send({"n": asker[1], **body}, fds or [])
            self._look_after(asker[0])

    def _refuse(self, asker: Asker | None, error: dict[str, Any]) -> None:
        self._answer(asker, {"error": error})

    # Requests

    def _hello(self, message: dict[str, Any], asker: Asker) -> None:
        """Serve pending requests on other connections, then reply. They may come from the hostd that just died."""
        for connection in self._connections - {asker[0]}:
            self._on_connection(connection, select.EPOLLIN)
        self._answer(asker, {"protocol": PROTOCOL, "pid": os.getpid()})

    def _create_netns(self, message: dict[str, Any], asker: Asker) -> None:
        name = _text(message["name"], "name")
        if name in self._netns:
            raise Refusal("exists", f"network namespace {name} exists")
        base = _uid_base(message.get("uid_base", 0))
        owned = make_netns_of(self._userns_of(base)) if base else -1
        try:
            if base:
                self._netns[name] = owned
                syscalls.setns(owned, syscalls.CLONE_NEWNET)
            else:
                syscalls.unshare(syscalls.CLONE_NEWNET)
                self._netns[name] = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
            for path, data in children.NETWORK_SETTINGS:
                with open(path, "wb", buffering=0) as file:
                    file.write(data)
            netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, socket.NETLINK_ROUTE)
        finally:
            self._go_home()
        with netlink:
            self._answer(asker, {}, [self._netns[name], netlink.fileno()])

    def _go_home(self) -> None:
        """Return to the host's network namespace, or exit if that fails."""
        try:
            syscalls.setns(self._own_netns, syscalls.CLONE_NEWNET)
        except KernelError as error:
            say(f"cannot return to the host's network namespace: {error}")
            os._exit(1)

    def _drop_netns(self, message: dict[str, Any], asker: Asker) -> None:
        fd = self._netns.pop(message["name"], None)
        if fd is not None:
            os.close(fd)
        self._answer(asker, {})

    def _spawn(self, message: dict[str, Any], asker: Asker) -> None:
        request = message["request"]
        self._check(request)
        self._create(request, None, asker, message["fds"])

    def _exec(self, message: dict[str, Any], asker: Asker) -> None:
        """Start an extra process in a job. Only its `job_id` distinguishes it from a job's main process."""
        request = {**_INSIDE, **message["request"]}
        self._check(request)
        job = self._process({"id": request["job_id"]})
        if job.state != "running":
            raise Refusal("conflict", f"process {job.id} is not running")
        request["uid_base"] = job.uid_base
        self._create(request, job, asker, [])

    def _create(self, request: dict[str, Any], job: Process | None, asker: Asker, pipes: list[int]) -> None:
        """Create the child process, in the PID namespace of `job` if one is given."""
        mine: dict[str, int] = {}
        theirs: dict[str, int] = {}
        table_fd = -1
        try:
            make_streams(request, pipes, mine, theirs)
            near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            theirs["channel"] = far.detach()
            try:
                table = self._table_of(request, theirs, job)
                table_fd = table.write()
                pid, pidfd = self._seed.make(table_fd, children.clone_flags(request), job.pidfd if job else -1)
            except BaseException:
                near.close()
                raise
        except children.CannotBegin as error:
            close_fds(mine.values())
            raise Refusal("step", **error.failure) from None
        except BaseException:  # Close the fds on any error, including a missing field.
            close_fds([*mine.values(), table_fd])
            raise
        finally:
            close_fds(set(theirs.values()))
        process = Process(request["id"], pid, pidfd, near, request["netns"])
        process.job_id = request.get("job_id", "")
        process.uid_base = request["uid_base"]
        process.table = (table_fd, table.notes)
        process.streams = mine
        process.asker = asker
        self._processes[process.id] = process
        self._listen_to(near.fileno(), lambda _: self._on_channel(process))
        self._listen_to(pidfd, lambda _: self._on_exit(process))

    def _table_of(self, request: dict[str, Any], theirs: dict[str, int], job: Process | None) -> Table:
        if job is None:
            userns = self._userns_of(request["uid_base"])
        else:
            userns = job.pidfd if job.uid_base else -1
        ends = children.Ends(
            channel=theirs["channel"],
            stdin=theirs.get("stdin", -1),
            stdout=theirs.get("stdout", -1),
            stderr=theirs.get("stderr", -1),
            netns=self._netns.get(request["netns"], -1),
            job=job.pidfd if job is not None else -1,
            userns=userns,
            note=theirs.get("note", -1),
        )
        warm = children.Warm(
            request["root"] or self._root_dir,
            self._bounding_set,
            self._known_capabilities,
            self._has_lowered_oom_score,
        )
        return children.table_of(request, ends, warm, self._program(request["seccomp_path"]))

    def _userns_of(self, base: int) -> int:
        """Return the fd of the user namespace that maps IDs 0 to 65535 to the host's from `base`; -1 if `base` is 0.

        The namespace is cached. That is safe because hostd reuses a range only after all processes of its job are gone.
        """
        if base and base not in self._userns:
            self._userns[base] = make_userns(base)
        return self._userns[base] if base else -1

    def _check(self, request: dict[str, Any]) -> None:
        _check_kinds(request)
        job_id = _text(request["id"], "id")
        if self._quitter is not None:
            raise Refusal("conflict", "the spawner is shutting down")
        if job_id in self._processes:
            raise Refusal("exists", f"process {job_id} exists")
        if not request["args"] or not all(isinstance(each, str) for each in request["args"]):
            raise Refusal("invalid", "args: must be a non-empty list of strings")
        if _uid_base(request["uid_base"]) and request["mounts"] is None:
            raise Refusal("invalid", "uid_base: requires mounts")
        if request["mounts"] is not None and "mount" not in request["namespaces"]:
            raise Refusal("invalid", "mounts: requires a mount namespace")
        if request["netns"] and request["netns"] not in self._netns:
            raise Refusal("not_found", f"no network namespace {request['netns']}")

    def _program(self, path: str) -> bytes:
        """Return a seccomp filter. It can be cached because the file name is derived from the content."""
        if path not in self._programs:
            with open(path, "rb") as file:
                self._programs[path] = file.read()
        return self._programs[path]

    def _start(self, message: dict[str, Any], asker: Asker) -> None:
        process = self._process(message)
        if process.state != "waiting" or process.channel is None:
            return self._answer(asker, {})
        if process.asker is not None:
            raise Refusal("conflict", f"process {process.id} is being started")
        process.asker = asker
        with contextlib.suppress(OSError):  # If it has just died, `_on_exit` handles that.
            process.channel.send(b"g")

    def _signal(self, message: dict[str, Any], asker: Asker) -> None:
        self._process(message).send_signal(message["number"])
        self._answer(asker, {})

    def _kill(self, message: dict[str, Any], asker: Asker) -> None:
        process = self._process(message)
        if not process.is_alive:
            return self._answer(asker, process.exit_message())
        process.killers.append(asker)
        process.send_signal(signal.SIGKILL)

    def _close_stdin(self, message: dict[str, Any], asker: Asker) -> None:
        process = self._processes.get(message["id"])
        if process is not None and "stdin" in process.streams:
            os.close(process.streams.pop("stdin"))
        self._answer(asker, {})

    def _take(self, message: dict[str, Any], asker: Asker) -> None:
        process = self._process(message)
        if process.state == "starting":
            process.takers.append(asker)
        else:
            self._answer_streams(process, asker)

    def _adopt(self, message: dict[str, Any], asker: Asker) -> None:
        """Track a process that an earlier spawner started."""
        told = message["process"]
        job_id, names = _text(told["id"], "id"), told["streams"]
        if job_id in self._processes:
            raise Refusal("exists", f"process {job_id} exists")
        if len(names) != len(message["fds"]):
            raise Refusal("invalid", "streams: the number of names differs from the number of fds")
        fds = dict(zip(names, message.pop("fds"), strict=True))
        process = Process(job_id, told["pid"], fds.pop("pidfd", -1), None, told["netns"])
        process.is_known, process.streams, process.started_at = True, fds, told["started_at"]
        process.job_id, process.uid_base = told["job_id"], told["uid_base"]
        self._processes[job_id] = process
        if process.pidfd < 0:
            process.state, process.status, process.ended_at = "exited", told["status"], told["ended_at"]
            self._tell_exit(process)
        else:
            process.state = "running"
            self._keep_netns(process)
            self._listen_to(process.pidfd, lambda _: self._on_exit(process))
        self._answer(asker, {})

    def _keep_netns(self, process: Process) -> None:
        if not process.netns or process.netns in self._netns:
            return
        with contextlib.suppress(OSError):
            fd = os.open(f"/proc/{process.pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
            if exit_status.is_over(process.pidfd):  # The PID may have been reused.
                os.close(fd)
            else:
                self._netns[process.netns] = fd

    def _ack(self, message: dict[str, Any], asker: Asker) -> None:
        process = self._processes.get(message["id"])
        if process is not None and process.is_alive:
            raise Refusal("conflict", f"process {process.id} has not exited")
        if process is not None:
            self._remove(process)
        self._answer(asker, {})

    def _fence(self, message: dict[str, Any], asker: Asker) -> None:
        """Replace the previous fence. It takes effect even if hostd hangs or dies."""
        ids, after_s = [_text(id, "ids") for id in message["ids"]], message["after_s"]
        if not 0 <= after_s <= FENCE_MAX_S:
            raise Refusal("invalid", f"after_s {after_s}: must be between 0 and {FENCE_MAX_S}")
        self._fenced, self._fence_at = ids, time.monotonic() + after_s
        self._answer(asker, {})

    def _kill_fenced(self) -> None:
        for process in [self._processes[id] for id in self._fenced if id in self._processes]:
            say(f"killing {process.id}: hostd has not confirmed that this host is still in the cluster")
            process.send_signal(signal.SIGKILL)
        self._fenced = []

    def _list(self, _: dict[str, Any], asker: Asker) -> None:
        found = [process.list_message() for process in self._processes.values()]
        self._answer(asker, {"children": found, "netns": list(self._netns)})

    def _watch(self, _: dict[str, Any], asker: Asker) -> None:
        asker[0].is_watching = True
        ended = [process.exit_message() for process in self._processes.values() if not process.is_alive]
        self._answer(asker, {"exits": ended})

    def _quit(self, message: dict[str, Any], asker: Asker) -> None:
        living = [process for process in self._processes.values() if process.is_alive]
        if living and not message.get("kill_all"):
            raise Refusal("conflict", f"{len(living)} processes are running")
        self._quitter = asker
        for process in living:
            process.send_signal(signal.SIGKILL)
        self._end_if_asked()

    # Process events

    def _process(self, message: dict[str, Any]) -> Process:
        process = self._processes.get(message["id"])
        if process is None:
            raise Refusal("not_found", f"no process {message['id']}")
        return process

    def _on_channel(self, process: Process) -> None:
        """Read a child's messages. End of file means that it called execve or died."""
        while process.channel is not None:
            try:
                flags = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
                data, rights, _, _ = process.channel.recvmsg(64, socket.CMSG_SPACE(4), flags)
            except BlockingIOError:
                return
            except OSError:
                data, rights = b"", []
            fds = array.array("i")
            for _, _, payload in rights:
                fds.frombytes(payload)
            if not data:
                self._forget(process.channel.fileno())
                process.channel.close()
                process.channel = None
                process.failure = process.read_table()  # Reported when the child exits.
                if process.failure is None:
                    self._on_ready(process, "running")
                return
            if data == children.PTY:
                process.streams["pty"] = fds[0]
            elif data == children.READY:
                self._on_ready(process, "waiting")

    def _on_ready(self, process: Process, state: str) -> None:
        process.state = state
        asker, process.asker = process.asker, None
        if process.is_known:
            self._answer(asker, {})
        else:
            process.is_known = True
            self._answer_streams(process, asker)
        for taker in process.takers:
            self._answer_streams(process, taker)
        process.takers.clear()

    def _answer_streams(self, process: Process, asker: Asker | None) -> None:
        body = {"pid": process.pid, "streams": list(process.streams)}
        self._answer(asker, body, list(process.streams.values()))

    def _on_exit(self, process: Process) -> None:
        self._on_channel(process)  # Process its last messages before its exit.
        is_over, process.status = exit_status.status_of(process.pid, process.pidfd)
        if not is_over:
            return
        process.ended_at = now_s()
        process.state = "exited"
        self._forget(process.pidfd)
        os.close(process.pidfd)
        process.pidfd = -1
        if process.is_known:
            self._tell_exit(process)
        else:  # Remove it first, so that the client has nothing to clean up after the failure.
            self._remove(process)
            for taker in process.takers:
                self._refuse(taker, {"code": "not_found", "message": f"no process {process.id}"})
        if process.failure is not None:
            self._refuse(process.asker, {"code": "step", **process.failure})
            process.asker = None
        for killer in process.killers:
            self._answer(killer, process.exit_message())
        process.killers.clear()
        self._end_if_asked()

    def _tell_exit(self, process: Process) -> None:
        for connection in [each for each in self._connections if each.is_watching and each.is_open]:
            connection.send({"event": "exited", **process.exit_message()}, [])
            self._look_after(connection)

    def _remove(self, process: Process) -> None:
        close_fds(process.streams.values())
        process.streams.clear()
        del self._processes[process.id]

    def _end_if_asked(self) -> None:
        if self._quitter is not None and not any(each.is_alive for each in self._processes.values()):
            self._answer(self._quitter, {})
            self._is_done = True


def _uid_base(value: Any) -> int:
    if not isinstance(value, int) or value % USER_IDS or not 0 <= value < 1 << 31:
        raise Refusal("invalid", f"uid_base {value!r}: must be a multiple of {USER_IDS}")
    return value


def _check_kinds(request: dict[str, Any]) -> None:
    """Reject fields of the wrong type before any fd is opened, so that a later failure cannot leak one."""
    for name, kind in _KINDS.items():
        if name in request and not isinstance(request[name], kind):
            raise Refusal("invalid", f"{name}: invalid type {type(request[name]).__name__}")


def _text(value: Any, what: str) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= 128:
        raise Refusal("invalid", f"{what}: must be a string of 1 to 128 characters")
    return value


def say(text: str) -> None:
    """Write a line to stderr, which is `spawner.log` once the daemon has started."""
    sys.stderr.write(text.rstrip() + "\n")
    sys.stderr.flush()


def _lower_oom_score() -> bool:
    """Make the OOM killer avoid the spawner, without which no job can start. Needs CAP_SYS_RESOURCE."""
    try:
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write("-900")
    except OSError:
        return False
    return True
