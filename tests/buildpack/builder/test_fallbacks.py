"""Sources that need a fallback or a remedy at their first push."""

from __future__ import annotations

from pathlib import Path

from buildpack.builder import diagnosis
from buildpack.builder.compile import buildpack_failure_hint
from buildpack.builder.packs import dockerfile, pythonweb


def test_dockerfile_may_have_a_lower_case_name(tmp_path: Path) -> None:
    (tmp_path / "dockerfile").touch()
    assert dockerfile.detect(tmp_path)
    assert buildpack_failure_hint("", tmp_path, {}).endswith("BUILDPACK_URL=dockerfile")
    assert dockerfile.locate(tmp_path, {"DOCKERFILE_PATH": "Dockerfile"})[0].name == "dockerfile"


def test_script_that_starts_a_server_is_preferred(tmp_path: Path) -> None:
    (tmp_path / "app.py").touch()
    (tmp_path / "main.py").write_text("app,rt = fast_app()\nserve()")
    assert pythonweb.likely_commands(tmp_path) == ["python main.py"]
    assert pythonweb.commands_by_server(tmp_path)["uvicorn"].startswith("uvicorn main:app ")


def test_stale_lock_file_can_be_ignored() -> None:
    hint = diagnosis.stale_lock_hint(["The lockfile at `uv.lock` needs to be updated"], {"SLUGIGNORE": "a"})
    assert hint.endswith("SLUGIGNORE='a /uv.lock'")
