"""A pasted compose file has no access to the computer that reads it."""

from __future__ import annotations

from pathlib import Path

import pytest

from controller.server.changes.compose.types import Remarks
from controller.server.changes.compose.untrusted import read_untrusted_project
from discovery.wire.errors import Invalid
from tests.support.debian import debian13_program


@pytest.fixture(autouse=True)
def _project_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "docker-compose").symlink_to(debian13_program("docker-compose"))
    (tmp_path / "project").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.chdir(tmp_path / "project")


def test_no_key_reads_a_file(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("KEY=leaked")
    (tmp_path / "other.yaml").write_text("services: {other: {image: leaked}}")
    text = r"""
    include: [../other.yaml]
    x-base: &base {env_file: ../key}
    services:
      merged: {<<: *base, image: a}
      escaped: {"env\x5ffile": [.env, ../key], image: a}
      extended: {extends: {file: ../other.yaml, service: other}}
      labeled: {label_file: ../key, image: a}
      built: {build: {context: .., dockerfile: key}}
      mounted: {image: a, volumes: ["../key:/key:ro", "./.env:/env:ro"], secrets: [s], configs: [c]}
    secrets: {s: {file: ../key}}
    configs: {c: {file: ../other.yaml}}
    """
    remarks = Remarks()
    project = read_untrusted_project(text, "shop", {}, remarks)
    assert "leaked" not in repr(project)
    assert {path.kind for path in project.paths.values()} == {"missing"}
    assert set().union(*remarks.refusals.values()) == {"shop", *project.services} - {"mounted"}


def test_values_keep_their_meaning() -> None:
    variables = {"A": "a\\", "B": "$HOME ${A} \\$ \\n \"'\n#é"}
    text = "services:\n web:\n  image: a\n  restart: no\n  env_file: .env\n  ports:\n  - 22:22\n  environment: {C: 🙂}"
    service = read_untrusted_project(text, "shop", variables, Remarks()).services["web"]
    assert (service.restart, service.ports[0].target, service.env) == ("no", 22, variables | {"C": "🙂"})


@pytest.mark.parametrize(
    "text", ["", "[", "x-a: {'<<': {}}", "a: &a [*a]", "a: !!binary YQ==", "a: !reset b", "a: 1\n---\ninclude: [b]"]
)
def test_malformed_file_is_refused(text: str) -> None:
    with pytest.raises(Invalid, match="compose file"):
        read_untrusted_project(text and f"services: {{web: {{image: a}}}}\n{text}", "shop", {}, Remarks())


@pytest.mark.parametrize("name", ["COMPOSE_FILE", "DOCKER_HOST", "OTEL_EXPORTER_OTLP_ENDPOINT"])
def test_variables_cannot_configure_compose(name: str) -> None:
    with pytest.raises(Invalid, match="configure Compose itself"):
        read_untrusted_project("services: {web: {image: a}}", "shop", {name: "x"}, Remarks())
