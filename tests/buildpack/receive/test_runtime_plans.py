"""When git-receive asks the source of a runtime. `tests/e2e/test_runtime_rebase.py` has the real jobs."""

from __future__ import annotations

import platform
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline import previous
from buildpack.receive.pipeline.shared import SharedArtifact, SharedArtifacts
from buildpack.receive.remote.runtimes import ANSWER_MAX_AGE_S, RuntimePlanner
from buildpack.types import BuildChoices, BuildResult
from controller.model.apps import App
from controller.model.releases import Artifact, Release
from controller.model.shared_layers import Runtime, RuntimeDecision, RuntimeRequest, content_meta
from discovery import clock


def node_runtime(version: str, age_s: float) -> SharedArtifact[Runtime]:
    request = RuntimeRequest(name="node", versions=("24",))
    runtime = Runtime(request=request, version=version, machine=platform.machine(), prefix="/node", identity=version)
    artifact = Artifact(
        id=f"shared-{age_s}", kind="slug", layers=(), meta=content_meta(runtime), created_at=clock.now_s() - age_s
    )
    return SharedArtifact(artifact, runtime)


async def decide(old: SharedArtifact[Runtime], answer: SharedArtifact[Runtime]) -> RuntimeDecision:
    """Decide on `old` while the source is unreachable. `answer` is the last one that the source gave."""
    choices = BuildChoices(selection="", publishes_source=False, has_other_python=False, has_sqlite_icu=False)
    meta = previous.artifact_meta(BuildResult(buildpack="Node.js", processes={}, choices=choices))
    slug = Artifact(id="slug", kind="slug", layers=(), meta=meta)
    release = Release(id="r", app_id="a", number=1, artifact_ids=("stack", old.artifact.id, slug.id))
    controller = Mock(send=AsyncMock(side_effect=[old.artifact, slug]))
    blobstore = AsyncMock()
    shared = SharedArtifacts(controller, blobstore, AsyncMock(side_effect=AppBuildFailed("no route")))
    shared.runtimes = [answer]
    builder = AsyncMock()
    builder.releaser.current_release.return_value = release
    builder.shared_artifacts.return_value = shared
    plan = await RuntimePlanner(controller, cast(Any, builder), blobstore).plan(App(id="a", name="a"), AsyncMock())
    (decision,) = plan.decisions
    return decision


async def test_recent_answer_is_reused() -> None:
    old = node_runtime("24.2.0", age_s=9000)
    assert await decide(old, node_runtime("24.2.0", age_s=60)) == RuntimeDecision(name="node", old_id=old.artifact.id)
    assert "earlier 24.1.0" in (await decide(old, node_runtime("24.1.0", age_s=60))).obstacle


@pytest.mark.parametrize(("old_age_s", "answer_age_s"), [(9000, ANSWER_MAX_AGE_S + 1), (30, 60)])
async def test_source_is_asked_again_and_its_failure_is_reported(old_age_s: float, answer_age_s: float) -> None:
    decision = await decide(node_runtime("24.2.0", old_age_s), node_runtime("24.2.0", answer_age_s))
    assert (decision.new_id, decision.obstacle) == ("", "its source could not be asked: no route")
