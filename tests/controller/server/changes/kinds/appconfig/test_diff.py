"""The configuration that results from applying a file."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from controller.cli.config_file import format_config
from controller.model.app_config import AppConfig, ProcessConfig, ResourceConfig
from controller.server.changes.kinds.appconfig.diff import diff, resolve, without_secrets
from discovery.wire.errors import Invalid
from tests.controller.server.changes.kinds.appconfig.support import config

AUTOSCALE = "autoscale: {min_count: 2, max_count: 4}"


@pytest.mark.parametrize(
    ("old_count", "text", "count"),
    [
        (3, f"count: 9, {AUTOSCALE}", 3),
        (1, AUTOSCALE, 2),
        (9, AUTOSCALE, 4),
        (3, f"count: 0, {AUTOSCALE}", 0),
        (3, "is_singleton: true", 1),
        (3, "is_global: true", 1),
        (0, "is_global: true", 0),
    ],
)
def test_count_is_adjusted_to_what_the_type_allows(old_count: int, text: str, count: int) -> None:
    current = AppConfig(processes={"web": ProcessConfig(count=old_count)})
    assert resolve(current, config(f"processes: {{web: {{{text}}}}}")).processes["web"].count == count


@pytest.mark.parametrize(
    ("old", "new", "prune", "changes"),
    [
        ("env: {A: a, B: b}", "env: {A: null, B: c, C: ''}", "env", ["+ env.C", "~ env.B"]),
        ("{sleep_after_s: 5, deploy_timeout_s: 9}", "sleep_after_s: 0", "", ["~ sleep_after_s: 5 -> 0"]),
        (
            "processes: {a: {entrypoint: [e]}, b: {env: {A: a}, files: [{path: /f}]}}",
            "processes: {b: }",
            "processes",
            ["- processes.a", "- processes.b.env.A", "- processes.b.files./f"],
        ),
        ("processes: {b: {env: {A: a}, files: [{path: /f}]}}", "processes: {b: }", "env", []),
        (
            "processes: {a: {volumes: [{name: v, path: /v, size_bytes: 1G}]}}",
            "processes: {a: {volumes: [{name: v, path: /v}]}}",
            "",
            [],
        ),
        (
            "resources: {A: {provider: redis, name: a, is_dedicated: true, memory_bytes: 1G, volume_bytes: 2G}}",
            "resources: {A: {provider: redis, memory_bytes: 3G}}",
            "",
            ["~ resources.A.memory_bytes: 1G -> 3G"],
        ),
        (
            "routes: [{kind: tcp, port: 1}, {kind: udp, port: 2}, {kind: tcp, port: 3}]",
            "routes: [{kind: tcp}, {kind: tcp, port: 1}]",
            "routes",
            ["- routes.udp/2"],
        ),
        ("routes: [{basic_auth: {ann: '', bob: ''}}, {path: /a}]", "routes: [{basic_auth: {ann: new}}]", "links", []),
        (
            "routes: [{basic_auth: {ann: '', bob: ''}}]",
            "routes: [{basic_auth: {ann: ''}}]",
            "routes",
            ["- routes.(default).basic_auth.bob"],
        ),
        ("volume_backups: {a: {interval_s: 900}, b: {}}", "volume_backups: {a: {}}", "", []),
        (
            "{env: {A: secret, B: secret2, C: short}, processes: {a: }}",
            "processes: {a: {entrypoint: [secret, secret2, short]}}",
            "",
            ['+ processes.a.entrypoint: ["***", "***", "short"]'],
        ),
    ],
)
def test_file_changes_only_what_it_names_or_prunes(old: str, new: str, prune: str, changes: list[str]) -> None:
    current = config(old)
    assert sorted(map(str, diff(current, resolve(current, config(new), [prune])))) == changes


@pytest.mark.parametrize("fields", [{"name": "other"}, {"is_dedicated": True}, {"volume_bytes": 1}])
def test_database_is_neither_replaced_nor_shrunk(fields: dict[str, Any]) -> None:
    resource = ResourceConfig(provider="redis", name="a", volume_bytes=2)
    current = AppConfig(resources={"A": resource})
    assert resolve(current, current) == current
    with pytest.raises(Invalid):
        resolve(current, AppConfig(resources={"A": replace(resource, **fields)}))


def test_export_without_secrets_applies_to_the_same_app_only() -> None:
    text = """
env: {A: hunter2, PORT: 80}
processes: {a: {env: {B: hunter2}, files: [{path: /a, content: hunter2}, {path: /b, content_base64: hunter2}]}}
"""
    current = config(text)
    public = without_secrets(current)
    assert "hunter2" not in format_config(public)
    assert public.env["PORT"] == "80"
    assert resolve(current, public) == current
    with pytest.raises(Invalid, match="content of /a"):
        resolve(AppConfig(), public)


def test_copy_gets_its_own_services_and_default_ports() -> None:
    text = """
name: old
source: {image: a}
processes: {web: {ports: [{}, {target: 53, protocol: udp}, {service: old--db}]}, A_b: {ports: [{number: 81}]}}
routes: [{service: old-web}]
links: [{hostname: a, port: 1, service: old--db}, {hostname: a, port: 2, service: old-2-web}]
"""
    copy = resolve(AppConfig(), config(text))
    web, other = copy.processes.values()
    assert [(port.service, port.check.kind) for port in web.ports + other.ports] == [
        ("shop-web", "tcp"),
        ("shop--web-53", "udp"),
        ("shop--db", "tcp"),
        ("shop--a-b-81", "tcp"),
    ]
    assert (copy.routes[0].service, *(link.service for link in copy.links)) == ("shop-web", "shop--db", "old-2-web")
    assert (web.command, other.command, other.count) == (None, (), 1)
