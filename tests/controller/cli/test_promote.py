"""`flynn promote` and `flynn team env` against a real controller."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.releases import NewArtifact, NewRelease, ProcessType, ReleaseRef
from tests.controller.cli.support import AsyncFlynnRunner
from tests.controller.cli.support import flynn as flynn
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.fake_host import LAYERS
from tests.controller.server.api.access import client_of


def commit_all(*subjects: str) -> list[str]:
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "init", "-q"], check=True)
    for subject in subjects:
        subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", subject], check=True)
    return subprocess.check_output([*git, "rev-list", "--reverse", "HEAD"], text=True).split()


async def test_promote_shows_commits_and_names_and_asks(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    old, new = await asyncio.to_thread(commit_all, "Start", "Add the basket")
    apps = {"staging": (new, {"KEY": "hunter2", "DEBUG": "1", "SAME": "1"}), "live": (old, {"KEY": "x", "SAME": "1"})}
    async with client_of(real_controller) as client:
        for name, (commit, env) in apps.items():
            await client.create_app(NewApp(name=name))
            image = await client.create_artifact(NewArtifact(kind="image", layers=LAYERS))
            processes = {"worker": ProcessType(args=("serve",))}
            body = NewRelease(artifact_ids=(image.id,), env=env, processes=processes, meta={"git.commit": commit})
            release = await client.create_release(name, body)
            await client.send(SET_CURRENT_RELEASE(name, body=ReleaseRef(release_id=release.id)))
        result = await flynn("promote", "staging", "live", code=64)
        assert result.out.splitlines() == [
            f"From: v1 ({old[:8]}) on live",
            f"To:   v1 ({new[:8]}) of staging",
            "New commits:",
            f"  {new[:7]} Add the basket",
            "Variables only in staging: DEBUG",
            "Variables with different values: KEY",
        ]
        assert "came from staging" in result.err
        assert "Pass -y" in result.err
        assert (await client.current_release("live")).number == 1
        await flynn("promote", "staging", "live", "-y")
        assert (await client.current_release("live")).meta["git.commit"] == new


async def test_team_env(flynn: AsyncFlynnRunner) -> None:
    await flynn("team", "create", "shop")
    await flynn("team", "env", "set", "--team", "shop", "A=1", "B=2")
    await flynn("team", "env", "set", "--none", "C=3")
    await flynn("team", "env", "unset", "--team", "shop", "B")
    assert (await flynn("team", "env", "--team", "shop")).out == "A=1\n"
    assert (await flynn("team", "env", "list", "--none")).out == "C=3\n"
    assert (await flynn("team", "env", "refresh", "--none")).out == "No app needs an update\n"
    assert "exactly one owner" in (await flynn("team", "env", code=64)).err
