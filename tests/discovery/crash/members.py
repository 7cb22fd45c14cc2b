"""Start, kill and pause the member processes of a cluster under test, and simulate power cuts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import re
import signal
import subprocess
import time
from collections import Counter
from pathlib import Path

from tests.discovery.crash.client import GatewayClient, RequestFailed
from tests.discovery.crash.disk.powercut import DiskModel
from tests.discovery.crash.network import BridgedNetwork
from tests.discovery.crash.targets import (
    REPO_ROOT,
    DiscoveryTarget,
    member_environment,
    socket_path,
    state_directory,
    trace_path,
)

LOG_EVENTS = {
    "compactions": r"snapshot at log index \d+, revision",
    "snapshots received": r"snapshot at log index \d+ from",
    "torn tails": "truncating a torn tail",
    "uncommitted entries replaced": "replacing uncommitted entries",
    "elections": "this member is the leader",
}
"""Log events to count. The counts show whether a run exercised these code paths."""
STARTS_MAX = 3
"""The maximum number of restarts of a member that exits unexpectedly. hostd would also restart it."""
ERROR_PATTERN = r" (ERROR|CRITICAL) |^Traceback|Task exception was never retrieved"
READY_TIMEOUT_S = 60.0
"""A member that is not ready this long after the faults are healed has failed to recover."""


class MemberProcess:
    """A member process and its disk. `problems` records unexpected exits and failures to recover."""

    def __init__(self, target: DiscoveryTarget, work_dir: Path, network: BridgedNetwork, name: str) -> None:
        self.name = name
        self._target = target
        self._work_dir = work_dir
        self._network = network
        self.directory = state_directory(work_dir, name)
        self.directory.mkdir(parents=True, mode=0o700)
        self.disk_model = DiskModel(self.directory)
        self._process: subprocess.Popen[bytes] | None = None
        self.problems: list[str] = []
        self.start_count = 0
        self._is_crash_armed = False
        self.power_cut_count = 0
        self.log_events: Counter[str] = Counter()
        self._log_offset_bytes = 0

    @property
    def socket(self) -> Path:
        return socket_path(self._work_dir, self.name)

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def log(self) -> Path:
        return self._work_dir / self.name / "log"

    @property
    def is_up(self) -> bool:
        return self._process is not None

    def start(self) -> None:
        assert self._process is None
        self.socket.unlink(missing_ok=True)
        command = self._network.netns_command(
            self.name, *self._target.command(self._work_dir, self._network, self.name)
        )
        with self.log.open("ab") as log:
            log.write(b"--- start %d\n" % self.start_count)
            log.flush()
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=member_environment(), cwd=REPO_ROOT
            )
        self.start_count += 1

    def kill(self, power_cut_rng: random.Random | None = None, *, discard_all_unsynced: bool = False) -> None:
        """Send SIGKILL. With `power_cut_rng`, also simulate a power cut that discards unsynced writes."""
        if self._process is None:
            return
        if not self._is_crash_armed:
            self._check_exited()
        self._is_crash_armed = False
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
        self.disk_model.replay(trace_path(self._work_dir, self.name))
        if power_cut_rng is None:
            self.disk_model.reconcile()
        else:
            self.disk_model.cut_power(power_cut_rng, discard_all_unsynced=discard_all_unsynced)
            self.power_cut_count += 1

    def arm_crash(self) -> None:
        """Arrange for the process to crash during one of its next disk operations. Call `kill` next."""
        if self._process is not None:
            self._is_crash_armed = True
            os.kill(self._process.pid, signal.SIGUSR1)

    def slow_down_disk(self) -> None:
        """Slow down the disk until the next restart."""
        if self._process is not None:
            os.kill(self._process.pid, signal.SIGUSR2)

    def pause(self) -> None:
        if self._process is not None:
            os.kill(self._process.pid, signal.SIGSTOP)

    def resume(self) -> None:
        if self._process is not None:
            os.kill(self._process.pid, signal.SIGCONT)

    def _check_exited(self) -> None:
        """Record a problem if the process has exited unexpectedly."""
        if self._process is not None and self._process.poll() is not None:
            self.problems.append(
                f"{self.name} exited unexpectedly with status {self._process.returncode}: {self.log_tail()}"
            )
            self._process = None
            self.disk_model.replay(trace_path(self._work_dir, self.name))
            self.disk_model.reconcile()

    def read_log(self) -> list[str]:
        """Count the events logged since the last call, and return any error lines."""
        with self.log.open("rb") as file:
            file.seek(self._log_offset_bytes)
            raw = file.read()
        self._log_offset_bytes += len(raw)
        lines = raw.decode(errors="replace").splitlines()
        self.log_events.update(
            event for line in lines for event, pattern in LOG_EVENTS.items() if re.search(pattern, line)
        )
        return [f"{self.name} logged: {line}" for line in lines if re.search(ERROR_PATTERN, line)]

    def log_tail(self) -> str:
        lines = self.log.read_bytes().decode(errors="replace").strip().splitlines()
        return " | ".join(lines[-3:])[-600:]

    async def wait_ready(self) -> bool:
        """Wait until the member serves linearizable reads. If it exits, record the problem and restart it."""
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        initial_start_count = self.start_count
        store = GatewayClient(self.socket, timeout_s=5.0)
        try:
            while time.monotonic() < deadline_s:
                self._check_exited()
                if self._process is None and self.start_count >= initial_start_count + STARTS_MAX:
                    return False
                if self._process is None:
                    self.start()
                with contextlib.suppress(RequestFailed):
                    await store.call("maintenance/status", {})
                    await store.get("readiness-probe")
                    return True
                await asyncio.sleep(0.03)
        finally:
            await store.close()
        self.problems.append(
            f"{self.name} is not ready {READY_TIMEOUT_S:g} s after the faults were healed: {self.log_tail()}"
        )
        return False
