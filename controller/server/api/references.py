"""Give a release the values of its references: shared variables that are granted to its app, and URLs."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.auth import PrincipalKind, Team
from controller.model.grants import GrantKind, grant_kind, shared_names
from controller.model.permissions import Permission
from controller.model.releases import OWN_KEYS, SHARED_PREFIX, Release, inherited_values
from controller.server.api.routing import ApiRequest
from controller.state import grants, shared_variables
from discovery.wire.errors import Conflict, Forbidden, Invalid

URL_REFERENCES_MAX = 32


async def with_referenced_values(
    request: ApiRequest[Any], release: Release, current: Release | None, added_keys: Collection[str]
) -> Release:
    """Return a release with the values of the keys that the app has, and of `added_keys`.

    A value that no longer exists is kept, so that the app can still be deployed. A fork keeps all of its values, so
    that replacing a secret takes it from the fork's users. Raises `GrantMissing`, `Forbidden` or `Invalid`.
    """
    backend, app, team_id = request.backend, request.app, request.app.team_id or ""
    values = inherited_values(release, current) or {}
    new_keys = {*added_keys} - values.keys() - OWN_KEYS
    keys = {*new_keys, *values} - OWN_KEYS
    if len(keys) - len(shared_names(keys)) > URL_REFERENCES_MAX:
        raise Invalid(f"an app can refer to the URLs of at most {URL_REFERENCES_MAX} apps", hint="remove some")
    await grants.check_held(backend.store, app, shared_names(keys))
    if request.principal.kind is not PrincipalKind.CODE_DEPLOY:  # It only copies variables that were admitted.
        await _check_urls(request, team_id, new_keys)
    if app.fork:
        keys = new_keys
        for name in sorted(shared_names(keys)):
            check_can_grant_shared(request, team_id, name)
    values |= await shared_variables.current_values(backend.store, backend.provisioner, team_id, keys)
    if missing_keys := new_keys - values.keys():
        raise _unknown(min(missing_keys))
    return await shared_variables.with_own_values(backend.store, replace(release, referenced_values=values or UNSET))


def check_can_grant_shared(request: ApiRequest[Any], team_id: str, name: str) -> None:
    """Raise `Forbidden` unless the caller may give a team's variable to an app, whose deployers can then read it."""
    if not request.can(Permission.SECRET_READ, Team(id=team_id, name="") if team_id else None):
        raise Forbidden(
            f"{request.principal.name} may not grant or withdraw the shared variable {name}",
            hint=f"this needs a role with access to secrets on the whole {'team' if team_id else 'cluster'}",
        )


async def check_move(request: ApiRequest[Any], team: Team | None, moved_apps: Sequence[App]) -> None:
    """Raise `Conflict` or `Forbidden` unless every reference and grant of an app and its forks holds in a new team."""
    backend, app, team_id = request.backend, request.app, team.id if team else ""
    if team_id == (app.team_id or ""):
        return
    own_key = shared_variables.url_key(app.name)
    await shared_variables.check_unused(backend.store, app.team_id or "", [own_key], except_id=app.id)
    release = await backend.store.release(app.id, app.release_id) if app.release_id else None
    keys = {*((release and release.referenced_values) or ())} - {own_key} - OWN_KEYS
    await _check_urls(request, team_id, keys)
    for moved_app in moved_apps:
        for name in sorted(await grants.held_grants(backend.store, moved_app)):
            if grant_kind(name) is GrantKind.SHARED_VARIABLE:
                check_can_grant_shared(request, team_id, name)
                keys.add(SHARED_PREFIX + name)
    values = await shared_variables.current_values(backend.store, backend.provisioner, team_id, keys)
    if missing_keys := keys - values.keys():
        raise Conflict(
            f"{app.name} may use ${{{{{min(missing_keys)}}}}}, which does not exist in its new team",
            hint="define it there first, or change the variable that contains it and run `flynn grant remove`",
        )


async def _check_urls(request: ApiRequest[Any], team_id: str, keys: Collection[str]) -> None:
    for key in sorted(key for key in keys if not key.startswith(SHARED_PREFIX)):
        app = await shared_variables.referenced_app(request.backend.store, team_id, key)
        if app and not request.can(Permission.APP_READ, app):
            raise _unknown(key)


def _unknown(key: str) -> Invalid:
    if key.startswith(SHARED_PREFIX):
        hint = "`flynn team env` lists the shared variables, and `flynn team env set` adds one"
    else:
        hint = "name an app of the same team that has an HTTP route"
    return Invalid(f"${{{{{key}}}}} does not exist", hint=hint)
