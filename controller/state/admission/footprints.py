"""Read the state that determines the usage of an app or a team, from the store and the nodes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import msgspec

from controller import tables
from controller.model.apps import App
from controller.model.errors import ArtifactNotFound, ReleaseNotFound
from controller.model.forks import ForkKind
from controller.model.releases import ProcessType, Release
from controller.model.resources import Inventory
from controller.state import ownership
from controller.state.admission.usage import Amounts, AppFootprint, database_usage, mount_sizes
from controller.state.fleet.hosts import HostTracker, TrackedHost
from controller.state.record_check import RecordCheck
from controller.state.store import ControllerStore
from discovery.errors import RecordUnreadable
from discovery.wire.errors import ServiceError
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job

_HOST_TIMEOUT_S = 3.0


@dataclass(frozen=True)
class HostHoldings:
    """What the nodes reported just now: their active one-off jobs by host ID, and the sizes of their volumes."""

    one_offs: dict[str, list[Job]] = field(default_factory=dict)
    volume_bytes: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True)
class TeamFootprint:
    """The usage of each app of a team by its ID, an inventory that includes their databases, and which are forks."""

    apps: dict[str, Amounts]
    inventory: Inventory
    fork_kinds: dict[str, ForkKind | None] = field(default_factory=dict)

    def usage(self) -> Amounts:
        return self.usage_of(None, *ForkKind)

    def usage_of(self, *kinds: ForkKind | None) -> Amounts:
        """Return the usage of the forks of some kinds, where `None` selects the apps that are not forks.

        A database counts for the latter if one of them uses it.
        """
        own_ids = {id for id in self.apps if self.fork_kinds.get(id) is None}
        selected_ids = {id for id in self.apps if self.fork_kinds.get(id) in kinds}
        databases = database_usage(self.inventory, own_ids | selected_ids)
        if None not in kinds:
            databases -= database_usage(self.inventory, own_ids)
        return sum((self.apps[id] for id in selected_ids), databases)


def _is_slow_to_stop(job: Job) -> bool:
    """Return whether a formation's job is stopping, and may take longer than by default. That can be a day."""
    has_long_grace = job.spec.stop_grace_s > ProcessType().stop_grace_s
    return job.status == "stopping" and bool(job.spec.labels.get("type")) and has_long_grace


class FootprintReader:
    """Read footprints. An unreadable record of the app or the team raises `RecordUnreadable`."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, records: RecordCheck) -> None:
        self._records = records
        self._store = store
        self._hosts = hosts

    async def holdings(self) -> HostHoldings:
        """Ask the nodes, because the tracker may not show a job that another controller has just started."""
        holdings = HostHoldings()

        async def ask(host: TrackedHost) -> None:
            with suppress(ServiceError, TimeoutError):  # `of_app` then uses what is known about this node.
                async with asyncio.timeout(_HOST_TIMEOUT_S):
                    holdings.one_offs[host.id] = await host.client.jobs({"type": ""}, active_only=True)
                    holdings.volume_bytes.update({item.name: item.size_bytes for item in await host.client.volumes()})

        await asyncio.gather(*map(ask, list(self._hosts.by_id.values())))
        return holdings

    async def of_app(self, app: App, holdings: HostHoldings, new_release: Release | None = None) -> AppFootprint:
        """Return the footprint of an app. It can be changed to run `new_release`."""
        raw = self._store.raw
        # The deployment is read first. If it ends in between, the formations already show its outcome.
        deployment_id = await tables.DEPLOYMENT_LOCKS.get(raw, app.id)
        deployment = await tables.DEPLOYMENTS.get(raw, deployment_id) if deployment_id else None
        formations = (await tables.FORMATIONS.list(raw, f"{app.id}/")).complete().values()
        rules = (await tables.AUTOSCALE_RULES.list(raw, f"{app.id}/")).complete().values()
        latest_app = await tables.APPS.get(raw, app.id)
        app = latest_app or app
        counts = {formation.release_id: formation.processes for formation in formations if formation.processes}
        deployed_ids = (deployment.old_release_id, deployment.new_release_id) if deployment else ()
        releases = {}
        for release_id in sorted({app.release_id, *counts, *deployed_ids} - {""}):
            with suppress(ReleaseNotFound):
                releases[release_id] = await self._store.release(app.id, release_id)
        jobs = [job for job in self._hosts.jobs_of(app.id) if job.host_id not in holdings.one_offs]
        jobs += [job for listed in holdings.one_offs.values() for job in listed if job.spec.labels.get("app") == app.id]
        active_specs = [job.spec for job in jobs if job.status not in TERMINAL_JOB_STATUSES]
        footprint = AppFootprint(
            app=app,
            counts=counts,
            releases=releases,
            resource_env=await self._store.resource_env(app.id),
            deployment=deployment,
            autoscale_counts={rule.type: rule.max_count for rule in rules},
            one_offs=tuple(spec for spec in active_specs if not spec.labels.get("type")),
            slow_stops=tuple(job.spec.resources for job in self._hosts.jobs_of(app.id) if _is_slow_to_stop(job)),
            node_count=max(1, len(self._hosts.by_id) + len(self._hosts.down_nodes())),
            is_deleted=latest_app is None,
        )
        all_releases = releases | ({new_release.id: new_release} if new_release else {})
        return replace(
            footprint,
            releases=all_releases,
            artifact_bytes=await self._artifact_bytes(all_releases.values()),
            volume_bytes=await self._volume_bytes(footprint, holdings),
        )

    async def _artifact_bytes(self, releases: Iterable[Release]) -> dict[str, int]:
        sizes = {}
        for artifact_id in sorted({id for release in releases for id in release.all_artifact_ids}):
            with suppress(ArtifactNotFound):
                sizes[artifact_id] = len(msgspec.json.encode(await self._store.artifact(artifact_id)))
        return sizes

    async def _volume_bytes(self, footprint: AppFootprint, holdings: HostHoldings) -> dict[str, int]:
        """Return the sizes on the nodes. Where a node reports none, assume the mount's size, or else the default."""
        app = footprint.app
        processes = [process for release in footprint.releases.values() for process in release.processes.values()]
        mounts = [mount for process in processes for mount in process.volumes]
        mounted_bytes = mount_sizes(app, mounts + [mount for spec in footprint.one_offs for mount in spec.volumes])
        sizes = {
            name.removeprefix(f"{app.id}."): size_bytes
            for name, size_bytes in holdings.volume_bytes.items()
            if ownership.is_own_volume(app.id, name)
        }
        for record in (await self._store.volumes(app.id)).values():
            known_bytes = holdings.volume_bytes[record.name_on_host] or mounted_bytes[record.name]
            sizes[record.name] = record.growing_to_bytes or known_bytes or self._store.volume_bytes
        return sizes

    async def of_team(self, team_id: str, holdings: HostHoldings) -> TeamFootprint:
        """Return the footprint of a team. A record whose team cannot be read counts for none, or it would block all."""
        raw, apps, inventory = self._store.raw, [], Inventory(resources={}, appliances={})
        app_ids, resource_names = await self._records.team_contents(team_id)
        for app_id in app_ids:
            if app := await tables.APPS.get(raw, app_id):
                apps.append(app)
            elif deleted := await tables.TRASH.get(raw, app_id):
                apps.append(deleted.app)
        for name in resource_names:
            with suppress(RecordUnreadable):
                resource = await tables.RESOURCES.get(raw, name)
                if resource and (server := await tables.APPLIANCES.get(raw, resource.appliance)):
                    inventory.resources[name], inventory.appliances[resource.appliance] = resource, server
        return TeamFootprint(await self.usages(apps, holdings), inventory, {app.id: app.fork_kind for app in apps})

    async def usages(self, apps: Sequence[App], holdings: HostHoldings) -> dict[str, Amounts]:
        """Return the usage of each app by its ID."""
        return {app.id: (await self.of_app(app, holdings)).usage() for app in apps}
