"""Build the remedies that a page can offer as a button, and turn their requests back into calls of the API.

A remedy's request reaches the dashboard as JSON, and returns from the browser as a form. It is sent with the user's own
session, so it can do nothing that the user may not do. It must also be a call of one of `REMEDY_ENDPOINTS`.

A button can be pressed long after it was shown. A remedy's purpose therefore states the absolute value that its request
sets, such as a count or a size, and a rollback names the release that it replaces.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import msgspec

from controller.model.apps import App
from controller.model.auth import Team
from controller.model.config_patch import ConfigPatch, Rollback, VolumeSizeEdit
from controller.model.deployments import NewRestart
from controller.model.endpoints.alerts import SEND_TEST_ALERT
from controller.model.endpoints.base import JsonCall, JsonEndpoint
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.cron import RUN_SCHEDULE
from controller.model.endpoints.deployments import RESTART_JOBS
from controller.model.endpoints.formations import SCALE_APP
from controller.model.endpoints.nodes import UNDRAIN_NODE
from controller.model.endpoints.releases import KEEP_MIGRATED_DATA, ROLL_BACK_DATA
from controller.model.endpoints.resources import REQUEST_BACKUP, RESIZE_RESOURCE, RESTART_SERVER, UPDATE_PROVIDER_IMAGE
from controller.model.endpoints.shared_variables import EDIT_CLUSTER_ENV, EDIT_TEAM_ENV
from controller.model.endpoints.sources import RETRY_ATTEMPT
from controller.model.endpoints.volumes import REQUEST_VOLUME_BACKUP, REQUEST_VOLUME_VERIFICATION
from controller.model.permissions import AccessTarget
from controller.model.quotas import format_amount
from controller.model.releases import Release
from controller.model.volumes import VolumeResize, resize_command
from discovery.wire.errors import Remedy, RemedyRequest

AnyJsonEndpoint = JsonEndpoint[Any, Any, *tuple[Any, ...]]

REMEDY_ENDPOINTS: tuple[AnyJsonEndpoint, ...] = (
    EDIT_CLUSTER_ENV,
    EDIT_TEAM_ENV,
    KEEP_MIGRATED_DATA,
    PATCH_CONFIG,
    REQUEST_BACKUP,
    REQUEST_VOLUME_BACKUP,
    REQUEST_VOLUME_VERIFICATION,
    RESIZE_RESOURCE,
    RESTART_JOBS,
    RESTART_SERVER,
    RETRY_ATTEMPT,
    ROLL_BACK_DATA,
    RUN_SCHEDULE,
    SCALE_APP,
    SEND_TEST_ALERT,
    UNDRAIN_NODE,
    UPDATE_PROVIDER_IMAGE,
)
"""The endpoints that a remedy may call. The dashboard has a form handler or a page for each."""


def remedy_with_call(
    purpose: str, command: str, call: JsonCall[Any], *, loses_data: bool = False, needs_cluster_role: bool = False
) -> Remedy:
    """Return a remedy that a client can run either as the shell command or as the call, which must have one effect."""
    assert call.endpoint in REMEDY_ENDPOINTS
    body = msgspec.json.decode(msgspec.json.encode(call.body))  # In this form, it equals its copy in the store.
    return Remedy(
        purpose=purpose,
        command=command,
        request=RemedyRequest(method=call.method, path=call.target, body=body),
        loses_data=loses_data or msgspec.UNSET,
        needs_cluster_role=needs_cluster_role or msgspec.UNSET,
    )


def restart_remedy(purpose: str, app: App, process_type: str = "") -> Remedy:
    """Return the remedy that restarts the jobs of one process type, or of all."""
    command = f"flynn -a {app.name} restart {process_type}".rstrip()
    return remedy_with_call(purpose, command, RESTART_JOBS(app.id, body=NewRestart(target=process_type)))


def rollback_remedy(app: App, target: Release, base_id: str) -> Remedy:
    """Return the remedy that rolls back to `target`. Its request is refused unless `base_id` is still current."""
    call = PATCH_CONFIG(app.id, body=ConfigPatch(rollback=Rollback(release_id=target.id, base_id=base_id)))
    command = f"flynn -a {app.name} release rollback v{target.number}"
    return remedy_with_call(f"roll back to v{target.number}", command, call)


def volume_resize_remedy(app: App, volume: str, size_bytes: int) -> Remedy:
    """Return the remedy that enlarges a volume to a size."""
    edit = VolumeSizeEdit(name=volume, resize=VolumeResize(size_bytes=size_bytes))
    purpose = f"enlarge it to {format_amount('disk_bytes', size_bytes)}"
    call = PATCH_CONFIG(app.id, body=ConfigPatch(volume_size=edit))
    return remedy_with_call(purpose, resize_command(app.name, volume, size_bytes), call)


def without_remedies(hint: str, remedies: Iterable[Remedy]) -> str:
    """Return a hint without the sentences that were generated from these remedies, for a page that shows them itself.

    Only an exact sentence is removed. One that was extended, for example by a second command, stays in the hint.
    """
    lines = hint.splitlines()
    for remedy in remedies:
        lines = [line.replace(remedy.inline_sentence(), "") for line in lines if line != remedy.sentence()]
    return "\n".join(lines).strip()


def endpoint_of(request: RemedyRequest) -> AnyJsonEndpoint | None:
    """Return the endpoint that a remedy calls, or `None` if it is unknown, as that of a newer controller can be."""
    path = request.path.partition("?")[0]
    for endpoint in REMEDY_ENDPOINTS:
        pattern = re.sub(r"\{\w+\}", "[^/]+", endpoint.path.template)
        if endpoint.method == request.method and re.fullmatch(pattern, path):
            return endpoint
    return None


def concerns_resource(endpoint: AnyJsonEndpoint) -> bool:
    """Return whether an endpoint's path names a resource. Its permission is checked against the resource's apps."""
    return "resource" in endpoint.path.placeholders


def access_target_of(endpoint: AnyJsonEndpoint, app: App | None) -> AccessTarget:
    """Return what the permission of a remedy's endpoint is checked against, if the remedy is offered for `app`."""
    if "team" in endpoint.path.placeholders:
        return Team(id=app.team_id, name="") if app and app.team_id else None
    return app if "app" in endpoint.path.placeholders or concerns_resource(endpoint) else None
