"""Give backends to routes that are added at run time. Before HAProxy 3.4, only a reload can create a backend."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Container, Sequence
from dataclasses import replace
from typing import get_args

from router.table import Backend
from router.types import BackendProtocol, Balance

DEFAULT_SPARE_COUNT = 128
"""The spares for routes with default options. A quarter of the number of routes is added to this."""
TCP_SPARE_COUNT = 16
"""The spares for TCP routes with the default algorithm."""
COMPRESSED_SPARE_COUNT = 16
"""The spares for routes whose only option is compression."""
OTHER_SPARE_COUNT = 4
"""The spares for each other combination of options."""
REUSE_DELAY_S = 300.0
"""How long a removed route's backend stays unused, so that no request that was routed earlier reaches another app."""

_DEFAULT_SPARE = Backend("", "", "http", False, ())


def _options(backend: Backend) -> tuple[object, ...]:
    """Return the properties that a running backend cannot change."""
    return backend.mode, backend.is_sticky, backend.balance, backend.protocol, backend.is_compressed


def spare_backends(backend_count: int) -> list[Backend]:
    """Return the spares of a process that starts with this many backends."""
    spares: list[Backend] = []
    counts = {
        _DEFAULT_SPARE: DEFAULT_SPARE_COUNT + backend_count // 4,
        replace(_DEFAULT_SPARE, is_compressed=True): COMPRESSED_SPARE_COUNT,
    }
    combinations = itertools.product((False, True), get_args(Balance), get_args(BackendProtocol), (False, True))
    for is_sticky, balance, protocol, compresses in combinations:
        spare = replace(
            _DEFAULT_SPARE, is_sticky=is_sticky, balance=balance, protocol=protocol, is_compressed=compresses
        )
        count = counts.get(spare, OTHER_SPARE_COUNT)
        spares += [replace(spare, name=f"http-spare-{len(spares) + number}") for number in range(count)]
    for balance in get_args(Balance):
        spare = replace(_DEFAULT_SPARE, mode="tcp", balance=balance)
        count = TCP_SPARE_COUNT if balance == _DEFAULT_SPARE.balance else OTHER_SPARE_COUNT
        spares += [replace(spare, name=f"tcp-spare-{len(spares) + number}") for number in range(count)]
    return spares


class BackendPool:
    """The backends of one HAProxy process, which started with `backends`. Times are on a monotonic clock."""

    def __init__(self, backends: Sequence[Backend]) -> None:
        self.names = {backend.name: backend.name for backend in backends}
        """HAProxy's name for each backend that has been assigned, by its name in the routing table."""
        self._assigned = {backend.name: _options(backend) for backend in backends}
        self._unused_since_s: dict[str, float] = {}
        self._free: dict[tuple[object, ...], deque[str]] = {}
        for spare in spare_backends(len(backends)):
            self._free.setdefault(_options(spare), deque()).append(spare.name)

    def assign(self, backends: Sequence[Backend], busy_names: Container[str], now_s: float) -> bool:
        """Assign a spare to each new backend, and return whether all of `backends` are now available.

        `busy_names` are HAProxy's names of the backends that still have draining servers.
        """
        for backend in backends:
            if backend.name not in self.names:
                options = _options(backend)
                free_names = self._free[options]
                if name := free_names.popleft() if free_names else self._reclaim(options, busy_names, now_s):
                    self.names[backend.name], self._assigned[backend.name] = name, options
            self._unused_since_s.pop(backend.name, None)
        return all(backend.name in self.names for backend in backends)

    def release_except(self, backends: Sequence[Backend], now_s: float) -> None:
        """Record that the process no longer routes to any other backends."""
        for name in self.names.keys() - {backend.name for backend in backends}:
            self._unused_since_s.setdefault(name, now_s)

    def _reclaim(self, options: tuple[object, ...], busy_names: Container[str], now_s: float) -> str | None:
        for name, since_s in self._unused_since_s.items():
            is_idle = now_s - since_s >= REUSE_DELAY_S and self.names[name] not in busy_names
            if is_idle and self._assigned[name] == options:
                del self._unused_since_s[name], self._assigned[name]
                return self.names.pop(name)
        return None
