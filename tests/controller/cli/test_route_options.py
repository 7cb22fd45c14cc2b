"""Route options and maintenance mode, from the command line to the records in a real store."""

from __future__ import annotations

import asyncio
import io
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from controller.daemon import ControllerDaemon
from controller.model.errors import BudgetExceeded
from controller.server.api.endpoints.edge import maintenance
from discovery.client import Store
from discovery.wire.errors import Conflict
from hostd.cluster_version import OLDEST_SUPPORTED
from hostd.tables import CLUSTER_VERSION
from hostd.types.cluster import ClusterVersion
from router.routes import Routes
from router.settings import basic_auth_digest, read_policy
from router.tables import PAGES, POLICIES
from router.types import PAGE_MAX_BYTES, AppPages, Route
from tests.controller.cli.conftest import CommandResult, FlynnRunner
from tests.controller.conftest import KEY, running_controller
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery

ThreadedFlynn = Callable[..., Awaitable[CommandResult]]
PASSWORD = "correct horse: battery staple"


@pytest.fixture
async def controller(discovery: MemoryDiscovery, host: FakeHost) -> AsyncIterator[ControllerDaemon]:
    async with running_controller(discovery) as controller:
        yield controller


@pytest.fixture
async def flynn(
    controller: ControllerDaemon, unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> ThreadedFlynn:
    """Run command lines for the app `example` in a thread, while the event loop serves the controller."""

    async def run(line: str, *args: str, code: int = 0) -> CommandResult:
        result = await asyncio.to_thread(unconfigured_flynn, *line.split(), *args)
        assert result.code == code, result
        return result

    await run(f"cluster add default http://127.0.0.1:{controller.port} {KEY}")
    await run("create example")
    monkeypatch.setenv("FLYNN_APP", "example")
    return run


async def newest_route(store: Store) -> Route:
    return (await Routes(store).list())[-1]


async def test_http_options_are_stored_shown_and_removed(flynn: ThreadedFlynn, raw_store: Store) -> None:
    await flynn(
        "route add http a.test --balance least-connections --grpc --https-redirect on --hsts --sticky "
        "--redirect-to www.a.test --allow 10.0.0.0/8 --allow 2001:db8::/32 --basic-auth ann --compress "
        "--rate-limit 600"
    )
    route = await newest_route(raw_store)
    assert (route.balance, route.backend_protocol, route.https_redirect) == ("least_connections", "h2c", "on")
    assert (route.hsts_max_age_s, route.redirect_host) == (31536000, "www.a.test")
    assert route.allowed_networks == ("10.0.0.0/8", "2001:db8::/32")
    options = "redirect-to=www.a.test,https-redirect=on,hsts,basic-auth,allow,rate-limit=600,compress,sticky"
    options += ",balance=least-connections,h2c"
    assert options in (await flynn("route")).out.split()
    assert {"ann", "10.0.0.0/8", "31536000", "h2c", "600", "gzip"} <= set(
        (await flynn("route show a.test")).out.split()
    )

    await flynn("route update a.test --hsts-max-age 60")
    assert await newest_route(raw_store) == msgspec.structs.replace(route, hsts_max_age_s=60)
    await flynn(
        "route update a.test --balance round-robin --no-grpc --https-redirect auto --no-hsts --no-sticky "
        "--no-redirect --allow-all --no-basic-auth --no-cert --no-compress --no-rate-limit"
    )
    identity = {name: getattr(route, name) for name in ("id", "kind", "service", "owner", "domain", "created_at")}
    assert await newest_route(raw_store) == Route(**identity)


async def test_passwords_and_digests_are_never_returned(
    flynn: ThreadedFlynn, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    generated = (await flynn("route add http a.test --basic-auth ann")).out.split()[-1]
    monkeypatch.setattr(sys, "stdin", io.StringIO(PASSWORD + "\n"))
    output = (await flynn("route update a.test --basic-auth bob --password-stdin")).out
    route = await newest_route(raw_store)
    assert [login.digest for login in route.basic_auth] == [
        basic_auth_digest(route.id, "ann", generated),
        basic_auth_digest(route.id, "bob", PASSWORD),
    ]
    output += (await flynn("route --json")).out
    output += (await flynn("audit --json")).out  # The store has these entries only in compressed form.
    output += "".join(item.value.decode(errors="replace") for item in (await raw_store.range("/controller/")).items)
    assert output.count('"bob"') == 2, "the listing and the event name the user"
    for secret in (generated, PASSWORD, *(login.digest for login in route.basic_auth)):
        assert secret not in output

    await flynn("route update a.test --remove-user ann")
    assert (await newest_route(raw_store)).basic_auth == route.basic_auth[1:]


async def test_mistakes_leave_a_protected_route_unchanged(
    flynn: ThreadedFlynn, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    await flynn("route add http a.test --basic-auth ann")
    route = await newest_route(raw_store)
    monkeypatch.setattr(sys, "stdin", io.StringIO("short\n"))
    for arguments, message in {
        ("--basic-auth", "ann", "--password-stdin"): "too short",
        ("--basic-auth", "ann:secret"): "only a user name",
        ("--basic-auth", ""): "empty",
        ("--password-stdin",): "needs a user",
        ("--basic-auth", "bob", "--no-basic-auth"): "contradicts",
        ("--remove-user", "bob"): "no user 'bob'",
        ("--remove-user", "ann"): "--no-basic-auth",
    }.items():
        assert message in (await flynn("route update a.test", *arguments, code=64)).err
    assert await newest_route(raw_store) == route


async def test_maintenance_mode_is_stored_and_shown(flynn: ThreadedFlynn, raw_store: Store) -> None:
    await flynn("maintenance on")
    app_id = json.loads((await flynn("info --json")).out)["app"]["id"]
    assert (await read_policy(raw_store, app_id)).is_in_maintenance
    assert (await flynn("maintenance")).out == "on\n"
    assert "in maintenance" in (await flynn("info")).out
    await flynn("maintenance off")
    assert "maintenance" not in (await flynn("info")).out
    await flynn("maintenance on")
    await flynn("delete --purge -y")
    assert not (await raw_store.range(POLICIES.prefix)).items


async def test_compression_and_rate_limit_are_exported_and_applied(flynn: ThreadedFlynn, tmp_path: Path) -> None:
    file = tmp_path / "app.yaml"
    await flynn("route add http a.test")
    file.write_text("routes: [{domain: a.test, is_compressed: true, rate_limit_per_min: 60}]")
    await flynn("apply -y", str(file))
    assert "rate-limit=60,compress" in (await flynn("route")).out
    assert "rate_limit_per_min: 60" in (await flynn("export")).out
    file.write_text("routes: [{domain: a.test, is_compressed: false}]")
    await flynn("apply -y", str(file))
    assert "compress" not in (await flynn("export")).out
    assert "a.test" not in (await flynn("apply -y", str(file))).out


async def test_pages_are_validated_and_belong_to_their_app(
    flynn: ThreadedFlynn, raw_store: Store, tmp_path: Path
) -> None:
    file = tmp_path / "page.html"
    file.write_bytes("ä".encode() * (PAGE_MAX_BYTES // 2))
    await flynn("page set error", str(file))
    for content, message in {
        b"x" * (PAGE_MAX_BYTES + 1): "larger than 32 KiB",
        b"": "empty",
        b"\x89PNG": "UTF-8",
        "<p>".encode("utf-16-le"): "control character",
        b"<SCRIPT>// Retry\nlocation.reload()</SCRIPT>": "several lines",
    }.items():
        file.write_bytes(content)
        assert message in (await flynn("page set error", str(file), code=64)).err
    assert f"own, {PAGE_MAX_BYTES} bytes" in (await flynn("page")).out
    file.write_text("<script>\nretry()\n</script>\n<p>Soon")
    await flynn("page set maintenance", str(file))
    await flynn("page remove error")
    assert list((await PAGES.list(raw_store)).complete().values()) == [AppPages(maintenance=file.read_text())]
    await flynn("delete --purge -y")
    assert not (await raw_store.range(PAGES.prefix)).items


async def test_a_team_can_have_pages_for_a_limited_number_of_apps(
    flynn: ThreadedFlynn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "TEAM_APPS_WITH_PAGES_MAX", 1)
    file = tmp_path / "page.html"
    file.write_text("<p>Sorry")
    await flynn("team create shop")
    for name in ("one", "two"):
        await flynn(f"create {name} --team shop")
    for line in ("page set error", "-a one page set error", "-a one page set maintenance"):
        await flynn(line, str(file))
    assert "is the limit" in (await flynn("-a two page set error", str(file), code=BudgetExceeded.exit_code)).err
    await flynn("-a one delete --purge -y")
    await flynn("-a two page set error", str(file))


async def test_new_options_wait_for_the_cluster_version(flynn: ThreadedFlynn, raw_store: Store, tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    file.write_text("<p>Sorry")
    await CLUSTER_VERSION.put(raw_store, "", ClusterVersion(number=OLDEST_SUPPORTED))
    await flynn("route add http a.test")
    for line in (
        "route add http b.test --compress",
        "route update a.test --rate-limit 5",
        f"page set error {file}",
    ):
        assert "every node is updated" in (await flynn(line, code=Conflict.exit_code)).err


async def test_open_starts_the_browser_with_a_url_that_is_not_a_wildcard(
    flynn: ThreadedFlynn, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / "browser").write_text('#!/bin/sh\necho "$1" >>opened\n')
    (home / "browser").chmod(0o755)
    monkeypatch.setenv("BROWSER", str(home / "browser"))
    await flynn("route add http *.a.test")
    assert (await flynn("open /admin")).out == "http://example.localhost/admin\n"
    await flynn("route remove example.localhost")
    assert "no HTTP route" in (await flynn("open", code=66)).err
    assert "has no dashboard" in (await flynn("dashboard", code=66)).err
    assert (home / "opened").read_text() == "http://example.localhost/admin\n"
