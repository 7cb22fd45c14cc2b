from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from buildpack.builder import launcher


@pytest.fixture
def app(tmp_path: Path) -> Path:
    app = tmp_path / "my app"
    (app / ".profile.d").mkdir(parents=True)
    (app / ".profile.d" / "a.sh").write_text('export FROM_PROFILE="1"\nset -- changed\ncd /\n')
    (app / ".profile").write_text('export FROM_PROFILE="$FROM_PROFILE, then .profile"\n')
    launcher.install(app, {"web": 'echo "web $PORT $FROM_PROFILE $PWD" && exit 3', "worker": "exec echo $0"})
    return app


def _run(app: Path, *arguments: str, shell: str = "/bin/sh") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [shell, str(app / ".hostd" / "start"), *arguments],
        env={"PATH": "/usr/bin:/bin", "PORT": "55001"},
        capture_output=True,
        text=True,
        check=False,
        timeout=20,
    )


@pytest.mark.parametrize("shell", ["/bin/sh", "/bin/bash"])
def test_process_type_runs_in_app_directory_with_profile(app: Path, shell: str) -> None:
    result = _run(app, "web", shell=shell)
    assert result.stdout == f"web 55001 1, then .profile {app}\n"
    assert result.returncode == 3
    assert result.stderr == ""


def test_command_arguments_are_passed_unchanged(app: Path) -> None:
    result = _run(app, "--", "printf", "%s|", "a b", "$PORT", "")
    assert result.stdout == "a b|$PORT||"


def test_dyno_variable_names_process_type(app: Path) -> None:
    launcher.install(app, {"web": "echo $DYNO"})
    assert _run(app, "web").stdout == "web.1\n"
    assert _run(app, "--", "sh", "-c", "echo $DYNO").stdout == "run.1\n"


def test_home_is_app_directory(app: Path) -> None:
    assert _run(app, "--", "sh", "-c", "echo $HOME").stdout == f"{app}\n"


@pytest.mark.parametrize("arguments", [["nosuch"], [], ["web", "more"], ["../start"]])
def test_unknown_process_type_lists_available_types(app: Path, arguments: list[str]) -> None:
    result = _run(app, *arguments)
    assert result.returncode == 127
    if arguments == ["nosuch"]:
        assert "no process type 'nosuch'; it has: web worker" in result.stderr


def test_missing_command_fails(app: Path) -> None:
    assert _run(app, "--").returncode == 64
    assert _run(app, "--", "nosuch-command").returncode == 127
