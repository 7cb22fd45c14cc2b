"""Complete a request with what its project has stored, and store what the request adds."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.compose import ComposeRequest
from controller.model.errors import ReleaseOutdated
from controller.model.permissions import Permission
from controller.model.projects import ProjectEdit, ProjectOptions, ProjectSettings, published_service
from controller.server.changes.engine.caller import CallerApi
from controller.state.projects import change_settings, check_settings_size, project_members, read_settings
from discovery.wire.errors import Forbidden


class _ServiceNames(msgspec.Struct, frozen=True):
    services: dict[str, msgspec.Raw] = {}


def with_stored_options(request: ComposeRequest, settings: ProjectSettings) -> ComposeRequest:
    """Return a request that also has the stored options, and whose `edit` stores its own options and new secrets."""
    edit = request.edit or ProjectEdit(scope="shell")
    given = ProjectOptions(
        kept_images=request.kept_images,
        resource_services=request.resource_services,
        unprivileged_services=request.unprivileged_services,
        published=request.published or (),
    )
    stored = ProjectOptions() if edit.forgets_options else _for_present_services(settings.options, request)
    options = stored.merged(given)
    return replace(
        request,
        kept_images=options.kept_images,
        resource_services=options.resource_services,
        unprivileged_services=options.unprivileged_services,
        published=options.published or UNSET,
        edit=replace(edit, scope="shell", options=given, values=edit.values | (request.project.generated or {})),
    )


def _for_present_services(options: ProjectOptions, request: ComposeRequest) -> ProjectOptions:
    """The translation refuses an option for an unknown service. A stored one must not keep a service from leaving."""
    names: set[str] = set()
    with suppress(msgspec.DecodeError):  # The translation reports that.
        names = set(msgspec.json.decode(request.project.document, type=_ServiceNames).services)
    return ProjectOptions(
        kept_images=tuple(name for name in options.kept_images if name in names),
        resource_services=tuple(name for name in options.resource_services if name in names),
        unprivileged_services=tuple(name for name in options.unprivileged_services if name in names),
        published=tuple(entry for entry in options.published if published_service(entry) in names),
    )


async def store_edit(api: CallerApi, app: App, request: ComposeRequest, *, is_only_generated: bool = False) -> None:
    """Apply a request's `edit` to the project of `app`, or only its generated secrets. Raises `ServiceError`.

    In either case, the size of the whole edit and the caller's right to make it are checked.
    """
    edit = request.edit
    if not edit:
        return

    def edited(edit: ProjectEdit, old: ProjectSettings) -> ProjectSettings:
        stored = old.variables | old.shell_variables
        if any(stored.get(name, value) != value for name, value in (request.project.generated or {}).items()):
            # Data may already depend on the stored password, so it is never replaced with a generated one.
            message = f"another deploy of {request.project.name} has generated its secrets meanwhile"
            raise ReleaseOutdated(message, hint="try again", retry=False)
        return old.edited(edit)

    members = await project_members(api.store, app)
    old = await read_settings(api.store.raw, members)
    new = edited(edit, old)
    for member in members:
        if new != old and not await api.can(Permission.DEPLOYMENT_CREATE, member):
            message = (
                f"changing the options or variables of {request.project.name} needs the deployer role on all its apps"
            )
            raise Forbidden(message, hint="an admin can grant a role on the team with `flynn user grant`")
    check_settings_size(new)
    if is_only_generated:
        edit = ProjectEdit(scope="shell", values=request.project.generated or {})
    await change_settings(api.store.raw, members, partial(edited, edit))
