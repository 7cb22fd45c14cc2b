"""The record of the settings that a user has changed by hand on an app of a compose project.

Such a setting is an *override*. A deploy of the project keeps it, whatever the compose file says.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from controller.model.apps import App

OVERRIDES_META_KEY = "compose.overrides"
"""App metadata key: its `ComposeOverrides` as JSON."""


class ComposeOverrides(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The overrides of one app. Every deployer of the app can write this record, so it must never grant anything.

    Attributes:
        names: The settings that keep their current value, such as `env.COLOR`. No value is stored here, because every
            viewer of the app can read its metadata.
        counts: By process type. These need their value, because `flynn compose down` and a migration scale to zero.
    """

    names: frozenset[str] = frozenset()
    counts: dict[str, int] = {}

    @property
    def all_names(self) -> list[str]:
        """The names that the user sees, including those of the counts."""
        return sorted([*self.names, *map(_count_name, self.counts)])

    def without(self, names: Collection[str]) -> ComposeOverrides:
        """Return the overrides that remain if some of `all_names` end."""
        counts = {type: count for type, count in self.counts.items() if _count_name(type) not in names}
        return ComposeOverrides(names=self.names.difference(names), counts=counts)


def _count_name(type: str) -> str:
    return f"processes.{type}.count"


def read_overrides(app: App) -> ComposeOverrides:
    """Return an app's overrides. Metadata is free text, and an invalid record counts as empty."""
    try:
        return msgspec.json.decode(app.meta.get(OVERRIDES_META_KEY, "{}"), type=ComposeOverrides)
    except msgspec.DecodeError:
        return ComposeOverrides()


def meta_with_overrides(app: App, overrides: ComposeOverrides) -> dict[str, str]:
    """Return an app's metadata with other overrides."""
    meta = {key: value for key, value in app.meta.items() if key != OVERRIDES_META_KEY}
    if overrides.all_names:
        meta[OVERRIDES_META_KEY] = msgspec.json.encode(overrides, order="deterministic").decode()
    return meta
