"""Handlers for the source of an app or a project, and for its webhook. No response contains the repository's token."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App
from controller.model.auth import RoleChoice, Team
from controller.model.builds import GitBranch
from controller.model.ci import (
    Delivery,
    DeliveryLog,
    ForgeHook,
    ForgeKind,
    NewWebhook,
    StoredSource,
    WebhookInfo,
    WebhookOptions,
)
from controller.model.endpoints.sources import GET_SOURCE, REMOVE_SOURCE, SET_SOURCE
from controller.model.endpoints.webhooks import GET_DELIVERY, GET_WEBHOOK, PUT_WEBHOOK, RECEIVE_DELIVERY, REMOVE_WEBHOOK
from controller.model.errors import ForgeError, TooManyRequests
from controller.model.forges import origin_of
from controller.model.permissions import Permission, check_permission, has_role
from controller.model.projects import ProjectEdit, deployed_project, is_source_app
from controller.model.sources import NewSource, SourceInfo
from controller.server.api.endpoints.ci.projects import edit_settings, ensure_source_app, permitted_holder
from controller.server.api.routing import ApiBackend, ApiRequest, EndpointGroup
from controller.state import domains
from controller.state.webhooks.connections import read_connections
from controller.state.webhooks.service import check_source, new_secret
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Forbidden, Invalid, NotFound
from discovery.wire.http.server import read_body
from hostd import cluster_version
from hostd.client import NodeRecords

if TYPE_CHECKING:
    from controller.state.webhooks.forge_client import ForgeClient

TEST_DELIVERY_TIMEOUT_S = 20.0
"""Gitea sends its test from a queue, and gives up on a delivery after 5 seconds by default."""
_POLL_INTERVAL_S = 0.25
_DELIVERY_COST_MIN_BYTES = 8192
"""Even the smallest delivery rewrites its queue."""
_UNCONFIRMED_HOOK = (
    "the hook exists, but none of its deliveries has arrived; the forge must reach its URL and trust its certificate, "
    "and lists its failed deliveries in the repository's settings"
)

endpoints = EndpointGroup()


@endpoints.add(GET_SOURCE)
async def get_source(request: ApiRequest[None]) -> SourceInfo:
    """Get the source of an app, or of its project."""
    return await _describe(request.backend, await _holder(request, Permission.WEBHOOK_READ))


@endpoints.add(SET_SOURCE)
async def set_source(request: ApiRequest[NewSource]) -> SourceInfo:
    """Store the source of an app or its project. With a forge, create its hook and wait for a test delivery."""
    backend = request.backend
    new = request.body
    edit = ProjectEdit(checkout=new.checkout)
    edit.check()
    old = await _replaced_source(request)
    source = await requested_source(request, new, old)
    app = await ensure_source_app(request) if _is_for_project(request.app, new) else request.app
    if new.checkout:
        await edit_settings(request, app, edit)

    # The hook is created first, so that a wrong token leaves the previous source as it is.
    problem = ""
    if source.git and new.options.forge:
        hook = ForgeHook(url=_webhook_url(await _public_url(backend), app), forge=new.options.forge)
        source = replace(source, hook=hook)
        problem = await _store_with_hook(backend, app, source)
    else:
        await backend.webhooks.put(app, source)
    if old and _hook_identity(old) != _hook_identity(source):
        problem = await _delete_hook(backend, app, old) or problem
    request.audit.discloses_secrets = bool(source.git and not source.hook)  # The user must enter the secret by hand.
    info = await _describe(backend, app, shows_secret=request.audit.discloses_secrets)
    return replace(info, hook_problem=problem or info.hook_problem)


def _is_for_project(app: App, new: NewSource) -> bool:
    return bool(deployed_project(app) or new.checkout)


async def requested_source(request: ApiRequest[Any], new: NewSource, old: StoredSource | None) -> StoredSource:
    """Check a request, and return the source that replaces `old`. It has no hook yet."""
    await cluster_version.require(request.backend.store.raw, cluster_version.RELEASE_1_2, "stored sources")
    if _is_for_project(request.app, new) and new.image_reference:
        raise Invalid("the source of a project is a repository", hint="name each service's image in the compose file")
    source = StoredSource(
        git=await _with_token(request, new, old),
        secret=old.secret if old else new_secret(),
        options=UNSET if new.options == WebhookOptions() else new.options,
        image_reference=new.image_reference or UNSET,
        is_default=True,
    )
    check_source(source)
    return source


async def add_hook(backend: ApiBackend, app: App, source: StoredSource, *, deployed_commit: str) -> str:
    """Give a stored source its hook, if it names a forge. Return why pushes may not arrive. Raises `Invalid`."""
    if not (source.options and source.options.forge):
        return ""
    url = _webhook_url(await _public_url(backend), app)
    hook = ForgeHook(url=url, forge=source.options.forge, deployed_commit=deployed_commit)
    problem = await _store_with_hook(backend, app, replace(source, hook=hook))
    return problem or (_UNCONFIRMED_HOOK if _is_unconfirmed(await backend.webhooks.find(app.id)) else "")


@endpoints.add(REMOVE_SOURCE)
async def remove_source(request: ApiRequest[None]) -> SourceInfo:
    """Remove a source with its token, and the hook that was created for it. The running version stays."""
    backend = request.backend
    app = await _holder(request, Permission.WEBHOOK_WRITE)
    old = await _readable_source(backend, app)
    await backend.webhooks.remove(app)
    problem = await _delete_hook(backend, app, old) if old else ""
    return SourceInfo(app=app.name, has_hook=bool(old and old.hook), hook_problem=problem)


async def _holder(request: ApiRequest[Any], permission: Permission) -> App:
    """Return the app that holds the source. Release 1.1.0 may have stored a webhook with any app of a project."""
    if await request.backend.store.raw.get(tables.SOURCES.key(request.app.id)) and not is_source_app(request.app):
        return request.app
    return await permitted_holder(request, permission)


async def _replaced_source(request: ApiRequest[Any]) -> StoredSource | None:
    return await _readable_source(request.backend, await permitted_holder(request, Permission.WEBHOOK_WRITE))


async def _readable_source(backend: ApiBackend, app: App) -> StoredSource | None:
    with suppress(RecordUnreadable):
        return await backend.webhooks.find(app.id)
    return None


async def _with_token(request: ApiRequest[Any], new: NewSource, old: StoredSource | None) -> GitBranch | None:
    """Return the requested branch with its token, which may be a stored one.

    A forge's token usually opens all repositories of its owner, while the app's admin may be meant to see only one. So
    only an admin of the team can use a stored token for another repository, and it never goes to another server.
    """
    if new.git is None:
        return None
    git = replace(new.git, is_token_confined=not new.has_private_submodules)
    if new.has_private_submodules:
        action = "let every commit use the token for the submodules that it names"
        _check_team_admin(request, action, alternative="omit --private-submodules")
    if git.token:
        return git
    if new.uses_team_token:
        return replace(git, token=await _team_token(request, git.url))
    lender = await _lent_branch(request, new.token_from) if new.token_from else old and old.git
    if not (lender and lender.token) or (origin_of(lender.url) != origin_of(git.url) and not new.token_from):
        return git
    if origin_of(lender.url) != origin_of(git.url):
        raise Forbidden(f"the token of {new.token_from} is for another server", hint="pass a token with --token-stdin")
    if new.token_from or lender.url != git.url:
        action = "use a stored token for another repository or app"
        _check_team_admin(request, action, alternative="pass a token of your own with --token-stdin")
    return replace(git, token=lender.token)


async def _team_token(request: ApiRequest[Any], url: str) -> str:
    _check_team_admin(request, "use the team's token", alternative="enter a token of your own")
    connections = await read_connections(request.backend.store, request.app.team_id or "")
    for connection in connections.values():
        if origin_of(connection.url) == origin_of(url):
            return connection.token
    raise NotFound("the team has no token for the server of this repository", hint="enter a token of your own")


async def _lent_branch(request: ApiRequest[Any], app_name: str) -> GitBranch:
    lender = await request.find_app(app_name)
    check_permission(request.principal, Permission.WEBHOOK_WRITE, lender)
    if lender.team_id != request.app.team_id:
        raise Forbidden(f"the token of {lender.name} belongs to another team", hint="pass a token with --token-stdin")
    source = await request.backend.webhooks.find(lender.id)
    if not (source and source.git and source.git.token):
        raise NotFound(
            f"{lender.name} has no stored token", hint=f"`flynn -a {lender.name} source` names the app that has"
        )
    return source.git


def team_of(app: App) -> Team | None:
    """Return the target for a permission that must cover more than the app: its team, or else the cluster."""
    return Team(id=app.team_id, name="") if app.team_id else None


def _check_team_admin(request: ApiRequest[Any], action: str, *, alternative: str) -> None:
    team = team_of(request.app)
    if not has_role(request.principal, RoleChoice(role="admin", can_read_secrets=True), team):
        message = f"only an admin of the {'team' if team else 'cluster'} with access to secrets can {action}"
        raise Forbidden(message, hint=f"ask such an admin, or {alternative}")


def _repository_url(source: StoredSource) -> str:
    return source.git.url.lower().rstrip("/").removesuffix(".git") if source.git else ""


def _hook_identity(source: StoredSource) -> tuple[str, str]:
    """Sources for which this is equal have the same hook, so creating that of the new one has replaced the old one."""
    return _repository_url(source), source.hook.url if source.hook else ""


def _forge_client(backend: ApiBackend, app: App, git: GitBranch, forge: ForgeKind) -> ForgeClient:
    from controller.state.webhooks.forge_client import ForgeClient  # A cluster without forges does not load it.

    return ForgeClient(partial(backend.forge_transport.send, app), git, forge)


async def _store_with_hook(backend: ApiBackend, app: App, source: StoredSource) -> str:
    """Create a source's hook, store the source, and wait for a test delivery. Return why the test failed, if known."""
    assert source.git is not None
    assert source.hook
    client = _forge_client(backend, app, source.git, source.hook.forge)
    try:
        hook_id = await client.create_hook(source.hook.url, source.secret)
    except ForgeError as error:
        hint = "the token's owner must administer the repository; to add the hook by hand, omit --forge"
        raise Invalid(f"cannot create the hook of {source.git.url}: {error}", hint=hint) from error
    await backend.webhooks.put(app, source)
    try:
        await client.test_hook(hook_id)
    except ForgeError as error:
        if (source.hook.forge, error.status) == ("gitea", 404):
            return "the hook exists, but Gitea cannot test it while the repository is empty; push a commit"
        return f"the hook exists, but the forge could not test it: {error}"
    with suppress(TimeoutError):
        async with asyncio.timeout(TEST_DELIVERY_TIMEOUT_S):
            while _is_unconfirmed(await backend.webhooks.find(app.id)):  # Any controller may receive the delivery.
                await asyncio.sleep(_POLL_INTERVAL_S)
    return ""


def _is_unconfirmed(source: StoredSource | None) -> bool:
    return bool(source and source.hook and not source.hook.is_confirmed)


async def _delete_hook(backend: ApiBackend, app: App, source: StoredSource) -> str:
    """Delete a source's hook in the forge, if the controller has created it. Return why that failed, if it did."""
    if not (source.git and source.hook):
        return ""
    try:
        await _forge_client(backend, app, source.git, source.hook.forge).delete_hooks(source.hook.url)
    except ForgeError as error:
        return f"the hook of {source.git.url} could not be deleted, so delete it in the repository's settings: {error}"
    return ""


async def _describe(backend: ApiBackend, app: App, *, shows_secret: bool = False) -> SourceInfo:
    info = SourceInfo(app=app.name, project=deployed_project(app))
    source = await backend.webhooks.find(app.id)
    if source is None:
        return info
    release = await backend.store.release(app.id, app.release_id) if app.release_id else None
    return replace(
        info,
        webhook=await _describe_webhook(backend, app, shows_secret=shows_secret) if source.git else None,
        path=release.env.get("APP_BASE", "") if release else "",
        image_reference=source.image_reference or "",
        is_default=bool(source.is_default),
        has_private_submodules=bool(source.git and source.git.token and not source.git.is_token_confined),
        has_hook=bool(source.hook),
        hook_problem=_UNCONFIRMED_HOOK if _is_unconfirmed(source) else "",
    )


@endpoints.add(GET_WEBHOOK)
async def get_webhook(request: ApiRequest[None]) -> WebhookInfo:
    """Get an app's webhook and its recent deliveries."""
    return await _describe_webhook(request.backend, await _holder(request, Permission.WEBHOOK_READ))


@endpoints.add(PUT_WEBHOOK)
async def put_webhook(request: ApiRequest[NewWebhook]) -> WebhookInfo:
    """Add or update a webhook that the user enters in the forge, and get its secret."""
    backend = request.backend
    new = request.body
    old = await _replaced_source(request)
    git = GitBranch(url=new.url, branch=new.branch, token=new.token, is_token_confined=new.is_token_confined)
    source = StoredSource(git=git, secret=old.secret if old else new_secret(), options=new.options)
    check_source(source)
    app = request.app
    if deployed_project(app):
        await cluster_version.require(backend.store.raw, cluster_version.RELEASE_1_2, "the webhook of a project")
        app = await ensure_source_app(request)
    if old and _repository_url(old) == _repository_url(source):
        source = replace(source, hook=old.hook, is_default=old.is_default)
    await backend.webhooks.put(app, source)
    if old and not source.hook:
        await _delete_hook(backend, app, old)
    request.audit.discloses_secrets = True
    return await _describe_webhook(backend, app, shows_secret=True)


@endpoints.add(REMOVE_WEBHOOK)
async def remove_webhook(request: ApiRequest[None]) -> None:
    """Remove an app's webhook, and with it its source."""
    await remove_source(request)


@endpoints.add(GET_DELIVERY)
async def get_delivery(request: ApiRequest[None]) -> DeliveryLog:
    """Get a delivery and its build output."""
    app = await _holder(request, Permission.WEBHOOK_READ)
    delivery = await request.backend.attempts.get(app.id, request.http.path["number"])
    log = await request.backend.attempts.log(app.id, delivery.number)
    return DeliveryLog(delivery=_without_details(delivery), output=log.text())


@endpoints.add(RECEIVE_DELIVERY)
async def receive_delivery(request: ApiRequest[None]) -> Delivery:
    """Queue an event from GitHub, GitLab or Forgejo, which is authenticated by the webhook's secret."""
    backend = request.backend
    http = request.http
    audit = request.audit
    await backend.webhooks.get(http.path["app_id"])  # The error must not reveal whether the app exists.
    app = audit.app = await backend.store.app(audit.details.pop("app_id"))

    def charge(size_bytes: int) -> None:
        with backend.flows.open(f"webhook:{app.id}") as flow:
            if flow.balance_units() < 0:  # A waiting delivery would keep its body in memory.
                raise TooManyRequests("the webhook exceeds its share of the controller", hint="redeliver in a minute")
            flow.charge_body(max(size_bytes, _DELIVERY_COST_MIN_BYTES))

    delivery = await backend.webhooks.receive(app.id, http.raw.headers, partial(read_body, http.raw), charge)
    audit.actor = f"webhook:{app.name}"
    return delivery


def _without_details(delivery: Delivery) -> Delivery:
    """The details name stored archives and credentials, which clients have no use for."""
    return replace(delivery, details=UNSET)


async def _public_url(backend: ApiBackend) -> str:
    """Return the URL of the route for forges. Its scheme is HTTPS only if it has a publicly trusted certificate."""
    nodes = await NodeRecords(backend.store.raw).list()
    settings = domains.with_aliases(await backend.provisioner.edge_settings(), nodes)
    address = domains.choose_address(nodes, backend.hosts.by_id.keys())
    (url,) = await domains.route_urls(backend.store.raw, [await backend.webhooks.ensure_route()], settings, address)
    return url.url


def _webhook_url(public_url: str, app: App) -> str:
    return f"https://{urlsplit(public_url).netloc}/webhooks/{app.id}"


async def _describe_webhook(backend: ApiBackend, app: App, *, shows_secret: bool = False) -> WebhookInfo:
    source, git = await backend.webhooks.get(app.id)
    public_url = await _public_url(backend)
    queue = await backend.attempts.queue(app.id)
    return WebhookInfo(
        url=_webhook_url(public_url, app),
        has_public_certificate=public_url.startswith("https:"),
        repository_url=git.url,
        branch=git.branch,
        has_token=bool(git.token),
        has_review_apps=REVIEW_TEMPLATE_META_KEY in app.meta,
        secret=source.secret if shows_secret else "",
        deliveries=tuple(_without_details(item) for item in queue.deliveries if item.attempt.trigger == "webhook"),
        options=source.options,
        status_error=queue.status_error,
    )
