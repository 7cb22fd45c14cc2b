"""Raise the cluster version after an update, and keep code that cannot read the cluster's data from running.

The invariant is that every member can read the cluster version, now and after any restart or rollback.

1. A node waits until the rollout of its version is complete, so that no automatic rollback can follow. It also waits
   until none of its system jobs runs older code. Databases restart after the rollout, so they are usually the last.
2. It raises the format of its state directory. Every release refuses to install or start on a newer format than its
   own, including the releases that know nothing of the cluster version.
3. It reports that format. A report is thus a durable promise, which also holds while the node is down.
4. The cluster version rises to the lowest report of all members. A member without a report counts as `BASELINE`.

A node admits no machine that supports less than it does, so joining preserves the invariant.

`python -m hostd.node.compatibility` checks that the configured node can be updated to this code.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from discovery import clock
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict, ServiceError
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd import cluster_version
from hostd.client import NodeRecords
from hostd.config import HostdConfig, load
from hostd.node import self_update, state_format, updates
from hostd.node.identity import node_uuid
from hostd.problems import report_conditions
from hostd.tables import CLUSTER_VERSION, NODE_VERSIONS, UPDATE_VERSION
from hostd.types.cluster import NodeVersion
from hostd.types.conditions import Condition
from hostd.types.jobs import JobSpec
from rootfs.layers import lookup
from rootfs.layers.cache import LayerCache

VERSION_FILE = "discovery/wire/version.py"
IMAGE_VERSION_FILE = f"/opt/hostd/code/{VERSION_FILE}"
HELD_BACK_GRACE_S = 1800.0
"""How long an update may take, with the restarts of its databases, before it is reported as unfinished."""
_POLL_INTERVAL_S = 2.0
"""It applies only while the cluster version is lower than this node supports."""


def max_cluster_version(version_source: bytes) -> int:
    """Return the highest cluster version that other code can read, given its `VERSION_FILE`."""
    if match := re.search(rb"^MAX_CLUSTER_VERSION = (\d+)$", version_source, re.MULTILINE):
        return int(match[1])
    return cluster_version.BASELINE


def check_source(source_dir: Path, version: str, state_dir: Path) -> None:
    """Raise `Conflict` unless the code in `source_dir`, which the message calls `version`, can read a node's data."""
    required = max(state_format.check(state_dir) or 0, cluster_version.OLDEST_SUPPORTED)
    if max_cluster_version((source_dir / VERSION_FILE).read_bytes()) < required:
        raise Conflict(
            f"the downgrade is not safe: version {version} cannot read the data of cluster version {required}, "
            "and could stop or expose apps. Keep the current version, or install the older one on a new cluster and "
            "restore a backup that it made"
        )


async def check_node_can_update(config: HostdConfig) -> None:
    """Raise `Conflict` if code from before release 1.0.0 may still run on this node or in its cluster."""
    if state_format.check(config.state_dir) == cluster_version.BASELINE:
        # A new node has this format too, but no old version to which it could return.
        for path in self_update.INSTALL_PREFIX.glob(f"programs/*/source/{VERSION_FILE}"):
            if max_cluster_version(path.read_bytes()) < cluster_version.OLDEST_SUPPORTED:
                raise _unfinished_update_error("this node")
    if config.discovery_socket.exists():
        async with updates.open_store(config) as store:
            await check_cluster_can_update(store)


async def check_cluster_can_update(store: Store) -> None:
    """Raise `Conflict` if code from before release 1.0.0 may still run on another node."""
    try:
        number = await cluster_version.current(store)
        members = (await NodeRecords(store).roster()).members
    except ServiceError:
        return  # The update may be what repairs the store.
    if number < cluster_version.OLDEST_SUPPORTED and len(members) > 1:
        raise _unfinished_update_error("the cluster")


def _unfinished_update_error(subject: str) -> Conflict:
    return Conflict(
        f"{subject} may still run code from before release 1.0.0",
        hint="update to 1.0.0 first: run its `hostd update` until that prints `The cluster version is 2`",
    )


def check_joining_node(supported: str) -> None:
    """Raise `Conflict` unless a machine that claims to support this cluster version may join."""
    if not re.fullmatch(r"[0-9]{1,6}", supported) or int(supported) < MAX_CLUSTER_VERSION:
        raise Conflict(
            f"this machine runs an older hostd, which does not support cluster version {MAX_CLUSTER_VERSION}",
            hint="run `hostd down` on it, then run the join command again, which installs the cluster's version",
        )


async def member_versions(store: Store) -> dict[str, NodeVersion]:
    """Return the report of each member by name. Raises `ServiceError`."""
    # Read the reports first. The roster then has every old machine that a node admitted before its own update.
    reports = (await NODE_VERSIONS.list(store)).readable
    members = (await NodeRecords(store).roster()).members
    missing = NodeVersion(number=cluster_version.BASELINE, waiting_for="it is down or has not been updated")
    return {name: reports.get(node.uuid, missing) for name, node in members.items()}


def _held_back_condition(number: int, members: dict[str, NodeVersion]) -> Condition:
    """Describe what the cluster version waits for. All nodes use the same words, so that it is listed once."""
    reasons = [f"Node {name}: {report.waiting_for}." for name, report in sorted(members.items()) if report.waiting_for]
    return Condition(
        "cluster-version",
        " ".join([f"The cluster version is still {number}, so new features are refused.", *reasons]),
        "Run `hostd update` on an updated node. Start or remove any node that is down.",
    )


class VersionReporter:
    """Reports what this node can read, and raises the cluster version once all members have reported.

    `on_current` is called when both the cluster version and the state format are the latest.
    """

    def __init__(
        self,
        config: HostdConfig,
        store: Store,
        layers: LayerCache,
        active_specs: Callable[[], Iterable[JobSpec]],
        on_current: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_current = on_current
        self._config = config
        self._store = store
        self._layers = layers
        self._active_specs = active_specs
        self._started_s = clock.monotonic_s()
        self._conditions: list[Condition] = []

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Follow the cluster version."""
        source = f"cluster-version/{self._config.host_id}"
        self._report = report_conditions(
            supervisor, "cluster version report", self._store, source, lambda: self._conditions
        )
        informers.of(CLUSTER_VERSION).subscribe(supervisor.loop("cluster version", self.reconcile).wake)

    async def reconcile(self) -> float | None:
        """Take the next steps. Raises `Conflict` if this node is too old, as after its disk was restored."""
        state_dir, uuid = self._config.state_dir, node_uuid(self._config)
        number = await cluster_version.current(self._store)
        if number > MAX_CLUSTER_VERSION:
            raise Conflict(f"this hostd cannot read cluster version {number}; run `hostd update` on an updated node")
        if number == MAX_CLUSTER_VERSION:
            state_format.advance(state_dir, number)
            self._on_current()
            await NODE_VERSIONS.delete(self._store, uuid)
            self._set_conditions([])
            return None
        obstacle = await self._obstacle()
        report = NodeVersion(number=number if obstacle else MAX_CLUSTER_VERSION, waiting_for=obstacle)
        state_format.advance(state_dir, report.number)
        await NODE_VERSIONS.put(self._store, uuid, report)
        members = await member_versions(self._store)
        lowest = min((member.number for member in members.values()), default=number)
        if lowest > number:
            await cluster_version.advance(self._store, lowest)
        elif clock.monotonic_s() - self._started_s >= HELD_BACK_GRACE_S:
            self._set_conditions([_held_back_condition(number, members)])
        return _POLL_INTERVAL_S

    def _set_conditions(self, conditions: list[Condition]) -> None:
        if conditions != self._conditions:
            self._conditions = conditions
            self._report.wake()

    async def _obstacle(self) -> str:
        """Return why older code may still run on this node, or an empty string."""
        rolled_out_version = await UPDATE_VERSION.get(self._store) or ""  # A checkout has no version ID either.
        status = await updates.status(self._config)
        if status.running_version != rolled_out_version:
            return "the rollout of its version is not complete"
        if status.boot_version != status.running_version or status.last_attempt.outcome == "running":
            return "its update has not finished"
        outdated_ids = [spec.id for spec in self._active_specs() if self._is_outdated(spec)]
        return f"job {min(outdated_ids)} has not restarted with the new version" if outdated_ids else ""

    def _is_outdated(self, spec: JobSpec) -> bool:
        if not spec.store_prefixes and not spec.mounts:
            return False  # It reaches neither the store nor a daemon's socket, and its image may be a tenant's.
        directories = [self._layers.path_of(layer.digest) for layer in spec.layers]
        if not all(directory.exists() for directory in directories):
            return True  # Its code is unknown until the image is unpacked.
        source = lookup.read(directories, IMAGE_VERSION_FILE)
        return bool(source) and max_cluster_version(source) < MAX_CLUSTER_VERSION


def main() -> int:
    """Check the configured node, and return an exit status."""
    try:
        asyncio.run(check_node_can_update(load({})))
    except ServiceError as error:
        sys.stderr.write(f"hostd: {error.message}\n  hint: {error.hint}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
