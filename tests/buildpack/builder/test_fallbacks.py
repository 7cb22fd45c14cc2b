"""Sources that need a fallback or a remedy at their first push."""

from __future__ import annotations

from pathlib import Path

import pytest

from buildpack.builder import output
from buildpack.builder.compile import complete_advice
from buildpack.builder.errors import BuildError, BuildRemedy
from buildpack.builder.packs import dockerfile, pythonweb
from buildpack.builder.packs.docker import build_context


def test_dockerfile_may_have_a_lower_case_name(tmp_path: Path) -> None:
    (tmp_path / "dockerfile").write_text("FROM a")
    assert dockerfile.detect(tmp_path)
    error = BuildError("failed", "> a tool has printed: flynn env set A=1")
    complete_advice(error, tmp_path, {}, [])
    assert error.hint.endswith("BUILDPACK_URL=dockerfile")
    assert build_context.locate(tmp_path, "", {"DOCKERFILE_PATH": "Dockerfile"}).file.name == "dockerfile"


def test_script_that_starts_a_server_is_preferred(tmp_path: Path) -> None:
    (tmp_path / "app.py").touch()
    (tmp_path / "main.py").write_text("app,rt = fast_app()\nserve()")
    assert pythonweb.likely_commands(tmp_path) == ["python main.py"]
    assert pythonweb.commands_by_server(tmp_path)["uvicorn"].startswith("uvicorn main:app ")


def test_error_with_a_remedy_gets_no_alternatives(tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").touch()
    error = BuildError("failed", "See above.", BuildRemedy("To skip it", "flynn env set A=1"))
    complete_advice(error, tmp_path, {}, ["Try Go."])
    assert error.hint == "See above.\nTo skip it: flynn env set A=1"


def test_stale_lock_file_can_be_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "failure_lines", ["The lockfile at `uv.lock` needs to be updated"])
    error = BuildError("failed")
    complete_advice(error, tmp_path, {"SLUGIGNORE": "a"}, [])
    assert error.hint.endswith("SLUGIGNORE='a /uv.lock'")
