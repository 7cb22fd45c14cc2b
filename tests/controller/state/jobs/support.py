"""Shared helpers for the tests in tests/controller/state/jobs."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from controller.model.apps import App
from controller.model.releases import Artifact
from controller.state.store import ControllerStore
from hostd.types.images import ImageDefaults
from tests.controller.fake_host import LAYERS
from tests.controller.state.support import APP, RELEASE


async def app_with_code(store: ControllerStore, name: str = "shop", **fields: Any) -> App:
    app = await store.create_app(replace(APP, name=name, release_id="r1"))
    await store.create_artifact(Artifact(id="a", kind="image", layers=LAYERS, config=ImageDefaults(cmd=("a",))))
    await store.create_release(replace(RELEASE, artifact_ids=("a",), **fields))
    return app
