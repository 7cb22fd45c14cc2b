"""Handlers for the SSH public keys that may push and clone."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.endpoints.ssh_keys import ADD_KEY, GET_KEY, GET_REPOSITORY_ACCESS, LIST_KEYS, REMOVE_KEY
from controller.model.permissions import ANONYMOUS, Permission, is_allowed
from controller.model.ssh_keys import GitPermissions, NewSshKey, SshKey
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.auth.authenticator import user_principal
from controller.state import validation
from controller.state.store import ssh_key_not_found
from discovery import clock
from discovery.wire.errors import Conflict

KEYS_PER_USER_MAX = 20

endpoints = EndpointGroup()


@endpoints.add(LIST_KEYS)
async def list_keys(request: ApiRequest[None]) -> list[SshKey]:
    """List the caller's SSH keys, or all keys for a caller who manages users."""
    return [key for key in await request.backend.store.ssh_keys() if _can_manage(request, key)]


@endpoints.add(ADD_KEY)
async def add_key(request: ApiRequest[NewSshKey]) -> SshKey:
    """Register an SSH public key for the caller. The cluster key's SSH keys have no owner."""
    store = request.backend.store
    app_ids = [(await request.find_app(app)).id for app in request.body.apps]
    key = validation.parse_ssh_key(request.body.public_key, clock.now_s())
    key = replace(key, user_id=request.principal.user_id or UNSET)
    if key.user_id and sum(other.user_id == key.user_id for other in await store.ssh_keys()) >= KEYS_PER_USER_MAX:
        raise Conflict(f"you already have {KEYS_PER_USER_MAX} SSH keys", hint="remove one with `flynn key remove`")
    return await store.add_ssh_key(replace(key, apps=tuple(dict.fromkeys(app_ids))))


@endpoints.add(GET_KEY)
async def get_key(request: ApiRequest[None]) -> SshKey:
    """Get an SSH key by its MD5 or SHA256 fingerprint."""
    return await request.backend.store.ssh_key(request.http.path["fingerprint"])


@endpoints.add(REMOVE_KEY)
async def remove_key(request: ApiRequest[None]) -> None:
    """Remove an SSH key."""
    store, fingerprint = request.backend.store, request.http.path["fingerprint"]
    if not _can_manage(request, await store.ssh_key(fingerprint)):
        raise ssh_key_not_found(fingerprint)
    await store.remove_ssh_key(fingerprint)


@endpoints.add(GET_REPOSITORY_ACCESS)
async def get_repository_access(request: ApiRequest[None]) -> GitPermissions:
    """Get what the roles of an SSH key's owner allow in an app's repository."""
    key = await get_key(request)
    app, _ = await request.backend.store.app_with_revision(request.http.path["app_id"])
    user = (await request.backend.directory.read()).users.get(key.user_id or "")
    owner = user_principal(user) if user else ANONYMOUS
    return GitPermissions(
        can_fetch=is_allowed(owner, Permission.APP_READ, app), can_push=is_allowed(owner, Permission.BUILD_CREATE, app)
    )


def _can_manage(request: ApiRequest[None], key: SshKey) -> bool:
    return key.user_id == request.principal.user_id or request.can(Permission.USER_WRITE)
