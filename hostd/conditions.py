"""The conditions of this node: its current problems, such as a full disk or a skewed clock.

Conditions are kept in memory only, because a node with a full disk or without the store must still report them.
"""

from __future__ import annotations

import itertools
import logging
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import msgspec

from discovery.types import Instance
from hostd.types.conditions import Condition

log = logging.getLogger(__name__)

CLOCK_SKEW_MAX_S = 5.0


class Conditions:
    """One condition for each failing task and each limit, and at most one of any other kind.

    The component that sets a kind also clears it.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._by_kind: dict[str, Condition] = {}
        self._by_group: dict[str, list[Condition]] = {}
        self._on_change: Callable[[], None] = lambda: None

    def set(self, kind: str, condition: Condition | None) -> None:
        """Set or replace the condition of `kind`, or clear it with `None`. Only transitions are logged."""
        if condition is not None:
            if kind not in self._by_kind:
                log.warning("condition %s: %s", kind, condition.message)
            self._by_kind[kind] = msgspec.structs.replace(condition, kind=kind, node=self._node)
        elif self._by_kind.pop(kind, None):
            log.info("condition %s cleared", kind)
        self._on_change()

    def set_group(self, group: str, conditions: Sequence[Condition]) -> None:
        """Replace a group of conditions that share a kind, such as the failing tasks of one daemon."""
        self._by_group[group] = [msgspec.structs.replace(item, node=self._node) for item in conditions]

    def get(self, kind: str) -> Condition | None:
        """Return the condition of `kind`, if it is set."""
        return self._by_kind.get(kind)

    def has(self, kind: str) -> bool:
        """Return whether the condition of `kind` is set."""
        return kind in self._by_kind

    def current(self) -> tuple[Condition, ...]:
        """Return the conditions, sorted by kind."""
        conditions = itertools.chain(self._by_kind.values(), *self._by_group.values())
        return tuple(sorted(conditions, key=lambda condition: (condition.kind, condition.subject)))

    def publish(self, instance: Instance, register: Callable[[Instance], None]) -> None:
        """Keep the serious conditions in the metadata of this host's service instance from now on.

        Controllers and routers already watch that instance. A change to the message alone does not cause a write.
        """
        published_kinds: list[tuple[str, bool]] = []

        def on_change() -> None:
            nonlocal published_kinds
            serious_conditions = [item for item in self.current() if item.blocks_placement or item.kind == "clock"]
            if (kinds := [(item.kind, item.blocks_placement) for item in serious_conditions]) != published_kinds:
                meta = instance.meta | {"conditions": msgspec.json.encode(serious_conditions).decode()}
                register(msgspec.structs.replace(instance, meta=meta))
                published_kinds = kinds

        self._on_change = on_change
        on_change()


def clock_condition(
    node: str, offsets_s: Mapping[str, float], skew_max_s: float = CLOCK_SKEW_MAX_S
) -> Condition | None:
    """Return a condition if the clock of `node` does not agree with a majority of the measured clocks.

    `offsets_s` has the offset of each node's clock from any common reference. If no majority agrees, as with two
    nodes, the wrong clock cannot be identified. Every node then has the condition, and none blocks placement.
    """

    def agreeing_with(name: str) -> list[str]:
        return [other for other, offset_s in offsets_s.items() if abs(offset_s - offsets_s[name]) <= skew_max_s]

    if node not in offsets_s or 2 * len(agreeing_with(node)) > len(offsets_s):
        return None
    largest_group = max(map(agreeing_with, offsets_s), key=len)
    has_majority = 2 * len(largest_group) > len(offsets_s)
    reference_nodes = sorted(set(largest_group if has_majority else offsets_s) - set(agreeing_with(node)))
    skew_s = offsets_s[node] - statistics.median_low(offsets_s[name] for name in reference_nodes)
    amount = f"{abs(skew_s) / 86400:.1f} days" if abs(skew_s) >= 86400 else f"{abs(skew_s):.0f} s"
    message = (
        f"The clock of node {node} is {amount} {'ahead of' if skew_s > 0 else 'behind'} {', '.join(reference_nodes)}."
    )
    if has_majority:
        hint = f"Correct the clock on {node} and enable time synchronization: `timedatectl set-ntp true`."
    else:
        hint = "No majority of clocks agrees. Check `timedatectl` on each of these nodes."
    return Condition("clock", message, hint, blocks_placement=has_majority)


def version_condition(node: str, versions: Mapping[str, str]) -> Condition | None:
    """Return a condition unless `node` runs the same version as a majority of the nodes in `versions`."""
    if 2 * Counter(versions.values())[versions[node]] > len(versions):
        return None
    mismatches = ", ".join(
        f"{name} runs {version}" for name, version in sorted(versions.items()) if version != versions[node]
    )
    hint = "Run `hostd update` on a node that has the version you want."
    return Condition("version", f"Node {node} runs hostd {versions[node]}, but {mismatches}.", hint)
