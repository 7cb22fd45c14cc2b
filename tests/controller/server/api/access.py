"""The expected access to each endpoint, well-formed requests for all of them, and teams to try them on."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
from msgspec import inspect

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.deployments import NewDeployment
from controller.model.endpoints.changes import PATCH_CONFIG, WATCH_CHANGE
from controller.model.releases import ProcessType
from controller.model.resources import NewResource
from controller.server.api.routing import ApiEndpoint
from discovery.wire.http.client import HttpClient
from hostd.types.jobs import SecretFile
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release
from tests.support.waiting import async_wait_until

SECRET = "hunter22"
"""The value of each variable and file of a tenant's app. It is also valid base64."""


def _read_table() -> dict[str, list[str]]:
    table: dict[str, list[str]] = {}
    for line in Path(__file__).with_name("access_table.txt").read_text().splitlines():
        if line.startswith("["):
            rule = line.strip("[]").split()
        elif line and not line.startswith("#"):
            methods, *paths = line.split()
            for name in (f"{method} {path}" for method in methods.split(",") for path in paths):
                assert name not in table, name
                table[name] = rule
    return table


ACCESS_TABLE = _read_table()


def name_of(endpoint: ApiEndpoint) -> str:
    return f"{endpoint.method} {endpoint.path}"


def fill_path(path: str, params: dict[str, str]) -> str:
    return re.sub(r"\{(\w+)\}", lambda match: params.get(match[1], "x"), path)


def _example(info: inspect.Type) -> object:
    match info:
        case inspect.Metadata():
            return _example(info.type)
        case inspect.StructType():
            tag = {info.tag_field: info.tag} if info.tag_field else {}
            return tag | {field.encode_name: _example(field.type) for field in info.fields if field.required}
        case inspect.UnionType():
            return _example(info.types[0])
        case inspect.LiteralType():
            return info.values[0]
        case inspect.CollectionType():
            return [_example(info.item_type)] * (info.min_length or 0)
    return {inspect.StrType: "x", inspect.BoolType: False, inspect.DictType: {}}.get(type(info), 1)


def request_body(endpoint: ApiEndpoint) -> bytes:
    """Return a well-formed body. It is never a request that a push would make."""
    if name_of(endpoint) == "POST /apps/{app}/releases":
        return b'{"artifact_ids": [], "env": {"A": "b"}}'
    return msgspec.json.encode(_example(inspect.type_info(endpoint.body_type))) if endpoint.body_type else b""


def connect(controller: ControllerDaemon, key: str) -> HttpClient:
    """Return a client for raw requests, which need not match a definition."""
    return HttpClient(f"http://127.0.0.1:{controller.port}", key=key)


def client_of(controller: ControllerDaemon, key: str = KEY) -> FullControllerClient:
    return FullControllerClient(f"http://127.0.0.1:{controller.port}", key)


async def add_tenant(controller: ControllerDaemon, client: FullControllerClient, name: str) -> dict[str, str]:
    """Create a team with a running app, a resource and a deleted app, all named alike. Return their path parameters."""
    team = await controller.backend.directory.add_team(name)
    app = await client.create_app(NewApp(name=name, team=name))
    files = (SecretFile(path="/text", content=SECRET), SecretFile(path="/binary", content_base64=SECRET))
    processes = {"web": ProcessType(args=("serve",), env={"WEB_KEY": SECRET}, files=files)}
    release = await new_release(client, app, processes=processes, env={"KEY": SECRET})
    deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id, processes={"web": 1}))
    await controller.backend.resources.add(app, NewResource(provider="postgres", name=f"{name}-db"))
    deleted = await client.delete_app((await client.create_app(NewApp(name=f"{name}-old", team=name))).id)

    async def is_deployed() -> bool:
        return (await controller.backend.deployments.get(deployment.id)).status == "complete"

    await async_wait_until("the app is deployed", is_deployed)
    change = await client.send(PATCH_CONFIG(app.id, body=ConfigPatch(env=EnvEdit(values={"KEY": SECRET}))))
    assert [event async for event in client.stream(WATCH_CHANGE(change.id))]
    return {
        "change": change.id,
        "team": team.id,
        "app": app.id,
        "deleted_app": deleted.app_id,
        "deployment": deployment.id,
        "resource": f"{name}-db",
        "release": release.id,
        "artifact": release.artifact_ids[0],
        "job": (await client.jobs(app.id))[0].id,
    }
