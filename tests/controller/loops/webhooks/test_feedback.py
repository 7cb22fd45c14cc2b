"""Statuses, checks and tags on a real controller, with simulated forges. `tests/lab/test_gitea.py` has a real one."""

from __future__ import annotations

import asyncio
import io
import re
import ssl
import sys
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.loops.webhooks.gate import version_order
from controller.model.apps import REVIEW_TEMPLATE_META_KEY
from controller.model.builds import GitBranch
from controller.model.ci import Delivery, ForgeKind, StoredSource, WebhookOptions
from controller.model.errors import ForgeError
from controller.model.routes import NewRoute
from controller.state import validation
from controller.state.store import ControllerStore
from controller.state.webhooks import transport
from controller.state.webhooks.forge_client import ForgeClient, api_url
from controller.state.webhooks.service import check_source
from controller.state.webhooks.transport import ForgeTransport
from discovery.wire.errors import Invalid
from discovery.wire.tls.certificates import create_self_signed
from hostd.tables import NODES
from hostd.types.cluster import Node
from tests.controller.cli.conftest import home as home
from tests.controller.conftest import running_controller
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.conftest import operator as operator
from tests.controller.loops.webhooks.support import APP, NEW, OLD, SimulatedForge
from tests.controller.loops.webhooks.support import build_requests as build_requests
from tests.controller.loops.webhooks.support import forge as forge
from tests.support.dashboard import add_dashboard_route
from tests.support.forge import TOKEN, ForgeRequest, pull_event, push_event
from tests.support.hints import ends_problem
from tests.support.memory_store import MemoryDiscovery
from tests.support.ports import free_port

pytestmark = pytest.mark.usefixtures("build_requests")


async def configure(controller: ControllerDaemon, forge: SimulatedForge, **options: Any) -> None:
    git = GitBranch(url=forge.url, token=TOKEN)
    source = StoredSource(git=git, secret="secret", options=WebhookOptions(forge=forge.kind, **options))
    await controller.backend.webhooks.put(APP, source)


async def last_delivery(controller: ControllerDaemon, after_s: float) -> Delivery:
    await asyncio.sleep(after_s)
    return (await controller.backend.attempts.queue(APP.id)).deliveries[-1]


async def push(controller: ControllerDaemon, ref: str = "heads/main", kind: str = "github") -> Delivery:
    return await deliver(controller, push_event(kind, ref=f"refs/{ref}"))


async def deliver(controller: ControllerDaemon, event: ForgeRequest) -> Delivery:
    await controller.backend.webhooks.receive(
        APP.id, event.headers("secret"), lambda: asyncio.sleep(0, event.body), lambda _: None
    )
    return await last_delivery(controller, 2)


@pytest.mark.parametrize(
    ("kind", "canceled", "failed"), [("github", "error", "failure"), ("gitlab", "canceled", "failed")]
)
async def test_newest_commit_is_deployed_once_all_its_checks_pass(
    controller: ControllerDaemon, forge: SimulatedForge, kind: ForgeKind, canceled: str, failed: str
) -> None:
    forge.kind = kind
    dashboard = await add_dashboard_route(controller.store)
    await configure(controller, forge, checks_timeout_s=600)
    assert (await push(controller)).message == "waiting for the commit's first check"
    forge.refs["heads/main"] = NEW
    forge.set_checks(**{f"job{number}": "success" for number in range(100)}, unit="failed")
    assert (await push(controller)).message.startswith("checks failed: unit\n")
    assert (forge.states(OLD), forge.states(NEW)) == (["pending", canceled], [failed])

    forge.set_checks(lint="success")
    await push(controller)
    forge.set_checks(lint="success", unit="running")
    assert (await last_delivery(controller, 11)).message == "waiting for checks: unit"
    forge.set_checks(lint="skipped", unit="success")
    forge.refs["heads/main"] = "3" * 40  # Its checks have not been read.
    delivery = await last_delivery(controller, 21)
    assert (delivery.state, delivery.commit, forge.states(NEW)) == ("deployed", NEW, [failed, "pending", "success"])
    assert forge.posted[-1]["context"] == "flynn/shop"
    assert forge.posted[-1]["target_url"] == f"{dashboard}/apps/shop/attempts/{delivery.number}"


async def test_status_links_to_a_review_app_that_is_up(controller: ControllerDaemon, forge: SimulatedForge) -> None:
    await controller.store.change_app(APP.id, lambda app: replace(app, meta={REVIEW_TEMPLATE_META_KEY: ""}))
    await controller.routes.add(validation.build_route(NewRoute(domain="shop.example.test"), APP, 0))
    await configure(controller, forge)
    forge.refs["heads/fix"] = NEW
    await deliver(controller, pull_event("github", "opened"))
    assert re.match(r"https?://shop-review-fix\.", forge.posted[-1]["target_url"])


@pytest.mark.usefixtures("host")
async def test_new_leader_keeps_the_deadline_and_reports_an_outage(
    discovery: MemoryDiscovery, forge: SimulatedForge, operator: Operator
) -> None:
    async with running_controller(discovery, "one") as controller:
        await configure(controller, forge, checks_timeout_s=60)
        await push(controller)
        await asyncio.sleep(30)
    forge.fault = b"HTTP/1.1 503 \r\n\r\n"
    async with running_controller(discovery, "two") as controller:
        assert (await last_delivery(controller, 25)).message.startswith("waiting for the forge: ")
        assert re.match("timed out after 60 s .* status 503", (await last_delivery(controller, 5)).message)
        await operator.wait_for("deploy-failed")
        await operator.wait_for("commit-status")
        forge.fault = None
        await operator.wait_for("commit-status", is_present=False)
    assert forge.states(OLD) == ["pending", "failure"]


@ends_problem("commit-status")
async def test_deploy_does_not_depend_on_its_status(
    controller: ControllerDaemon, forge: SimulatedForge, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    await configure(controller, forge)
    forge.fault, forge.token = b"", "new"
    await push(controller)
    forge.fault = None
    assert (await last_delivery(controller, transport.REQUEST_TIMEOUT_S)).state == "deployed"
    await operator.connect(f"http://127.0.0.1:{controller.port}")
    shown = await operator.flynn("-a", "shop", "webhook")
    assert ("status 401" in shown, TOKEN in shown) == (True, False)
    monkeypatch.setattr("sys.stdin", io.StringIO("new"))
    await operator.follow_hint("commit-status", "add", URL=forge.url, FORGE="github")
    assert [item["state"] for item in forge.posted] == ["success"]


async def test_replayed_tag_deploys_the_highest_one(controller: ControllerDaemon, forge: SimulatedForge) -> None:
    forge.refs = {"tags/v1.9": OLD, "tags/v1.10": NEW, "tags/w9": OLD, "heads/v9": OLD}
    await configure(controller, forge, tag_pattern="v*")
    for ref in ("heads/main", "heads/v9", "tags/w9"):
        assert (await push(controller, ref)).state == "ignored"
    for kind, state in (("github", "deployed"), ("gitlab", "skipped")):
        delivery = await push(controller, "tags/v1.9", kind)
        assert (delivery.state, delivery.ref_name, delivery.commit) == (state, "v1.10", NEW)
        assert forge.states(NEW)[-1] == "success"
    tags = ["stable", "v1.9", "v1.10-beta3", "v1.10-rc2", "v1.10-rc10", "v1.10", "v1.10.1rc1", "v1.10.1", "v2"]
    assert sorted(reversed(tags), key=version_order) == tags


async def test_peculiar_checks_of_github_and_gitlab(store: ControllerStore, forge: SimulatedForge) -> None:
    connect = partial(ForgeClient, partial(ForgeTransport(store.raw).send, APP), GitBranch(url=forge.url, token=TOKEN))
    for run_count in (0, 1):
        forge.suites = [{"status": "queued", "latest_check_runs_count": run_count}]
        assert [check.state for check in await connect("github").checks(OLD)] == ["pending"] * run_count
    forge.kind = "gitlab"
    forge.checks = [
        {"id": 3, "name": "optional", "status": "manual", "allow_failure": True},
        {"id": 2, "name": "unit", "status": "success"},
        {"id": 1, "name": "unit", "status": "failed"},
    ]
    for _ in range(2):
        await connect("gitlab").set_status(OLD, "other-app", "pending", "", "")
    assert [(check.name, check.state) for check in await connect("gitlab").checks(OLD)] == [("unit", "success")]
    assert api_url("github", "https://github.com/a/b.git") == "https://api.github.com/repos/a/b"
    assert api_url("gitea", "https://a.test/git/a/b.git/") == "https://a.test/git/api/v1/repos/a/b"


async def test_bad_response_is_neither_followed_nor_quoted(store: ControllerStore, forge: SimulatedForge) -> None:
    client = ForgeClient(partial(ForgeTransport(store.raw).send, APP), GitBranch(url=forge.url), "github")
    for response, reason in {
        f"HTTP/1.1 307 \r\nLocation: {forge.url}/secret\r\n\r\n": "redirects are not followed",
        "HTTP/1.1 200 \r\nContent-Length: 6\r\n\r\nsecret": "check --forge|version 2",
        "HTTP/1.1 200 \r\n\r\n" + "secret" * 800_000: "larger than 4 MiB",
        "secret\r\n\r\n": "not an HTTP server",
        "": "did not respond",
    }.items():
        forge.fault, forge.request_count = response.encode(), 0
        for call in (partial(client.checks, OLD), partial(client.refs, "tags", "")):
            with pytest.raises(ForgeError, match=reason) as error:
                await call()
            assert "secret" not in str(error.value)
        assert forge.request_count == 2


async def test_certificate_must_be_trusted_and_match(
    store: ControllerStore, forge: SimulatedForge, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, port = create_self_signed("forge", ["localhost"]), free_port()
    (tmp_path / "pem").write_bytes(certificate.pem)
    server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_tls.load_cert_chain(tmp_path / "pem")
    forge.fault, send = b"HTTP/1.1 204 \r\n\r\n", partial(ForgeTransport(store.raw).send, APP, headers={}, body=b"")
    with closing(await asyncio.start_server(forge.serve, "127.0.0.1", port, ssl=server_tls)):
        with pytest.raises(ForgeError, match="not trusted"):
            await send(f"https://localhost:{port}/")
        trusting = ssl.create_default_context(cadata=certificate.certificate_pem.decode())
        monkeypatch.setattr(transport, "_tls_context", lambda: trusting)
        await send(f"https://localhost:{port}/")
        with pytest.raises(ForgeError, match="mismatch"):
            await send(f"https://127.0.0.1:{port}/")
    assert forge.request_count == 1


async def test_addresses_inside_the_cluster_are_refused(
    store: ControllerStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await NODES.put(store.raw, "a", Node(id="a", address="192.0.2.1"))
    gateway = int.from_bytes(bytes([192, 0, 2, 2]), sys.byteorder)
    (tmp_path / "route").write_text(f"Iface\tDestination\tGateway\neth0\t00000000\t{gateway:08X}\n")
    monkeypatch.setattr(transport, "ROUTE_TABLE", tmp_path / "route")
    for host in ("localhost", "0.0.0.0", "192.0.2.1:8080", "192.0.2.2:8080", "192.0.2.3:57000"):
        with pytest.raises(ForgeError, match="internal to the cluster"):
            await ForgeTransport(store.raw).send(APP, f"http://{host}/", {}, b"")


async def test_options_are_validated() -> None:
    for options, error, reason in (
        (WebhookOptions(forge="gitea"), Invalid, "need a token"),
        (WebhookOptions(checks_timeout_s=60), Invalid, "needs the forge"),
        (WebhookOptions(forge="gitea", checks_timeout_s=10**6), Invalid, "too long"),
        (WebhookOptions(tag_pattern="^v.*$"), Invalid, "invalid tag pattern"),
    ):
        with pytest.raises(error, match=reason):
            check_source(StoredSource(git=GitBranch(url="https://a.test/b"), secret="", options=options))
