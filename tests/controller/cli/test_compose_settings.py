"""`flynn compose up` stores what a later deploy of the project's repository needs, and `flynn deploy` uses it."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.endpoints.alerts import LIST_PROBLEMS
from tests.controller.cli.support import AsyncFlynnRunner
from tests.controller.cli.support import client as client
from tests.controller.cli.support import flynn as flynn
from tests.controller.cli.support import host as host
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost
from tests.support.hints import ends_problem, hint_command
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.usefixtures("client")


@pytest.fixture(autouse=True)
def checkout(flynn: AsyncFlynnRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A repository whose compose file is in a subdirectory, and which ignores its env files."""
    root = tmp_path / "checkout"
    for name in ("deploy", "api"):
        (root / name).mkdir(parents=True)
    subprocess.run(["git", "init", "--quiet", root], check=True)
    (root / ".gitignore").write_text(".env\n")
    (root / "api/Dockerfile").write_text("FROM app\n")
    monkeypatch.chdir(root)
    monkeypatch.setenv("FLYNN_APP", "shop-api")


def write_service(**keys: Any) -> None:
    service = {"build": "../api", "entrypoint": ["serve"]} | keys
    Path("deploy/shop.yaml").write_text(json.dumps({"name": "shop", "services": {"api": service}}))


async def shown(flynn: AsyncFlynnRunner, *command: str) -> Any:
    return json.loads((await flynn(*command, "--json")).out)


async def test_upload_is_deployed_like_the_last_compose_up(
    flynn: AsyncFlynnRunner, host: ComposeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("deploy/.env").write_text("PASSWORD=from-file\n")
    environment = {"PASSWORD": "${PASSWORD:?}", "TAG": "${TAG:?}", "KEY": "${SERVICE_PASSWORD_KEY}"}
    write_service(environment=environment, privileged=True)
    monkeypatch.setenv("TAG", "from-shell")
    await flynn("compose", "up", "-y", "-f", "deploy/shop.yaml", "--drop-privileges", "api")
    monkeypatch.delenv("TAG")
    assert (
        "-f deploy/shop.yaml --env-file deploy/.env --drop-privileges api" in (await flynn("compose", "settings")).out
    )

    start_count = len(host.app_starts())
    assert "No changes" in (await flynn("deploy")).out
    assert "No changes" in (await flynn("compose", "up", "-y", "-f", "deploy/shop.yaml")).out
    assert len(host.app_starts()) == start_count

    await flynn("compose", "env", "set", "PASSWORD=stored")
    await flynn("deploy", ".")
    assert {"PASSWORD": "stored", "TAG": "from-shell"}.items() <= (await shown(flynn, "env")).items()
    assert [item["state"] for item in await shown(flynn, "deploys")] == ["deployed"] * 3

    # A value from an earlier shell must not hide an edit of the env file.
    Path("deploy/.env").write_text("TAG=from-file\n")
    await flynn("compose", "up", "-y", "-f", "deploy/shop.yaml")
    assert "No changes" in (await flynn("deploy")).out
    assert (await shown(flynn, "env"))["TAG"] == "from-file"
    result = await flynn("compose", "up", "-y", "-f", "deploy/shop.yaml", "--forget-options", code=64)
    assert "--drop-privileges api" in result.err


async def test_failed_deploy_does_not_store_its_variables(
    flynn: AsyncFlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = {"image": "${IMAGE:-app}", "entrypoint": ["serve"]}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"api": service}}))
    await flynn("compose", "up", "-y")
    monkeypatch.setenv("IMAGE", "missing")
    await flynn("compose", "up", "-y", code=64)
    monkeypatch.delenv("IMAGE")
    assert "No changes" in (await flynn("compose", "up", "-y")).out


async def test_project_of_an_earlier_release_is_not_deployed_with_empty_variables(
    flynn: AsyncFlynnRunner, client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    write_service()
    await flynn("compose", "up", "-y", "-f", "deploy/shop.yaml")
    await tables.PROJECT_SETTINGS.delete(real_controller.store.raw, (await client.app("shop-api")).id)
    assert "run `flynn compose up -p shop` once" in (await flynn("deploy", code=1)).out


@ends_problem("deploy-approval")
@pytest.mark.slow  # A problem is reported only after it has lasted for some seconds.
async def test_hint_of_a_waiting_deploy_approves_it(flynn: AsyncFlynnRunner, client: FullControllerClient) -> None:
    async def hints() -> list[str]:
        return [problem.hint for problem in await client.send(LIST_PROBLEMS()) if problem.kind == "deploy-approval"]

    async def has_ended() -> bool:
        return not await hints()

    write_service()
    await flynn("compose", "up", "-y", "-f", "deploy/shop.yaml")
    write_service(ports=["53/udp"])
    assert "shop-api becomes public at udp/" in (await flynn("deploy", code=1)).err
    (hint,) = await async_wait_until("the problem is reported", hints, 120)
    await flynn(*hint_command(hint, "approve")[1:], "-y")
    assert [route.kind for route in await client.routes("shop-api")] == ["udp"]
    await async_wait_until("the problem has ended", has_ended, 120)
