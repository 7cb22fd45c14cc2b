"""Give a review app its own resource for each resource of its parent.

Only the parent's attachments and metadata decide what is created. A user who pushes controls neither. A push therefore
cannot attach an existing resource or copy one that the operator has not named.
A review app that was created without a copy never gets one.
"""

from __future__ import annotations

from controller.model.apps import REVIEW_COPY_META_KEY, App, ReviewResource
from controller.model.resources import CopySource, NewResource
from controller.state.resources import records
from controller.state.resources.service import ResourceService
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict


async def ensure_review_resources(service: ResourceService, store: ControllerStore, parent: App, app: App) -> None:
    """Add the resources that the review app `app` lacks, and replace failed copies. They may not be ready on return.

    A variable that the review app's release sets is skipped, because the operator has chosen a database for it.

    Raises:
        Conflict: The resource to copy is no longer attached to the parent, or the copy of an older release has failed.
        ResourceNotReady: The resource to copy is not ready.
    """
    inventory = await service.inventory.read()
    originals = {name: item for name, item in sorted(inventory.resources.items()) if parent.id in item.attachments}
    source_name = parent.meta.get(REVIEW_COPY_META_KEY, "") if app.origin and not app.origin.is_empty else ""
    env = (await store.release(app.id, app.release_id)).env if originals and app.release_id else {}
    wanted_names = {source_name, *(item.name for item in records.used_by(inventory, parent.id))}
    for name, original in originals.items():
        if name not in wanted_names:
            continue
        variable = original.attachments[parent.id]
        existing = records.attached_as(inventory, app.id, variable)
        if existing and existing.copy_error and existing.review_app_id == app.id:
            if app.origin and app.origin.is_empty:
                hint = "delete the branch on the server, and push it again"
                raise Conflict(f"the copy {existing.name} has failed, and {app.name} has no password", hint=hint)
            await service.detach(app, existing.name)
            await service.purge(existing.name)
        elif existing or variable in env:
            continue
        if source_name and source_name not in originals:
            raise Conflict(
                f"review apps copy {source_name}, which is no longer attached to {parent.name}",
                hint="run `flynn review enable` again, with another --copy-data or without it",
            )
        source = CopySource(resource=name) if name == source_name else None
        new = NewResource(
            provider=original.provider,
            variable=variable,
            source=source,
            is_cache=original.is_cache,
            extensions=inventory.appliances[original.appliance].extensions,
        )
        await service.add(app, new)


async def review_resources(service: ResourceService, store: ControllerStore, app: App) -> list[ReviewResource]:
    """Return the progress of the resources of a review app or an undeployed app. Otherwise return nothing."""
    if not app.fork and await store.is_deployed(app):
        return []
    return [
        ReviewResource(name=info.name, variable=info.attachments[app.name], state=info.state, message=info.message)
        for info in await service.list_resources(app)
        if app.name in info.attachments
    ]
