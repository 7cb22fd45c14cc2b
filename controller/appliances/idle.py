"""Stand in for the agent of an idle member, in less than half of its memory.

The agent replaces itself with this program (execve(2)), so the server stays a child of the job's main process. This
program renews the heartbeat and repeats the agent's checks, but decides nothing. At the first difference, error or
client, it replaces itself with the agent again. Only an appliance's sole member idles, so no failover waits for that.

Usage: `python3 -m controller.appliances.idle FD`. The descriptor holds a `controller.appliances.handover.Handover` as
JSON. Only the standard library is imported, to save memory.
"""

from __future__ import annotations

import http.client
import json
import os
import select
import signal
import ssl
import subprocess
import sys
import tempfile
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, NoReturn

AGENT_MODULE = "controller.appliances.agent"
TICK_S = 2.5
"""A quarter of the heartbeat's TTL. A probe runs on every second tick, and the disks are checked on every fourth."""
_STORE_TIMEOUT_S, _PROBE_TIMEOUT_S = 2.0, 3.0


def replace_process(module: str, handover_fd: int) -> NoReturn:
    """Execute a module in this process. SIGTERM stays blocked until the new program has a handler for it."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    os.set_inheritable(handover_fd, True)
    os.execv(sys.executable, [sys.executable, "-m", module, str(handover_fd)])  # noqa: S606


def read_handover(handover_fd: int) -> bytes:
    """Return the content of the descriptor, without moving its offset."""
    return os.pread(handover_fd, os.fstat(handover_fd).st_size, 0)


def used_percent(directory: str | os.PathLike[str]) -> int:
    """Return how full a file system is, as df(1) calculates it."""
    usage = os.statvfs(directory)
    used_blocks = usage.f_blocks - usage.f_bfree
    return 100 * used_blocks // (used_blocks + usage.f_bavail)


def probe_disk(directory: str | os.PathLike[str]) -> None:
    """Write and sync a file without a name. Blocks, and raises `OSError`."""
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(b"probe")
        os.fsync(file.fileno())


class IdleMember:
    """The checks of one member. They raise `OSError`, `HTTPException` or `TimeoutExpired` if they cannot tell."""

    def __init__(self, handover: dict[str, Any]) -> None:
        self._handover, self._server = handover, handover["server"]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(os.environ["STORE_CA"])
        context.load_cert_chain(os.environ["STORE_CERT"], os.environ["STORE_KEY"])
        address = os.environ["STORE_URL"].removeprefix("https://")
        self._store = http.client.HTTPSConnection(address, timeout=_STORE_TIMEOUT_S, context=context)

    def wait_for_change(self) -> None:
        """Return when the agent is needed."""
        deadline_s, tick = time.monotonic() + self._handover["duration_s"], 0
        fds = [os.pidfd_open(self._server["pid"]) if self._server["pid"] else self._server["listener_fd"]]
        while time.monotonic() < deadline_s and self._is_unchanged(tick):
            if select.select(fds, [], [], TICK_S)[0]:
                return
            tick += 1
            self._reap_orphan()

    def _is_unchanged(self, tick: int) -> bool:
        self._post("/v3/lease/keepalive", {"ID": self._handover["lease"]})  # If it has expired, its key is gone.
        for watched in self._handover["watched_ranges"]:
            request = {"key": watched["key"], "range_end": watched["range_end"], "keys_only": True}
            items = self._post("/v3/kv/range", request).get("kvs", [])
            if [int(item["mod_revision"]) for item in items] != watched["revisions"]:
                return False
        if tick % 4 == 0:
            for directory in (self._handover["run_dir"], self._handover["data_dir"]):
                probe_disk(directory)
        if tick % 2 == 0 and self._server["probe_args"]:
            args, env = self._server["probe_args"], self._server["probe_env"]
            probe = subprocess.run(args, env=env, input=b"", capture_output=True, timeout=_PROBE_TIMEOUT_S)
            if probe.returncode or probe.stdout.strip():
                return False
        return bool(used_percent(self._handover["data_dir"]) == self._handover["report"]["volume_used_percent"])

    def _reap_orphan(self) -> None:
        """Reap a probe that was running during an earlier execve(2). The server's exit status is left to the agent."""
        child = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) if self._server["pid"] else None
        if child and child.si_pid != self._server["pid"]:
            os.waitpid(child.si_pid, 0)

    def _post(self, path: str, body: dict[str, Any]) -> Any:
        self._store.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
        response = self._store.getresponse()
        if response.status != http.client.OK:
            raise http.client.HTTPException(f"the store responded with status {response.status}")
        return json.load(response)


def main() -> NoReturn:
    """Wait until the agent is needed, and execute it. The agent also handles SIGTERM."""
    handover_fd = int(sys.argv[1])

    def wake(*_: object) -> NoReturn:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        signal.raise_signal(signal.SIGTERM)  # It stays pending for the agent.
        replace_process(AGENT_MODULE, handover_fd)

    signal.signal(signal.SIGTERM, wake)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    try:
        IdleMember(json.loads(read_handover(handover_fd))).wait_for_change()
    except Exception as error:  # noqa: BLE001 — the agent handles any fault, and ending here would stop the server
        sys.stderr.write(f"resuming the agent after {error!r}\n")
    replace_process(AGENT_MODULE, handover_fd)


if __name__ == "__main__":
    main()
