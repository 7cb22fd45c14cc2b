"""Full volumes, resizing, and settings that are not yet in effect. The tests run the commands that `flynn` prints."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.releases import ProcessType
from controller.state import shared_variables
from controller.state.store import ControllerStore
from hostd.tables import CLUSTER_VERSION
from hostd.types.cluster import ClusterVersion
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount, VolumeUsage
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost
from tests.controller.loops.alerts.conftest import Operator
from tests.support.hints import ends_problem, hint_command

pytestmark = pytest.mark.slow
WEB = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data", size_bytes=64 * MIB),))
CONFLICT, INVALID = 75, 64


async def deploy(client: FullControllerClient, app: App, web: ProcessType) -> None:
    release = await new_release(client, app, processes={"web": web})
    new = NewDeployment(release_id=release.id, processes={"web": 1 if web.is_global else 2})
    deployment = await client.create_deployment(app.id, new)
    assert [event.status async for event in client.deployment_events(deployment.id)][-1] == "complete"


@pytest.fixture
async def empty_app(client: FullControllerClient, operator: Operator, monkeypatch: pytest.MonkeyPatch) -> App:
    monkeypatch.setenv("FLYNN_APP", "shop")
    await operator.connect(client.address)
    await operator.flynn("team", "create", "red")
    return await client.create_app(NewApp(name="shop", team="red"))


@pytest.fixture
async def app(client: FullControllerClient, host: FakeHost, empty_app: App) -> App:
    await deploy(client, empty_app, WEB)
    return empty_app


def sizes_mib(host: FakeHost) -> tuple[int, set[int]]:
    """Return the volume's real size, and the sizes that the running jobs ask for."""
    (size_bytes,) = host.volume_sizes.values()
    return size_bytes // MIB, {mount.size_bytes // MIB for job in host.up_jobs() for mount in job.spec.volumes}


def fill(host: FakeHost, used_mib: int) -> None:
    host.used_volume_bytes = dict.fromkeys(host.volumes, used_mib * MIB)


async def apply_pending(operator: Operator, command: str, text: str) -> None:
    """Check that a list mentions a pending setting, and that the command in its notice applies it."""
    (notice,) = [line for line in (await operator.flynn(command)).splitlines() if line.startswith("Not yet in effect")]
    assert text in notice
    assert notice in await operator.flynn("ps")
    await operator.flynn(*hint_command(notice, "flynn")[1:])
    assert "Not yet in effect" not in await operator.flynn("info")


@ends_problem("app-volume")
@pytest.mark.parametrize("is_global", [False, True])
async def test_resize_ends_the_warning_about_a_full_volume(
    client: FullControllerClient, host: FakeHost, operator: Operator, empty_app: App, is_global: bool
) -> None:
    await deploy(client, empty_app, replace(WEB, is_global=is_global))
    fill(host, 52)
    assert "64M   52 MiB (81%)" in await operator.flynn("volume")
    (listed,) = json.loads(await operator.flynn("volume", "--json"))
    assert (listed["size_bytes"], VolumeUsage(**listed["usage"]).used_percent) == (64 * MIB, 81)
    (problem,) = await operator.wait_for("app-volume")
    assert (problem.app, problem.message) == ("shop", "Volume data of app shop on node one has used 81% of its space.")
    fill(host, 49)
    await asyncio.sleep(61)
    await operator.follow_hint("app-volume", "resize")
    assert sizes_mib(host) == (128, {128})


async def test_volume_that_cannot_grow_in_use_is_unchanged_until_the_printed_command_runs(
    app: App, host: FakeHost, operator: Operator
) -> None:
    host.can_grow_mounted_volumes, host.stop_delay_s = False, 0.3
    refusal = await operator.flynn("volume", "resize", "data", "1G", code=CONFLICT)
    assert (sizes_mib(host), host.stops) == ((64, {64}), [])
    output = await operator.flynn(*hint_command(refusal, "--stop")[1:])
    assert "processes are stopped" in output
    assert (sizes_mib(host), len(host.up_jobs())) == ((1024, {1024}), 2)
    assert not [job for job in host.jobs.values() if job.status in ("failed", "crashed")]


async def test_failure_to_grow_is_reported_and_the_jobs_return(app: App, host: FakeHost, operator: Operator) -> None:
    host.can_grow_mounted_volumes, host.resize_error = False, "the disk has failed"
    assert "did not grow: the disk has failed" in await operator.flynn(
        "volume", "resize", "data", "1G", "--stop", code=1
    )
    assert (sizes_mib(host), len(host.up_jobs())) == ((64, {64}), 2)


async def test_resize_respects_the_size_the_quota_the_disk_and_the_cluster_version(
    app: App, host: FakeHost, operator: Operator, store: ControllerStore
) -> None:
    async def refusal(size: str, code: int) -> str:
        return await operator.flynn("volume", "resize", "data", size, code=code)

    assert "has 64M, and cannot shrink to 32M" in await refusal("32M", INVALID)
    assert "MiB of disk space to spare" in await refusal("2T", CONFLICT)
    await operator.flynn("team", "quota", "red", "disk=20G")
    assert "quota" in await refusal("30G", CONFLICT)
    await CLUSTER_VERSION.put(store.raw, "", ClusterVersion(number=2))
    assert "until every node is updated" in await refusal("1G", CONFLICT)
    assert (sizes_mib(host), host.stops) == ((64, {64}), [])


async def test_apply_enlarges_a_volume_and_refuses_to_shrink_it(
    app: App, host: FakeHost, operator: Operator, tmp_path: Path
) -> None:
    async def apply(size: str, code: int = 0) -> str:
        exported = json.loads(await operator.flynn("export", "--json"))
        exported["processes"]["web"]["volumes"][0]["size_bytes"] = size
        (tmp_path / "shop.yaml").write_text(json.dumps(exported))
        return await operator.flynn("apply", str(tmp_path / "shop.yaml"), "-y", code=code)

    assert "Volume data has 1G on node one" in await apply("1G")
    assert "cannot shrink to 64M" in await apply("64M", INVALID)
    host.can_grow_mounted_volumes = False
    assert "volume resize data 2G --stop" in await apply("2G", CONFLICT)
    assert sizes_mib(host) == (1024, {1024})


async def test_size_that_only_the_release_has_is_pending(
    app: App, client: FullControllerClient, host: FakeHost, operator: Operator
) -> None:
    await deploy(client, app, replace(WEB, volumes=(replace(WEB.volumes[0], size_bytes=1024 * MIB),)))
    assert " 64M " in (await operator.flynn("volume")).splitlines()[1]
    await apply_pending(operator, "volume", "Volume data has 64M instead of 1G.")
    assert sizes_mib(host) == (1024, {1024})


async def test_links_and_variables_that_running_jobs_lack_are_pending(
    app: App, operator: Operator, store: ControllerStore
) -> None:
    await operator.flynn("link", "add", "api:8080", "shop-web")
    await apply_pending(operator, "link", "the current links")

    await tables.RESOURCE_ENV.put(store.raw, app.id, {"DATABASE_URL": "postgres://new"})  # as before a failed restart
    await apply_pending(operator, "resource", "the current DATABASE_URL")

    await operator.flynn("team", "env", "set", "--team", "red", "KEY=old")
    await operator.flynn("grant", "add", "KEY")
    await operator.flynn("env", "set", "KEY=${{shared.KEY}}")
    await tables.SHARED_VARIABLES.put(store.raw, shared_variables.record_name(app.team_id or ""), {"KEY": "new"})
    await apply_pending(operator, "env", "the current ${{shared.KEY}}")


async def test_own_url_is_pending_after_its_route_has_changed(
    app: App, client: FullControllerClient, operator: Operator
) -> None:
    await operator.flynn("env", "set", "URL=${{self.url}}")
    [default_route] = await client.routes(app.id)
    await operator.flynn("route", "add", "http", "shop.example.org")
    await client.remove_route(app.id, default_route.id)
    await apply_pending(operator, "env", "the current ${{self.url}}")
