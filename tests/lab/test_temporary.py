"""The lab of a test process that has died is removed, and no other."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.temporary import remove_abandoned_labs
from vagrant.lab.cluster import Lab
from vagrant.lab.sandbox import ROOT, sh

pytestmark = pytest.mark.needs_root
OPEN_LAB_SCRIPT = """
import pathlib
from tests.lab.temporary import temporary_lab_dir
from vagrant.lab.cluster import Lab
with temporary_lab_dir() as directory:
    Lab(pathlib.Path(directory, "lab")).open_private()
    print(directory, flush=True)
    input()
"""


def test_lab_is_removed_once_its_process_has_died() -> None:
    command = [sys.executable, "-c", OPEN_LAB_SCRIPT]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as owner:
        assert owner.stdout
        directory = Path(owner.stdout.readline().strip())
        switch = Lab(directory / "lab").switch
        remove_abandoned_labs()
        assert switch in sh("ip", "netns")
        owner.kill()
    remove_abandoned_labs()
    assert switch not in sh("ip", "netns")
    assert not directory.exists()
