"""Submit and follow changes, and the configuration that the interruption tests apply."""

from __future__ import annotations

import msgspec

from controller.client.asynchronous import ControllerClient
from controller.model.app_config import AppConfig, ApplyRequest
from controller.model.builds import BuiltCode, NewCodeDeploy
from controller.model.changes import Change, ChangeOutcome
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.app_config import PLAN_CONFIG
from controller.model.endpoints.builds import DEPLOY_CODE
from controller.model.endpoints.changes import PATCH_CONFIG, WATCH_CHANGE
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.routes import LIST_ROUTES
from controller.model.releases import Release
from discovery.wire.errors import ServiceError
from tests.controller.fake_host import FakeHost

SECRET = "hunter2hunter2"
SETTINGS = {
    "env": {"TOKEN": SECRET},
    "processes": {"web": {"count": 2}},
    "routes": [{"allowed_networks": ["192.0.2.1"]}, {"kind": "tcp"}],
    "links": [{"hostname": "api", "port": 80, "service": "api-web"}],
    "cron": [{"name": "clean", "cron_expression": "@yearly", "args": ["clean"]}],
    "has_access_log": True,
}


def apply_request(name: str = "example", **settings: object) -> ApplyRequest:
    return ApplyRequest(config=msgspec.convert({"name": name, **settings}, AppConfig))


async def set_env(client: ControllerClient, request_id: str = "", **values: str) -> Change:
    patch = ConfigPatch(request_id=request_id, env=EnvEdit(values=values))
    return await client.send(PATCH_CONFIG("example", body=patch))


async def outcome_of(client: ControllerClient, change: Change) -> ChangeOutcome:
    events = [event async for event in client.stream(WATCH_CHANGE(change.id))]
    assert [event.number for event in events] == list(range(1, len(events) + 1))
    assert events[-1].outcome is not None
    return events[-1].outcome


async def output_of(client: ControllerClient, change: Change) -> list[str]:
    return [line.text async for event in client.stream(WATCH_CHANGE(change.id)) for line in event.lines]


async def deploy_artifacts(
    pusher: ControllerClient, app: str, artifact_ids: tuple[str, ...], staged_release_id: str = ""
) -> Release:
    """Deploy a build as git-receive does, and return its release. Raises the change's error."""
    code = BuiltCode(artifact_ids=artifact_ids, process_args={"web": ("serve",)}, staged_release_id=staged_release_id)
    change = await pusher.send(DEPLOY_CODE(app, body=NewCodeDeploy(code=code, commit="", requester="")))
    if error := (await outcome_of(pusher, change)).error:
        raise ServiceError.from_body(error)
    return await pusher.send(GET_CURRENT_RELEASE(app))


async def error_code_of(client: ControllerClient, change: Change) -> str | None:
    error = (await outcome_of(client, change)).error
    return error.code if error else None


async def assert_settings_applied(client: ControllerClient, host: FakeHost, name: str) -> None:
    assert (await client.send(PLAN_CONFIG(body=apply_request(name, **SETTINGS)))).changes == ()
    assert sorted(route.kind for route in await client.send(LIST_ROUTES(name))) == ["http", "tcp"]
    specs = [job.spec for job in host.up_jobs() if job.spec.labels["app_name"] == name]
    assert [(spec.env["TOKEN"], len(spec.links or ())) for spec in specs] == [(SECRET, 1)] * 2
