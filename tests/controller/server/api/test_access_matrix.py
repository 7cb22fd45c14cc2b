"""Try every endpoint and stream with every role on every scope, on the caller's own objects and on another team's."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from controller.daemon import ControllerDaemon
from controller.model.auth import ROLES, RoleGrant
from controller.server.api import app as api
from controller.server.api.routing import ApiEndpoint, ApiRequest
from controller.server.auth.authenticator import Authenticator
from discovery.wire.errors import ServiceError
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import RESPONSE_SENT, listen_tcp, open_websocket
from tests.controller.conftest import KEY
from tests.controller.server.api.access import ACCESS_TABLE, SECRET, connect, fill_path, name_of, request_body
from tests.controller.server.api.support import object_kind
from tests.support.users import sign_in

REACHED = 204
RANKS = {"viewer": 1, "deployer": 2, "admin": 3}


def expected_status(endpoint: ApiEndpoint, grant: RoleGrant, scope: str, *, is_own: bool, is_token: bool) -> int:
    role, *flags = ACCESS_TABLE[name_of(endpoint)]
    kind = object_kind(endpoint)
    if kind and scope != "cluster" and (not is_own or (scope == "app" and kind in ("team", "deleted_app"))):
        return 404
    if role in ("git-receive", "cluster-key") or (is_token and "person" in flags):
        return 403
    if role in ("public", "authenticated"):
        return REACHED
    applies = kind or scope == "cluster" or "any-scope" in flags or ("any-team" in flags and scope == "team")
    is_enough = RANKS[grant.role] >= RANKS[role] and (grant.can_read_secrets or "secrets" not in flags)
    return REACHED if applies and is_enough else 403


@pytest.fixture
async def address(controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """Serve the API with handlers that change nothing, so that all callers meet the same state."""

    async def no_content(request: ApiRequest[None]) -> object:
        if request.http.raw.scope["type"] != "websocket":
            return None
        async with open_websocket(request.http):
            return RESPONSE_SENT

    monkeypatch.setattr(api, "ENDPOINTS", [replace(endpoint, handler=no_content) for endpoint in api.ENDPOINTS])
    application = api.create_application(controller.backend, Authenticator(controller.backend.directory, [KEY]))
    async with listen_tcp(application, "127.0.0.1", 0) as port:
        yield f"http://127.0.0.1:{port}"


async def call(http: HttpClient, endpoint: ApiEndpoint, params: dict[str, str]) -> tuple[int, bytes]:
    path = fill_path(endpoint.path, params)
    if endpoint.kind != "websocket":
        return await http.exchange(endpoint.method, path, data=request_body(endpoint), timeout_s=60)
    try:
        async with http.websocket(path):
            return REACHED, b""
    except ServiceError as error:
        return error.http_status, repr(error.to_body()).encode()


def test_table_lists_every_endpoint() -> None:
    assert set(map(name_of, api.ENDPOINTS)) == ACCESS_TABLE.keys(), "update access_table.txt"


@pytest.mark.parametrize("is_token", [False, True], ids=["session", "token"])
@pytest.mark.parametrize("scope", ["app", "team", "cluster"])
@pytest.mark.usefixtures("patient_lock")
async def test_each_role_reaches_exactly_the_listed_endpoints(
    controller: ControllerDaemon, address: str, own: dict[str, str], foreign: dict[str, str], scope: str, is_token: bool
) -> None:
    cases = [(endpoint, own) for endpoint in api.ENDPOINTS]
    cases += [(endpoint, foreign) for endpoint in api.ENDPOINTS if object_kind(endpoint)]
    ids = {} if scope == "cluster" else {f"{scope}_id": own[scope]}

    async def mismatches(grant: RoleGrant) -> list[object]:
        if is_token:
            _, key = await controller.backend.directory.create_token("", "api", name="ci", limit=grant)
        else:
            key = await sign_in(controller, f"{grant.role}-{grant.can_read_secrets:d}", grant)
        async with HttpClient(address, key=key) as http:
            return [
                (grant, name_of(endpoint), params is own, reply)
                for endpoint, params in cases
                if (reply := await call(http, endpoint, params))[0]
                != expected_status(endpoint, grant, scope, is_own=params is own, is_token=is_token)
            ]

    grants = [RoleGrant(role=role, can_read_secrets=secrets, **ids) for role in ROLES for secrets in (False, True)]
    assert not [item for items in await asyncio.gather(*map(mismatches, grants)) for item in items]


async def test_object_of_another_team_looks_like_a_missing_one(
    controller: ControllerDaemon, address: str, own: dict[str, str], foreign: dict[str, str]
) -> None:
    key = await sign_in(controller, "alice", RoleGrant(role="admin", can_read_secrets=True, team_id=own["team"]))
    async with HttpClient(address, key=key) as http:
        for endpoint in filter(object_kind, api.ENDPOINTS):
            for kind in {object_kind(endpoint), *re.findall(r"\{(resource)\}", endpoint.path)}:
                status, body = await call(http, endpoint, own | {kind: foreign[kind]})
                missing_reply = await call(http, endpoint, own | {kind: "absent"})
                assert (status, body.replace(foreign[kind].encode(), b"absent")) == missing_reply, name_of(endpoint)
                assert status == 404


async def test_no_read_reveals_a_secret_or_another_team(
    controller: ControllerDaemon, own: dict[str, str], foreign: dict[str, str]
) -> None:
    """This calls the real handlers, also with the other team's job and release under the caller's own app."""
    await sign_in(controller, "blueberry", RoleGrant(role="admin", team_id=foreign["team"]))
    reads = [endpoint for endpoint in api.ENDPOINTS if (endpoint.method, endpoint.kind) == ("GET", "json")]
    reads = [endpoint for endpoint in reads if not endpoint.path.endswith(("/probe", "/openapi.json"))]
    markers = re.compile("|".join((SECRET, "postgres(?:ql)?://", "blueberry", foreign["app"], foreign["team"])))
    key = await sign_in(controller, "alice", RoleGrant(role="admin", team_id=own["team"]))
    async with connect(controller, key) as http, connect(controller, KEY) as root:
        found_by_root = set()
        for endpoint in reads:
            status, body = await call(http, endpoint, own)
            assert (status != 500, markers.findall(body.decode())) == (True, []), name_of(endpoint)
            found_by_root.update(markers.findall((await call(root, endpoint, own))[1].decode()))
        assert found_by_root >= {SECRET, "blueberry", foreign["app"], foreign["team"]}
        for endpoint in api.ENDPOINTS:
            if re.search(r"\{(job|release)\}", endpoint.path):
                assert (await call(http, endpoint, foreign | {"app": own["app"]}))[0] in (403, 404), name_of(endpoint)


@pytest.fixture
def patient_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let concurrent requests for one app wait for each other."""
    monkeypatch.setattr("controller.server.api.locking.WAIT_TIMEOUT_S", 120)
