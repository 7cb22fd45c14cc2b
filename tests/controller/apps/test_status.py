from __future__ import annotations

import pytest

from controller.apps.status import process_state


@pytest.mark.parametrize(
    ("up_counts", "is_asleep", "state"),
    [
        ({"web": 2, "worker": 1}, False, "up"),
        ({"web": 3}, False, "degraded"),
        ({"": 1}, False, "down"),
        ({"worker": 1}, True, "asleep"),
        ({}, True, "degraded"),
    ],
)
def test_every_process_type_must_have_its_healthy_jobs(up_counts: dict[str, int], is_asleep: bool, state: str) -> None:
    assert process_state({"web": 2, "worker": 1}, up_counts, is_asleep=is_asleep) == state
