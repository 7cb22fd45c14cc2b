"""Periodic checks of this node's disk, memory and access to the store. Each check sets or clears one condition."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable
from functools import partial

from discovery import clock
from discovery.client import Store
from discovery.kit.supervisor import Supervisor
from discovery.types import StoreStatus
from discovery.wire.errors import ServiceError
from discovery.wire.http.client import HttpClient
from hostd.conditions import Conditions
from hostd.config import HostdConfig
from hostd.problems import task_condition
from hostd.runtime.cgroup.tree import CgroupStep, MemoryCapacity, read_file, read_meminfo_bytes
from hostd.types.conditions import Condition
from hostd.types.limits import MIB

RESOURCE_CHECK_INTERVAL_S = 5.0
_RECHECK_DELAY_S = 2.0
"""The delay of a check that confirms a change, or that waits for the end of a failure."""
SHORTAGE_HOLD_S = 15.0
"""The time for which a kill counts as pressure. The kill itself frees memory, so the usage alone would flap."""
_PRESSURE_WINDOW_S = 10.0
"""The time that the kernel's `avg10` covers."""
STORE_CHECK_INTERVAL_S = 10.0
STORE_TASK_CHECK_INTERVAL_S = 30.0
STORE_GRACE_S = 8.0
"""The grace period before a store failure is reported. An election or a restart of the store takes less."""
_PROBE_KEY = "/discoverd/probe"
DISK_RESERVE_BYTES = 2048 * MIB
"""The blob store refuses uploads at the same threshold."""
_INODES_HIGH_PERCENT = 90
_RESERVED_INODE_COUNT = 10_000
_HYSTERESIS_PERCENT = 2


def disk_condition(
    config: HostdConfig, disk: os.statvfs_result, previous_condition: Condition | None
) -> Condition | None:
    """Return the condition of the state directory's file system, given the previous condition.

    Usage above `gc_disk_high_percent` is a warning. Placement is blocked when less than 5 % and less than 2 GiB (or
    10,000 inodes) are free, or when the file system is read-only.
    """
    node, subject = config.host_id, f"The disk of node {config.host_id} ({config.state_dir})"
    drain_hint = f"`hostd drain {node}` moves its jobs to other nodes."
    if disk.f_flag & os.ST_RDONLY:
        return Condition("disk", f"{subject} is read-only.", f"Check `dmesg` there for I/O errors. {drain_hint}", True)
    hint = f"Run `hostd df` and `hostd gc` on {node}, or enlarge the disk. {drain_hint}"
    hysteresis_percent = _HYSTERESIS_PERCENT if previous_condition else 0
    reserve_factor = 1.25 if previous_condition and previous_condition.blocks_placement else 1.0
    free_bytes = disk.f_bavail * disk.f_frsize
    size_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize + free_bytes  # as df(1) counts
    conditions = []
    for size, free, high_percent, reserve, text in (
        (size_bytes, free_bytes, config.gc_disk_high_percent, DISK_RESERVE_BYTES, f"{free_bytes // MIB} MiB"),
        (disk.f_files, disk.f_favail, _INODES_HIGH_PERCENT, _RESERVED_INODE_COUNT, f"{disk.f_favail} inodes"),
    ):
        if not size:  # btrfs has no fixed number of inodes
            continue
        used_percent = 100 * (size - free) / size
        is_critical = free < min(reserve, size / 20) * reserve_factor
        if is_critical or used_percent > high_percent - hysteresis_percent:
            conditions.append(
                Condition("disk", f"{subject} is {used_percent:.0f} % full: {text} free.", hint, is_critical)
            )
    return max(conditions, key=lambda condition: condition.blocks_placement, default=None)


def memory_condition(
    node: str,
    memory: MemoryCapacity,
    stalled_percent: float,
    *,
    shortage: str,
    previous_condition: Condition | None,
) -> Condition | None:
    """Return the condition of the memory available to jobs. `stalled_percent` is the memory PSI `full avg10`.

    It counts only while memory is scarce. `shortage` describes a recent kill, or is empty.
    """
    available_percent = 100 * memory.available_bytes / max(1, memory.size_bytes)
    low_percent = 5 + (_HYSTERESIS_PERCENT if previous_condition else 0)
    if shortage:
        reason = shortage
    elif available_percent < low_percent and memory.available_bytes < 1024 * MIB:
        reason = f"{memory.available_bytes // MIB} of {memory.size_bytes // MIB} MiB are available"
    elif available_percent < 3 * low_percent and stalled_percent > (5 if previous_condition else 10):
        reason = f"all processes waited for memory {stalled_percent:.0f} % of the time"
    else:
        return None
    hint = f"Check `hostd stats` on {node}. Scale apps down, add memory or a node, or run `hostd drain {node}`."
    return Condition("memory", f"Node {node} is low on memory: {reason}.", hint, blocks_placement=True)


class NodeChecks:
    """Runs the checks of one node."""

    def __init__(self, config: HostdConfig, cgroups: CgroupStep, conditions: Conditions) -> None:
        self._config = config
        self._cgroups = cgroups
        self._conditions = conditions
        self._shortage, self._shortage_at_s = "", -math.inf
        self._stalled_at_s = -math.inf
        self._was_memory_low = False
        self._store_failing_since_s = math.inf

    def record_shortage(self, description: str) -> None:
        """Record that a job was killed, or lost a process, although it was within its own memory limit."""
        self._shortage, self._shortage_at_s = description, clock.monotonic_s()

    def record_stall(self) -> None:
        """Record that jobs are waiting for memory, so that their health checks are not held against them."""
        self._stalled_at_s = clock.monotonic_s()

    def has_stalled(self, since_s: float) -> bool:
        """Return whether the node has stalled on memory after a time on the monotonic clock."""
        return self._stalled_at_s >= since_s

    def memory(self) -> MemoryCapacity:
        """Return the memory of the host, or of a cgroup above all jobs if less is available there."""
        host_memory = MemoryCapacity(*read_meminfo_bytes("MemTotal", "MemAvailable"))
        limits = [
            memory for memory in self._cgroups.shared_memory_limits() if memory.size_bytes < host_memory.size_bytes
        ]
        return min([host_memory, *limits], key=lambda memory: memory.available_bytes)

    def watch_resources(self, supervisor: Supervisor) -> None:
        """Check disk and memory periodically."""
        supervisor.loop("disk and memory check", self._check_resources)

    async def _check_resources(self) -> float:
        disk = os.statvfs(self._config.state_dir)
        self._conditions.set("disk", disk_condition(self._config, disk, self._conditions.get("disk")))
        self._check_memory()
        is_memory_low = self._was_memory_low or self._conditions.has("memory")
        return _RECHECK_DELAY_S if is_memory_low else clock.until_tick_s(RESOURCE_CHECK_INTERVAL_S)

    def _stalled_percent(self) -> float:
        """Return the host's memory PSI, or 0 unless the node has stalled.

        PSI also counts a build that swaps, and a job that thrashes within its own limit. Neither may take a node out
        of service, and a build makes memory scarce by design, because it gets all that is spare.
        """
        if not self.has_stalled(clock.monotonic_s() - _PRESSURE_WINDOW_S):
            return 0.0
        match = re.search(r"^full avg10=([\d.]+)", read_file("/proc/pressure/memory"), re.MULTILINE)
        return float(match[1]) if match else 0.0

    def _check_memory(self) -> None:
        condition = memory_condition(
            self._config.host_id,
            self.memory(),
            self._stalled_percent(),
            shortage=self._shortage if clock.monotonic_s() - self._shortage_at_s < SHORTAGE_HOLD_S else "",
            previous_condition=self._conditions.get("memory"),
        )
        if (condition is not None) == self._was_memory_low:  # two samples in a row must agree
            self._conditions.set("memory", condition)
        self._was_memory_low = condition is not None

    def watch_store(self, supervisor: Supervisor, store: Store, registry_error: Callable[[], str]) -> None:
        """Check the store and its background tasks. `registry_error` returns the problem with the lease, if any."""
        supervisor.loop("store check", partial(self._check_store, store, registry_error))
        supervisor.every(
            "store task check", STORE_TASK_CHECK_INTERVAL_S, partial(self._check_store_tasks, store.address)
        )

    async def _check_store(self, store: Store, registry_error: Callable[[], str]) -> float:
        started_at_s = clock.monotonic_s()
        error = await self._probe_store(store) or registry_error()
        if not error:
            self._store_failing_since_s = math.inf
            self._conditions.set("store", None)
            return clock.until_tick_s(STORE_CHECK_INTERVAL_S)
        self._store_failing_since_s = min(self._store_failing_since_s, started_at_s)
        if clock.monotonic_s() - self._store_failing_since_s >= STORE_GRACE_S:
            message = f"Node {self._config.host_id} cannot use the store: {error}."
            self._conditions.set("store", Condition("store", message, self._store_hint(), blocks_placement=True))
        return _RECHECK_DELAY_S

    async def _check_store_tasks(self, address: str) -> None:
        try:
            async with HttpClient(address) as client:
                status = await client.request("GET", "/status", into=StoreStatus)
        except ServiceError:
            return  # `_check_store` reports this.
        daemon, hint = f"the store on node {self._config.host_id}", self._store_hint()
        conditions = [task_condition(task, daemon, reason, hint) for task, reason in status.failing_tasks.items()]
        self._conditions.set_group("discovery tasks", conditions)

    def _store_hint(self) -> str:
        return f"See {self._config.state_dir}/discovery.log on {self._config.host_id}."

    async def _probe_store(self, store: Store) -> str:
        """Return the error from accessing the store, or an empty string on success."""
        try:
            await store.get(_PROBE_KEY)  # linearizable: it fails if this member has fallen behind
            # A write costs an fsync on every member, so try one only if the disk is nearly full or read-only.
            if (disk := self._conditions.get("disk")) and disk.blocks_placement:
                await store.delete(_PROBE_KEY)
        except ServiceError as error:
            return error.message
        return ""
