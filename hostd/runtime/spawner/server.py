"""The spawner's event loop, which serves requests, starts processes and collects their exit statuses.

`hostd.runtime.spawner.daemon` describes the protocol. This module must not import third-party packages.
"""

from __future__ import annotations

import array
import contextlib
import errno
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

from hostd.runtime.spawner import exit_status
from hostd.runtime.spawner.children import (
    USERNS_ID_COUNT,
    Requester,
    TrackedProcess,
    create_owned_netns,
    create_userns,
    now_s,
    open_child_streams,
)
from hostd.runtime.spawner.connection import PROTOCOL_VERSION, SpawnerConnection, close_fds
from hostd.runtime.spawner.plan import NETWORK_SYSCTLS, SpawnContext, decode_failure, encode_plan
from hostd.runtime.spawner.zygote import CHANNEL_MESSAGE_MAX_BYTES, PTY_MESSAGE, READY_MESSAGE, Zygote
from netns import syscalls
from netns.errors import KernelError

GC_INTERVAL_REQUESTS = 512
FENCE_MAX_S = 3600
_EXEC_DEFAULTS: dict[str, Any] = {
    "hostname": "",
    "netns": "",
    "namespaces": [],
    "mounts": None,
    "root": "",
    "uid_base": 0,
    "has_init": False,
    "log_path": "",
    "record_path": "",
    "starts_paused": False,
}
"""Values for the spawn fields that an exec request omits."""


_FIELD_TYPES: dict[str, type | tuple[type, ...]] = {
    **dict.fromkeys(("id", "job_id", "working_dir", "hostname", "netns", "root"), str),
    **dict.fromkeys(("seccomp_path", "log_path", "record_path"), str),
    **dict.fromkeys(("uid", "gid", "uid_base", "rows", "columns", "oom_score_adj"), int),
    **dict.fromkeys(("args", "namespaces", "cgroup_procs", "groups"), (list, tuple)),
    **dict.fromkeys(("env", "rlimits"), dict),
    **dict.fromkeys(("has_no_new_privs", "has_init", "has_tty", "has_stdin", "starts_paused"), bool),
    **dict.fromkeys(("mounts", "capabilities"), (list, type(None))),
}


class RequestRejected(Exception):
    """A request failed. `body` is the error to reply with."""

    def __init__(self, code: str, message: str, **detail: Any) -> None:
        super().__init__(message)
        self.body = {"code": code, "message": message, **detail}


class SpawnerServer:
    """The event loop and its state: processes by ID, namespaces by name, and handlers by fd."""

    def __init__(self, run_dir: str, listener: socket.socket, zygote: Zygote) -> None:
        self._zygote = zygote
        root_dir = os.path.join(run_dir, "root")
        os.makedirs(root_dir, mode=0o700, exist_ok=True)
        self._listener = listener
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[int], None]] = {}
        self._connections: set[SpawnerConnection] = set()
        self._processes: dict[str, TrackedProcess] = {}
        self._netns: dict[str, int] = {}
        self._seccomp_filters: dict[str, bytes] = {"": b""}
        self._userns: dict[int, int] = {}
        self._tainted_uid_bases: set[int] = set()
        self._host_netns = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        self._context = SpawnContext(root_dir, syscalls.capability_bounding_set(), _lower_oom_score())
        self._fenced_ids: list[str] = []
        self._fence_deadline_s = 0.0
        self._quit_requester: Requester | None = None
        self._is_done = False
        self._request_count = 0
        self._ops: dict[str, Callable[[dict[str, Any], Requester], None]] = {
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
        self._register(self._listener.fileno(), self._accept)
        while not self._is_done:
            timeout_s = max(0.0, self._fence_deadline_s - time.monotonic()) if self._fenced_ids else None
            for fd, events in self._epoll.poll(timeout_s):
                # Events can be spurious: an earlier handler in this batch may have closed and reused the fd.
                handler = self._handlers.get(fd)
                if handler is not None:
                    handler(events)
            if self._fenced_ids and time.monotonic() >= self._fence_deadline_s:
                self._kill_fenced()

    # Connections

    def _register(self, fd: int, handler: Callable[[int], None]) -> None:
        self._handlers[fd] = handler
        self._epoll.register(fd, select.EPOLLIN)

    def _unregister(self, fd: int) -> None:
        if self._handlers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def _accept(self, _: int) -> None:
        try:
            sock, _address = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:  # Out of fds. The connection stays queued, so sleep to avoid a busy loop.
            log_line(f"accept failed: {error}")
            time.sleep(0.05)
            return
        uid = struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1]
        if uid != 0:
            log_line(f"rejected a connection from uid {uid}")
            sock.close()
            return
        sock.setblocking(False)
        connection = SpawnerConnection(sock)
        self._connections.add(connection)
        self._register(sock.fileno(), lambda events: self._on_connection(connection, events))

    def _on_connection(self, connection: SpawnerConnection, events: int) -> None:
        if events & select.EPOLLOUT:
            connection.flush()
        if events & ~select.EPOLLOUT:
            try:
                for message in connection.messages():
                    self._serve(message, (connection, message.get("n")))
            except (ValueError, AttributeError, TypeError) as error:  # Not a JSON object.
                log_line(f"closing a connection after a malformed message: {error}")
                connection.is_open = False
        self._update_connection(connection)

    def _update_connection(self, connection: SpawnerConnection) -> None:
        """Poll for writability while the connection has a backlog, and close it if it is broken."""
        fd = connection.sock.fileno()
        if fd < 0:
            return
        if connection.is_open:
            if connection.is_polling_write != connection.has_backlog:
                connection.is_polling_write = connection.has_backlog
                self._epoll.modify(fd, select.EPOLLIN | (select.EPOLLOUT if connection.has_backlog else 0))
            return
        self._unregister(fd)
        self._connections.discard(connection)
        connection.close()

    def _serve(self, message: dict[str, Any], requester: Requester) -> None:
        self._request_count += 1
        if self._request_count % GC_INTERVAL_REQUESTS == 0:
            gc.collect()
        try:
            op = self._ops.get(message.get("op", ""))
            if op is None:
                raise RequestRejected("invalid", f"unknown op {message.get('op')!r}")
            if message.get("has_lost_fds"):
                raise KernelError(errno.EMFILE, "recvmsg")
            op(message, requester)
        except RequestRejected as rejection:
            self._reply_error(requester, rejection.body)
        except OSError as error:
            body = {"errno": error.errno or 0, "syscall": getattr(error, "syscall", ""), "message": str(error)}
            self._reply_error(requester, {"code": "kernel", **body})
        except Exception as error:  # A bad request must not stop the spawner.
            import traceback  # Imported late to save memory, because only a bug triggers this path.

            log_line(traceback.format_exc())
            self._reply_error(requester, {"code": "invalid", "message": f"{type(error).__name__}: {error}"})
        finally:
            close_fds(message.get("fds", ()))  # Close the fds that the handler did not consume.

    def _reply(self, requester: Requester | None, body: dict[str, Any], fds: list[int] | None = None) -> None:
        if requester is not None and requester[0].is_open and requester[1] is not None:
            requester[0].send({"n": requester[1], **body}, fds or [])
            self._update_connection(requester[0])

    def _reply_error(self, requester: Requester | None, error: dict[str, Any]) -> None:
        self._reply(requester, {"error": error})

    # Requests

    def _hello(self, message: dict[str, Any], requester: Requester) -> None:
        """Serve pending requests on other connections, then reply. They may come from the hostd that just died."""
        for connection in self._connections - {requester[0]}:
            self._on_connection(connection, select.EPOLLIN)
        self._reply(requester, {"protocol": PROTOCOL_VERSION, "pid": os.getpid()})

    def _create_netns(self, message: dict[str, Any], requester: Requester) -> None:
        name = _check_string(message["name"], "name")
        if name in self._netns:
            raise RequestRejected("exists", f"network namespace {name} exists")
        uid_base = _check_uid_base(message.get("uid_base", 0))
        netns_fd = create_owned_netns(self._ensure_userns(uid_base)) if uid_base else -1
        try:
            if uid_base:
                self._netns[name] = netns_fd
                syscalls.setns(netns_fd, syscalls.CLONE_NEWNET)
            else:
                syscalls.unshare(syscalls.CLONE_NEWNET)
                self._netns[name] = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
            for path, data in NETWORK_SYSCTLS.items():
                with open(path, "wb", buffering=0) as file:
                    file.write(data.encode())
            netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, socket.NETLINK_ROUTE)
        finally:
            self._restore_netns()
        with netlink:
            self._reply(requester, {}, [self._netns[name], netlink.fileno()])

    def _restore_netns(self) -> None:
        """Return to the host's network namespace, or exit if that fails."""
        try:
            syscalls.setns(self._host_netns, syscalls.CLONE_NEWNET)
        except KernelError as error:
            log_line(f"cannot return to the host's network namespace: {error}")
            os._exit(1)

    def _drop_netns(self, message: dict[str, Any], requester: Requester) -> None:
        fd = self._netns.pop(message["name"], None)
        if fd is not None:
            os.close(fd)
        self._reply(requester, {})

    def _spawn(self, message: dict[str, Any], requester: Requester) -> None:
        request = message["request"]
        self._validate(request)
        self._create_child(request, None, requester, message["fds"])

    def _exec(self, message: dict[str, Any], requester: Requester) -> None:
        """Start an extra process in a job. Only its `job_id` distinguishes it from a job's main process."""
        request = {**_EXEC_DEFAULTS, **message["request"]}
        self._validate(request)
        job = self._require_process({"id": request["job_id"]})
        if job.state != "running":
            raise RequestRejected("conflict", f"process {job.id} is not running")
        request["uid_base"] = job.uid_base
        self._create_child(request, job, requester, [])

    def _create_child(
        self, request: dict[str, Any], job: TrackedProcess | None, requester: Requester, pipes: list[int]
    ) -> None:
        """Create the child process, in the PID namespace of `job` if one is given."""
        parent_fds: dict[str, int] = {}
        child_fds: dict[str, int] = {}

        def prepare() -> dict[str, int]:
            try:
                plan = encode_plan(request, self._context, self._seccomp_filter(request["seccomp_path"]))
            except ValueError as error:
                raise RequestRejected("invalid", str(error)) from None
            child_fds["plan"] = os.memfd_create("hostd-plan")  # A plan can exceed the size limit of a message.
            os.write(child_fds["plan"], plan)
            open_child_streams(request, pipes, parent_fds, child_fds)
            return child_fds | self._namespace_fds(request, job)

        pids = (process.pid for process in self._processes.values() if process.is_alive)
        try:
            child = self._zygote.spawn(prepare, "pid" in request["namespaces"], job.pidfd if job else -1, pids)
        except BaseException:  # Close the fds on any error, including a missing field.
            close_fds(parent_fds.values())
            raise
        finally:
            close_fds(set(child_fds.values()))
        process = TrackedProcess(request["id"], child.pid, child.pidfd, child.channel, request["netns"])
        process.job_id = request.get("job_id", "")
        process.uid_base = request["uid_base"]
        process.streams = parent_fds
        process.requester = requester
        self._processes[process.id] = process
        self._register(child.channel.fileno(), lambda _: self._on_channel(process))
        self._register(child.pidfd, lambda _: self._on_exit(process))

    def _namespace_fds(self, request: dict[str, Any], job: TrackedProcess | None) -> dict[str, int]:
        """Return the existing namespaces that a child enters, keyed by `zygote.FD_ROLES`."""
        if job is not None:
            return {"job": job.pidfd, "userns": job.pidfd} if job.uid_base else {"job": job.pidfd}
        fds = {"netns": self._netns[request["netns"]]} if request["netns"] else {}
        if request["uid_base"]:
            fds["userns"] = self._ensure_userns(request["uid_base"])
            if request["capabilities"] is None or "SYS_ADMIN" in request["capabilities"]:
                self._tainted_uid_bases.add(request["uid_base"])
        return fds

    def _ensure_userns(self, uid_base: int) -> int:
        """Return the fd of the user namespace whose ID 0 is the host ID `uid_base`.

        The namespace is cached. That is safe because hostd reuses a range only after its job's processes have exited.
        It is replaced after a job that could mount. Since Linux 6.7, such a job can register binfmt_misc interpreters,
        which apply to every process in the namespace for as long as anything refers to that file system.
        """
        if uid_base in self._tainted_uid_bases:
            self._tainted_uid_bases.remove(uid_base)
            os.close(self._userns.pop(uid_base))
        if uid_base not in self._userns:
            self._userns[uid_base] = create_userns(uid_base)
        return self._userns[uid_base]

    def _validate(self, request: dict[str, Any]) -> None:
        _check_field_types(request)
        process_id = _check_string(request["id"], "id")
        if self._quit_requester is not None:
            raise RequestRejected("conflict", "the spawner is shutting down")
        if process_id in self._processes:
            raise RequestRejected("exists", f"process {process_id} exists")
        if not request["args"] or not all(isinstance(arg, str) for arg in request["args"]):
            raise RequestRejected("invalid", "args: must be a non-empty list of strings")
        if _check_uid_base(request["uid_base"]) and request["mounts"] is None:
            raise RequestRejected("invalid", "uid_base: requires mounts")
        if request["mounts"] is not None and "mount" not in request["namespaces"]:
            raise RequestRejected("invalid", "mounts: requires a mount namespace")
        if request["netns"] and request["netns"] not in self._netns:
            raise RequestRejected("not_found", f"no network namespace {request['netns']}")

    def _seccomp_filter(self, path: str) -> bytes:
        """Return a seccomp filter. It can be cached because the file name is derived from the content."""
        if path not in self._seccomp_filters:
            with open(path, "rb") as file:
                self._seccomp_filters[path] = file.read()
        return self._seccomp_filters[path]

    def _start(self, message: dict[str, Any], requester: Requester) -> None:
        process = self._require_process(message)
        if process.state != "waiting" or process.channel is None:
            return self._reply(requester, {})
        if process.requester is not None:
            raise RequestRejected("conflict", f"process {process.id} is being started")
        process.requester = requester
        with contextlib.suppress(OSError):  # If the process has just died, `_on_exit` handles the exit.
            process.channel.send(b"g")

    def _signal(self, message: dict[str, Any], requester: Requester) -> None:
        self._require_process(message).send_signal(message["number"])
        self._reply(requester, {})

    def _kill(self, message: dict[str, Any], requester: Requester) -> None:
        process = self._require_process(message)
        if not process.is_alive:
            return self._reply(requester, process.exit_message())
        process.kill_waiters.append(requester)
        process.send_signal(signal.SIGKILL)

    def _close_stdin(self, message: dict[str, Any], requester: Requester) -> None:
        process = self._processes.get(message["id"])
        if process is not None and "stdin" in process.streams:
            os.close(process.streams.pop("stdin"))
        self._reply(requester, {})

    def _take(self, message: dict[str, Any], requester: Requester) -> None:
        process = self._require_process(message)
        if process.state == "starting":
            process.take_waiters.append(requester)
        else:
            self._reply_streams(process, requester)

    def _adopt(self, message: dict[str, Any], requester: Requester) -> None:
        """Track a process that an earlier spawner started."""
        entry = message["process"]
        process_id, names = _check_string(entry["id"], "id"), entry["streams"]
        if process_id in self._processes:
            raise RequestRejected("exists", f"process {process_id} exists")
        if len(names) != len(message["fds"]):
            raise RequestRejected("invalid", "streams: the number of names differs from the number of fds")
        fds = dict(zip(names, message.pop("fds"), strict=True))
        process = TrackedProcess(process_id, entry["pid"], fds.pop("pidfd", -1), None, entry["netns"])
        process.has_spawn_reply, process.streams, process.started_at = True, fds, entry["started_at"]
        process.job_id, process.uid_base = entry["job_id"], entry["uid_base"]
        self._processes[process_id] = process
        if process.pidfd < 0:
            process.state, process.status, process.ended_at = "exited", entry["status"], entry["ended_at"]
            self._publish_exit(process)
        else:
            process.state = "running"
            self._keep_netns(process)
            self._register(process.pidfd, lambda _: self._on_exit(process))
        self._reply(requester, {})

    def _keep_netns(self, process: TrackedProcess) -> None:
        if not process.netns or process.netns in self._netns:
            return
        with contextlib.suppress(OSError):
            fd = os.open(f"/proc/{process.pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
            if exit_status.has_exited(process.pidfd):  # The PID may have been reused.
                os.close(fd)
            else:
                self._netns[process.netns] = fd

    def _ack(self, message: dict[str, Any], requester: Requester) -> None:
        process = self._processes.get(message["id"])
        if process is not None and process.is_alive:
            raise RequestRejected("conflict", f"process {process.id} has not exited")
        if process is not None:
            self._remove(process)
        self._reply(requester, {})

    def _fence(self, message: dict[str, Any], requester: Requester) -> None:
        """Replace the previous fence. It takes effect even if hostd hangs or dies."""
        ids, after_s = [_check_string(id, "ids") for id in message["ids"]], message["after_s"]
        if not 0 <= after_s <= FENCE_MAX_S:
            raise RequestRejected("invalid", f"after_s {after_s}: must be between 0 and {FENCE_MAX_S}")
        self._fenced_ids, self._fence_deadline_s = ids, time.monotonic() + after_s
        self._reply(requester, {})

    def _kill_fenced(self) -> None:
        for process in [self._processes[id] for id in self._fenced_ids if id in self._processes]:
            log_line(f"killing {process.id}: hostd has not confirmed that this host is still in the cluster")
            process.send_signal(signal.SIGKILL)
        self._fenced_ids = []

    def _list(self, _: dict[str, Any], requester: Requester) -> None:
        entries = [process.list_message() for process in self._processes.values()]
        self._reply(requester, {"children": entries, "netns": list(self._netns)})

    def _watch(self, _: dict[str, Any], requester: Requester) -> None:
        requester[0].is_watching = True
        exits = [process.exit_message() for process in self._processes.values() if not process.is_alive]
        self._reply(requester, {"exits": exits})

    def _quit(self, message: dict[str, Any], requester: Requester) -> None:
        running_processes = [process for process in self._processes.values() if process.is_alive]
        if running_processes and not message.get("kill_all"):
            raise RequestRejected("conflict", f"{len(running_processes)} processes are running")
        self._quit_requester = requester
        for process in running_processes:
            process.send_signal(signal.SIGKILL)
        self._finish_quit()

    # Process events

    def _require_process(self, message: dict[str, Any]) -> TrackedProcess:
        process = self._processes.get(message["id"])
        if process is None:
            raise RequestRejected("not_found", f"no process {message['id']}")
        return process

    def _on_channel(self, process: TrackedProcess) -> None:
        """Read a child's messages. End of file means that it called execve or died."""
        while process.channel is not None:
            try:
                flags = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
                data, rights, _, _ = process.channel.recvmsg(CHANNEL_MESSAGE_MAX_BYTES, socket.CMSG_SPACE(4), flags)
            except BlockingIOError:
                return
            except OSError:
                data, rights = b"", []
            fds = array.array("i")
            for _, _, payload in rights:
                fds.frombytes(payload)
            if not data:
                self._unregister(process.channel.fileno())
                process.channel.close()
                process.channel = None
                if process.failure is None:
                    self._on_ready(process, "running")
                return
            if data == PTY_MESSAGE and fds:
                process.streams["pty"] = fds[0]
            elif data == PTY_MESSAGE:  # The kernel drops an fd that exceeds the receiver's limit.
                process.failure = {"step": "tty", "errno": errno.EMFILE, "message": "the spawner: Too many open files"}
                process.send_signal(signal.SIGKILL)
            elif process.failure is not None:
                continue
            elif data == READY_MESSAGE:
                self._on_ready(process, "waiting")
            else:
                process.failure = decode_failure(data)  # Reported when the child exits.

    def _on_ready(self, process: TrackedProcess, state: str) -> None:
        process.state = state
        requester, process.requester = process.requester, None
        if process.has_spawn_reply:
            self._reply(requester, {})
        else:
            process.has_spawn_reply = True
            self._reply_streams(process, requester)
        for waiter in process.take_waiters:
            self._reply_streams(process, waiter)
        process.take_waiters.clear()

    def _reply_streams(self, process: TrackedProcess, requester: Requester | None) -> None:
        body = {"pid": process.pid, "streams": list(process.streams)}
        self._reply(requester, body, list(process.streams.values()))

    def _on_exit(self, process: TrackedProcess) -> None:
        self._on_channel(process)  # Handle the child's remaining messages before its exit.
        has_exited, process.status = exit_status.poll_status(process.pid, process.pidfd)
        if not has_exited:
            return
        process.ended_at = now_s()
        process.state = "exited"
        self._unregister(process.pidfd)
        os.close(process.pidfd)
        process.pidfd = -1
        if process.has_spawn_reply:
            self._publish_exit(process)
        else:  # Remove the process first, so that the client has nothing to clean up after the failure.
            self._remove(process)
            for waiter in process.take_waiters:
                self._reply_error(waiter, {"code": "not_found", "message": f"no process {process.id}"})
        if process.failure is not None:
            self._reply_error(process.requester, {"code": "step", **process.failure})
            process.requester = None
        for waiter in process.kill_waiters:
            self._reply(waiter, process.exit_message())
        process.kill_waiters.clear()
        self._finish_quit()

    def _publish_exit(self, process: TrackedProcess) -> None:
        for connection in [peer for peer in self._connections if peer.is_watching and peer.is_open]:
            connection.send({"event": "exited", **process.exit_message()}, [])
            self._update_connection(connection)

    def _remove(self, process: TrackedProcess) -> None:
        close_fds(process.streams.values())
        process.streams.clear()
        del self._processes[process.id]

    def _finish_quit(self) -> None:
        if self._quit_requester is not None and not any(process.is_alive for process in self._processes.values()):
            self._reply(self._quit_requester, {})
            self._is_done = True


def _check_uid_base(value: Any) -> int:
    if not isinstance(value, int) or value % USERNS_ID_COUNT or not 0 <= value < 1 << 31:
        raise RequestRejected("invalid", f"uid_base {value!r}: must be a multiple of {USERNS_ID_COUNT}")
    return value


def _check_field_types(request: dict[str, Any]) -> None:
    """Reject fields of the wrong type before any fd is opened, so that a later failure cannot leak one."""
    for name, kind in _FIELD_TYPES.items():
        if name in request and not isinstance(request[name], kind):
            raise RequestRejected("invalid", f"{name}: invalid type {type(request[name]).__name__}")


def _check_string(value: Any, field: str) -> str:
    if not isinstance(value, str) or not 0 < len(value) <= 128:
        raise RequestRejected("invalid", f"{field}: must be a string of 1 to 128 characters")
    return value


def log_line(text: str) -> None:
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
