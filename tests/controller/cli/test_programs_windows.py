"""Windows looks for programs in the working directory first, where a cloned repository can have put one."""

from __future__ import annotations

import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from rootfs.build.client import build_wheel
from tests.support import machine
from tests.support.wine import start_windows
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.needs_root,
    pytest.mark.needs(machine.X86_64),
    pytest.mark.timeout(1800),
]

SCRIPT = r"""
import os, pathlib, shutil, subprocess
from controller.cli import config, git, ssh
from controller.cli.tunnel.child import run_child

os.environ["PATH"] += r";C:\work\installed"
for directory in ("installed", "clone"):
    os.mkdir(directory)
    for name in ("git.bat", "npm.cmd"):
        pathlib.Path(directory, name).write_text(f"@echo {directory}")
os.chdir("clone")
cluster = config.parse_cluster("default", "example.test", "", "", "", "")
match_command = ssh._section(cluster, pathlib.Path("hosts")).split('"')[1].replace("%p", "22")
subprocess.run("git", shell=True)
subprocess.run(match_command, shell=True)
run_child(["npm"], {})
shutil.copy(r"C:\windows\system32\hostname.exe", "git.exe")
print(git._git().stdout)
"""


def test_program_in_a_cloned_repository_is_not_run(tmp_path: Path) -> None:
    pip = (sys.executable, "-m", "pip", "install", "--platform=win_amd64", "--python-version=3.11", "--no-deps")
    pins = [f"{name}=={version(name)}" for name in ("click", "msgspec")]
    subprocess.run([*pip, "--no-compile", f"--target={tmp_path}/lib", *pins, build_wheel(ROOT, tmp_path)], check=True)
    with start_windows("3.11") as windows:
        shutil.copytree(tmp_path / "lib", windows.work_dir, dirs_exist_ok=True)
        (windows.work_dir / "check.py").write_text(SCRIPT)
        default, *ours = windows.run("python", "check.py").stdout.split()
    assert (default, ours) == (b"clone", [b"installed"] * 3)
