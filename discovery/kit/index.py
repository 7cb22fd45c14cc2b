"""A secondary index of an informer, after client-go's indexer."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from discovery.kit.informer import Informer
from discovery.kit.notifier import Subscribers

T = TypeVar("T")


class RecordIndex(Generic[T]):
    """Groups the last known records by the keys that `keys_of` returns. It cannot prove that a record is absent."""

    def __init__(self, informer: Informer[T], keys_of: Callable[[T], Iterable[str]]) -> None:
        self.groups: dict[str, dict[str, T]] = {}
        self._informer = informer
        self._keys_of = keys_of
        self._keys_by_name: dict[str, set[str]] = {}
        self._subscribers: Subscribers[[str]] = Subscribers()
        informer.subscribe(self._update)

    def get(self, key: str) -> dict[str, T]:
        """Return the records of a group, sorted by name."""
        return dict(sorted(self.groups.get(key, {}).items()))

    def subscribe(self, handler: Callable[[str], object]) -> None:
        """Call `handler` with each existing key, and then with the old and new keys of each record that changes."""
        deliver = self._subscribers.add(self._informer.supervisor, handler)
        for key in self.groups:
            deliver(key)

    def _update(self, name: str) -> None:
        record = self._informer.last_known.get(name)
        keys = set() if record is None else set(self._keys_of(record))
        old_keys = self._keys_by_name.pop(name, set())
        for key in old_keys:
            del self.groups[key][name]
            if not self.groups[key]:
                del self.groups[key]
        if record is not None:
            self._keys_by_name[name] = keys
            for key in sorted(keys):
                self.groups.setdefault(key, {})[name] = record
        for key in sorted(old_keys | keys):
            self._subscribers.notify(key)
