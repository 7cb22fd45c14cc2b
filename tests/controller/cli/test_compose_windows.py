"""A Windows Python under Wine collects a project with Windows paths, and the compose job's program resolves it."""

from __future__ import annotations

import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import msgspec
import pytest

from controller.compose.reader import decode_project
from controller.compose.types import ResolveOrder
from controller.model.compose import ComposeInputs, LocalFile, ResolvedProject
from tests.support import machine
from tests.support.compose import install_compose
from tests.support.wine import start_windows

pytestmark = [
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.needs_root,
    pytest.mark.needs(machine.X86_64, machine.MICROMAMBA),
    pytest.mark.timeout(1800),
]

ROOT = Path(__file__).parents[3]
FILES = {
    "compose.yaml": r"""
        services:
          web:
            build: {context: 'C:\work\shop', dockerfile: ci\Dockerfile}
            env_file: [.\ci\a.env, 'c:\work\shop\b.env']
            environment: [word]
            volumes: ['.\bin:/bin:ro', 'C:\work\shop\bin\run:/run:ro', /var/run/docker.sock:/socket]
        """,
    "ci/Dockerfile": "",
    "ci/a.env": "\ufeffA=é\n",
    "b.env": "B=2\n",
    "bin/run": "#!/bin/sh",
}
SCRIPT = r"""
import os, sys, msgspec
from controller.client.compose.project import LocalProject
from controller.model.compose import ComposeResolution

os.environ["WORD"] = "one"
local, reply = LocalProject([r"shop\compose.yaml"]), sys.stdin.buffer.read()
resolution = reply and msgspec.convert(msgspec.json.decode(reply)["result"], ComposeResolution)
sys.stdout.buffer.write(msgspec.json.encode(local.complete(resolution) if reply else local.inputs))
"""


def test_windows_paths_reach_the_translation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_compose(tmp_path, monkeypatch)
    pip = (sys.executable, "-m", "pip", "install", "--platform=win_amd64", "--python-version=3.11", "--no-deps")
    pins = [f"{name}=={version(name)}" for name in ("msgspec", "pyyaml")]
    subprocess.run([*pip, f"--target={tmp_path}/lib", *pins], check=True)
    with start_windows("3.11") as windows:
        shutil.copytree(tmp_path / "lib", windows.work_dir, dirs_exist_ok=True)
        for package in ("controller", "discovery", "hostd", "router"):
            shutil.copytree(ROOT / package, windows.work_dir / package)
        for name, text in FILES.items():
            (windows.work_dir / "shop" / name).parent.mkdir(parents=True, exist_ok=True)
            (windows.work_dir / "shop" / name).write_text(text, newline="\r\n")
        (windows.work_dir / "collect.py").write_text(SCRIPT)
        inputs = msgspec.json.decode(windows.run("python", "collect.py").stdout, type=ComposeInputs)
        order = msgspec.json.encode(ResolveOrder(inputs))
        reply = subprocess.check_output([sys.executable, "-m", "controller.start", "compose"], input=order)
        output = windows.run("python", "collect.py", stdin=reply).stdout
    resolved, contexts = msgspec.json.decode(output, type=tuple[ResolvedProject, list[str]])
    project = decode_project(resolved)
    assert (project.name, contexts) == ("shop", ["/C/work/shop"])
    assert project.services["web"].env == {"A": "é", "B": "2", "word": "one"}
    assert project.paths["/C/work/shop/bin"].files == (LocalFile("run", b"#!/bin/sh", is_executable=True),)
    assert [item.kind for _, item in sorted(project.paths.items())] == ["directory", "file", "file", "system"]
