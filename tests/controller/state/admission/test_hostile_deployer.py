"""A short attack in process. SEED and REQUESTS vary it. tests/lab/test_hostile_deployer.py has the real campaign."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import msgspec

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App
from controller.model.auth import RoleGrant
from controller.model.deployments import NewDeployment
from controller.model.releases import NewRelease
from controller.server.api.app import ENDPOINTS
from controller.state.admission.usage import APP_STORE_MAX_BYTES
from controller.state.fleet.ports import APP_PORTS_MAX
from discovery import clock
from discovery.wire.http.server import decode_request
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect
from tests.support.users import sign_in
from vagrant.lab.hostile import ExtremeRequests, HostileDeployer

SEED, REQUEST_COUNT = int(os.environ.get("SEED", "1")), int(os.environ.get("REQUESTS", "200"))


async def test_generated_requests_are_valid_and_reproducible(controller: ControllerDaemon) -> None:
    async with connect(controller, KEY) as http:
        document = await http.request("GET", "/openapi.json", into=dict[str, Any])
    first, second = ExtremeRequests(document, SEED, {}), ExtremeRequests(document, SEED, {})
    for endpoint in ENDPOINTS * 3:
        if endpoint.body_type and (endpoint.method, endpoint.path) in first.operations:
            body = first.body(endpoint.method, endpoint.path)
            decode_request(msgspec.json.encode(body), endpoint.body_type)
            assert body == second.body(endpoint.method, endpoint.path)


async def deploy_without_delay(controller: ControllerDaemon, key: str, app: App) -> None:
    current, started_s = await controller.store.release(app.id, app.release_id), clock.monotonic_s()
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", key) as client:
        new = NewRelease(artifact_ids=current.artifact_ids, processes=current.processes)
        release = await client.create_release(app.id, new)
        deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    assert clock.monotonic_s() - started_s < 1
    await asyncio.sleep(15)
    assert (await controller.backend.deployments.get(deployment.id)).status == "complete"


async def test_another_team_deploys_during_and_after_an_attack(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    apps, keys = {}, {}
    async with connect(controller, KEY) as root:
        for name in ("red", "blue"):
            apps[name] = await running_app(client, host, 1, name)
            await root.request("POST", "/teams", body={"name": name})
            await root.request("PUT", f"/apps/{name}/team", body={"team": name})
            grant = RoleGrant(role="deployer", can_read_secrets=True, app_id=apps[name].id)
            keys[name] = await sign_in(controller, name, grant)
        await root.request("PUT", "/quotas/red", body={"job_count": 8})
    async with connect(controller, keys["red"]) as http, asyncio.TaskGroup() as group:
        attacker = await HostileDeployer.create(http, "red", SEED)
        attack = group.create_task(attacker.run(lambda: attacker.statuses.total() >= REQUEST_COUNT))
        while not attack.done():
            await deploy_without_delay(controller, keys["blue"], apps["blue"])
    await deploy_without_delay(controller, keys["blue"], apps["blue"])

    print(f"seed {SEED}: {attacker.summary()}")
    assert attacker.failures == []
    assert attacker.accepted_bytes > 500_000
    assert any(len(spec.ports) == 64 for spec in host.starts)
    reservations = (await tables.PORT_RESERVATIONS.list(controller.store.raw)).complete().values()
    assert sum(item.last + 1 - item.first for item in reservations if item.app_id == apps["red"].id) <= APP_PORTS_MAX
    assert controller.backend.records.stored_bytes(apps["red"].id) < 1.5 * APP_STORE_MAX_BYTES
