"""Admit a change before anything is stored or reserved for it. System apps are exempt from budgets and quotas.

Usage is computed from the records and never stored, so no counter can drift. A check and its change must then not
overlap with another. Each controller handles one change of an app at a time. A team with a quota also has a lock in the
store, which covers all controllers.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from weakref import WeakValueDictionary

import msgspec

from controller import tables
from controller.model.apps import App, is_system
from controller.model.forks import ForkKind
from controller.model.quotas import DEFAULT_JOB_MAXIMUM, JobMaximum, Quota
from controller.model.releases import Release
from controller.model.resources import Inventory
from controller.state import grants
from controller.state.admission import specs, usage
from controller.state.admission.footprints import FootprintReader, HostHoldings, TeamFootprint
from controller.state.admission.forecast import PlanForecast
from controller.state.admission.usage import AppFootprint
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.translate import with_resource_env
from controller.state.record_check import RecordCheck
from controller.state.store import ControllerStore
from discovery.client import compare_missing
from discovery.types import Put
from discovery.wire.errors import Conflict, DeadlineExceeded, Invalid, ServiceError
from hostd import cluster_version
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB, Resources

LOCK_TTL_S = 30
LOCK_TIMEOUT_S = 25.0
"""The time to get a team's lock and to make the change. The holder gives up before its lease can expire."""
_LOCK_RETRY_DELAY_S = 0.05


def _check_shares(team_name: str, quota: Quota, before: TeamFootprint, after: TeamFootprint) -> None:
    """Raise `LimitExceeded`. Forks get only what the team's other apps leave, and never count against those.

    The forks that users can enter share half of the quota. They do not count against a rehearsal or a mask either,
    because a deploy may depend on one.
    """
    usage.check_quota(team_name, quota, before.usage_of(None), after.usage_of(None))
    temporary, lasting = (ForkKind.REHEARSAL, ForkKind.MASK), (ForkKind.STANDALONE, ForkKind.REVIEW)
    for kinds in (temporary, lasting):
        if growth := after.usage_of(*kinds) - before.usage_of(*kinds):
            total = after.usage_of(None, *kinds)
            usage.check_quota(team_name, quota, total - growth, total)
    usage.check_fork_share(team_name, quota, before.usage_of(*lasting), after.usage_of(*lasting))


class AppAdmission:
    """The checks raise `Invalid`, `BudgetExceeded` or `LimitExceeded`. The caller makes its change inside the block."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self.records = RecordCheck(store.raw)
        self.footprints = FootprintReader(store, hosts, self.records)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def check_team_bytes(self, team_id: str, *, is_listed: bool = False, is_recovery: bool = False) -> None:
        """Check that a team may add records. `is_listed` stands for apps, routes and schedules."""
        stored_bytes, listed_bytes = self.records.team_bytes(team_id)
        reserve_bytes = usage.TEAM_STORE_RESERVE_BYTES if is_recovery else 0
        usage.check_team_bytes(stored_bytes - reserve_bytes, listed_bytes - reserve_bytes if is_listed else 0)

    async def team_app_ids(self, app: App, forecast: PlanForecast | None = None) -> set[str]:
        """Return the IDs of the apps in an app's team, including deleted ones. Without a team, there are none."""
        if not app.team_id:
            return set()
        app_ids, _ = await self.records.team_contents(app.team_id)
        return {*app_ids, *(forecast.team_usages(app.team_id) if forecast else ())}

    async def job_maximum(self) -> JobMaximum:
        return await tables.JOB_MAXIMUM.get(self._store.raw) or DEFAULT_JOB_MAXIMUM

    async def check_limits(self, app: App, limits: Mapping[str, Resources]) -> None:
        """Check limits, each with its description. Those of the app's current release and the defaults always pass."""
        current = await self._store.release(app.id, app.release_id) if app.release_id else None
        existing = {Resources(), *(process.resources for process in (current.processes.values() if current else ()))}
        if not existing.issuperset(limits.values()) and not is_system(app):
            maximum = await self.job_maximum()
            for subject, resources in limits.items():
                usage.check_job_maximum(subject, maximum, resources, existing)
                if not resources.is_batch and all(resources.memory_bytes != item.memory_bytes for item in existing):
                    self.check_node_memory(subject, resources.memory_bytes)

    def check_node_memory(self, subject: str, memory_bytes: int) -> None:
        """Raise `Invalid` if a memory limit exceeds every node that is up, so that its job could never be placed."""
        node_bytes = max((host.info.memory_bytes for host in self._hosts.fleet.hosts.values()), default=0)
        if 0 < node_bytes < memory_bytes != Resources().memory_bytes:
            raise Invalid(
                f"{subject} cannot have {memory_bytes // MIB} MiB of memory: "
                f"the largest node that is up has {node_bytes // MIB} MiB",
                hint="set a lower limit, or add a larger node",
            )

    async def check_processes(self, app: App, release: Release, types: Sequence[str]) -> None:
        """Check the release's grants, and these types' jobs against hostd's admission and the maximum per job."""
        await grants.check_release(self._store, app, release)
        if any(release.processes[type].stop_signal for type in types):
            await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "a process type's stop signal")
        if any(mount.kept_paths for type in types for mount in release.processes[type].volumes):
            await cluster_version.require(self._store.raw, cluster_version.RELEASE_1_1, "a volume that keeps paths")
        release = with_resource_env(release, await self._store.resource_env(app.id))
        for type in types:
            specs.check_process(app, release, type, await self._store.artifacts(release.artifact_ids_of(type)))
            await asyncio.sleep(0)  # A release can have many large types.
        await self.check_limits(app, {f"process type {type}": release.processes[type].resources for type in types})

    @asynccontextmanager
    async def changing(
        self,
        app: App,
        change: Callable[[AppFootprint], AppFootprint],
        release: Release | None = None,
        forecast: PlanForecast | None = None,
    ) -> AsyncIterator[None]:
        """Admit a change of what an app runs. `change` predicts its effect, which may involve `release`."""
        if is_system(app):
            yield
            return
        forecast = forecast or PlanForecast()
        async with self._local_lock(f"app {app.id}"), self._locked_teams([app.team_id or ""]) as team_ids:
            holdings = await self.footprints.holdings() if team_ids else HostHoldings()
            before = await self.footprints.of_app(app, holdings, release)
            if before.app.team_id != app.team_id:
                raise Conflict(f"{app.name} has just moved to another team", hint="try again", retry=True)
            # A plan's app already has the grants that an earlier step will add.
            after = change(replace(before, app=msgspec.structs.replace(before.app, grants=app.grants)))
            old_usage, new_usage = forecast.usages.get(app.id, before.usage()), after.usage()
            if new_usage - old_usage:  # Shrinking must work even if another record of the team is unreadable.
                usage.check_budgets(app, old_usage, new_usage)
                await self._check_growing_types(before, after)
                for team_id in team_ids:
                    team = forecast.applied_to(team_id, await self.footprints.of_team(team_id, holdings))
                    team = replace(team, fork_kinds=team.fork_kinds | {app.id: app.fork_kind})
                    check = await self._quota_check(team_id, replace(team, apps=team.apps | {app.id: old_usage}))
                    check(replace(team, apps=team.apps | {app.id: new_usage}))
            forecast.set_usage(app, new_usage)
            yield

    async def _check_growing_types(self, before: AppFootprint, after: AppFootprint) -> None:
        """Check the types that get more jobs. An older version may have stored their release without these checks."""
        for release_id, release in after.releases.items():
            old_counts = {} if before.is_deleted else before.counts.get(release_id, {})
            new_counts = after.counts.get(release_id, {})
            if types := [type for type in release.processes if new_counts.get(type, 0) > old_counts.get(type, 0)]:
                await self.check_processes(after.app, release, types)

    @asynccontextmanager
    async def starting(self, app: App, spec: JobSpec) -> AsyncIterator[None]:
        """Admit a one-off job. A repeated start of the same job counts once."""

        def add_job(footprint: AppFootprint) -> AppFootprint:
            is_running = any(other.id == spec.id for other in footprint.one_offs)
            return footprint if is_running else replace(footprint, one_offs=(*footprint.one_offs, spec))

        async with nullcontext() if usage.is_platform_work(spec) else self.changing(app, add_job):
            yield

    @asynccontextmanager
    async def moving(self, apps: Sequence[App], team_id: str) -> AsyncIterator[None]:
        """Admit apps with their volumes and databases to a team."""
        async with AsyncExitStack() as stack:
            for app_id in sorted(app.id for app in apps):
                await stack.enter_async_context(self._local_lock(f"app {app_id}"))
            team_ids = [team_id, *(app.team_id or "" for app in apps)]
            if team_id in await stack.enter_async_context(self._locked_teams(team_ids)):
                holdings = await self.footprints.holdings()
                team = await self.footprints.of_team(team_id, holdings)
                team = replace(team, fork_kinds=team.fork_kinds | {app.id: app.fork_kind for app in apps})
                check = await self._quota_check(team_id, team)
                check(replace(team, apps=team.apps | await self.footprints.usages(apps, holdings)))
            yield

    @asynccontextmanager
    async def changing_databases(
        self, app_ids: Iterable[str], forecast: PlanForecast | None = None
    ) -> AsyncIterator[Callable[[Inventory], None]]:
        """Yield a function that admits a changed inventory for the teams of these apps."""
        owner_teams, forecast = [], forecast or PlanForecast()
        for app_id in filter(None, app_ids):
            deleted = await tables.TRASH.get(self._store.raw, app_id)
            if (
                app := deleted.app
                if deleted
                else forecast.apps.get(app_id) or await tables.APPS.get(self._store.raw, app_id)
            ):
                owner_teams.append(app.team_id or "")
        async with self._locked_teams(owner_teams) as team_ids:
            checks = []
            for team_id in team_ids:
                team = await self.footprints.of_team(team_id, await self.footprints.holdings())
                team = forecast.applied_to(team_id, team)
                checks.append((team, await self._quota_check(team_id, team)))

            def check_inventory(inventory: Inventory) -> None:
                for team, check in checks:
                    check(replace(team, inventory=inventory))

            yield check_inventory

    async def _quota_check(self, team_id: str, before: TeamFootprint) -> Callable[[TeamFootprint], None]:
        quota = await tables.QUOTAS.get(self._store.raw, team_id) or Quota()
        team = await tables.TEAMS.get(self._store.raw, team_id)
        return partial(_check_shares, team.name if team else team_id, quota, before)

    def _local_lock(self, name: str) -> asyncio.Lock:
        return self._locks.setdefault(name, asyncio.Lock())

    @asynccontextmanager
    async def _locked_teams(self, team_ids: Iterable[str]) -> AsyncIterator[list[str]]:
        """Lock those of the teams that have a quota, in a fixed order, and yield their IDs."""
        limited_ids = [id for id in sorted(set(team_ids)) if id and await self._store.raw.get(tables.QUOTAS.key(id))]
        async with AsyncExitStack() as stack:
            for team_id in limited_ids:
                await stack.enter_async_context(self._local_lock(f"team {team_id}"))
                await stack.enter_async_context(self._store_lock(tables.QUOTA_LOCKS.key(team_id)))
            yield limited_ids

    @asynccontextmanager
    async def _store_lock(self, key: str) -> AsyncIterator[None]:
        store, lease = self._store.raw, 0
        try:
            async with asyncio.timeout(LOCK_TIMEOUT_S):
                lease = await store.lease_grant(LOCK_TTL_S)
                while not (await store.txn([compare_missing(key)], [Put(key, b"", lease)])).succeeded:
                    await asyncio.sleep(_LOCK_RETRY_DELAY_S)
                yield
        except TimeoutError:
            message = f"a change within the team's quota did not finish in {LOCK_TIMEOUT_S:g} s"
            raise DeadlineExceeded(message, hint="check whether it took effect, and try again") from None
        finally:
            if lease:
                with suppress(ServiceError):  # The lease then expires.
                    await store.lease_revoke(lease)
