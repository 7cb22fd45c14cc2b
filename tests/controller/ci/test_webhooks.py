"""Webhooks on a real controller and store, without git-receive."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from controller.admin.domain import set_domain
from controller.ci import builds, runner
from controller.ci.types import WebhookInfo
from controller.daemon import ControllerDaemon
from controller.edge.acme.names import select_names
from controller.types import App, GitBranch
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import BODY_MAX_BYTES
from router.client import read_settings
from router.types import AcmeSettings
from tests.controller.conftest import DOMAIN, KEY
from tests.support.forge import FORGES, TOKEN, push_event
from tests.support.waiting import async_wait_until

GIT = GitBranch(url="https://git.example.test/team/shop", token=TOKEN)


@pytest.fixture
async def http(controller: ControllerDaemon) -> AsyncIterator[HttpClient]:
    await controller.store.create_app(App(id="id-git", name="gitreceive", meta={"system": "true"}))
    await controller.store.create_app(App(id="id-shop", name="shop"))
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as client:
        yield client


@pytest.fixture
async def secret(http: HttpClient) -> str:
    return (await http.request("PUT", "/apps/shop/webhook", body=GIT, into=WebhookInfo)).secret


async def post(http: HttpClient, headers: dict[str, str], body: bytes) -> int:
    async with HttpClient(http.address) as forge:
        return (await forge.exchange("POST", "/webhooks/id-shop", data=body, headers=headers, timeout_s=30))[0]


async def test_forged_request_changes_nothing(controller: ControllerDaemon, http: HttpClient, secret: str) -> None:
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


async def test_secrets_are_not_shown_and_survive_an_update(http: HttpClient, secret: str) -> None:
    text = (await http.request("GET", "/apps/shop/webhook")).decode()
    assert "https://gitreceive." in text
    assert secret not in text
    assert TOKEN not in text
    assert (await http.request("PUT", "/apps/shop/webhook", body=GIT, into=WebhookInfo)).secret == secret


@pytest.mark.parametrize("deleted_path", ["/apps/shop?purge", "/apps/shop/webhook"])
async def test_burst_is_accepted_and_an_outage_is_reported(
    controller: ControllerDaemon, http: HttpClient, secret: str, monkeypatch: pytest.MonkeyPatch, deleted_path: str
) -> None:
    monkeypatch.setattr(builds, "CONNECT_TIMEOUT_S", 0)  # Otherwise each attempt of each delivery polls for 40 s.
    events = [push_event(forge) for forge in FORGES * 10]
    assert set(await asyncio.gather(*(post(http, event.headers(secret), event.body) for event in events))) == {200}

    async def has_failed() -> bool:
        last = (await http.request("GET", "/apps/shop/webhook", into=WebhookInfo)).deliveries[-1]
        return (last.number, last.state, last.attempt_count) == (len(events), "failed", runner.ATTEMPTS_MAX)

    await async_wait_until("the last delivery has failed", has_failed, 600)
    await http.request("DELETE", deleted_path)
    assert await post(http, events[0].headers(secret), events[0].body) == 404
    assert not (await controller.store.raw.range("/controller/webhook")).items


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
