"""The installed commands after the host's Python has changed, with a miniature release."""

from __future__ import annotations

import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

from vagrant.lab.sandbox import ROOT

pytestmark = pytest.mark.needs_root
PACKAGES = ("hostd", "netns", "discovery", "controller", "router", "buildpack", "rootfs")
FILES = {
    **{f"{package}/__init__.py": "" for package in PACKAGES},
    **dict.fromkeys(("hostd/daemon.py", "discovery/daemon.py", "controller/cli/main.py", "examples/app"), ""),
    **dict.fromkeys(
        ("packaging/install.sh", "packaging/hostd.service", "packaging/build.lock", "packaging/legacy.lock"), ""
    ),
    **dict.fromkeys(("requirements.lock", "pyproject.toml", "README.md", "LICENSE", "prebuilt/libexec/init"), ""),
    "docs/README.md": "",
    **{f"prebuilt/wheels/3.{minor}.txt": "library.whl\n" for minor in range(11, 20)},
    "hostd/cli/main.py": "import sys, library\ndef main(): print(*sys.argv[1:], sys.stdin.read())",
}


def run(prefix: Path, *command: str | Path) -> subprocess.CompletedProcess[str]:
    directories = {f"HOSTD_{name}_DIR": f"{prefix}-{name}" for name in ("RUN", "STATE")}
    environment = {"PATH": os.environ["PATH"], **directories}
    return subprocess.run(command, env=environment, input="input", capture_output=True, text=True, timeout=120)


@pytest.fixture
def version_dir(tmp_path: Path) -> Path:
    """An installed version whose packages and libraries are those of a Python that is gone."""
    source_dir, prefix = tmp_path / "source", tmp_path / "opt"
    for name, text in FILES.items():
        (source_dir / name).parent.mkdir(parents=True, exist_ok=True)
        (source_dir / name).write_text(text)
    with zipfile.ZipFile(source_dir / "prebuilt/wheels/library.whl", "w") as wheel:
        wheel.writestr("library.py", "")
    script = shutil.copy(ROOT / "packaging/provision.sh", source_dir / "packaging")
    install = f'HOSTD_PREFIX={prefix}; source {script} version-id; ensure_venv "$libraries_dir"; install_version'
    assert (result := run(prefix, "bash", "-c", install)).returncode == 0, result.stderr
    (version_dir,), (libraries_dir,) = prefix.glob("programs/*"), prefix.glob("libraries/*")
    assert run(prefix, version_dir / "bin/hostd").stderr == ""
    next(version_dir.glob("lib/python3.*")).rename(version_dir / "lib/python3.0")
    (version_dir / "libraries").unlink()
    (version_dir / "libraries").symlink_to(libraries_dir.rename(prefix / "libraries/old"))
    return version_dir


def test_command_repairs_the_installation_once_and_then_runs(version_dir: Path) -> None:
    for is_first in (True, False):
        result = run(version_dir.parents[1], version_dir / "bin/hostd", "up", "--help")
        assert (result.returncode, result.stdout) == (0, "up --help input\n"), result.stderr
        assert ("Adapting hostd" in result.stderr) == is_first
    assert (version_dir / "libexec/init").resolve().parents[1] == Path((version_dir / ".program").read_text())
    assert (version_dir / "libexec/init").exists()


def test_failed_repair_names_the_next_step_and_can_be_repeated(version_dir: Path) -> None:
    wheels_dir = version_dir / "source/prebuilt/wheels"
    wheels_dir.rename(wheels_dir.with_name("hidden"))
    result = run(version_dir.parents[1], version_dir / "bin/hostd")
    assert result.returncode == 1
    assert "has no libraries for Python" in result.stderr
    assert result.stderr.endswith("sudo hostd doctor\n")
    wheels_dir.with_name("hidden").rename(wheels_dir)
    assert run(version_dir.parents[1], version_dir / "bin/hostd").returncode == 0


def test_user_without_root_is_told_the_command(version_dir: Path) -> None:
    as_nobody = ("setpriv", "--reuid=65534", "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
    result = run(version_dir.parents[1], *as_nobody, version_dir / "bin/flynn")
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert line.endswith("sudo hostd doctor")
