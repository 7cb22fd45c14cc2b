"""The lab or sandbox of a test process that has died is removed, and no other."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.temporary import remove_abandoned_labs
from vagrant.lab.sandbox import ROOT, sh

pytestmark = pytest.mark.needs_root
OPEN_LAB_SCRIPT = """
import pathlib, subprocess
from tests.lab.temporary import temporary_lab_dir
from vagrant.lab.cluster import Lab
with temporary_lab_dir() as directory:
    lab = Lab(pathlib.Path(directory, "lab"))
    lab.open_private()
    subprocess.run(["ip", "netns", "exec", lab.gateway_netns, "sh", "-c", "(sleep 30; echo survived) &"], check=True)
    print(directory, lab.switch, flush=True)
    input()
"""
OPEN_SANDBOX_SCRIPT = """
from vagrant.lab.sandbox import open_sandbox
with open_sandbox() as sandbox:
    print(sandbox.directory, sandbox.name, flush=True)
    input()
"""


@pytest.mark.parametrize("script", [OPEN_LAB_SCRIPT, OPEN_SANDBOX_SCRIPT], ids=["lab", "sandbox"])
def test_lab_is_removed_once_its_process_has_died(script: str) -> None:
    command = [sys.executable, "-c", script]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as owner:
        assert owner.stdout
        directory, netns = owner.stdout.readline().split()
        remove_abandoned_labs()
        assert netns in sh("ip", "netns").split()
        owner.kill()
        owner.wait()
        remove_abandoned_labs()
        assert owner.stdout.read() == ""
    assert netns not in sh("ip", "netns").split()
    assert not Path(directory).exists()
