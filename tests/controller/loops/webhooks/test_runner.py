"""Webhooks on a real controller and store, with a stand-in for git-receive."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial

import pytest

from controller import tables
from controller.admin.domain import set_domain
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.loops.webhooks import runner
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App, AppChange
from controller.model.builds import GitBranch, NewBuild
from controller.model.ci import Delivery, DeliveryQueue, NewWebhook, StoredSource
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.webhooks import GET_DELIVERY, GET_WEBHOOK, PUT_WEBHOOK, RECEIVE_DELIVERY, REMOVE_WEBHOOK
from controller.model.errors import AppNotFound, WebhookNotFound
from controller.state import builds
from controller.state.certificates.acme.names import select_names
from controller.state.provisioning import AppProvisioner
from controller.state.store import ControllerStore
from controller.state.webhooks.attempts import AttemptLog, DeployAttempts
from controller.state.webhooks.queue import enqueue, next_delivery
from controller.state.webhooks.service import WebhookService, check_source
from discovery.wire.errors import DeadlineExceeded, Invalid
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import BODY_MAX_BYTES
from hostd.tables import SUSPENSIONS
from hostd.types.jobs import Suspension
from router.routes import Routes
from router.settings import read_settings
from router.types import AcmeSettings
from tests.controller.conftest import DOMAIN, KEY
from tests.controller.loops.webhooks.support import build_requests as build_requests
from tests.support.forge import FORGES, TOKEN, ForgeRequest, pull_event, push_event
from tests.support.waiting import async_wait_until

GIT = NewWebhook(url="https://git.example.test/team/shop", token=TOKEN)
SOURCE = StoredSource(git=GitBranch(url=GIT.url, token=TOKEN), secret="secret")


@pytest.fixture
async def http(controller: ControllerDaemon) -> AsyncIterator[ControllerClient]:
    await controller.store.create_app(App(id="id-git", name="gitreceive", meta={"system": "true"}))
    await controller.store.create_app(App(id="id-shop", name="shop"))
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", key=KEY) as client:
        yield client


@pytest.fixture
async def secret(http: ControllerClient) -> str:
    return (await http.send(PUT_WEBHOOK("shop", body=GIT))).secret


async def post(http: ControllerClient, headers: dict[str, str], body: bytes) -> int:
    async with HttpClient(http.address) as forge:
        return (await forge.exchange("POST", "/webhooks/id-shop", data=body, headers=headers, timeout_s=30))[0]


async def test_only_signed_deliveries_use_the_share_of_the_webhook(http: ControllerClient, secret: str) -> None:
    event = push_event(ref="refs/heads/other")
    large = replace(event, body=event.body.ljust(BODY_MAX_BYTES))
    statuses = [await post(http, large.headers(key), large.body) for key in ["forged"] * 3 + [secret] * 3]
    assert statuses == [401, 401, 401, 200, 200, 429]


async def test_forged_request_changes_nothing(
    controller: ControllerDaemon, http: ControllerClient, secret: str
) -> None:
    before = (await controller.store.raw.range("/controller/webhook")).items
    for event in map(push_event, FORGES):
        for wrong_secret in ("", "é", secret[:-1]):
            assert await post(http, event.headers(wrong_secret), event.body) == 401
    github, gitlab = push_event(), push_event("gitlab")
    assert await post(http, {"x-github-event": "push"}, github.body) == 401
    assert await post(http, github.headers(secret), github.body + b" ") == 401
    assert await post(http, gitlab.headers(secret) | {"x-forwarded-proto": "http"}, gitlab.body) == 401
    large = replace(github, body=github.body.ljust(BODY_MAX_BYTES + 1))
    assert await post(http, large.headers(secret), large.body) == 400
    assert (await controller.store.raw.range("/controller/webhook")).items == before


async def test_secrets_are_not_shown_and_survive_an_update(http: ControllerClient, secret: str) -> None:
    async with HttpClient(http.address, key=KEY) as raw:
        text = (await raw.request("GET", "/apps/shop/webhook")).decode()
    assert "https://gitreceive." in text
    assert secret not in text
    assert TOKEN not in text
    assert (await http.send(PUT_WEBHOOK("shop", body=GIT))).secret == secret


@pytest.mark.parametrize(
    ("deletion", "keeps_history"), [(DELETE_APP("shop", query={"purge": ""}), False), (REMOVE_WEBHOOK("shop"), True)]
)
async def test_burst_is_accepted_and_an_outage_is_reported(
    controller: ControllerDaemon,
    http: ControllerClient,
    secret: str,
    monkeypatch: pytest.MonkeyPatch,
    *,
    deletion: JsonCall[object],
    keeps_history: bool,
) -> None:
    monkeypatch.setattr(builds, "CONNECT_TIMEOUT_S", 0)  # Otherwise each attempt of each delivery polls for 40 s.
    events = [push_event(forge) for forge in FORGES * 10]
    assert set(await asyncio.gather(*(post(http, event.headers(secret), event.body) for event in events))) == {200}

    async def has_failed() -> bool:
        last = (await http.send(GET_WEBHOOK("shop"))).deliveries[-1]
        return (last.number, last.state, last.attempt_count) == (len(events), "failed", runner.ATTEMPTS_MAX)

    await async_wait_until("the last delivery has failed", has_failed, 600)
    await http.send(deletion)
    assert await post(http, events[0].headers(secret), events[0].body) == 404
    assert not (await controller.store.raw.range(tables.SOURCES.prefix)).items
    assert bool((await controller.store.raw.range("/controller/webhook")).items) == keeps_history


@pytest.mark.usefixtures("secret")
async def test_route_follows_the_domain_and_is_selected_for_acme(controller: ControllerDaemon) -> None:
    async def has_domain() -> bool:
        return (await read_settings(controller.store.raw)).domain == DOMAIN

    async def is_selected() -> bool:
        routes, edge = await controller.routes.list(), await read_settings(controller.store.raw)
        return "gitreceive.apps.public" in select_names(routes, edge, AcmeSettings(cas=()), {}).owners

    await async_wait_until("the leader has stored the domain", has_domain)
    await set_domain(controller.store.raw, "apps.public")
    await async_wait_until("the new name needs a certificate", is_selected)


async def test_deliveries_deploy_each_commit_once_and_manage_review_apps(
    controller: ControllerDaemon, http: ControllerClient, secret: str, build_requests: list[tuple[str, str, str]]
) -> None:
    async def deliver(event: ForgeRequest) -> tuple[str, str, str]:
        assert await post(http, event.headers(secret), event.body) == 200
        await asyncio.sleep(1)
        last = (await http.send(GET_WEBHOOK("shop"))).deliveries[-1]
        log = await http.send(GET_DELIVERY("shop", last.number))
        return last.state, last.message, log.output

    output = "fetching\nbuilding\n"
    assert await deliver(push_event()) == ("deployed", "shop v2", output)
    assert await deliver(push_event()) == ("skipped", "the branch has no new commit", output)
    assert (await deliver(pull_event("github", "opened")))[0] == "ignored"
    await http.send(UPDATE_APP("shop", body=AppChange(meta={REVIEW_TEMPLATE_META_KEY: ""})))
    assert await deliver(pull_event("github", "synchronize", 1)) == (
        "released",
        "shop-review-fix v2 is not serving",
        output,
    )
    review_id = (await controller.store.app("shop-review-fix")).id
    assert build_requests == [("id-shop", "main", ""), ("id-shop", "main", "c1"), (review_id, "fix", "")]
    failure = " !     the build failed\n !     fix it\n"
    broken = pull_event("github", "opened", branch="broken", number=8)
    assert await deliver(broken) == ("failed", "the build failed\nfix it", output + failure)
    await SUSPENSIONS.put(controller.store.raw, review_id, Suspension(app_name="shop-review-fix"))
    assert await deliver(pull_event("github", "closed", 2)) == ("skipped", "shop-review-fix is suspended", "")
    await SUSPENSIONS.delete(controller.store.raw, review_id)
    assert await deliver(pull_event("github", "closed", 3)) == ("deleted", "shop-review-fix", "")
    assert {app.name for app in await controller.store.apps()} == {"gitreceive", "shop", "shop-review-broken"}
    assert review_id not in {route.owner for route in await controller.routes.list()}
    history = (await http.send(GET_WEBHOOK("shop"))).deliveries
    assert (await http.send(PUT_WEBHOOK("shop", body=NewWebhook(url=GIT.url, branch="other")))).deliveries == history
    assert not (await controller.backend.attempts.queue("id-shop")).commits


async def test_history_survives_a_new_token_and_output_ends_with_its_delivery(store: ControllerStore) -> None:
    await store.create_app(App(id="id-git", name="gitreceive"))
    app, routes = await store.create_app(App(id="1", name="shop")), Routes(store.raw)
    attempts, event = DeployAttempts(store.raw), push_event()
    service = WebhookService(store, routes, AppProvisioner(store, routes, DOMAIN), attempts)
    with pytest.raises(Invalid):
        check_source(StoredSource(git=GitBranch(url="file:///etc"), secret=""))
    await service.put(app, SOURCE)
    headers = event.headers(SOURCE.secret)
    delivery = await service.receive(app.id, headers, lambda: asyncio.sleep(0, event.body), lambda _: None)
    assert delivery.received_at
    with pytest.raises(DeadlineExceeded):
        await service.receive(app.id, headers, lambda: asyncio.sleep(60, event.body), lambda _: None)
    await attempts.save_log(app.id, 1, AttemptLog("output\n"))
    await service.put(app, StoredSource(git=GitBranch(url=GIT.url, token="new"), secret=SOURCE.secret))
    assert (await attempts.get(app.id, 1), (await attempts.log(app.id, 1)).text()) == (delivery, "output\n")
    await attempts.change_queue(app.id, lambda _: DeliveryQueue())
    assert await store.raw.get(tables.WEBHOOK_OUTPUTS.key(f"{app.id}/1")) is None
    await service.remove(app)
    await tables.WEBHOOK_QUEUES.delete(store.raw, app.id)  # As the deletion of the app does.
    await tables.APPS.delete(store.raw, app.id)
    await attempts.save_log(app.id, 1, AttemptLog("late\n"))
    with pytest.raises(AppNotFound):
        await attempts.change_queue(app.id, lambda _: DeliveryQueue(deliveries=(delivery,)))
    assert not (await store.raw.range("/controller/webhook")).items


@pytest.mark.usefixtures("secret", "build_requests")
async def test_interrupted_delivery_is_resumed_until_its_attempts_are_used(controller: ControllerDaemon) -> None:
    deliveries = tuple(
        Delivery(number=n, event="push", action="deploy", branch=branch, state="running", attempt_count=count)
        for n, (branch, count) in enumerate(
            (("main", runner.ATTEMPTS_MAX), ("main", runner.ATTEMPTS_MAX - 1), ("broken", 0))
        )
    )
    await controller.backend.attempts.change_queue("id-shop", lambda _: DeliveryQueue(deliveries=deliveries))
    await asyncio.sleep(2)
    state = await controller.backend.attempts.queue("id-shop")
    assert [(item.state, item.commit) for item in state.deliveries] == [
        ("failed", ""),
        ("deployed", "c1"),
        ("failed", ""),
    ]
    assert state.commits == {"id-shop": "c1"}
    for new in (NewBuild(), NewBuild(git=GIT, image_reference="a"), NewBuild(git=GitBranch(url="file:///etc"))):
        with pytest.raises(Invalid):
            controller.backend.builds.build(App(id="1", name="shop"), new, "")


async def test_settings_are_described(http: ControllerClient, secret: str) -> None:
    info = await http.send(GET_WEBHOOK("shop"))
    assert info.url.endswith("/webhooks/id-shop")
    assert (info.has_token, info.has_review_apps, info.has_public_certificate) == (True, False, False)
    await http.send(UPDATE_APP("shop", body=AppChange(meta={REVIEW_TEMPLATE_META_KEY: ""})))
    info = await http.send(PUT_WEBHOOK("shop", body=NewWebhook(url=GIT.url, branch="live")))
    assert (info.repository_url, info.branch, info.has_token, info.has_review_apps) == (GIT.url, "live", False, True)


async def test_only_a_signed_delivery_is_audited_as_the_webhook(http: ControllerClient, secret: str) -> None:
    event = push_event()
    for key in (secret, "forged"):
        await post(http, event.headers(key), event.body)
    entries = (await http.send(LIST_AUDIT_ENTRIES(query={"action": "receive_delivery"}))).entries
    assert {(entry.actor, entry.app, entry.outcome) for entry in entries} == {
        ("webhook:shop", "shop", "ok"),
        ("anonymous", "shop", "refused"),
    }


async def test_delivery_does_not_reveal_whether_an_app_exists(http: ControllerClient) -> None:
    for app in ("id-shop", "shop", "unknown"):
        with pytest.raises(WebhookNotFound):
            await http.send(RECEIVE_DELIVERY(app))


@pytest.mark.usefixtures("secret")
async def test_busy_team_and_unreadable_queue_delay_no_other_app(
    controller: ControllerDaemon, build_requests: list[tuple[str, str, str]]
) -> None:
    async def push(app_id: str, branch: str) -> None:
        queue = DeliveryQueue(deliveries=(Delivery(number=1, event="push", action="deploy", branch=branch),))
        await controller.backend.attempts.change_queue(app_id, lambda _: queue)
        await asyncio.sleep(0.1)

    await controller.store.raw.put(tables.WEBHOOK_QUEUES.key("id-git"), b"{")
    apps = [await controller.store.create_app(App(id=str(n), name=f"evil{n}", team_id="red")) for n in range(10)]
    for app in apps:
        await controller.backend.webhooks.put(app, SOURCE)
        await push(app.id, "slow")
    await push("id-shop", "main")
    await controller.backend.webhooks.remove(apps[0])  # This cancels its delivery, which frees a slot.
    await asyncio.sleep(1)
    assert [app_id for app_id, _, _ in build_requests] == ["0", "1", "id-shop", "2"]


@pytest.mark.usefixtures("secret", "build_requests")
async def test_blocked_review_apps_do_not_delay_their_parents(controller: ControllerDaemon) -> None:
    attempts, parents = controller.backend.attempts, [f"parent{n}" for n in range(runner.TEAM_DELIVERIES_MAX)]
    for name in parents:
        app = App(id=name, name=name, team_id="blue", meta={REVIEW_TEMPLATE_META_KEY: ""})
        await controller.backend.webhooks.put(await controller.store.create_app(app), SOURCE)
    review = Delivery(event="push", action="review", branch="slow")
    for delivery in (review, Delivery(event="push", action="deploy", branch="main")):
        for name in parents:
            await attempts.change_queue(name, partial(enqueue, delivery=delivery, pull=None))
        await asyncio.sleep(2)
    assert [item.state for item in (await attempts.queue(parents[0])).deliveries] == ["running", "released"]


def test_delivery_does_not_start_during_a_compose_up() -> None:
    compose_up = Delivery(number=1, event="deploy", action="deploy", state="running").with_details(runs_in="change")
    push = Delivery(number=2, event="push", action="deploy")
    assert next_delivery(DeliveryQueue(deliveries=(compose_up, push)), is_review=False) is None
    assert next_delivery(DeliveryQueue(deliveries=(push,)), is_review=False) == push
