"""A build's tools are sized for the memory that it was granted."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from buildpack.builder.memory import BuildMemory
from hostd.types.limits import MIB


@pytest.mark.parametrize(("memory_bytes", "expected"), [(200 * MIB, 1), (2**50, None), (0, None)])
def test_programs_of_a_build_see_one_cpu_for_each_worker(memory_bytes: int, expected: int | None) -> None:
    script = f"import os, buildpack.builder.memory as m; m.BuildMemory({memory_bytes}).limit_cpus(); os.system('nproc')"
    cpu_count = int(subprocess.check_output([sys.executable, "-c", script]))
    assert cpu_count == (expected or len(os.sched_getaffinity(0)))


def test_swap_is_offered_only_to_a_build_that_had_none() -> None:
    assert "It had 250 MiB." in BuildMemory(250 * MIB).describe_exhaustion()
    assert "hostd swap enable" in BuildMemory(250 * MIB).describe_exhaustion()
    with_swap = BuildMemory(250 * MIB, 1798 * MIB).describe_exhaustion()
    assert "250 MiB and 1798 MiB of swap" in with_swap
    assert "hostd swap enable" not in with_swap
    assert with_swap.endswith("flynn limit set build memory=3G")
