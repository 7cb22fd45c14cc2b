"""Shared helpers for the tests in tests/controller/compose."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from controller.compose.translate import translate_project
from controller.compose.types import ComposeProject, DeployedApp, ProjectState, ProjectTranslation
from controller.model.compose import LocalFile, LocalPath
from tests.support.compose import compose_program, format_remarks, read_project

TEXT, BINARY = LocalFile("a", b"text"), LocalFile("b", b"\0\xff", is_executable=True)
PATHS = {
    "/p/missing": LocalPath("missing"),
    "/p/empty": LocalPath("directory"),
    "/p/text": LocalPath("directory", (TEXT,)),
    "/p/mixed": LocalPath("directory", (TEXT, BINARY)),
    "/p/file": LocalPath("file", (LocalFile("", b"db:81\n # db:82", is_executable=True),)),
    "/p/blank": LocalPath("file", (LocalFile("", b""),)),
    "/p/large": LocalPath("file", problem="is too large"),
    "/p/sub/../file": LocalPath("file"),
    "https:/a.test/Dockerfile": LocalPath("missing"),
}
SECRETS = {name: {"file": f"/p/{name}"} for name in ("file", "text", "large")} | {"unset": {"environment": "A"}}
DATA = {"volumes": [{"type": "volume", "source": "data", "target": "/data"}]}


@pytest.fixture(autouse=True)
def project_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "docker-compose").symlink_to(compose_program())
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def read(top_level: dict[str, Any] | None = None, **services: dict[str, Any]) -> ComposeProject:
    document = {"services": {name: {"image": "app", **service} for name, service in services.items()}}
    Path("compose.yaml").write_text(json.dumps(document | (top_level or {})))
    return read_project(name="shop")


def translate(project: ComposeProject, state: ProjectState | None = None, *kept_images: str) -> ProjectTranslation:
    translation = translate_project(project, state or ProjectState(), kept_images)
    assert not translation.remarks.refusals
    return translation


def refusals(project: ComposeProject, state: ProjectState | None = None, *kept_images: str) -> str:
    return format_remarks(translate_project(project, state or ProjectState(), kept_images).remarks.refusals)


def deployed(translation: ProjectTranslation, *volumes: str) -> ProjectState:
    return ProjectState({key: DeployedApp(app, volumes=frozenset(volumes)) for key, app in translation.apps.items()})


def translated(
    state: ProjectState | None = None, published: Sequence[str] = (), /, **services: Any
) -> ProjectTranslation:
    services = {name: {"image": "app", "networks": {"default": None}} | item for name, item in services.items()}
    project = msgspec.convert(
        {"name": "p", "services": services, "secrets": SECRETS, "configs": SECRETS}, ComposeProject
    )
    return translate_project(
        replace(project, directory="/p", paths=PATHS), state or ProjectState(), published=published
    )


def ports(*pairs: tuple[int, int], **fields: str) -> dict[str, Any]:
    return {"ports": [{"published": str(published), "target": target, **fields} for published, target in pairs]}


def addresses(result: ProjectTranslation) -> dict[str, int]:
    """Return the container port behind each public address."""
    assert not result.remarks.refusals
    found = {}
    for app in result.apps.values():
        targets = {port.service: port.target for process in app.processes.values() for port in process.ports}
        for route in app.routes:
            url = (route.domain or f"{app.name}.c.test") + route.path
            found[url if route.kind == "http" else f"{route.kind}/{route.port}"] = targets[route.service]
    return found
