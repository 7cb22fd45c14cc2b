"""A batch job gets the memory that its node can spare, or waits."""

from __future__ import annotations

import pytest

from hostd.jobs.batch import RunningBatchJob, plan_grant
from hostd.runtime.cgroup.tree import MemoryCapacity
from hostd.types.jobs import MemoryGrant
from hostd.types.limits import MIB


def with_spare(spare_mib: int) -> MemoryCapacity:
    return MemoryCapacity(1024 * MIB, (spare_mib + 128) * MIB)


def running(limit_mib: int, anon_mib: int, age_s: float) -> RunningBatchJob:
    return RunningBatchJob(limit_bytes=limit_mib * MIB, anon_bytes=anon_mib * MIB, age_s=age_s)


@pytest.mark.parametrize(
    ("spare_mib", "swap_mib", "others", "expected_mib"),
    [
        pytest.param(20_000, 2048, [running(4096, 0, 0)], (2048, 0), id="large-node"),
        pytest.param(250, 0, [], (250, 0), id="small-node"),
        pytest.param(250, 1000, [], (250, 1000), id="little-swap"),
        pytest.param(0, 0, [], (128, 0), id="single-job-borrows-the-reserve"),
        pytest.param(0, 0, [running(128, 128, 60)], None, id="second-job-does-not"),
        pytest.param(-50, 0, [], None, id="full-node"),
        pytest.param(-50, 4096, [], (80, 1968), id="swap-lowers-the-minimum"),
        pytest.param(2800, 0, [running(2048, 10, 1)], None, id="new-build-claims-its-limit"),
        pytest.param(2800, 0, [running(2048, 100, 60)], (2048, 0), id="long-backup-claims-little"),
        pytest.param(700, 0, [running(1200, 500, 60)], None, id="large-build-will-free-much"),
    ],
)
def test_grant(
    spare_mib: int, swap_mib: int, others: list[RunningBatchJob], expected_mib: tuple[int, int] | None
) -> None:
    expected = expected_mib and MemoryGrant(memory_bytes=expected_mib[0] * MIB, swap_bytes=expected_mib[1] * MIB)
    assert plan_grant(2048 * MIB, with_spare(spare_mib), swap_mib * MIB, others, is_overdue=False) == expected


def test_overdue_job_ignores_claims() -> None:
    others = [running(600, 500, 600)]
    assert plan_grant(2048 * MIB, with_spare(400), 0, others, is_overdue=False) is None
    assert plan_grant(2048 * MIB, with_spare(400), 0, others, is_overdue=True) == MemoryGrant(memory_bytes=400 * MIB)
