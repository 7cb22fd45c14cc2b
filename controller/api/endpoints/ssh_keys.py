"""Endpoints for the SSH public keys that may push and clone."""

from __future__ import annotations

from msgspec.structs import replace

from controller.api.routing import ApiRequest, EndpointGroup
from controller.auth.permissions import Permission
from controller.state import validation
from controller.types import (
    NewSshKey,
    SshKey,
)
from discovery.wire import clock

endpoints = EndpointGroup()


@endpoints.add("GET", "/keys", Permission.SSH_KEY_LIST)
async def list_keys(request: ApiRequest[None]) -> list[SshKey]:
    """List SSH keys."""
    return await request.backend.store.ssh_keys()


@endpoints.add("POST", "/keys", Permission.SSH_KEY_WRITE)
async def add_key(request: ApiRequest[NewSshKey]) -> SshKey:
    """Register an SSH public key."""
    store = request.backend.store
    app_ids = [(await store.app(app)).id for app in request.body.apps]
    key = validation.parse_ssh_key(request.body.public_key, clock.now_s())
    return await store.add_ssh_key(replace(key, apps=tuple(dict.fromkeys(app_ids))))


@endpoints.add("GET", "/keys/{fingerprint}", Permission.SSH_KEY_READ)
async def get_key(request: ApiRequest[None]) -> SshKey:
    """Get an SSH key by its MD5 or SHA256 fingerprint."""
    return await request.backend.store.ssh_key(request.http.path["fingerprint"])


@endpoints.add("DELETE", "/keys/{fingerprint}", Permission.SSH_KEY_WRITE)
async def remove_key(request: ApiRequest[None]) -> None:
    """Remove an SSH key."""
    await request.backend.store.remove_ssh_key(request.http.path["fingerprint"])
