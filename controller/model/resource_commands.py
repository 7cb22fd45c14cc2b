"""The commands on a resource that have several steps, which the controller carries out as a change."""

from __future__ import annotations

import msgspec

from controller.model.extensions import NewExtensions
from controller.model.resources import ApplianceResize, NewAttachment, NewResource
from discovery.wire.limits import NameStr

RESOURCE_KIND = "resource"
"""The kind of the change of a `ResourceRequest`."""


class AddResource(msgspec.Struct, frozen=True, kw_only=True, tag="add"):
    """Create a resource, wait until it is ready, and restart the app."""

    app: NameStr
    new: NewResource


class AttachResource(msgspec.Struct, frozen=True, kw_only=True, tag="attach"):
    """Attach a resource, wait until it is ready, and restart the app."""

    app: NameStr
    resource: NameStr
    new: NewAttachment


class RemoveResource(msgspec.Struct, frozen=True, kw_only=True, tag="remove"):
    """Detach a resource, and restart the app. With `purges`, also delete its data at once."""

    app: NameStr
    resource: NameStr
    purges: bool = False


class RotateResource(msgspec.Struct, frozen=True, kw_only=True, tag="rotate"):
    """Add a login, restart every app of the resource, and revoke the old login."""

    resource: NameStr


class ResizeResource(msgspec.Struct, frozen=True, kw_only=True, tag="resize"):
    """Change the limits of a resource's server, and wait until it has restarted."""

    resource: NameStr
    limits: ApplianceResize


class RestartResource(msgspec.Struct, frozen=True, kw_only=True, tag="restart"):
    """Restart a resource's server, and wait for that."""

    resource: NameStr


class AddExtensions(msgspec.Struct, frozen=True, kw_only=True, tag="add-extensions"):
    """Have the image with the extensions built, give it to a resource's server, and wait until that has restarted."""

    resource: NameStr
    new: NewExtensions


ResourceCommand = (
    AddResource | AttachResource | RemoveResource | RotateResource | ResizeResource | RestartResource | AddExtensions
)


class ResourceRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request that repeats a `request_id` returns the change that the first one created."""

    command: ResourceCommand
    request_id: NameStr = ""
