"""Settings that a user changes by hand on an app of a compose project are kept by the next deploy, or refused."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from controller.model.apps import AppChange
from controller.model.compose_overrides import OVERRIDES_META_KEY
from controller.model.endpoints.apps import GET_APP, UPDATE_APP
from controller.model.endpoints.routes import LIST_ROUTES, REMOVE_ROUTE
from discovery.wire.errors import Invalid
from tests.controller.cli.support import AsyncFlynnRunner
from tests.controller.cli.support import client as client
from tests.controller.cli.support import flynn as flynn
from tests.controller.cli.support import host as host
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost

pytestmark = pytest.mark.usefixtures("client")
DATA_VOLUME = {"type": "volume", "source": "data", "target": "/data"}


@pytest.fixture(autouse=True)
def select_app(flynn: AsyncFlynnRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLYNN_APP", "shop-api")


async def deploy(flynn: AsyncFlynnRunner, *, code: int = 0, **keys: Any) -> str:
    """Deploy a project whose only service has these keys, and return the output."""
    service = {"image": "app:1", "entrypoint": ["serve"]} | keys
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "volumes": {"data": {}}, "services": {"api": service}}))
    result = await flynn("compose", "up", "-y", code=code)
    return result.out + result.err


async def shown(flynn: AsyncFlynnRunner, *command: str) -> Any:
    return json.loads((await flynn(*command, "--json")).out)


async def test_variables_are_kept_until_they_are_unset(flynn: AsyncFlynnRunner) -> None:
    await deploy(flynn, environment={"COLOR": "red", "SIZE": "1"})
    await flynn("env", "set", "COLOR=blue", "TOKEN=secret")
    await flynn("env", "set", "-t", "api", "OWN=yes")

    output = await deploy(flynn, environment={"COLOR": "green", "SIZE": "2"})
    assert "env.COLOR, env.TOKEN, processes.api.env.OWN" in output
    assert "`flynn -a shop-api compose reset [NAME]`" in output
    assert await shown(flynn, "env") == {"COLOR": "blue", "SIZE": "2", "TOKEN": "secret"}
    assert (await shown(flynn, "env", "-t", "api"))["OWN"] == "yes"

    await flynn("env", "unset", "COLOR")
    await deploy(flynn, environment={"COLOR": "green"})
    assert await shown(flynn, "env") == {"COLOR": "green", "TOKEN": "secret"}


async def test_variable_is_kept_when_a_second_service_joins_the_app(flynn: AsyncFlynnRunner, host: ComposeHost) -> None:
    await deploy(flynn, environment={"COLOR": "red"}, volumes=[DATA_VOLUME])
    await flynn("env", "set", "COLOR=blue")

    document = json.loads(Path("compose.yaml").read_text())
    document["services"]["worker"] = document["services"]["api"] | {"environment": {}}
    Path("compose.yaml").write_text(json.dumps(document))
    await flynn("compose", "up", "-y")
    last_api_job = [spec for spec in host.app_starts() if spec.labels["type"] == "api"][-1]
    assert last_api_job.env["COLOR"] == "blue"


async def test_count_limits_and_timeout_are_kept_until_they_are_reset(flynn: AsyncFlynnRunner) -> None:
    await deploy(flynn)
    await flynn("scale", "api=2")
    await flynn("limit", "set", "api", "memory=256M", "stop-timeout=7")
    await flynn("deployment", "timeout", "900")
    await flynn("compose", "down", "-y")

    await deploy(flynn, pids_limit=99)
    process = (await shown(flynn, "limit"))["api"]
    assert process["resources"]["memory_bytes"] == 256 * 2**20
    assert process["resources"]["pids_max"] == 99
    assert process["stop_grace_s"] == 7
    assert await shown(flynn, "scale") == {"api": 2}
    assert await shown(flynn, "deployment", "timeout") == {"timeout_s": 900}

    await flynn("compose", "reset", "unknown", code=66)
    await flynn("-a", "shop-api", "compose", "reset", "processes.api.count")
    assert "processes.api.limits.memory_bytes" in await deploy(flynn)
    assert await shown(flynn, "scale") == {"api": 1}

    await flynn("compose", "reset")
    assert "compose reset" not in await deploy(flynn)
    assert (await shown(flynn, "limit"))["api"]["resources"]["memory_bytes"] == 2**30


async def test_health_check_is_kept_until_it_is_reset(flynn: AsyncFlynnRunner) -> None:
    await deploy(flynn, expose=["81"])
    await flynn("healthcheck", "set", "api", "--path", "/up")
    assert (await deploy(flynn, expose=["81"])).startswith("No changes")

    keys = {"expose": ["82"], "healthcheck": {"test": ["CMD", "true"]}}
    assert "processes.api.healthcheck" in await deploy(flynn, code=0, **keys)
    assert (await shown(flynn, "healthcheck"))["api"]["path"] == "/up"

    await flynn("compose", "reset")
    await deploy(flynn, code=0, **keys)
    assert (await shown(flynn, "healthcheck"))["api"]["command"] == ["true"]


async def test_added_volume_and_its_size_are_kept_until_it_is_removed(
    flynn: AsyncFlynnRunner, client: FullControllerClient
) -> None:
    async def mounts() -> list[tuple[str, str, int]]:
        volumes = (await shown(flynn, "limit"))["api"]["volumes"]
        return [(item["name"].partition(".")[2], item["path"], item["size_bytes"]) for item in volumes]

    await deploy(flynn)
    await flynn("volume", "add", "uploads:/data")
    await flynn("volume", "resize", "uploads", "20G")
    assert (await deploy(flynn)).startswith("No changes")
    assert "volumes.uploads" in await deploy(flynn, image="app:2", volumes=[DATA_VOLUME])
    assert await mounts() == [("uploads", "/data", 20 * 2**30)]

    await flynn("volume", "remove", "uploads")
    assert OVERRIDES_META_KEY not in (await client.send(GET_APP("shop-api"))).meta


async def test_added_volume_may_not_have_the_name_of_one_in_another_app(flynn: AsyncFlynnRunner) -> None:
    await deploy(flynn)
    document = json.loads(Path("compose.yaml").read_text())
    document["services"]["store"] = {"image": "app:2", "entrypoint": ["serve"], "volumes": [DATA_VOLUME]}
    Path("compose.yaml").write_text(json.dumps(document))
    await flynn("compose", "up", "-y")
    assert "shop-store of the same project" in (await flynn("volume", "add", "data:/data", code=64)).err


async def test_service_that_was_stopped_by_hand_stays_stopped(flynn: AsyncFlynnRunner, host: ComposeHost) -> None:
    await deploy(flynn)
    await flynn("scale", "api=0")
    assert "processes.api.count" in await deploy(flynn)
    await deploy(flynn, image="app:2")
    assert host.up_types() == []


async def test_autoscaling_and_tags_are_kept_because_no_file_can_set_them(flynn: AsyncFlynnRunner) -> None:
    await deploy(flynn)
    await flynn("scale", "api=0")  # No node has the tag.
    await flynn("scale", "api=0,ssd=true")
    assert (await deploy(flynn)).startswith("No changes")

    await flynn("scale", "api=0,ssd=")
    await flynn("autoscale", "api", "2..3", "--cpu", "50")
    assert (await deploy(flynn)).startswith("No changes")
    assert "flynn -a shop-api autoscale off api" in await deploy(flynn, volumes=[DATA_VOLUME], code=64)


async def test_routes_that_were_removed_or_added_by_hand_stay_so(
    flynn: AsyncFlynnRunner, client: FullControllerClient
) -> None:
    ports = [{"target": 53, "protocol": "udp"}]
    await deploy(flynn, ports=ports, expose=["81"])
    (route,) = await client.send(LIST_ROUTES("shop-api"))
    await client.send(REMOVE_ROUTE("shop-api", route.id))
    await flynn("route", "add", "tcp")

    assert (await deploy(flynn, ports=ports, expose=["81"])).startswith("No changes")
    await flynn("compose", "reset")
    await deploy(flynn, ports=ports, expose=["81"])
    assert [route.kind for route in await client.send(LIST_ROUTES("shop-api"))] == ["udp"]


async def test_custom_domain_and_sleep_are_kept(flynn: AsyncFlynnRunner) -> None:
    await deploy(flynn, expose=["81"])
    await flynn("route", "add", "http", "shop.example.dev")
    await flynn("sleep", "enable", "--after", "2h")
    plan = await flynn("compose", "up", "--dry-run")  # A deploy would request the domain, but there is no router.
    assert plan.out.startswith("No changes")


async def test_failed_or_rolled_back_variable_leaves_no_override(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: ComposeHost
) -> None:
    await deploy(flynn)
    await flynn("env", "set", "TOKEN=secret")
    await flynn("release", "rollback", "-y")
    assert OVERRIDES_META_KEY not in (await client.send(GET_APP("shop-api"))).meta

    with patch.object(host, "_launch", side_effect=Invalid("the job cannot start")):
        await flynn("env", "set", "BROKEN=yes", code=1)
    assert OVERRIDES_META_KEY not in (await client.send(GET_APP("shop-api"))).meta


async def test_record_of_overrides_is_bounded_and_may_be_invalid(
    flynn: AsyncFlynnRunner, client: FullControllerClient
) -> None:
    await deploy(flynn)
    many = [f"A_RATHER_LONG_NAME_{number}=1" for number in range(200)]
    assert "too many settings" in (await flynn("env", "set", *many, code=64)).err
    assert await shown(flynn, "env") == {}

    app = await client.send(GET_APP("shop-api"))
    for forged in ("[", '{"names": ["env.ABSENT", "processes.api.limits.unknown"], "counts": {"absent": 1}}'):
        await client.send(UPDATE_APP(app.id, body=AppChange(meta=app.meta | {OVERRIDES_META_KEY: forged})))
        assert (await deploy(flynn)).startswith("No changes")


async def test_settings_that_cannot_be_kept_are_refused_with_the_key_of_the_file(flynn: AsyncFlynnRunner) -> None:
    await deploy(flynn, environment={"COLOR": "red"}, volumes=[DATA_VOLUME])
    Path("app.yaml").write_text("name: shop-api\nenv: {COLOR: blue}")
    keys = {
        "env unset COLOR": "`environment`",
        "port add api 9000": "`ports` or `expose`",
        "volume keep /app/uploads/": "`volumes`",
        "volume remove data": "`volumes`",
        "link add other:80 other-web": "`networks` or `expose`",
        "scale api=2": "`deploy.replicas`",
        "apply -y app.yaml": "the service",
    }
    for command, key in keys.items():
        error = (await flynn(*command.split(), code=64)).err
        assert f"change {key} in the compose file, and push it, or run `flynn compose up -p shop`" in error

    Path("app.yaml").write_text("name: shop-api\nhas_access_log: true")
    await flynn("apply", "-y", "app.yaml")
