"""Give a release the values of its references to shared variables and URLs, as far as its creator may grant them.

The deployer of an app can read what its jobs receive. A role on one app must therefore not be enough to add a
reference to a variable of the whole team.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import REVIEW_PARENT_META_KEY
from controller.model.auth import PrincipalKind, Team
from controller.model.errors import ReleaseOutdated
from controller.model.permissions import Permission
from controller.model.releases import OWN_KEYS, SHARED_PREFIX, STAGED_ON_META_KEY, Release, inherited_values
from controller.server.api.routing import ApiRequest
from controller.state import shared_variables
from discovery.wire.errors import Conflict, Forbidden, Invalid

URL_REFERENCES_MAX = 32


async def with_referenced_values(
    request: ApiRequest[Any], release: Release, current: Release | None, added_keys: Collection[str]
) -> Release:
    """Return a release with the values of the keys that the app has, and of `added_keys`.

    A value that no longer exists is kept, so that the app can still be deployed. Raises `Forbidden` or `Invalid`.
    """
    backend, app, team_id = request.backend, request.app, request.app.team_id or ""
    values = inherited_values(release, current) or {}
    if added_keys and request.principal.kind is PrincipalKind.CODE_DEPLOY:
        values = await _staged_values(request, release, values.keys()) | values
        added_keys = ()  # A deploy of code only copies variables. It grants nothing.
    new_keys = {*added_keys} - values.keys() - OWN_KEYS
    if sum(not key.startswith(SHARED_PREFIX) for key in {*new_keys, *values} - OWN_KEYS) > URL_REFERENCES_MAX:
        raise Invalid(f"an app can refer to the URLs of at most {URL_REFERENCES_MAX} apps", hint="remove some")
    for key in sorted(new_keys):
        await _check_access(request, team_id, key)
    keys = new_keys if REVIEW_PARENT_META_KEY in app.meta else {*new_keys, *values}
    values |= await shared_variables.current_values(backend.store, backend.provisioner, team_id, keys)
    if missing_keys := new_keys - values.keys():
        raise _unknown(min(missing_keys))
    return await shared_variables.with_own_values(backend.store, replace(release, referenced_values=values or UNSET))


async def _staged_values(request: ApiRequest[Any], release: Release, held_keys: Collection[str]) -> dict[str, str]:
    """Return the further values that staged releases grant. Raises `ReleaseOutdated`.

    A staged value that the team does not have now may come from the app's previous team, so it grants nothing.
    """
    backend, app = request.backend, request.app
    shared = await shared_variables.read_variables(backend.store, app.team_id or "")
    values, outdated_keys = dict[str, str](), set[str]()
    for staged in reversed(await backend.store.releases(app.id)):
        if staged.meta.get(STAGED_ON_META_KEY) == app.release_id:
            for key, value in (inherited_values(release, staged) or {}).items():
                if key.startswith(SHARED_PREFIX) and shared.get(key.removeprefix(SHARED_PREFIX)) != value:
                    outdated_keys.add(key)
                else:
                    values[key] = value
    if keys := outdated_keys - values.keys() - {*held_keys}:
        raise ReleaseOutdated(f"${{{{{min(keys)}}}}} has changed since the settings were staged", hint="try again")
    return values


async def check_activation(request: ApiRequest[Any], release: Release, current: Release | None) -> None:
    """Raise `Forbidden` if making a stored release current would grant a shared variable that the caller may not.

    The next release would get the team's present value, which may be newer than the stored one or another team's.
    """
    if request.principal.kind is PrincipalKind.CODE_DEPLOY or REVIEW_PARENT_META_KEY in request.app.meta:
        return  # `with_referenced_values` has just checked new code. A copy gets no newer values.
    held_keys = {*((current and current.referenced_values) or ())}
    for key in sorted({*(release.referenced_values or ())} - held_keys):
        if key.startswith(SHARED_PREFIX):
            await _check_access(request, request.app.team_id or "", key)


async def check_move(request: ApiRequest[Any], team: Team | None) -> None:
    """Raise `Conflict` or `Forbidden` unless every reference from and to an app holds after its move to a team."""
    backend, app, team_id = request.backend, request.app, team.id if team else ""
    if team_id == (app.team_id or ""):
        return
    own_key = shared_variables.url_key(app.name)
    await shared_variables.check_unused(backend.store, app.team_id or "", [own_key], except_id=app.id)
    release = await backend.store.release(app.id, app.release_id) if app.release_id else None
    keys = {*((release and release.referenced_values) or ())} - {own_key} - OWN_KEYS
    for key in sorted(keys):
        await _check_access(request, team_id, key)
    values = await shared_variables.current_values(backend.store, backend.provisioner, team_id, keys)
    if missing_keys := keys - values.keys():
        raise Conflict(
            f"{app.name} refers to ${{{{{min(missing_keys)}}}}}, which does not exist in its new team",
            hint="define it there first, or change the variable that contains it",
        )


async def _check_access(request: ApiRequest[Any], team_id: str, key: str) -> None:
    if not key.startswith(SHARED_PREFIX):
        app = await shared_variables.referenced_app(request.backend.store, team_id, key)
        if app and not request.can(Permission.APP_READ, app):
            raise _unknown(key)
    elif not request.can(Permission.SECRET_READ, Team(id=team_id, name="") if team_id else None):
        raise Forbidden(
            f"{request.principal.name} may not give {request.app.name} the value of ${{{{{key}}}}}",
            hint=f"this needs a role with access to secrets on the whole {'team' if team_id else 'cluster'}",
        )


def _unknown(key: str) -> Invalid:
    if key.startswith(SHARED_PREFIX):
        hint = "`flynn team env` lists the shared variables, and `flynn team env set` adds one"
    else:
        hint = "name an app of the same team that has an HTTP route"
    return Invalid(f"${{{{{key}}}}} does not exist", hint=hint)
