"""The limits and side effects of the endpoints that change an app or a role."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import REVIEW_COPY_META_KEY, App, NewApp
from controller.model.auth import RoleGrant
from controller.model.builds import BUILD_COMMAND, BuildEvent, BuildOutcome, NewBuild
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S
from controller.model.errors import AppProtected, ReleaseOutdated, UnknownProcessType
from controller.model.permissions import ROOT_GRANT
from controller.model.releases import PLACEHOLDER_PROCESS, ProcessType
from controller.model.routes import NewRoute, RouteChange
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound
from hostd.types.images import ImageDefaults
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, new_release
from tests.controller.fake_host import DIGEST
from tests.controller.loops.certificates.support import new_certificate
from tests.controller.server.api.access import connect
from tests.controller.server.api.support import assert_refused
from tests.support.dashboard import add_dashboard_route
from tests.support.users import sign_in

APP = "/apps/shop"
RawRequester = Callable[..., Awaitable[Any]]


@pytest.fixture
async def call(controller: ControllerDaemon) -> AsyncIterator[RawRequester]:
    """Send `METHOD PATH` with a JSON body, to a cluster that has the app `shop`."""
    async with connect(controller, KEY) as http:

        async def send(request: str, query: dict[str, str] | None = None, **body: Any) -> Any:
            method, path = request.split()
            return json.loads(await http.request(method, path, query=query, body=body or None) or "null")

        await send("POST /apps", name="shop")
        yield send


async def test_app_changes_are_validated_and_keep_the_other_fields(
    call: RawRequester, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    link = {"hostname": "a", "port": 80, "service": "a-web"}
    await call(f"POST {APP}/releases", artifact_ids=[])
    await new_release(client, await client.app("shop"))
    await assert_refused(
        controller,
        KEY,
        [
            *((f"POST {APP}", {"deploy_timeout_s": value}, Invalid) for value in (0, DEPLOY_TIMEOUT_MAX_S + 1)),
            *((f"POST {APP}", {"meta": {key: "true"}}, Invalid) for key in ("system", "review.of")),
            (f"POST {APP}", {"links": [link | {"hostname": "a b"}]}, Invalid),
            *((f"PUT {APP}/sleep", {"after_s": value}, Invalid) for value in (0.5, 31 * 86400)),
            *(
                (f"POST {APP}/deployments", {"release_id": "v2", "timeout_s": value}, Invalid)
                for value in (-1, DEPLOY_TIMEOUT_MAX_S + 1)
            ),
            (f"POST {APP}/deployments", {"release_id": "v1"}, Invalid),
            (f"POST {APP}/deployments", {"release_id": "v2", "processes": {"x": 1}}, UnknownProcessType),
            (f"PUT {APP}/release", {"release_id": "v2", "base_id": "other"}, ReleaseOutdated),
            (f"GET {APP}/jobs/none/wait", None, NotFound),
        ],
    )
    await call(f"POST {APP}", links=[link], deploy_timeout_s=DEPLOY_TIMEOUT_MAX_S)
    assert (await call(f"POST {APP}", meta={"a": "b"}))["deploy_timeout_s"] == DEPLOY_TIMEOUT_MAX_S
    app = await call(f"POST {APP}", deploy_timeout_s=1)
    assert (app["meta"], len(app["links"])) == ({"a": "b"}, 1)
    assert "links" not in await call(f"POST {APP}", links=[])
    assert (await call(f"GET {APP}/probe"))["error"]
    with pytest.raises(ReleaseOutdated):
        await call(f"GET {APP}/release", {"staged": "v1"})
    with pytest.raises(Invalid):
        await call(f"GET {APP}/log", {"search": "{}", "lines": "1"})


async def test_only_an_unused_app_is_purged_as_temporary(
    call: RawRequester, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    apps = {name: await client.create_app(NewApp(name=name)) for name in ("fetched", "code", "data", "pushed")}
    await call("POST /apps/fetched/releases", artifact_ids=[])
    await new_release(client, apps["fetched"], processes={PLACEHOLDER_PROCESS: ProcessType(args=("true",))})
    await call("POST /apps/code/releases", artifact_ids=[])
    await client.set_release("code", (await new_release(client, apps["code"])).id)
    await call("POST /apps/data/resources", provider="postgres")
    await controller.store.raw.put(tables.REPOSITORIES.prefix + apps["pushed"].id, b"{}")
    for name in apps:
        await call(f"DELETE /apps/{name}", {"temporary": ""})
    assert {item["app"]["name"] for item in await call("GET /deleted-apps")} == {"code", "data", "pushed"}
    assert apps["fetched"].id not in [route.owner for route in await client.all_routes()]
    assert [entry["app"] for entry in (await call("GET /audit"))["entries"] if "purge" in entry["details"]] == [
        "fetched"
    ]


async def test_changes_at_the_edge_are_announced(call: RawRequester, client: FullControllerClient) -> None:
    await call(f"PUT {APP}/access-log", is_enabled=True)
    await call(f"PUT {APP}/sleep", after_s=30 * 86400)
    route = await client.add_route("shop", NewRoute(kind="tcp"))
    assert "only HTTP" in (await call(f"GET {APP}/sleep"))["obstacle"]
    with pytest.raises(Invalid):
        await client.change_route("shop", route.id, RouteChange(service="blog-web"))
    await client.change_route("shop", route.id, RouteChange(service="shop--a"))
    await client.remove_route("shop", route.id)
    kinds = []
    async for event in client.events(app="shop", since=0):
        if event.kind == "current":
            break
        kinds.append(event.kind)
    assert kinds[-5:] == ["access_log", "sleep_settings", "route", "route", "route_deleted"]
    await client.remove_route("shop", (await client.routes("shop"))[0].id)
    with pytest.raises(Conflict, match="no HTTP route"):
        await call(f"PUT {APP}/sleep", after_s=1)
    await call(f"PUT {APP}/sleep", after_s=0)


async def test_rule_for_a_deleted_app_is_dropped_only_at_the_limit(
    call: RawRequester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.server.api.endpoints.edge.network.ALLOWED_CLIENTS_MAX", 2)
    for name in "abcd":
        await call("POST /apps", name=name)
    allow = partial(call, f"POST {APP}/network/allow", kind="app")
    await allow(name="a")
    await call("DELETE /apps/a")
    await allow(name="b")
    assert len((await call(f"GET {APP}"))["allowed_clients"]) == 2
    assert [peer["name"] for peer in (await allow(name="c"))["allowed"]] == ["b", "c"]
    with pytest.raises(Conflict):
        await allow(name="d")
    with pytest.raises(NotFound):
        await call(f"POST {APP}/network/revoke", kind="app", name="d")


async def test_roles_cannot_be_ambiguous_or_taken_from_a_stronger_user(
    call: RawRequester, controller: ControllerDaemon
) -> None:
    teams = [await call("POST /teams", name=name) for name in "ab"]
    await add_dashboard_route(controller.store)
    await call(f"POST {APP}", meta={"review.template": ""})
    review = await call(f"PUT {APP}/review-apps", branch="fix")
    token = {"name": "ci", "role": "viewer"}
    await assert_refused(
        controller,
        await sign_in(controller, "ann", ROOT_GRANT),
        [
            ("DELETE /users/ann", None, Conflict),
            ("DELETE /teams/a/members/ann", None, NotFound),
            ("POST /tokens", token | {"app": "shop", "team": "a"}, Invalid),
            ("POST /tokens", token | {"app": "dashboard"}, AppProtected),
            ("POST /tokens", token | {"name": "A B"}, Invalid),
            ("POST /tokens", token | {"ttl_s": 0}, Invalid),
            (f"PUT /apps/{review['id']}/team", {"team": "a"}, Conflict),
        ],
    )
    await assert_refused(controller, KEY, [("DELETE /me/token", None, Conflict)])
    await assert_refused(
        controller,
        await sign_in(controller, "bob", RoleGrant(role="admin")),
        [
            ("DELETE /cluster/members/ann", None, Forbidden),
            (f"POST {APP}", {"meta": {REVIEW_COPY_META_KEY: "db"}}, Forbidden),
        ],
    )
    image_mount = {"path": "/private", "layers": [{"digest": f"sha256:{'a' * 64}", "size_bytes": 1}]}
    grants = [replace(ROOT_GRANT, team_id=team["id"]) for team in teams]
    grants.append(replace(ROOT_GRANT, app_id=(await call(f"GET {APP}"))["id"]))
    await assert_refused(
        controller,
        await sign_in(controller, "cat", *grants),
        [
            ("POST /apps", {}, Invalid),
            (f"PUT {APP}/team", {"team": "a"}, Forbidden),
            (f"POST {APP}/jobs", {"args": BUILD_COMMAND}, Forbidden),
            (f"POST {APP}/jobs", {"args": ["a"], "can_bind_mount": True}, Forbidden),
            (f"POST {APP}/jobs", {"args": ["a"], "image_mounts": [image_mount]}, Forbidden),
            (f"POST {APP}/jobs", {"args": ["a"], "labels": {"a": "b"}}, Forbidden),
        ],
    )
    assert await call("GET /tokens") == []
    assert sorted(item["user"] for item in await call("GET /tokens", {"all": ""})) == ["ann", "bob", "cat"]


async def test_image_defaults_have_no_secrets(call: RawRequester) -> None:
    layers, secret = [{"digest": DIGEST, "size_bytes": 1}], {"A": "hunter2"}
    images = [
        await call(
            "POST /artifacts", kind="image", layers=layers, config={"user": user, "env": secret, "labels": secret}
        )
        for user in "ab"
    ]
    for ids, user in (([], ""), ([image["id"] for image in images], "b")):
        await call(f"PUT {APP}/release", release_id=(await call(f"POST {APP}/releases", artifact_ids=ids))["id"])
        assert msgspec.convert(await call(f"GET {APP}/image"), ImageDefaults) == ImageDefaults(user=user)


async def test_audit_entry_names_the_result(
    call: RawRequester, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def build(app: App, new: NewBuild, requester: str, **_: bool) -> AsyncIterator[BuildEvent]:
        yield BuildEvent(lines=("building",))
        if not new.image_reference:
            raise Invalid("no image")
        yield BuildEvent(outcome=BuildOutcome(commit="a" * 40, release_number=3))

    monkeypatch.setattr(controller.backend.builds, "build", build)  # This controller has no git-receive.
    async with connect(controller, KEY) as http:
        for image in ("", "app"):
            assert b"building" in await http.request("POST", f"{APP}/builds", body={"image_reference": image})
    token = await call("POST /tokens", name="ci", role="viewer")
    await call("POST /users", name="ann", grant={"role": "admin", "app": "shop", "can_read_secrets": True})
    details = {(entry["action"], entry["outcome"]): entry["details"] for entry in (await call("GET /audit"))["entries"]}
    assert ("create_build", "failed") in details
    assert details["create_build", "ok"] == {"commit": "a" * 12, "release": "v3"}
    assert details["create_token", "ok"] == {
        "name": "ci",
        "role": "viewer",
        "can_read_secrets": "false",
        "token_id": token["id"],
    }
    assert details["add_user", "ok"]["role"] == "admin of app shop with secrets"


async def test_certificate_changes_are_listed_and_announced(call: RawRequester, client: FullControllerClient) -> None:
    app_id, wildcard, names = (await client.app("shop")).id, f"*.{DOMAIN}", ["a.test", "b.test"]
    for name in names:
        await client.add_route("shop", NewRoute(domain=name))
    assert await client.add_certificate("shop", new_certificate(*names)) == names
    assert await client.add_certificate("", new_certificate(wildcard)) == [wildcard]
    assert {("", wildcard), ("shop", "a.test")} <= {
        (item["app"], item["name"]) for item in await call("GET /certificates")
    }
    await client.remove_certificate("shop", "B.test")
    await client.remove_certificate("", wildcard.upper())
    events = []
    async for event in client.events(since=0):
        if event.kind == "current":
            break
        if event.kind.startswith("certificate"):
            events.append((event.kind, event.app_id, event.object_id, event.data))
    assert events == [
        ("certificate", app_id, "a.test", {"names": names}),
        ("certificate", "", wildcard, {"names": [wildcard]}),
        ("certificate_deleted", app_id, "b.test", {"names": ["b.test"]}),
        ("certificate_deleted", "", wildcard, {"names": [wildcard]}),
    ]


async def test_cluster_wide_drain_belongs_to_no_app(call: RawRequester) -> None:
    drain = await call("POST /drains", url="https://a.test")
    assert [len(await call(f"GET {prefix}/drains")) for prefix in ("", APP)] == [1, 0]
    await call(f"DELETE /drains/{drain['id']}")
    assert await call("GET /drains") == []


async def test_volume_backups_are_disabled_and_only_an_existing_one_is_restored(
    call: RawRequester, client: FullControllerClient
) -> None:
    process = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),))
    await client.set_release(
        "shop", (await new_release(client, await client.app("shop"), processes={"web": process})).id
    )
    await call(f"PUT {APP}/volumes/data/backup-policy", interval_s=900)
    assert [report["interval_s"] for report in await call(f"GET {APP}/volume-backups")] == [900]
    with pytest.raises(NotFound):
        await call(f"POST {APP}/volumes/data/restores", backup_id="none")
    await call(f"DELETE {APP}/volumes/data/backup-policy")
    assert await call(f"GET {APP}/volume-backups") == []
    with pytest.raises(NotFound):
        await call(f"POST {APP}/volumes/data/verifications")
