"""Report app volumes that are nearly full. Runs in the controller leader. Databases report their own volumes."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress

from controller.model.apps import App, is_system
from controller.model.remedies import volume_resize_remedy
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker, TrackedHost
from controller.state.leader import fencing_token
from discovery.client import Store
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import ServiceError
from hostd.limits import CLEAR_PERCENT, LIMIT_CHECK_INTERVAL_S, WARNING_PERCENT
from hostd.problems import publish_problems
from hostd.types.conditions import Condition
from hostd.types.volumes import BUILD_CACHE_VOLUME, Volume, VolumeUsage, parse_volume_name

_HOST_TIMEOUT_S = 10.0


class VolumeUsageCheck:
    """The warnings of one leader term. An app's conditions are stored as `volumes/APP_ID`, under the leader's lease."""

    def __init__(self, store: Store, desired: DesiredState, hosts: HostTracker) -> None:
        self._store = store
        self._desired = desired
        self._hosts = hosts
        self._volumes_by_host: dict[str, list[Volume]] = {}
        """The last answer of each registered host, so that a slow one does not end its warnings."""
        self._warned_subjects: dict[str, set[str]] = {}
        """By the ID of each app that may have stored conditions."""

    def start(self, supervisor: Supervisor) -> None:
        supervisor.every("volume usage", LIMIT_CHECK_INTERVAL_S, self._check)

    async def _measure(self, host: TrackedHost) -> tuple[str, list[Volume]]:
        with suppress(ServiceError):
            return host.id, await host.client.measure_volumes(timeout_s=_HOST_TIMEOUT_S)
        return host.id, self._volumes_by_host.get(host.id, [])

    async def _check(self) -> None:
        await self._desired.wait_synced()
        self._volumes_by_host = dict(await asyncio.gather(*map(self._measure, list(self._hosts.by_id.values()))))
        conditions = self._conditions_by_app()
        for app_id in sorted({*conditions, *self._warned_subjects}):
            self._warned_subjects[app_id] = {condition.subject for condition in conditions[app_id]}
            await publish_problems(self._store, f"volumes/{app_id}", conditions[app_id], lease=fencing_token())
            if not conditions[app_id]:
                del self._warned_subjects[app_id]

    def _conditions_by_app(self) -> defaultdict[str, list[Condition]]:
        conditions = defaultdict(list)
        recorded_names = {(item.host_id, item.name_on_host): name for name, item in self._desired.volumes.items()}
        for host_id, volumes in sorted(self._volumes_by_host.items()):
            for volume in volumes:
                # A per-node volume has no record, and is named `APPID.NAME` on its host too.
                is_per_node = parse_volume_name(volume.name) is None and bool(volume.used_by)
                full_name = volume.name if is_per_node else recorded_names.get((host_id, volume.name), "")
                app_id, _, name = full_name.partition(".")
                app = self._desired.apps.get(app_id)
                if not app or is_system(app) or name == BUILD_CACHE_VOLUME or not volume.usage:
                    continue
                threshold = CLEAR_PERCENT if name in self._warned_subjects.get(app_id, ()) else WARNING_PERCENT
                if max(volume.usage.used_percent, volume.usage.inodes_used_percent) >= threshold:
                    conditions[app_id].append(_condition(app, name, host_id, volume.size_bytes, volume.usage))
        return conditions


def _condition(app: App, name: str, host_id: str, size_bytes: int, usage: VolumeUsage) -> Condition:
    amount = f"{usage.used_percent}% of its space"
    if usage.inodes_used_percent > usage.used_percent:
        amount = f"{usage.inodes_used_percent}% of its inodes, which limit the number of files"
    message = f"Volume {name} of app {app.name} on node {host_id} has used {amount}."
    condition = Condition("app-volume", message, "Delete files, or enlarge the volume.", app=app.name, subject=name)
    return condition.offering(volume_resize_remedy(app, name, 2 * size_bytes))
