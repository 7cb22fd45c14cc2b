"""Run the parts of `make test-vm` in CI and in the release gate, so that both see Debian's kernel and cgroup v2."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support import machine
from tests.vm.__main__ import TEST_PARTS
from vagrant.lab.sandbox import ROOT

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.DEBIAN), pytest.mark.slow]

CAMPAIGN_MARKS = (pytest.mark.campaign, pytest.mark.timeout(4 * 3600))
MARKS_BY_PART = {
    "boot": (pytest.mark.cluster, pytest.mark.timeout(1800)),
    "isolation": (pytest.mark.timeout(5400),),
    "systemd": (pytest.mark.timeout(3600),),
    "install": (pytest.mark.timeout(3600),),
    "small-server": CAMPAIGN_MARKS,
    "kernel": CAMPAIGN_MARKS,
    "jobs": CAMPAIGN_MARKS,
}


@pytest.mark.parametrize("part", [pytest.param(part, marks=MARKS_BY_PART[part]) for part in TEST_PARTS])
def test_part_passes_in_the_vm(part: str) -> None:
    subprocess.run([sys.executable, "-m", "tests.vm", "--part", part], cwd=ROOT, check=True)
