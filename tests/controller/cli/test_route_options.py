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
from controller.model.apps import App
from controller.model.errors import BudgetExceeded
from controller.model.routes import NewRoute, RouteChange
from controller.server.api.endpoints.edge import maintenance
from controller.state.fork_settings import copied_routes
from discovery.client import Store
from discovery.wire.errors import Conflict
from hostd.cluster_version import OLDEST_SUPPORTED
from hostd.tables import CLUSTER_VERSION
from hostd.types.cluster import ClusterVersion
from router.errors import InvalidRoute
from router.routes import Routes
from router.settings import basic_auth_digest, read_policy
from router.table import build_table
from router.tables import PAGES, POLICIES
from router.types import PAGE_MAX_BYTES, AppPages, Route
from router.validation import validate_route
from tests.controller.cli.conftest import CommandResult, FlynnRunner
from tests.controller.conftest import KEY, running_controller
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
from vagrant.lab.sandbox import ROOT

ThreadedFlynn = Callable[..., Awaitable[CommandResult]]
PASSWORD = "correct horse: battery staple"

HTTP_OPTIONS: dict[str, tuple[str, object]] = {
    "allowed_networks": ("--allow 10.0.0.0/8", ("10.0.0.0/8",)),
    "backend_protocol": ("--h2c", "h2c"),
    "balance": ("--balance random", "random"),
    "hsts_max_age_s": ("--hsts-max-age 60", 60),
    "https_redirect": ("--https-redirect on", "on"),
    "is_compressed": ("--compress", True),
    "is_sticky": ("--sticky", True),
    "rate_limit_per_min": ("--rate-limit 60", 60),
    "redirect_host": ("--redirect-to b.test", "b.test"),
    "response_timeout_s": ("--response-timeout 900", 900),
}
"""By field of `Route`, the arguments that set it and the value that they store."""
ALSO_FOR_TCP = {"allowed_networks", "balance"}
NOT_INHERITED = {"balance", "hsts_max_age_s", "is_sticky", "redirect_host"}
"""The options that forks and review apps do not copy."""
OTHER_FIELDS = {
    *("id", "kind", "service", "owner", "domain", "path", "port", "created_at", "shared_with"),
    *("certificate", "private_key", "basic_auth", "inherited_salt"),  # Secrets have their own tests.
    *("proxy_protocol", "proxy_token", "tls_mode"),  # Only for TCP.
}
PLAIN_ROUTE = Route(id="1", kind="http", service="example-web", domain="a.test")


@pytest.fixture
async def controller(discovery: MemoryDiscovery, host: FakeHost) -> AsyncIterator[ControllerDaemon]:
    async with running_controller(discovery) as controller:
        yield controller


@pytest.fixture
async def flynn(
    controller: ControllerDaemon, unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> ThreadedFlynn:
    """Run command lines for the app `example` in a thread, while the event loop serves the controller."""

    async def run(line: str, *args: str, code: int | None = 0) -> CommandResult:
        result = await asyncio.to_thread(unconfigured_flynn, *line.split(), *args)
        assert code in (None, result.code), result
        return result

    await run(f"cluster add default http://127.0.0.1:{controller.port} {KEY}")
    await run("create example")
    monkeypatch.setenv("FLYNN_APP", "example")
    return run


async def newest_route(store: Store) -> Route:
    return (await Routes(store).list())[-1]


def test_every_field_of_a_route_is_listed() -> None:
    fields = {*Route.__struct_fields__, *NewRoute.__struct_fields__, *RouteChange.__struct_fields__}
    assert fields == HTTP_OPTIONS.keys() | OTHER_FIELDS, (
        'list the field in HTTP_OPTIONS or OTHER_FIELDS in this file, and see "Add a route option" in CONTRIBUTING.md'
    )


@pytest.mark.parametrize("field", HTTP_OPTIONS)
class TestEveryHttpOption:
    """Each failure names a place that a new option has yet to reach."""

    @pytest.fixture
    def arguments(self, field: str) -> str:
        return HTTP_OPTIONS[field][0]

    @pytest.fixture
    def route(self, field: str) -> Route:
        return msgspec.structs.replace(PLAIN_ROUTE, **{field: HTTP_OPTIONS[field][1]})

    def test_changes_the_routing_table(self, route: Route) -> None:
        plain, changed = build_table([PLAIN_ROUTE], {}), build_table([route], {})
        assert (changed.http, changed.backends) != (plain.http, plain.backends), (
            "set a RouteFlag in router/rules.py, and act on it in router/haproxy/options.py"
        )

    def test_is_refused_on_a_tcp_route(self, field: str, route: Route) -> None:
        try:
            validate_route(msgspec.structs.replace(route, kind="tcp", domain="", port=3000))
        except InvalidRoute:
            assert field not in ALSO_FOR_TCP
        else:
            assert field in ALSO_FOR_TCP, "add it to _HTTP_OPTIONS in router/validation.py, or to ALSO_FOR_TCP"

    def test_is_inherited_by_forks(self, field: str, route: Route) -> None:
        copies = copied_routes(App(id="2", name="copy"), [route], "a.test", "copy.test", "")
        is_inherited = [getattr(copy, field) for copy in copies] == [getattr(route, field)]
        assert is_inherited == (field not in NOT_INHERITED), (
            "copy it in copied_routes in controller/state/fork_settings.py, or add it to NOT_INHERITED"
        )

    def test_is_in_the_guide(self, arguments: str) -> None:
        is_described = arguments.split()[0] in (ROOT / "docs/routing.md").read_text()
        assert is_described, "describe it in docs/routing.md"

    async def test_is_set_shown_exported_and_applied(
        self, field: str, arguments: str, route: Route, flynn: ThreadedFlynn, raw_store: Store, tmp_path: Path
    ) -> None:
        is_accepted = arguments.split()[0] in (await flynn("route add http --help")).out
        assert is_accepted, "add it to HTTP in controller/cli/edge/route_options.py"
        await flynn("route add http a.test")
        plain = await newest_route(raw_store)
        expected = msgspec.structs.replace(plain, **{field: getattr(route, field)})
        listed, shown, exported = [(await flynn(line)).out for line in ("route", "route show a.test", "export")]

        await flynn(f"route update a.test {arguments}")
        assert await newest_route(raw_store) == expected
        assert (await flynn("route")).out != listed, "add it to _summarize_options in controller/cli/edge/route.py"
        assert (await flynn("route show a.test")).out != shown, "add it to show in controller/cli/edge/route.py"

        file = tmp_path / "app.yaml"
        for config, stored in ((exported, plain), ((await flynn("export")).out, expected)):
            file.write_text(config)
            await flynn("apply -y", str(file))
            assert await newest_route(raw_store) == stored

        if getattr(PLAIN_ROUTE, field) is msgspec.UNSET:  # Routers of release 1.0.0 would ignore it.
            await CLUSTER_VERSION.put(raw_store, "", ClusterVersion(number=OLDEST_SUPPORTED))
            for line in ("route add http b.test", "route update a.test"):
                assert "every node is updated" in (await flynn(f"{line} {arguments}", code=None)).err, (
                    "add it to _check_cluster_version in controller/server/api/endpoints/edge/routes.py"
                )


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

    await flynn("route update a.test --hsts-max-age 60 --response-timeout 900")
    assert await newest_route(raw_store) == msgspec.structs.replace(route, hsts_max_age_s=60, response_timeout_s=900)
    await flynn(
        "route update a.test --balance round-robin --no-grpc --https-redirect auto --no-hsts --no-sticky "
        "--no-redirect --allow-all --no-basic-auth --no-cert --no-compress --no-rate-limit --default-response-timeout"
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


async def test_redirect_loop_is_refused_but_a_file_can_reverse_a_redirect(
    flynn: ThreadedFlynn, raw_store: Store, tmp_path: Path
) -> None:
    await flynn("route add http a.test")
    await flynn("route add http my_app.a.test --redirect-to a.test")
    for line in (
        "route update a.test --redirect-to MY_APP.a.test",
        "route add http a.test/x --redirect-to my_app.a.test",
    ):
        assert "would never end" in (await flynn(line, code=InvalidRoute.exit_code)).err

    file = tmp_path / "app.yaml"
    redirects = {"a.test": "my_app.a.test", "my_app.a.test": "", "*.b.test": "www.b.test", "www.b.test": ""}
    file.write_text(json.dumps({"routes": [{"domain": name, "redirect_host": to} for name, to in redirects.items()]}))
    await flynn("apply -y", str(file))
    assert {route.domain: route.redirect_host for route in await Routes(raw_store).list()}.items() >= redirects.items()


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
        "route add http my_app.a.test",
        "route update a.test --redirect-to my_app.a.test",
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
