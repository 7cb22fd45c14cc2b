"""hostd's part in patching: start the worker, watch the node that is being patched, and open the weekly window.

The work itself runs in a separate process (`hostd.cli.patch_worker`), because it must outlive hostd.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import subprocess
import sys
from typing import Literal

from msgspec.structs import replace

from discovery import clock
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, Unavailable
from hostd.conditions import Conditions
from hostd.config import HostdConfig
from hostd.node import updates
from hostd.node.patching import packages, runs
from hostd.tables import DRILL, PATCH_RUN, PATCH_WINDOW
from hostd.types.patching import PatchRun
from rootfs.files import try_lock

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 5.0
STALL_TIMEOUT_S = 4 * 3600.0
"""The limit for one step. It matters only if the worker hangs or cannot start, because the worker has shorter ones."""
WINDOW_INTERVAL_S = 60.0
STATUS_INTERVAL_S = 30.0
FIRST_CHECK_DELAY_S, CHECK_INTERVAL_S = 3 * 3600.0, 24 * 3600.0
_LOG_BYTES_MAX = 1024 * 1024
WorkerTask = Literal["patch", "check", "recheck"]


async def start_worker(config: HostdConfig, task: WorkerTask) -> bool:
    """Start the worker unless it is running, and return whether it was started."""
    log_file = config.state_dir / "patch.log"
    with (config.state_dir / "patch.lock").open("a") as lock:
        if not try_lock(lock):
            return False
        if log_file.exists() and log_file.stat().st_size > _LOG_BYTES_MAX:
            log_file.replace(log_file.with_suffix(".log.1"))
        command = ["setsid", "--fork", sys.executable, "-Pum", "hostd.cli.patch_worker", task, *config.flags()]
        with log_file.open("ab") as output:
            await asyncio.to_thread(
                subprocess.run, command,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, pass_fds=[lock.fileno()], cwd="/", check=True,
            )  # fmt: skip
    return True


class PatchAgent:
    """The loops of one node. An unreadable record stops nothing but patching, and the controller reports it."""

    def __init__(self, config: HostdConfig, store: Store, conditions: Conditions) -> None:
        self._config, self._store, self._conditions = config, store, conditions
        self._absences, self._steps = clock.AgeTracker(), clock.AgeTracker()
        self._check_due_s = clock.monotonic_s() + FIRST_CHECK_DELAY_S

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Start the loops."""
        informers.watch_together(PATCH_RUN, PATCH_WINDOW)
        self._runs, self._windows = informers.of(PATCH_RUN), informers.of(PATCH_WINDOW)
        self._runs.subscribe(supervisor.loop("patch run", self._follow_run).wake)
        self._runs.subscribe(supervisor.every("package check", STATUS_INTERVAL_S, self._check_packages).wake)
        self._windows.subscribe(supervisor.loop("patch window", self._open_window).wake)

    def _active_run(self) -> PatchRun | None:
        run = self._runs.readable.get("")
        return run if run and run.is_active else None

    async def _follow_run(self) -> float | None:
        if (run := self._active_run()) is None:
            return None
        node, timeout_s = run.nodes[0], run.options.timeout_s
        step_ids = [f"{run.id}/{node}/{run.step}"]
        try:
            is_absent = not await updates.host_lease(self._store, node)
            if self._absences.older_than(timeout_s, step_ids if is_absent else []):
                await runs.fail(self._store, run, f"it has not come back within {timeout_s} s")
            elif self._steps.older_than(STALL_TIMEOUT_S, step_ids):
                await runs.fail(self._store, run, f"the step {run.step} has taken {STALL_TIMEOUT_S / 3600:g} hours")
        except Unavailable:  # With two nodes, the store is down while the voter reboots.
            self._absences = clock.AgeTracker()
        if node == self._config.host_id and await start_worker(self._config, "patch"):
            log.info("started the patch worker at the step %s; see patch.log", run.step)
        return POLL_INTERVAL_S

    async def _check_packages(self) -> None:
        await self._runs.synced.wait()
        if self._active_run():  # What a run is about to fix must cause no alert.
            return
        status = packages.read_status(self._config)
        self._conditions.set_group("packages", packages.conditions_of(self._config.host_id, status))
        if clock.monotonic_s() >= self._check_due_s:
            if await start_worker(self._config, "check"):
                self._check_due_s = clock.monotonic_s() + CHECK_INTERVAL_S
        elif status.fingerprint and status.fingerprint != packages.fingerprint():
            await start_worker(self._config, "recheck")

    async def _open_window(self) -> float | None:
        if (window := self._windows.readable.get("")) is None:
            return None
        opens_at = window.last_opening_at(clock.now_s())
        closes_at = opens_at + window.duration_s

        async def begin(transaction: Transaction) -> None:
            previous = await transaction.get(PATCH_RUN)
            if previous and previous.has_unchecked_node:  # What broke one node must not reach the next one unattended.
                return
            if await transaction.get(PATCH_WINDOW) == window and not await transaction.exists(DRILL):
                await runs.begin(self._store, self._config.host_id, window.options, transaction, closes_at=closes_at)
                await transaction.put(PATCH_WINDOW, "", replace(window, used_at=opens_at))

        is_due = clock.now_s() < closes_at and window.used_at != opens_at
        if is_due and not self._conditions.has("clock") and not self._runs.unreadable:
            with contextlib.suppress(Conflict, Unavailable):
                await transact(self._store, begin)
        return clock.until_tick_s(WINDOW_INTERVAL_S)
