"""Check that each part of a template is either planned or named in the plan's text.

The template is parsed here again, without Compose or the catalog's code. Text with a variable is not compared.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterator
from typing import Any

import yaml

from controller.compose.types import ProjectTranslation
from controller.model.app_config import AppConfig, ProcessConfig
from controller.model.catalog import AppTemplate

UNCOMPARED_KEYS = {"restart", "init", "networks", "links", "deploy", "ulimits", "exclude_from_hc", "env_file"}
COMPARED_KEYS = {"image", "environment", "volumes", "ports", "expose", "depends_on", "command", "entrypoint"}


def omissions(template: AppTemplate, translation: ProjectTranslation, plan: str) -> Iterator[str]:
    """Yield a line for each part that is neither in `translation` nor in `plan`."""
    steps = {step.service: step for step in translation.steps}
    for name, service in yaml.safe_load(template.compose)["services"].items():
        notes = "\n".join(line for line in plan.splitlines() if name in line.strip().partition(": ")[0].split(", "))
        if name not in steps:
            if "becomes the resource" not in notes:
                yield f"{name}: the service"
            continue
        app = translation.apps[steps[name].main_service]
        process, later = app.processes[steps[name].process_type], list(steps)[list(steps).index(name) :]
        lost = [*_lost_keys(service, app, process), *_lost_variables(service, app, process)]
        lost += _lost_mounts(service, process, notes)
        lost += () if steps[name].runs_once else _lost_ports(template, name, service, app, process)
        lost += [("dependency", other) for other in service.get("depends_on") or () if other in later]
        yield from (f"{name}: {kind} {part}" for kind, part in lost if not _names(notes, part))


def _names(text: str, part: str) -> bool:
    return bool(re.search(rf"(?<![^\W_]){re.escape(part)}(?!\w)", text))


def _lost_keys(service: dict[str, Any], app: AppConfig, process: ProcessConfig) -> Iterator[tuple[str, str]]:
    limits, has_port = process.limits, any(port.target and port.protocol == "tcp" for port in process.ports)
    alias = service.get("container_name", "").lower()
    is_checked = any(port.check.command for port in process.ports)
    is_unchecked = not process.count or re.search("disable|NONE", str(service.get("healthcheck")))
    planned = {
        "healthcheck": is_checked or is_unchecked,
        "container_name": not has_port or "$" in alias or any(link.hostname == alias for link in app.links),
        "volumes_from": process.volumes,
        "user": process.user != "0",
        "working_dir": process.working_dir,
        "hostname": process.hostname,
        "stop_grace_period": process.stop_grace_s,
        "stop_signal": process.stop_signal,
        "shm_size": limits.shm_bytes,
        "cpus": limits.cpu_quota_millicores,
        "mem_limit": limits.memory_bytes,
        "configs": process.files,
        "secrets": process.files,
    }
    for key in service.keys() - UNCOMPARED_KEYS - COMPARED_KEYS:
        if service[key] and not planned.get(key) and not key.startswith("x-"):
            yield "key", key
    image = process.image.source if process.image else app.source and app.source.image
    if "$" not in service["image"] and image != service["image"]:
        yield "image", service["image"]
    for key, args in (("command", process.command), ("entrypoint", process.entrypoint)):
        value = service.get(key) or ()
        if "$" in str(value):
            is_same = bool(args)
        else:
            is_same = list(args or ()) == (shlex.split(value) if isinstance(value, str) else list(map(str, value)))
        if not is_same:
            yield "key", key


def _variables(service: dict[str, Any]) -> dict[str, Any]:
    entries = service.get("environment") or {}
    pairs = entries.items() if isinstance(entries, dict) else enumerate(entries)
    return dict(value.partition("=")[::2] if isinstance(key, int) else (key, value) for key, value in pairs)


def _lost_variables(service: dict[str, Any], app: AppConfig, process: ProcessConfig) -> Iterator[tuple[str, str]]:
    env = {**app.env, **process.env}
    for key, value in _variables(service).items():
        is_literal = isinstance(value, str) and "$" not in value and not key.startswith("SERVICE_")
        if value not in ("", None) and (key not in env or (is_literal and env[key] != value)):
            yield "variable", key
    yield from (("placeholder in", key) for key in env if re.search(r"\$\{\w|template\.invalid", env[key] or ""))


def _lost_mounts(service: dict[str, Any], process: ProcessConfig, notes: str) -> Iterator[tuple[str, str]]:
    paths = [volume.path for volume in process.volumes] + [file.path for file in process.files]
    for mount in service.get("volumes") or ():
        text = mount["target"] if isinstance(mount, dict) else re.sub(r"\$\{.*?\}", "$", mount).split(":")[:2][-1]
        target = posixpath.normpath(text.removesuffix(":ro"))
        if "$" not in target and not any(f"{path}/".startswith(f"{target}/") for path in paths):
            source = mount.get("source", mount["type"]) if isinstance(mount, dict) else mount.partition(":")[0]
            if not _names(notes, f"volumes: {source}"):  # A refusal names the source.
                yield "mount", "tmpfs" if source == "tmpfs" else target


def _lost_ports(
    template: AppTemplate, name: str, service: dict[str, Any], app: AppConfig, process: ProcessConfig
) -> Iterator[tuple[str, str]]:
    routes = [(str(port.target), item) for port in process.ports for item in app.routes if item.service == port.service]
    published = [str(item["target"] if isinstance(item, dict) else item) for item in service.get("ports") or ()]
    with_url = re.findall(r"(?m)^SERVICE_(?:URL|FQDN)_.+_(\d+)$", "\n".join(_variables(service)))
    for block in re.split(r"(?m)^\s*\[", re.sub(r"(?m)^\s*#.*", "", template.config)):
        if re.search(rf'serviceName *= *"{re.escape(name)}"', block):
            with_url += re.findall(r'\bport *= *"?(\d+)', block.replace("_", ""))
    for kind, wanted, planned in (
        ("exposed port", service.get("expose") or (), {str(port.target) for port in process.ports}),
        ("published port", published, {port for port, _ in routes}),
        ("URL of port", with_url, {port for port, route in routes if route.kind == "http"}),
    ):
        numbers = (str(text).rpartition(":")[2].partition("/")[0] for text in wanted)
        yield from ((kind, number) for number in numbers if number.isdecimal() and number not in planned)
