"""The scheduler's work grows with what there is, or not at all; `bench.scheduler` draws the full size."""

from __future__ import annotations

from bench.scheduler import measure

TIMES = 8


def test_an_event_costs_the_same_in_a_larger_cluster_and_the_rest_grows_in_proportion() -> None:
    rounds = [(measure(0.01), measure(0.01 * TIMES)) for _ in range(5)]
    # a processor may change its speed in between, which a square of the work would not survive five times
    growth = {name: min(large[name] / small[name] for small, large in rounds) for name in rounds[0][0]}
    assert growth["event"] < TIMES / 2, growth
    assert growth["compare"] < TIMES * 3, growth  # a square would be TIMES * 8
    assert growth["lose"] < TIMES * 4, growth
