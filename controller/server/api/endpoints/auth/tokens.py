"""Handlers for the caller's identity and tokens."""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.auth import TOKEN_TTL_MAX_S, AccessToken, CallerInfo, NewToken, TokenInfo
from controller.model.endpoints.tokens import (
    CHECK_CALLER_PERMISSION,
    CREATE_TOKEN,
    GET_CALLER,
    LIST_TOKENS,
    REVOKE_TOKEN,
    SIGN_OUT,
)
from controller.model.permissions import ROOT_GRANT, Permission, check_permission
from controller.server.api.endpoints.auth.users import ScopeNames, resolve_grant
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.api.targets import app_by_id
from controller.server.auth.authenticator import SNAPSHOT_AGE_MAX_S
from controller.server.auth.directory import ROOT_NAME, DirectorySnapshot, check_name
from controller.state.drill import is_drill
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound

endpoints = EndpointGroup()


@endpoints.add(GET_CALLER)
async def get_caller(request: ApiRequest[None]) -> CallerInfo:
    """Get the caller's name, roles and permissions."""
    principal, snapshot = request.principal, await request.backend.directory.read(SNAPSHOT_AGE_MAX_S)
    grants = (principal.limit,) if principal.limit else principal.grants if principal.user_id else (ROOT_GRANT,)
    names, token = await ScopeNames.load(request, snapshot, grants), snapshot.tokens.get(principal.token_id)
    return CallerInfo(
        principal=principal,
        grants=tuple(map(names.describe, grants)),
        token=_describe(token, snapshot, names) if token else None,
        permissions=tuple(permission for permission in Permission if request.can(permission)),
        is_drill=await is_drill(request.backend.store.raw),
    )


@endpoints.add(CHECK_CALLER_PERMISSION)
async def check_caller_permission(request: ApiRequest[None]) -> None:
    """Check one permission of the caller. A refusal is recorded in the audit log."""
    backend, query, audit = request.backend, request.http.query, request.audit
    try:
        permission = Permission(query.get("name", ""))
    except ValueError:
        raise Invalid("the parameter `name` is not a permission", hint="GET /me lists your permissions") from None
    target_id = query.get("target_id", "")
    team = (await backend.directory.read(SNAPSHOT_AGE_MAX_S)).teams.get(target_id)
    audit.action, audit.team_id = permission.value, team.id if team else ""
    audit.app = await app_by_id(backend.store, target_id) if target_id else None
    if not request.can(permission, team or audit.app):  # The error must not name a target that the caller cannot see.
        raise Forbidden(f"{request.principal.name} lacks the permission {permission}", hint="ask an administrator")


@endpoints.add(SIGN_OUT)
async def sign_out(request: ApiRequest[None]) -> None:
    """Revoke the token or session of this request."""
    if not request.principal.token_id:
        raise Conflict("the cluster key cannot be revoked through the API", hint="rotate it as root on a node")
    await request.backend.directory.revoke_tokens(lambda token: token.id == request.principal.token_id)


@endpoints.add(LIST_TOKENS)
async def list_tokens(request: ApiRequest[None]) -> list[TokenInfo]:
    """List the caller's valid tokens and sessions, oldest first."""
    if includes_all := request.http.query_flag("all"):
        check_permission(request.principal, Permission.USER_WRITE, None)
    snapshot = await request.backend.directory.read()
    tokens = [token for token in snapshot.valid_tokens() if includes_all or token.user_id == request.principal.user_id]
    names = await ScopeNames.load(request, snapshot, (token.limit for token in tokens))
    return [_describe(token, snapshot, names) for token in tokens]


@endpoints.add(CREATE_TOKEN)
async def create_token(request: ApiRequest[NewToken]) -> TokenInfo:
    """Create an API token with part of the caller's access. Only this response contains its secret."""
    new, directory = request.body, request.backend.directory
    check_name("token", new.name)
    if not 1 <= new.ttl_s <= TOKEN_TTL_MAX_S:
        raise Invalid("the token's lifetime is out of range", hint=f"use 1 second to {TOKEN_TTL_MAX_S / 86400:g} days")
    limit = await resolve_grant(request, new)
    token, secret = await directory.create_token(
        request.principal.user_id, "api", name=new.name, limit=limit, ttl_s=new.ttl_s, check=request.confirm_caller
    )
    snapshot = await directory.read()
    return replace(_describe(token, snapshot, await ScopeNames.load(request, snapshot, [limit])), secret=secret)


@endpoints.add(REVOKE_TOKEN)
async def revoke_token(request: ApiRequest[None]) -> None:
    """Revoke a token, or end a session."""
    token_id, directory = request.http.path["token_id"], request.backend.directory
    token = (await directory.read()).tokens.get(token_id)
    if token is None or not (token.user_id == request.principal.user_id or request.can(Permission.USER_WRITE)):
        raise NotFound(f"token {token_id[:16]!r} not found", hint="run `flynn token` to list the IDs")
    await directory.revoke_tokens(lambda other: other.id == token_id)


def _describe(token: AccessToken, snapshot: DirectorySnapshot, names: ScopeNames) -> TokenInfo:
    return TokenInfo(
        id=token.id,
        kind=token.kind,
        name=token.name,
        user=snapshot.user(token.user_id).name if token.user_id else ROOT_NAME,
        limit=names.describe(token.limit) if token.limit else None,
        address=token.address,
        created_at=token.created_at,
        expires_at=token.expires_at,
        last_used_at=token.last_used_at,
    )
