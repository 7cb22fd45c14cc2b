"""Choose and create the copies with which a rollback returns databases of any engine to a time.

The apps' histories decide which backups hold that time (`controller.state.resources.restore_plan`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.history import RestorePlan
from controller.model.resources import CopySource, Inventory, NewResource, RollbackCopy
from controller.model.restore_points import DatabaseRewind, DataRollbackPlan
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import AppJobs
from controller.state.resources import records
from controller.state.resources.service import ResourceService
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, NotFound


class TimeRestores:
    """The steps in which a restore to a time differs from a rollback to a restore point. The caller authorizes them."""

    def __init__(self, store: ControllerStore, hosts: HostTracker, jobs: AppJobs) -> None:
        self._store = store
        self._resources = ResourceService(store, hosts, jobs)

    async def plan(
        self, inventory: Inventory, apps: Sequence[App], target_at: float, only_name: str
    ) -> tuple[list[DatabaseRewind], list[str]]:
        """Return the databases of these apps that can be restored, and for each of the others the reason why not.

        Raises `NotFound` if the apps use no database, and `Invalid` or `Conflict` if none can be restored.
        """
        users_by_name: dict[str, list[App]] = {}
        for app in apps:
            for resource in records.used_by(inventory, app.id):
                if not resource.is_cache and only_name in ("", resource.name):
                    users_by_name.setdefault(resource.name, []).append(app)
        if not users_by_name:
            raise NotFound(f"{apps[0].name} uses no {'such ' if only_name else ''}database with backups")

        rewinds = []
        refused_plans: dict[str, RestorePlan] = {}
        for name, users in sorted(users_by_name.items()):
            user, plan = await self._plan_database(name, users, target_at)
            (part,) = plan.parts
            if part.problem:
                refused_plans[name] = plan
                continue
            rewind = DatabaseRewind(
                resource=name,
                variable=inventory.resources[name].attachments[user.id],
                since_at=part.data_at,
                app_id=user.id,
                note=part.note or UNSET,
            )
            rewinds.append(rewind)
        if not rewinds:
            next(iter(refused_plans.values())).check()
        return rewinds, [f"{name}: {plan.parts[0].problem}" for name, plan in refused_plans.items()]

    async def _plan_database(self, name: str, users: Sequence[App], target_at: float) -> tuple[App, RestorePlan]:
        """Return the first app whose history can restore a database, or else the last one, with its plan.

        The data that an earlier rollback has replaced belongs to only one of the apps that shared it. For a time before
        that rollback, the histories of the other apps find no backups.
        """
        for user in users:
            plan = await self._resources.plan_restore(user, target_at, name)
            if not plan.parts[0].problem:
                break
        return user, plan

    async def addition(self, plan: DataRollbackPlan, change_id: str) -> Callable[[Inventory], None]:
        """Check that the planned copies can be made, and return the function that adds them to an inventory."""
        assert plan.target_at
        additions = [await self._copy_addition(item, plan.target_at, change_id) for item in plan.databases]

        def add_copies(inventory: Inventory) -> None:
            for add_copy in additions:
                name = add_copy(inventory)
                copy = inventory.resources[name]
                marker = RollbackCopy(change_id=change_id, repository=copy.source_repository or "")
                inventory.resources[name] = replace(copy, rollback=marker)

        return add_copies

    async def _copy_addition(
        self, rewind: DatabaseRewind, target_at: float, change_id: str
    ) -> Callable[[Inventory], str]:
        """The copy gets a server like that of the database which it replaces."""
        app = await self._store.app(rewind.app_id or "")
        (part,) = (await self._resources.plan_restore(app, target_at, rewind.resource)).parts
        if part.data_at != rewind.since_at:
            message = f"the backups of {rewind.resource} have changed since the restore was planned"
            raise Conflict(message, hint="review the new plan, and confirm that")
        inventory = await self._resources.inventory.read()
        server = inventory.appliances[records.find_resource(inventory, rewind.resource).appliance]
        new = NewResource(
            provider=server.provider,
            name=records.derived_name(rewind.resource, "restored", change_id),
            is_dedicated=not server.is_shared,
            memory_bytes=0 if server.is_shared else server.memory_bytes,
            volume_bytes=0 if server.is_shared else server.volume_bytes,
            source=CopySource(resource=rewind.resource, is_from_backup=True, target_at=target_at),
            extensions=server.extensions,
        )
        return await self._resources.addition(app, new, math.inf)
