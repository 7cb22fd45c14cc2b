"""The shared formats of lists and durations."""

from __future__ import annotations

from discovery.text import in_largest_unit, join_first


def test_only_the_items_that_are_left_out_are_counted() -> None:
    assert [join_first(items, 2) for items in ("", "ab", "abc")] == ["", "a, b", "a, b and 1 more"]


def test_duration_is_rounded_down_to_its_largest_unit() -> None:
    assert [in_largest_unit(duration_s) for duration_s in (-1, 59.9, 3600)] == [(0, "s"), (59, "s"), (1, "h")]
    assert in_largest_unit(7199, count_min=2) == (119, "m")
