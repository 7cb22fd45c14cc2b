from __future__ import annotations

import json

import pytest

from controller import tables
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, NewApp
from controller.model.builds import BUILD_COMMAND, BUILD_MEMORY_META_KEY
from controller.model.jobs import NewJob
from controller.state import validation
from controller.state.jobs import builds
from controller.state.store import ControllerStore
from discovery.wire.errors import Invalid
from hostd.types.limits import MIB
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost


@pytest.mark.parametrize(
    ("configured_mib", "node_mib", "expected_mib"),
    [(0, 1024, 2048), (0, 4000, 2048), (0, 6000, 3000), (0, 24000, 4096), (8192, 24000, 8192)],
)
def test_default_build_memory_grows_with_the_node(configured_mib: int, node_mib: int, expected_mib: int) -> None:
    assert builds.memory_limit_bytes(configured_mib * MIB, node_mib * MIB) == expected_mib * MIB


async def test_build_gets_configured_memory_and_no_credentials(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    meta = {BUILD_MEMORY_META_KEY: str(300 * MIB), REVIEW_TEMPLATE_META_KEY: ""}
    parent = await client.create_app(NewApp(name="example", meta=meta))
    artifact_ids = (await new_release(client, parent)).artifact_ids
    variables = {"DATABASE_URL": "postgres://secret:secret@secret:5432/secret", "PGPASSWORD": "secret"}
    for app in (parent, await client.ensure_review_app(parent.id, "fix")):
        await store.raw.put(tables.RESOURCE_ENV.key(app.id), json.dumps(variables).encode())
        request = NewJob(args=BUILD_COMMAND, inherits_env=False, artifact_ids=artifact_ids, is_detached=True)
        job = await client.run_job(app.id, request)
        spec = host.jobs[job.id].spec
        assert spec.resources.memory_bytes == 300 * MIB
        assert json.loads(spec.env["PLACEHOLDER_ENV"])["DATABASE_URL"].startswith("postgres://")
        assert "secret" not in str(spec.env)


async def test_variables_too_large_for_a_build_are_refused_when_set(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    with pytest.raises(Invalid, match="the limit is") as caught:
        await new_release(client, app, env={"A": "a" * 50_000, "BIG": "b" * 60_000})
    assert "BIG" in caught.value.hint
    assert await client.releases(app.id) == []


def test_oversized_variables_can_be_removed_one_at_a_time() -> None:
    validation.check_env_size({"A": "a" * 110_000}, dict.fromkeys("AB", "a" * 110_000))


def test_references_to_resources_expand_to_placeholders() -> None:
    new = NewJob(args=BUILD_COMMAND, env={"APP_ENV": '{"A": "${{DATABASE_URL.password}}:${{DATABASE_URL.port}}"}'})
    job = builds.complete_build_job(new, MIB, {"DATABASE_URL": "postgres://user:secret@host:5432/name"})
    assert json.loads(job.env["APP_ENV"]) == {"A": "build:1"}


def test_unknown_node_size_and_separate_variables_have_usable_defaults() -> None:
    assert [builds.memory_limit_bytes(size, 0) for size in (0, MIB)] == [2048 * MIB, MIB]
    assert [builds.placeholder(name, "x") for name in ("PGHOST", "PGPORT", "PGUSER")] == [
        builds.PLACEHOLDER_HOST,
        "1",
        "build",
    ]
