"""Request bodies cannot reach another team's objects, raise the caller's access, or lose hidden values."""

from __future__ import annotations

import asyncssh
import pytest
from msgspec.structs import replace

from controller import tables
from controller.admin.backup.selection import portable_records
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.audit import AuditPage
from controller.model.auth import SESSION_IDLE_TIMEOUT_S, AccessToken, RoleGrant, TokenInfo
from controller.model.errors import AppNotFound, ArtifactNotFound, ReleaseOutdated, ResourceNotFound, TeamNotFound
from controller.model.releases import HIDDEN_VALUE, Release
from controller.model.resources import NewAttachment, ResourceInfo
from controller.model.ssh_keys import SshKey
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound, Unauthorized
from router.errors import RouteExists
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, next_release
from tests.controller.server.api.access import SECRET, connect
from tests.controller.server.api.support import APP, Refusals, assert_refused
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until


async def test_team_admin_cannot_refer_to_another_teams_objects(
    controller: ControllerDaemon, own: dict[str, str], foreign: dict[str, str]
) -> None:
    async with connect(controller, KEY) as root:
        await root.request("POST", "/apps/blueberry/routes", body={"domain": "*.example.test"})
        build = await root.request(
            "POST", f"{APP}/jobs", into=dict, body={"args": ["a"], "labels": {"purpose": "build"}}
        )
    key = await sign_in(controller, "alice", RoleGrant(role="admin", can_read_secrets=True, team_id=own["team"]))
    copy = {"provider": "postgres", "source": {"resource": "blueberry-db"}}
    refusals: Refusals = [
        ("POST /apps", {"team": "blueberry"}, TeamNotFound),
        ("POST /apps", {"id": foreign["deleted_app"]}, Forbidden),
        ("POST /apps", {"meta": {"review.of": foreign["app"]}}, Forbidden),
        ("POST /apps", {"meta": {"review.template": foreign["app"]}}, Forbidden),
        (f"POST {APP}", {"meta": {"review.template": foreign["app"]}}, AppNotFound),
        (f"POST {APP}", {"links": [{"hostname": "b", "port": 80, "service": "blueberry-web"}]}, Conflict),
        (f"POST {APP}/releases", {"artifact_ids": [foreign["artifact"]]}, ArtifactNotFound),
        (f"POST {APP}/releases", {"artifact_ids": [], "processes": {"a": {"ports": [{"number": 3000}]}}}, Forbidden),
        (f"POST {APP}/deployments", {"release_id": foreign["release"]}, NotFound),
        (f"POST {APP}/jobs", {"args": ["a"], "release_id": foreign["release"]}, NotFound),
        (f"POST {APP}/jobs", {"args": ["a"], "artifact_ids": [foreign["artifact"]]}, Forbidden),
        (f"POST {APP}/jobs", {"args": ["a"], "inherits_proxy": True}, Forbidden),
        (f"POST {APP}/jobs", {"args": ["a"], "resources": {"is_batch": True}}, Forbidden),
        (f"GET {APP}/jobs/{build['id']}/exec", None, Forbidden),
        (f"GET {APP}/jobs/{foreign['job']}/exec", None, NotFound),
        (f"POST {APP}/resources", copy, ResourceNotFound),
        ("POST /resources/apricot-db/limits", {"memory_bytes": 2**30}, Forbidden),
        (f"POST {APP}/routes", {"domain": "a.test", "service": "blueberry-web"}, Invalid),
        (f"POST {APP}/routes", {"domain": f"blueberry.{DOMAIN}", "path": "/login"}, RouteExists),
        (f"POST {APP}/routes", {"domain": "www.example.test"}, RouteExists),
        (f"POST {APP}/routes", {"domain": f"*.{DOMAIN}"}, RouteExists),
        (f"PUT {APP}/team", {"team": "blueberry"}, TeamNotFound),
        (f"PUT {APP}/team", {"team": ""}, Forbidden),
        ("POST /keys", {"public_key": "", "apps": ["blueberry"]}, AppNotFound),
        ("POST /tokens", {"name": "ci", "role": "viewer", "app": "blueberry"}, AppNotFound),
        ("POST /tokens", {"name": "ci", "role": "viewer"}, Forbidden),
        ("DELETE /teams/apricot", None, Conflict),
    ]
    await assert_refused(controller, key, refusals)
    async with connect(controller, key) as http:
        assert (await http.request("POST", "/apps", into=App, body={"name": "second"})).team_id == own["team"]
        await http.request("PUT", "/apps/second/resources/apricot-db", body={})
        await http.request("POST", "/apps/second/releases", body={"artifact_ids": [own["artifact"]]})
        await http.request("POST", "/apps/second/network/allow", body={"kind": "team", "name": "blueberry"})


async def test_admin_without_secrets_cannot_obtain_them_through_an_own_app(
    controller: ControllerDaemon, own: dict[str, str], foreign: dict[str, str]
) -> None:
    full_access = RoleGrant(role="admin", can_read_secrets=True, team_id=own["team"])
    key = await sign_in(controller, "alice", full_access, RoleGrant(role="admin"))
    more = {"role": "viewer", "can_read_secrets": True}
    refusals: Refusals = [
        ("PUT /apps/blueberry/members/alice", more, Forbidden),
        ("POST /tokens", more | {"name": "ci", "app": "blueberry"}, Forbidden),
        ("PUT /apps/blueberry/team", {"team": "apricot"}, Forbidden),
        (f"PUT {APP}/resources/blueberry-db", {"variable": "B_URL"}, Forbidden),
        (f"POST {APP}", {"meta": {"review.template": foreign["app"]}}, Forbidden),
        ("DELETE /cluster/members/alice", None, Conflict),
    ]
    await assert_refused(controller, key, refusals)


async def test_deployer_changes_a_release_without_seeing_or_losing_its_values(
    controller: ControllerDaemon, own: dict[str, str]
) -> None:
    key = await sign_in(controller, "alice", RoleGrant(role="deployer", app_id=own["app"]))
    async with connect(controller, key) as http, connect(controller, KEY) as root:
        old = await http.request("GET", f"{APP}/release", into=Release)
        created = await http.request("POST", f"{APP}/releases", body=next_release(old, env=old.env | {"NEW": "1"}))
        assert SECRET.encode() not in created + await http.request("PUT", f"{APP}/release", body={"release_id": "v2"})
        with pytest.raises(ReleaseOutdated):
            await http.request("POST", f"{APP}/releases", body=next_release(old, env={"COPY": HIDDEN_VALUE}))
        new, first = await root.request("GET", f"{APP}/releases", into=list[Release])
        assert (new.env, new.processes) == ({"KEY": SECRET, "NEW": "1"}, first.processes)
        assert SECRET.encode() not in await root.request("GET", f"{APP}/release", query={"redact": ""})
        page = await root.request("GET", "/audit", into=AuditPage, query={"action": "read_secrets"})
        assert [entry.details for entry in page.entries] == [{"request": "list_releases"}]


async def test_review_app_inherits_the_team_and_roles_until_its_parent_is_purged(
    controller: ControllerDaemon, own: dict[str, str]
) -> None:
    key = await sign_in(controller, "alice", RoleGrant(role="deployer", app_id=own["app"]))
    async with connect(controller, key) as http, connect(controller, KEY) as root:
        await http.request("POST", APP, body={"meta": {"review.template": ""}})
        review = await http.request("PUT", f"{APP}/review-apps", into=App, body={"branch": "fix"})
        assert review.team_id == own["team"]
        await root.request("PUT", f"{APP}/team", body={"team": ""})
        assert not (await http.request("GET", f"/apps/{review.id}", into=App)).team_id
        with pytest.raises(Forbidden):
            await http.request("DELETE", APP, query={"purge": ""})
        await root.request("DELETE", APP, query={"purge": ""})
    assert not (await controller.backend.directory.read()).user("alice").grants


async def test_tokens_and_ssh_keys_follow_their_user(
    controller: ControllerDaemon, client: FullControllerClient, own: dict[str, str]
) -> None:
    session = await sign_in(controller, "alice", RoleGrant(role="deployer", team_id=own["team"]))
    new, app = {"name": "ci", "role": "deployer", "app": "apricot"}, await client.app("apricot")
    public_key = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode()
    async with connect(controller, session) as http, connect(controller, KEY) as root:
        token = await http.request("POST", "/tokens", into=TokenInfo, body=new)
        ssh_key = await http.request("POST", "/keys", into=SshKey, body={"public_key": public_key})
        assert (await client.repository_access(ssh_key, app)).can_push
        items = (await controller.store.raw.range("/")).items
        assert token.secret[-32:] not in repr(items)
        auth_keys = [item.key for item in items if item.key.startswith("/controller/auth/")]
        assert set(auth_keys) <= {record.key for record in portable_records(items)}
        assert auth_keys[-1] == tables.AUTH_VERSION.key()

        await assert_refused(controller, token.secret[:-1] + "x", [("GET /me", None, Unauthorized)])
        await assert_refused(controller, session, [("POST /tokens", new | {"ttl_s": 1e9}, Invalid)])
        paths = f"/tokens/{token.id}", f"/keys/{ssh_key.fingerprint}"
        await assert_refused(
            controller, await sign_in(controller, "bob"), [(f"DELETE {p}", None, NotFound) for p in paths]
        )

        await root.request("PUT", "/teams/apricot/members/alice", body={"role": "viewer"})
        await assert_refused(controller, token.secret, [(f"POST {APP}/restart", {}, Forbidden)])
        access = await client.repository_access(ssh_key, app)
        assert (access.can_fetch, access.can_push) == (True, False)

        await root.request("DELETE", "/users/alice")
        await root.request("POST", "/users", body={"name": "alice", "grant": {"role": "admin"}})
        await assert_refused(controller, token.secret, [("GET /me", None, Unauthorized)])
        assert not await controller.store.ssh_keys()


async def test_token_expires(controller: ControllerDaemon) -> None:
    _, key = await controller.backend.directory.create_token("", "api", limit=RoleGrant(role="viewer"), ttl_s=0.2)
    async with connect(controller, key) as http:

        async def is_refused() -> bool:
            return (await http.exchange("GET", "/me", timeout_s=20))[0] == 401

        await async_wait_until("the token is refused", is_refused)


def test_session_ends_when_it_is_idle_or_old() -> None:
    token = AccessToken(id="", kind="session", name="", user_id="", secret_sha256="", created_at=0, expires_at=9000)
    assert token.has_expired(SESSION_IDLE_TIMEOUT_S)
    assert not replace(token, kind="cli").has_expired(SESSION_IDLE_TIMEOUT_S)
    assert [replace(token, last_used_at=8000).has_expired(now_s) for now_s in (8999, 9000)] == [False, True]


async def test_shared_resource_is_visible_through_one_app_but_administered_through_all(
    controller: ControllerDaemon, client: FullControllerClient, own: dict[str, str]
) -> None:
    other = await client.create_app(NewApp(name="other"))
    await controller.backend.resources.attach(other, "apricot-db", NewAttachment())
    key = await sign_in(controller, "alice", RoleGrant(role="admin", app_id=other.id))
    async with connect(controller, key) as http:
        assert (await http.request("GET", "/resources/apricot-db", into=ResourceInfo)).name == "apricot-db"
    await assert_refused(controller, key, [("POST /resources/apricot-db/logins", None, Forbidden)])
    await controller.backend.resources.detach(other, "apricot-db")
    await assert_refused(controller, key, [("GET /resources/apricot-db", None, ResourceNotFound)])
