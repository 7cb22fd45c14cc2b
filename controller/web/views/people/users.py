"""Users, their one-time links and their roles on the cluster."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.auth import NewUser
from controller.model.endpoints.credentials import CREATE_SETUP_LINK
from controller.model.endpoints.users import ADD_USER, GRANT_CLUSTER_ROLE, LIST_USERS, REMOVE_USER, REVOKE_CLUSTER_ROLE
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.views.people.scopes import chosen_grant, chosen_role, scope_options
from discovery.wire.errors import NotFound, ServiceError, Unavailable

pages = PageGroup()


@pages.add("GET", "/users", Permission.USER_READ)
async def show_users(request: PageRequest) -> Response:
    users = await request.api.send(LIST_USERS())
    return request.render("people/users.html", users=users, scopes=await scope_options(request))


@pages.add("POST", "/users", Permission.USER_WRITE)
async def invite_user(request: PageRequest) -> Response:
    new = NewUser(name=request.text("name"), grant=None if request.text("scope") == "none" else chosen_grant(request))
    await request.api.send(ADD_USER(body=new))
    try:
        return await _show_new_link(request, new.name)
    except ServiceError as error:
        message = f"user {new.name} was added, but has no link: {error.message}"
        raise Unavailable(message, hint="create a link on the user's page") from error


@pages.add("GET", "/users/{user}", Permission.USER_READ)
async def show_user(request: PageRequest) -> Response:
    name = request.http.path["user"]
    for user in await request.api.send(LIST_USERS()):
        if user.name == name:
            return request.render("people/user.html", user=user)
    raise NotFound(f"user {name[:64]!r} not found", hint="the Users page lists all users")


@pages.add("POST", "/users/{user}/link", Permission.USER_WRITE)
async def create_link(request: PageRequest) -> Response:
    return await _show_new_link(request, request.http.path["user"])


@pages.add("POST", "/users/{user}/role", Permission.MEMBER_WRITE)
async def set_cluster_role(request: PageRequest) -> Response:
    name = request.http.path["user"]
    await request.api.send(GRANT_CLUSTER_ROLE(name, body=chosen_role(request)))
    return request.redirect(fill_path("/users/{}", name), "Cluster role saved.")


@pages.add("POST", "/users/{user}/role/remove", Permission.MEMBER_WRITE)
async def remove_cluster_role(request: PageRequest) -> Response:
    name = request.http.path["user"]
    await request.api.send(REVOKE_CLUSTER_ROLE(name))
    return request.redirect(fill_path("/users/{}", name), "Cluster role removed.")


@pages.add("POST", "/users/{user}/remove", Permission.USER_WRITE)
async def remove_user(request: PageRequest) -> Response:
    name = request.http.path["user"]
    await request.api.send(REMOVE_USER(name))
    return request.redirect("/users", f"User {name} removed.")


async def _show_new_link(request: PageRequest, name: str) -> Response:
    link = await request.api.send(CREATE_SETUP_LINK(name))
    message = f"Send this link to {name} privately. It works once, within {link.lifetime_s // 3600} h."
    return request.render("people/secret.html", message=message, secret=link.url)
