"""API tokens, sessions and SSH keys."""

from __future__ import annotations

from msgspec.structs import asdict
from starlette.responses import Response

from controller.model.auth import TOKEN_TTL_MAX_S, NewToken
from controller.model.endpoints.ssh_keys import ADD_KEY, LIST_KEYS, REMOVE_KEY
from controller.model.endpoints.tokens import CREATE_TOKEN, LIST_TOKENS, REVOKE_TOKEN
from controller.model.endpoints.users import LIST_USERS
from controller.model.permissions import Permission
from controller.model.ssh_keys import NewSshKey
from controller.web.pages import PageGroup, PageRequest
from controller.web.views.people.scopes import chosen_grant, scope_options

DAY_S = 86400

pages = PageGroup()


@pages.add("GET", "/tokens", Permission.TOKEN_MANAGE)
async def show_tokens(request: PageRequest) -> Response:
    assert request.viewer is not None
    includes_all, user_id = request.http.query_flag("all"), request.viewer.me.principal.user_id
    tokens = await request.api.send(LIST_TOKENS(query={"all": ""} if includes_all else {}))
    users = await request.api.send(LIST_USERS()) if includes_all else []
    keys = await request.api.send(LIST_KEYS())
    return request.render(
        "people/tokens.html",
        includes_all=includes_all,
        tokens=[token for token in reversed(tokens) if token.kind == "api"],
        sessions=[token for token in reversed(tokens) if token.kind != "api"],
        keys=[key for key in keys if includes_all or (key.user_id or "") == user_id],
        user_names={user.id: user.name for user in users},
        scopes=await scope_options(request),
    )


@pages.add("POST", "/tokens", Permission.TOKEN_MANAGE)
async def create_token(request: PageRequest) -> Response:
    ttl_s = request.integer("days", 1, int(TOKEN_TTL_MAX_S / DAY_S)) * DAY_S
    new = NewToken(name=request.text("name"), ttl_s=ttl_s, **asdict(chosen_grant(request)))
    token = await request.api.send(CREATE_TOKEN(body=new))
    message = f"Token {token.name} is {token.limit}. Use it as `FLYNN_KEY`."
    return request.render("people/secret.html", message=message, secret=token.secret)


@pages.add("POST", "/tokens/{token_id}/revoke", Permission.TOKEN_MANAGE)
async def revoke_token(request: PageRequest) -> Response:
    await request.api.send(REVOKE_TOKEN(request.http.path["token_id"]))
    return request.redirect(request.text("next") or "/tokens", "Access revoked.")


@pages.add("POST", "/tokens/keys", Permission.SSH_KEY_WRITE)
async def add_key(request: PageRequest) -> Response:
    await request.api.send(ADD_KEY(body=NewSshKey(public_key=request.text("public_key"))))
    return request.redirect("/tokens", "SSH key added.")


@pages.add("POST", "/tokens/keys/remove", Permission.SSH_KEY_WRITE)
async def remove_key(request: PageRequest) -> Response:
    await request.api.send(REMOVE_KEY(request.text("fingerprint")))
    return request.redirect(request.text("next") or "/tokens", "SSH key removed.")
