"""Validation and differences of a configuration."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.model.app_config import PRUNABLE_SECTIONS, AppConfig, ProcessConfig, SourceConfig
from controller.model.apps import App
from controller.model.formations import AutoscaleRule
from controller.model.releases import ProcessType, Release
from controller.model.resources import ResourceInfo
from controller.server.changes.kinds.appconfig.diff import diff, resolve
from controller.server.changes.kinds.appconfig.planning import RESTART_META_KEY, plan
from controller.server.changes.kinds.appconfig.snapshot import AppSnapshot, exported_config, target_release
from discovery.wire.errors import Invalid
from hostd.types.jobs import SecretFile
from hostd.types.limits import Resources
from hostd.types.volumes import VolumeMount
from router.types import Route
from tests.controller.server.changes.kinds.appconfig.support import config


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
    guide = (Path(__file__).parents[6] / "docs/app-configuration.md").read_text()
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
    assert not result.deploys_source
    assert result.notes == [
        "A_URL will be the existing resource a-db with its data, which is used by no app.",
        "Not in the file, and kept: processes.web.volumes./data, env.A",
        "The resource old-db is not in the file, and is kept. To remove it: flynn resource remove old-db",
    ]
    result = plan(snapshot, config("processes: {web: {}}"), prune=PRUNABLE_SECTIONS)
    assert result.notes[-1] == "The volume data will be unmounted. Its data is kept."


NEW_APP = AppSnapshot(app=App(id="", name="shop"), domain="c.test")
DEPLOYED_APP = AppSnapshot(
    app=App(id="1", name="shop", release_id="r"),
    domain="c.test",
    counts={"web": 2},
    release=Release(
        id="r",
        app_id="1",
        number=1,
        artifact_ids=("a",),
        env={"A_URL": "a"},
        processes={"web": ProcessType()},
        meta={"source.digest": "same"},
    ),
    routes=[Route(id="1", kind="http", owner="1", service="shop-web", domain="shop.c.test")],
)


@pytest.mark.parametrize(
    ("digest", "variable", "is_built"),
    [
        ("same", "A", False),
        ("other", "A", True),
        ("same", "APP_BASE", True),
        ("same", "DOCKERFILE_PATH", True),
        ("", "APP_BASE", False),
    ],
)
def test_source_is_built_if_it_or_its_build_settings_changed(digest: str, variable: str, is_built: bool) -> None:
    wanted = config(f"env: {{{variable}: x}}\n" + ("source: {directory: .}" if digest else ""))
    assert plan(DEPLOYED_APP, wanted, source_digest=digest).deploys_source == is_built


@pytest.mark.parametrize(
    ("text", "has_default_route", "domains"),
    [
        ("{}", True, [""]),
        ("{}", False, []),
        ("processes: {web: {command: a}}", True, [""]),
        ("processes: {worker: {command: a}, clock: }", True, []),
        ("routes: [{domain: A.test}]", False, ["a.test"]),
    ],
)
def test_only_a_web_app_without_routes_gets_the_default_one(
    text: str, has_default_route: bool, domains: list[str]
) -> None:
    wanted = replace(config(text), source=SourceConfig(image="a"))
    for snapshot in (NEW_APP, DEPLOYED_APP):
        result = plan(snapshot, wanted, prune=["routes"], has_default_route=has_default_route)
        assert [route.domain for route in result.target.routes] == domains


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("routes: [{certificate: a}]", "not part of"),
        ("routes: [{private_key: a}]", "not part of"),
        ("routes: [{service: other-web}]", "does not belong"),
        ("processes: {web: {autoscale: {min_count: 2, max_count: 1}}}", "invalid range"),
        ("deploy_timeout_s: 3601", "out of range"),
        ("deploy_timeout_s: 0", "out of range"),
        ("sleep_after_s: 2592001", "out of range"),
        ("resources: {A_URL: {provider: redis}}", "also sets"),
        ("resources: {PATH: {provider: redis}}", "resources.PATH"),
        ("resources: {B_URL: {provider: redis, memory_bytes: 1}}", "resources.B_URL"),
        ("resources: {B_URL: {provider: postgres, volume_bytes: 2G}}", "whole server"),
        (
            "{processes: {web: {volumes: [{name: a, path: /a}]}}, volume_backups: {a: {interval_s: 1}}}",
            "volume_backups.a",
        ),
    ],
)
def test_invalid_change_of_a_deployed_app_is_refused(text: str, message: str) -> None:
    with pytest.raises(Invalid, match=message):
        plan(DEPLOYED_APP, config(text), prune=["env"])


def test_plan_reports_postponed_and_unfinished_steps() -> None:
    wanted = config("processes: {web: {autoscale: {min_count: 1, max_count: 2}}}")
    assert not plan(NEW_APP, wanted).target.processes["web"].autoscale
    assert plan(NEW_APP, replace(wanted, source=SourceConfig(image="a"))).target.processes["web"].autoscale
    interrupted = dataclasses.replace(DEPLOYED_APP, app=replace(DEPLOYED_APP.app, meta={RESTART_META_KEY: "r"}))
    assert [
        change.path for change in plan(interrupted, config("review_apps: {is_enabled: false, template: x}")).changes
    ] == ["jobs"]
    with pytest.raises(Invalid, match="the limit is"):
        plan(NEW_APP, AppConfig(name="shop", env={"A": "a" * 110_000}))


def test_export_has_every_setting_and_applying_it_changes_nothing() -> None:
    web = ProcessType(
        args=("a",),
        command=("c",),
        entrypoint=("e",),
        hostname="h",
        files=(SecretFile(path="/f"),),
        resources=Resources(memory_bytes=2**28),
        initial_count=1,
    )
    own = ResourceInfo(
        name="own",
        provider="postgres",
        state="ready",
        appliance="",
        is_dedicated=True,
        memory_bytes=2**30,
        volume_bytes=2**31,
        attachments={"shop": "B_URL"},
    )
    snapshot = dataclasses.replace(
        DEPLOYED_APP,
        app=replace(
            DEPLOYED_APP.app,
            deploy_timeout_s=7,
            meta={"review.template": "2", "review.copy": "own", "build.memory_bytes": str(2**30)},
        ),
        app_names={"2": "staging"},
        release=replace(DEPLOYED_APP.release, processes={"web": web}, meta={"image.reference": "nginx"}),
        routes=[
            replace(DEPLOYED_APP.routes[0], certificate="pem", private_key="pem"),
            Route(id="2", kind="tcp", service="x"),
        ],
        resources=[own, replace(own, name="shared", is_dedicated=False, attachments={"shop": "C_URL", "x": "X_URL"})],
        autoscale_rules=[AutoscaleRule(app_id="1", type="web", min_count=1, max_count=3)],
        sleep_after_s=60,
        has_access_log=True,
    )
    expected = """
source: {image: nginx}
env: {A_URL: a}
processes:
  web: {count: 2, command: [c], entrypoint: [e], hostname: h, files: [{path: /f}], limits: {memory_bytes: 256M},
        ports: [{service: shop-web}], autoscale: {min_count: 1, max_count: 3}}
resources:
  B_URL: {provider: postgres, is_dedicated: true, memory_bytes: 1G, volume_bytes: 2G}
  C_URL: {provider: postgres, name: shared}
routes: [{}]
review_apps: {template: staging, copy_data: B_URL}
sleep_after_s: 60
deploy_timeout_s: 7
build_memory_bytes: 1G
has_access_log: true
"""
    assert exported_config(snapshot) == config(expected)
    result = plan(snapshot, config(expected), prune=PRUNABLE_SECTIONS)
    assert (result.changes, result.notes) == ([], [])
    assert target_release(snapshot, result.target).processes == snapshot.release.processes


def test_release_process_can_be_configured_with_an_image_source() -> None:
    wanted = config("{source: {image: nginx}, processes: {release: {env: {A: a}}}}")
    assert plan(AppSnapshot(app=App(id="", name="shop"), domain="cluster.test"), wanted).deploys_source
