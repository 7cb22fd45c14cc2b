"""Mounts of code, of data and of Docker's host, through Debian 13's real Compose."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.compose.translate import translate_project
from controller.compose.types import ProjectState, ProjectTranslation
from tests.controller.compose.support import deployed, read, refusals, translate
from tests.controller.compose.support import project_directory as project_directory
from tests.support.compose import format_remarks


def write(files: dict[str, str]) -> None:
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(content)


def mounted(translation: ProjectTranslation) -> tuple[list[str], list[str]]:
    process = translation.apps["a"].processes["a"]
    return [volume.path for volume in process.volumes], [file.path for file in process.files]


def test_built_code_is_not_mounted_but_data_and_configuration_are() -> None:
    write({"Dockerfile": "FROM x\nCOPY --chown=1 \\\n . /app", "src/a.py": "a", "conf/a.yml": "a"})
    write({"uploads/a.html": "a", "photos/a.png": "\0"})
    parts = [f"./{name}:/app/{name}" for name in ("src", "conf", "uploads", "photos", "new")]
    result = translate(read(a={"build": ".", "volumes": [".:/app", "/app/node_modules", "/app/state", *parts]}))
    volumes = [f"/app/{name}" for name in ("conf", "new", "photos", "state", "uploads")]
    assert mounted(result) == (volumes, ["/app/conf/a.yml"])
    assert format_remarks(result.remarks.notes).count("is dropped") == 3


def test_code_that_the_image_lacks_is_not_dropped() -> None:
    write({"Dockerfile": "FROM x\nCOPY package*.json ./\nCOPY --from=a . .", "a.js": "a"})
    assert "build it into the image" in refusals(read(a={"build": ".", "volumes": [".:/app"]}))


def test_local_files_do_not_hide_a_deployed_volume() -> None:
    service = {"volumes": ["./state:/state"]}
    empty = translate(read(a=service))
    write({"state/users.json": "[]"})
    project = read(a=service)
    assert translate(project, deployed(empty)).apps == empty.apps
    assert mounted(translate(project, deployed(translate(project)))) == (["/state"], ["/state/users.json"])


def test_another_checkout_gets_the_same_volumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    projects = []
    for name in ("laptop/code", "ci/work/code"):
        (tmp_path / name).mkdir(parents=True)
        monkeypatch.chdir(tmp_path / name)
        projects.append(read(a={"volumes": ["../files/data:/data", "/srv/no-such-directory:/media"]}))
    laptop, ci = projects
    assert translate(laptop).apps == translate(ci).apps
    legacy = translate(replace(laptop, relative_mounts=()))  # as release 0.3.0 named them
    assert legacy.apps != translate(laptop).apps
    for project in projects:
        assert translate(project, deployed(legacy)).apps == legacy.apps


def test_volumes_from_shares_named_and_anonymous_volumes() -> None:
    project = read({"volumes": {"data": {}}}, a={"volumes": ["data:/data", "/cache"]}, b={"volumes_from": ["a:ro"]})
    owner, reader = translate(project).apps["a"].processes.values()
    assert reader.volumes == tuple(replace(volume, is_read_only=True) for volume in owner.volumes) != ()
    assert "lists no volumes" in refusals(read(a={}, b={"volumes_from": ["a"]}))


def test_harmless_settings_are_noted_and_privileges_are_dropped_only_on_request() -> None:
    harmless = {
        "volumes": ["/dev/urandom:/dev/random:ro", "/etc/resolv.conf:/etc/resolv.conf"],
        "extra_hosts": ["host.docker.internal:host-gateway"],
        "sysctls": {"net.core.somaxconn": 1024},
        "cap_add": ["SYS_NICE"],
    }
    privileged = {
        "volumes": ["/var/run/docker.sock:/var/run/docker.sock", "/proc:/host"],
        "sysctls": {"net.ipv4.ip_forward": 1},
        "cap_add": ["NET_ADMIN"],
        "privileged": True,
    }
    project = read(a=privileged, b=harmless)
    assert refusals(project).count("--drop-privileges a") == 5
    assert translate_project(project, ProjectState(), unprivileged_services=["b"]).remarks.refusals
    result = translate_project(project, ProjectState(), unprivileged_services=["a"])
    notes = format_remarks(result.remarks.notes)
    assert (notes.count("dropped as requested"), notes.count("is ignored"), result.remarks.refusals) == (5, 5, {})
    assert result.apps == translate(read(a={}, b={})).apps
    assert "use 10.0.0.1" in refusals(read(a={"extra_hosts": ["db:10.0.0.1"]}))
