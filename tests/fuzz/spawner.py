"""Fuzz target for the spawner protocol, which sends messages to a real spawner as root.

An input is a JSON list of messages, or else raw bytes, and is sent on one connection. Afterwards the spawner must still
respond. The target then kills and acknowledges its processes and drops its namespaces. The spawner must not leak any
process, namespace or file descriptor.

Run this only in the sandbox that `__main__` creates, because mutated requests execute with root privileges.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from hostd.runtime.spawner.connect import daemon_command
from hostd.runtime.spawner.messages import ExecRequest, SpawnRequest
from tests.fuzz import mutation
from tests.fuzz.harness import InvariantViolation

_TIMEOUT_S = 20.0
_LENGTH_PREFIX = struct.Struct(">I")


def _spawn_message(number: int, **overrides: Any) -> dict[str, Any]:
    fields: dict[str, Any] = {"id": "p", "args": ("/bin/true",), "env": {"PATH": "/usr/bin:/bin"}, **overrides}
    return {"n": number, "op": "spawn", "request": msgspec.to_builtins(SpawnRequest(**fields))}


class SpawnerMessageFuzzer:
    def open(self) -> None:
        self._dir = Path(tempfile.mkdtemp(prefix="fuzz-spawner-", dir="/run"))
        self.restart_count = 0
        self._needs_restart = False
        self._start()

    def _start(self) -> None:
        subprocess.run(daemon_command(self._dir), check=True, stdin=subprocess.DEVNULL, timeout=_TIMEOUT_S)
        self.pid = int((self._dir / "spawner.pid").read_text())
        self._request([{"n": 0, "op": "hello", "protocol": 1}])
        # The first spawn starts the zygote, which stays running. Include it in the baseline.
        self._request([_spawn_message(1), {"n": 2, "op": "kill", "id": "p"}, {"n": 3, "op": "ack", "id": "p"}])
        _reap()
        self._baseline_process_count = len(_sandbox_pids()) - 1
        self._baseline_fd_count = self._count_fds()

    def close(self) -> None:
        with contextlib.suppress(OSError, InvariantViolation):
            self._request([{"n": 1, "op": "quit", "kill_all": True}])

    def seeds(self) -> Iterable[bytes]:
        isolation: dict[str, Any] = {"namespaces": ("mount", "pid", "uts", "ipc", "net", "cgroup"), "hostname": "h"}
        mounts = [["mount", "tmpfs", "/", "tmpfs", 0, None], ["mkdir", "/a/b", 0o755], ["symlink", "x", "/l"]]
        for messages in (
            [{"n": 1, "op": "hello", "protocol": 1}, {"n": 2, "op": "list"}, {"n": 3, "op": "watch"}],
            [{"n": 1, "op": "create_netns", "name": "a"}, {"n": 3, "op": "drop_netns", "name": "a"}],
            [_spawn_message(1), {"n": 2, "op": "kill", "id": "p"}, {"n": 3, "op": "ack", "id": "p"}],
            [_spawn_message(1, args=("/bin/sleep", "60")), {"n": 2, "op": "signal", "id": "p", "number": 15}],
            [_spawn_message(1, has_stdin=True, starts_paused=True), {"n": 2, "op": "start", "id": "p"}, {"n": 3, "op": "close_stdin", "id": "p"}, {"n": 4, "op": "take", "id": "p"}],
            [_spawn_message(1, has_tty=True, args=("/bin/sleep", "60")), {"n": 2, "op": "kill", "id": "p"}],
            [{"n": 1, "op": "create_netns", "name": "a"}, _spawn_message(2, netns="a", **isolation)],
            [_spawn_message(1, mounts=mounts, **isolation)],
            [_spawn_message(1, capabilities=("CHOWN",), has_no_new_privs=True, rlimits={"NOFILE": 64}, uid=7, gid=7, **isolation)],
            [_spawn_message(1, args=("/bin/sleep", "60"), **isolation), {"n": 2, "op": "exec", "request": msgspec.to_builtins(
                ExecRequest(id="e", job_id="p", args=("/bin/true",)))}, {"n": 3, "op": "kill", "id": "p"}],
            [{"n": 1, "op": "quit", "kill_all": False}],
        ):  # fmt: skip
            yield mutation.dump_json(messages)

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutation.mutate_bytes(data, rng) if rng.random() < 0.08 else mutation.mutate_json_text(data, rng)

    def run(self, data: bytes) -> str:
        if self._needs_restart:  # Do not attribute the previous finding to this input.
            self._restart()
        self._needs_restart = True
        outcome = self._run(data)
        self._needs_restart = False
        return outcome

    def _restart(self) -> None:
        with contextlib.suppress(OSError):
            os.kill(self.pid, signal.SIGKILL)
        for pid in _sandbox_pids():
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        deadline_s = time.monotonic() + _TIMEOUT_S
        while _sandbox_pids() and time.monotonic() < deadline_s:
            _reap()
            time.sleep(0.005)
        self._start()

    def _run(self, data: bytes) -> str:
        outcome = self._send(data)
        has_quit = not self._is_serving(outcome)
        if has_quit:
            self.restart_count += 1
            self._start()
            return "quit"
        self._clean_up()
        return outcome

    # Running one input

    def _send(self, data: bytes) -> str:
        """Send the input and return a summary of the replies."""
        try:
            messages = json.loads(data)
        except (ValueError, RecursionError):
            messages = None
        frames = [data]
        if isinstance(messages, list):
            frames = [_length_prefixed(mutation.dump_json(message)) for message in messages[:50]]
        labels: list[str] = []
        waits_for_replies = True
        with self._connect() as connection:
            with contextlib.suppress(BrokenPipeError, ConnectionResetError, BlockingIOError):
                for frame in frames:
                    connection.sendall(frame)
                if waits_for_replies := len(data) % 2 == 0:
                    labels = [
                        _reply_label(reply) for reply, _ in zip(_read_replies(connection, 0.08), frames, strict=False)
                    ]
                else:  # Half-close without reading, so that replies queue up in the spawner.
                    connection.shutdown(socket.SHUT_WR)
            if not waits_for_replies:
                labels = [_reply_label(reply) for reply in _read_replies(connection, 2.0)]
        return ",".join(labels)[:60] or "no reply"

    def _connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(_TIMEOUT_S)
        connection.connect(str(self._dir / "spawner.sock"))
        return connection

    def _request(self, messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
        with self._connect() as connection:
            for message in messages:
                connection.sendall(_length_prefixed(mutation.dump_json(message)))
            replies = []
            for reply in _read_replies(connection, _TIMEOUT_S):
                if "n" in reply:
                    replies.append(reply)
                if len(replies) == len(messages):
                    return replies
        raise InvariantViolation(f"no reply to {messages}")

    def _is_serving(self, outcome: str) -> bool:
        try:
            self._request([{"n": 0, "op": "list"}])
            return True
        except (OSError, InvariantViolation) as error:
            log = (self._dir / "spawner.log").read_text()[-2000:]
            if not self._has_exited():
                raise InvariantViolation(f"the spawner does not respond after {outcome}: {error!r}\n{log}") from error
            return False

    def _has_exited(self) -> bool:
        deadline_s = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline_s and not (self._dir / "spawner.sock").exists():
            _reap()
            if not Path(f"/proc/{self.pid}").exists():
                return True
            time.sleep(0.005)
        return False

    def _clean_up(self) -> None:
        """Remove the processes and namespaces that the input created, and check for leaks."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline_s:
            (listing,) = self._request([{"n": 0, "op": "list"}])
            for child in listing["children"]:
                self._request([{"n": 1, "op": "kill", "id": child["id"]}])
                self._request([{"n": 2, "op": "ack", "id": child["id"]}])
            for name in listing["netns"]:
                self._request([{"n": 3, "op": "drop_netns", "name": name}])
            _reap()
            other_pids = _sandbox_pids() - {self.pid}
            fd_count = self._count_fds()
            is_cleaned_up = (
                not (listing["children"] or listing["netns"]) and len(other_pids) <= self._baseline_process_count
            )
            if is_cleaned_up and fd_count <= self._baseline_fd_count:
                return
            # The orphans of a plain process are reparented to the fuzzer, which must kill them.
            for pid in other_pids if len(other_pids) > self._baseline_process_count else ():
                with contextlib.suppress(OSError):
                    if _parent_of(pid) != self.pid:
                        os.kill(pid, signal.SIGKILL)
            time.sleep(0.005)
        links = [os.readlink(f"/proc/{self.pid}/fd/{fd}") for fd in os.listdir(f"/proc/{self.pid}/fd")]
        raise InvariantViolation(
            f"leak: {listing}, processes {other_pids}, {fd_count} fds instead of {self._baseline_fd_count}: {sorted(links)}"
        )

    def _count_fds(self) -> int:
        """Count the spawner's file descriptors, except for the user namespaces that it caches."""
        fd_dir = f"/proc/{self.pid}/fd"
        count = 0
        for fd in os.listdir(fd_dir):
            with contextlib.suppress(FileNotFoundError):
                count += not os.readlink(f"{fd_dir}/{fd}").startswith("user:")
        return count


def _length_prefixed(body: bytes) -> bytes:
    return _LENGTH_PREFIX.pack(len(body)) + body


def _read_replies(connection: socket.socket, timeout_s: float) -> Iterable[dict[str, Any]]:
    """Yield replies until EOF or a timeout."""
    connection.settimeout(timeout_s)
    buffer = b""
    while True:
        try:
            data, fds, _, _ = socket.recv_fds(connection, 1 << 16, 64)
        except (OSError, ValueError):
            return
        for fd in fds:
            os.close(fd)
        if not data:
            return
        buffer += data
        while len(buffer) >= 4 and len(buffer) >= 4 + _LENGTH_PREFIX.unpack_from(buffer)[0]:
            end = 4 + _LENGTH_PREFIX.unpack_from(buffer)[0]
            yield json.loads(buffer[4:end])
            buffer = buffer[end:]


def _reply_label(reply: dict[str, Any]) -> str:
    if "error" in reply:
        error = reply["error"]
        text = str(error.get("message", ""))[:24] if error["code"] == "invalid" else str(error.get("step", ""))
        return f"{error['code']}:{text}"
    return "event" if "event" in reply else "fds" if "fds" in reply else "ok"


def _reap() -> None:
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _sandbox_pids() -> set[int]:
    return {int(name) for name in os.listdir("/proc") if name.isdigit()} - {os.getpid()}


def _parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
