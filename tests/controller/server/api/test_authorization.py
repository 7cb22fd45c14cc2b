"""Every route of a real controller checks a permission, and each principal reaches exactly the expected endpoints."""

from __future__ import annotations

import re
from dataclasses import replace

import msgspec
import pytest
from starlette.routing import Route, WebSocketRoute

from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import Principal
from controller.model.permissions import Permission
from controller.server.api import app as api
from controller.server.api.routing import ApiEndpoint, ApiRequest
from controller.server.auth.authenticator import Authenticator
from discovery.wire.errors import Forbidden, Unauthorized
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import listen_tcp
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, PUSH_KEY
from tests.controller.server.api.access import ACCESS_TABLE, fill_path, request_body

ALL_ENDPOINTS = {f"{endpoint.method} {endpoint.path}" for endpoint in api.ENDPOINTS}
PUBLIC_ENDPOINTS = {name for name, rule in ACCESS_TABLE.items() if "public" in rule}
CLUSTER_KEY_ENDPOINTS = {name for name, rule in ACCESS_TABLE.items() if not {"user", "git-receive"} & set(rule)}
PUSH_KEY_SYSTEM_APP_ENDPOINTS = PUBLIC_ENDPOINTS | {
    "GET /client",
    "GET /cluster",
    "GET /cluster/ca",
    "GET /apps/{app}",
    "GET /apps/{app}/urls",
    "GET /apps/{app}/rehearsal-rule",
    "GET /artifacts",
    "GET /artifacts/{artifact}",
    "POST /audit/git",
    "GET /keys/{fingerprint}",
    "GET /keys/{fingerprint}/access/{app_id}",
    "GET /apps/{app}/project",
    "GET /uploads/awaited",
}
PUSH_KEY_ORDINARY_APP_ENDPOINTS = PUSH_KEY_SYSTEM_APP_ENDPOINTS | {
    "GET /apps/{app}/jobs",
    "GET /apps/{app}/release",
    "POST /apps/{app}/code",
    "POST /apps/{app}/layers",
    "GET /apps/{app}/review-apps",
    "PUT /apps/{app}/review-apps",
    "GET /apps/{app}/review-resources",
    "PUT /apps/{app}/setup",
    "POST /apps/{app}/pushes",
    "PUT /apps/{app}/pushes/{number}",
    "GET /apps/{app}/attempts",
    "GET /apps/{app}/attempts/{number}",
    "GET /apps/{app}/attempts/{number}/events",
}
JOB_ACCESS_ENDPOINTS = {
    "GET /apps/{app}/jobs/{job}/attach",
    "GET /apps/{app}/jobs/{job}/exec",
    "GET /apps/{app}/retained-files",
    "GET /apps/{app}/retained-files/{ended_job}",
    "GET /apps/{app}/ports/{port}/tunnel",
    "GET /apps/{app}/resources/{resource}/tunnel",
}
APP_WRITE_ENDPOINTS = {
    name for name in ALL_ENDPOINTS if re.search(r"{(app|resource)}", name) and not name.startswith("GET ")
}
CLUSTER_KEY_SYSTEM_APP_ENDPOINTS = (CLUSTER_KEY_ENDPOINTS - APP_WRITE_ENDPOINTS - JOB_ACCESS_ENDPOINTS) | {
    "PUT /apps/{app}/scale"
}


async def request_status(http: HttpClient, endpoint: ApiEndpoint, params: dict[str, str]) -> int:
    body = request_body(endpoint)
    status, _ = await http.exchange(endpoint.method, fill_path(endpoint.path, params), data=body, timeout_s=20)
    return status


async def test_every_route_checks_the_permission_of_its_endpoint(
    controller: ControllerDaemon, own: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    checked_permissions: list[Permission] = []

    def deny(principal: Principal, permission: Permission, app: App | None) -> None:
        checked_permissions.append(permission)
        raise Forbidden("denied by the test")

    monkeypatch.setattr(api, "check_permission", deny)
    endpoints = {(endpoint.method, endpoint.path): endpoint for endpoint in api.ENDPOINTS}
    assert len(endpoints) == len(api.ENDPOINTS), "two endpoints have the same method and path"
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        for route in controller.application.router.routes:
            if isinstance(route, WebSocketRoute):
                endpoint = endpoints["GET", route.path]
                with pytest.raises(Forbidden):
                    async with http.websocket(fill_path(route.path, own)):
                        pass
            else:
                assert isinstance(route, Route)
                (method,) = set(route.methods or ()) - {"HEAD"}
                endpoint = endpoints[method, route.path]
                assert await request_status(http, endpoint, own) == 403, (method, route.path)
            assert checked_permissions.pop() is endpoint.permission
    assert {endpoint.permission for endpoint in api.ENDPOINTS} == set(Permission) - {Permission.SECRET_READ}


@pytest.mark.parametrize(
    ("key", "is_system_app", "allowed_endpoints", "denied_status"),
    [
        pytest.param("", False, PUBLIC_ENDPOINTS, 401, id="no-key"),
        pytest.param("x" * 32, False, PUBLIC_ENDPOINTS, 401, id="unknown-key"),
        pytest.param(PUSH_KEY, False, PUSH_KEY_ORDINARY_APP_ENDPOINTS, 403, id="push-key"),
        pytest.param(PUSH_KEY, True, PUSH_KEY_SYSTEM_APP_ENDPOINTS, 403, id="push-key-on-system-app"),
        pytest.param(KEY, False, CLUSTER_KEY_ENDPOINTS, 403, id="cluster-key"),
        pytest.param(KEY, True, CLUSTER_KEY_SYSTEM_APP_ENDPOINTS, 403, id="cluster-key-on-system-app"),
    ],
)
async def test_principal_reaches_exactly_the_expected_handlers(
    controller: ControllerDaemon,
    own: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
    key: str,
    is_system_app: bool,
    allowed_endpoints: set[str],
    denied_status: int,
) -> None:
    async def no_content(request: ApiRequest[None]) -> None:
        """Replace every handler, so that no request changes the state that later requests are checked against."""

    if is_system_app:
        await controller.store.change_app(own["app"], lambda app: msgspec.structs.replace(app, meta={"system": "true"}))
    monkeypatch.setattr(api, "ENDPOINTS", [replace(endpoint, handler=no_content) for endpoint in api.ENDPOINTS])
    application = api.create_application(
        controller.backend, Authenticator(controller.backend.directory, [KEY], [PUSH_KEY])
    )
    async with (
        listen_tcp(application, "127.0.0.1", 0) as port,
        HttpClient(f"http://127.0.0.1:{port}", key=key) as http,
    ):
        statuses = {
            f"{endpoint.method} {endpoint.path}": await request_status(http, endpoint, own)
            for endpoint in api.ENDPOINTS
        }
    assert statuses == {name: 204 if name in allowed_endpoints else denied_status for name in ALL_ENDPOINTS}


@pytest.mark.parametrize(("key", "error"), [("", Unauthorized), ("x" * 32, Unauthorized), (PUSH_KEY, Forbidden)])
async def test_websocket_upgrade_requires_the_cluster_key(
    controller: ControllerDaemon, own: dict[str, str], key: str, error: type[Exception]
) -> None:
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", key) as client:
        with pytest.raises(error):
            async with client.attach(own["app"], own["job"]):
                pass


async def test_request_is_authenticated_before_its_body_and_app_are_examined(controller: ControllerDaemon) -> None:
    async with HttpClient(f"http://127.0.0.1:{controller.port}") as http:
        status, _ = await http.exchange("POST", "/apps/nosuch/jobs", data=b"not JSON", timeout_s=20)
    assert status == 401
