"""Run `make test-vm` as a part of `make test-all`, so that every release is tested on cgroup v2 and Debian's kernel."""

from __future__ import annotations

import subprocess

import pytest

from tests.tiers import VM_TIMEOUT_S
from tests.vm.__main__ import TEST_PARTS
from vagrant.lab.sandbox import ROOT

pytestmark = [pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(VM_TIMEOUT_S)]


@pytest.mark.parametrize("part", TEST_PARTS)
def test_part_passes_in_the_vm(part: str) -> None:
    subprocess.run(["make", "test-vm", f"PART={part}"], cwd=ROOT, check=True)
