"""Validation and differences of a configuration."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.appconfig.diff import diff, for_app, resolve
from controller.appconfig.document import parse_config
from controller.appconfig.planning import plan
from controller.appconfig.snapshot import AppSnapshot
from controller.appconfig.types import PRUNABLE_SECTIONS, AppConfig, ProcessConfig
from controller.resources.types import ResourceInfo
from controller.types import App, ProcessType, Release
from discovery.wire.errors import Invalid
from hostd.types import VolumeMount
from router.types import Route


def config(text: str) -> AppConfig:
    return for_app(parse_config(text.encode(), "f"), "shop")


def test_file_covers_every_setting_of_a_process_type() -> None:
    system_fields = {"has_host_network", "user_namespace", "capabilities_add", "grants", "store_prefixes"}
    other_fields = set(ProcessType.__struct_fields__) - set(ProcessConfig.__struct_fields__) - system_fields
    assert other_fields == {"args", "resources", "initial_count"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("env: {A: null}", "has a value for A"),
        ("env: {1A: b}", "env: invalid environment variable"),
        ("source: {image: Shop}", "source.image: invalid image name"),
        ("source: {}", "either image or directory"),
        ("processes: {web: {count: 2, is_singleton: true}}", "processes.web: invalid count"),
        ("processes: {web: {limits: {memory_bytes: 512}}}", "processes.web: .*memory_bytes"),
        ("processes: {web: {ports: [{service: other-web}]}}", "does not belong"),
        ("processes: {web: {volumes: [{name: A, path: /a}]}}", "invalid volume name"),
        ("processes: {release: {command: a}}", "release process cannot"),
        ("resources: {DATABASE_URL: {provider: oracle}}", "resources.DATABASE_URL: provider"),
        ("resources: {DATABASE_URL: {provider: mysql, name: ../a}}", "invalid resource name"),
        ("{env: {A_URL: a}, resources: {A_URL: {provider: redis}}}", "also sets this variable"),
        ("routes: [{domain: Taken.example.test}]", "conflicts with a route of other"),
        ("routes: [{}, {domain: shop.cluster.test}]", "listed twice"),
        ("routes: [{kind: tcp, port: 22}]", "reserved"),
        ("routes: [{basic_auth: {ann: ''}}]", "has no password"),
        ("{routes: [{kind: tcp}], sleep_after_s: 60}", "can sleep"),
        ("links: [{hostname: db, port: 1, variable: A_URL}]", "no resource sets A_URL"),
        ("cron: [{name: a, cron_expression: never, args: a}]", "cron.a: invalid cron expression"),
        ("volume_backups: {data: {}}", "mounts this volume"),
        ("links: [{hostname: db, port: 1}]", "exactly one target"),
        ("deploy_timeout_s: 0.5", "deploy_timeout_s is out of range"),
        ("sleep_after_s: 0.5", "sleep_after_s is out of range"),
        ("build_memory_bytes: 1", "build memory limit"),
        ("review_apps: {template: nope}", "no app is named"),
        ("review_apps: {copy_data: A_URL}", "no resource sets 'A_URL'"),
        ("resources: {A_URL: {provider: postgres, memory_bytes: 1073741824}}", "whole server"),
        ("resources: {A_URL: {provider: redis, name: a-b}, B_URL: {provider: redis, name: a-b}}", "another variable"),
    ],
)
def test_invalid_configuration_is_refused_before_the_app_exists(text: str, message: str) -> None:
    route = Route(id="1", kind="http", service="other-web", owner="2", domain="taken.example.test")
    snapshot = AppSnapshot(app=App(id="", name="shop"), domain="cluster.test", routes=[route], app_names={"2": "other"})
    with pytest.raises(Invalid, match=message):
        plan(snapshot, config(text))


def test_example_in_the_guide_is_valid() -> None:
    guide = (Path(__file__).parents[3] / "docs/app-configuration.md").read_text()
    example = guide.split("```yaml")[1].split("```")[0].replace("null", "token")
    assert plan(AppSnapshot(app=App(id="", name="shop"), domain="cluster.test"), config(example)).deploys_source


def test_diff_has_no_secret_values() -> None:
    text = """
env: {A: hunter2}
processes: {web: {env: {B: hunter3}, command: serve -p hunter2, files: [{path: /a, content: hunter4}]}}
routes: [{basic_auth: {ann: hunter5}}]
"""
    empty, first, second = AppConfig(), config(text), config(text.replace("hunter", "hunter0"))
    for old, new in ((empty, first), (first, second), (second, empty)):
        lines = "\n".join(map(str, diff(old, new)))
        assert "env.A" in lines
        assert "hunter" not in lines


def test_unlisted_entries_are_removed_only_on_request_and_databases_never() -> None:
    text = """
env: {A: a}
processes: {web: {count: 3, volumes: [{name: data, path: /data}]}, clock: {}, worker: {command: work}}
resources: {REDIS_URL: {provider: redis}}
"""
    current, wanted = resolve(AppConfig(), config(text)), config("processes: {web: {}}")
    assert diff(current, resolve(current, wanted)) == []
    changes = diff(current, resolve(current, wanted, PRUNABLE_SECTIONS))
    assert sorted(map(str, changes)) == ["- env.A", "- processes.web.volumes./data", "- processes.worker"]
    with pytest.raises(Invalid, match="another database"):
        resolve(current, config("resources: {REDIS_URL: {provider: mysql}}"))


def test_plan_notes_what_it_keeps_or_reuses() -> None:
    info = ResourceInfo(
        name="a-db",
        provider="postgres",
        state="ready",
        appliance="",
        is_dedicated=False,
        memory_bytes=0,
        volume_bytes=0,
    )
    web = ProcessType(volumes=(VolumeMount(name="1.data", path="/data"),))
    snapshot = AppSnapshot(
        app=App(id="1", name="shop", release_id="r"),
        domain="cluster.test",
        release=Release(id="r", app_id="1", number=1, artifact_ids=("a",), env={"A": "a"}, processes={"web": web}),
        resources=[info, replace(info, name="old-db", attachments={"shop": "OLD_URL"})],
    )
    result = plan(snapshot, config("{processes: {web: {}}, resources: {A_URL: {provider: postgres, name: a-db}}}"))
    assert (result.has_early_changes, result.deploys_source) == (True, False)
    assert result.notes == [
        "A_URL will be the existing resource a-db with its data, which is used by no app.",
        "Not in the file, and kept: processes.web.volumes./data, env.A",
        "The resource old-db is not in the file, and is kept. To remove it: flynn resource remove old-db",
    ]
    result = plan(snapshot, config("processes: {web: {}}"), prune=PRUNABLE_SECTIONS)
    assert (result.has_early_changes, result.notes[-1]) == (
        False,
        "The volume data will be unmounted. Its data is kept.",
    )
    for text, message in (
        ("resources: {A_URL: {provider: redis, name: a-db}}", "another kind of database"),
        ("resources: {A_URL: {provider: postgres, name: a-db, is_dedicated: true}}", "another kind of database"),
        ("processes: {worker: {}}", "no such process type"),
    ):
        with pytest.raises(Invalid, match=message):
            plan(snapshot, config(text))
