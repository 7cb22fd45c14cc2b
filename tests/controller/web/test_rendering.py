"""Values are formatted for people."""

from __future__ import annotations

from controller.web.rendering import format_duration, format_number, format_relative
from discovery import clock
from discovery.text import format_bytes


def test_value_has_the_largest_unit_and_few_digits() -> None:
    assert [format_bytes(size) for size in (1023, 1024, 1536, 10600, 2**40)] == [
        "1023 B",
        "1 KiB",
        "1.5 KiB",
        "10 KiB",
        "1 TiB",
    ]
    assert [format_number(value) for value in (0, 0.04, 0.05, 9.44, 1200.4)] == ["0", "<0.1", "0.1", "9.4", "1,200"]
    assert [format_duration(value) for value in (59, 60, 7199, 86400)] == ["59 s", "1 min", "1 h", "1 d"]


def test_time_is_relative_to_now() -> None:
    with clock.replaced(lambda: 0, lambda: 0):
        assert [format_relative(time) for time in (-60, -59, 4, 5, 60)] == [
            "1 min ago",
            "just now",
            "just now",
            "in under a minute",
            "in 1 min",
        ]
