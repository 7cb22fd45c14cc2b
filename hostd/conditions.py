"""The conditions of this node: what is wrong with it right now, as `GET /conditions` serves it.

Conditions are kept in memory only, because a node with a full disk or without the store must still report them.
"""

from __future__ import annotations

import logging

import msgspec

from hostd.types import Condition

log = logging.getLogger(__name__)


class Conditions:
    """At most one condition of each kind. The part of hostd that sets a kind also clears it."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._by_kind: dict[str, Condition] = {}

    def set(self, kind: str, condition: Condition | None) -> None:
        """Set or replace the condition of `kind`, or clear it with `None`. Only transitions are logged."""
        if condition is None:
            if self._by_kind.pop(kind, None):
                log.info("condition %s cleared", kind)
            return
        if kind not in self._by_kind:
            log.warning("condition %s: %s", kind, condition.message)
        self._by_kind[kind] = msgspec.structs.replace(condition, kind=kind, node=self._node)

    def current(self) -> tuple[Condition, ...]:
        """Return the conditions, sorted by kind."""
        return tuple(self._by_kind[kind] for kind in sorted(self._by_kind))
