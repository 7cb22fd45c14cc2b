"""Find the largest packet that reaches another node, on a path that may drop larger ones without an ICMP error.

This is packetization layer path MTU discovery (RFC 8899) over a fixed list of sizes. All sizes are those of the whole
IP packet, in bytes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping

from hostd.types.conditions import Condition

PROBE_SIZES_BYTES = (
    576,
    800,
    1000,
    1100,
    1200,
    1240,
    1280,
    1320,
    1340,
    1360,
    1380,
    1400,
    1420,
    1450,
    1480,
    1500,
    4000,
    9000,
)
LOST_ROUNDS_MAX = 3
"""A size counts as too large once it is lost in this many consecutive rounds (MAX_PROBES in RFC 8899)."""


class MtuSearch:
    """The path MTU search for one peer."""

    def __init__(self) -> None:
        self._largest_sizes_bytes: deque[int] = deque(maxlen=LOST_ROUNDS_MAX)

    def sizes_bytes(self, ceiling_bytes: int) -> list[int]:
        """Return the sizes to probe next: the current one and the next larger, or all of them after a loss."""
        sizes_bytes = [*(size_bytes for size_bytes in PROBE_SIZES_BYTES if size_bytes < ceiling_bytes), ceiling_bytes]
        if (
            self._largest_sizes_bytes
            and self._largest_sizes_bytes[-1]
            and self._largest_sizes_bytes[-1] == max(self._largest_sizes_bytes)
        ):
            return [
                size_bytes
                for size_bytes in sizes_bytes
                if size_bytes >= min(self._largest_sizes_bytes[-1], ceiling_bytes)
            ][:2]
        return sizes_bytes if self._largest_sizes_bytes else [ceiling_bytes]

    def record(self, delivered_sizes_bytes: Collection[int]) -> None:
        """Record the sizes that arrived in a round. Do not call this if the round's small probe was also lost."""
        self._largest_sizes_bytes.append(max(delivered_sizes_bytes, default=0))

    def mtu_bytes(self, ceiling_bytes: int) -> int:
        """Return the largest size that arrived recently, at most `ceiling_bytes`, or 0 if it is not known yet."""
        largest_bytes = min(max(self._largest_sizes_bytes, default=0), ceiling_bytes)
        return (
            largest_bytes if largest_bytes == ceiling_bytes or len(self._largest_sizes_bytes) == LOST_ROUNDS_MAX else 0
        )


def condition(node: str, mtus_bytes: Mapping[str, int], *, is_on_mesh: bool) -> Condition | None:
    """Return a condition for the peers whose path MTU is too small for `node`, or `None` if there are none."""
    if not mtus_bytes:
        return None
    mtu_bytes, peers = min(mtus_bytes.values()), ", ".join(sorted(mtus_bytes))
    message = (
        f"Large packets from node {node} to {peers} are dropped, so large transfers hang. The path MTU is {mtu_bytes}."
    )
    if is_on_mesh:
        hint = f"Set `mesh_mtu_bytes = {mtu_bytes}` in /etc/hostd/hostd.toml on {node}, and restart hostd."
    else:
        hint = (
            f"Set the MTU of the network interface on {node} to {mtu_bytes}, or repair the network between the nodes."
        )
    return Condition("mtu", message, hint)
