"""The PostgreSQL extensions that a dedicated server gets on request. `Appliance.extensions` lists those it has."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec

from discovery.wire.errors import Conflict, Invalid
from discovery.wire.limits import NameStr, max_items

OPTIONAL_EXTENSIONS = ("pg_cron", "postgis")
EXTENSIONS_IMAGE = "postgres-extensions"
"""The on-demand image that has all of them."""
ExtensionNames = Annotated[tuple[NameStr, ...], max_items(16)]


class NewExtensions(msgspec.Struct, frozen=True, kw_only=True):
    """A request to add extensions to a dedicated server. None is ever removed, because its backups may need it."""

    names: ExtensionNames


def check_extensions(provider: str, names: Iterable[str]) -> None:
    """Raise `Invalid` unless a server of the provider can get these extensions."""
    for name in names:
        if provider != "postgres":
            raise Invalid(f"a {provider} resource has no extensions", hint="use the provider postgres")
        if name not in OPTIONAL_EXTENSIONS:
            hint = f"choose from: {', '.join(OPTIONAL_EXTENSIONS)}; the others need only CREATE EXTENSION"
            raise Invalid(f"the extension {name[:80]!r} cannot be added to a server", hint=hint)


def require_extensions(resource: str, present: Iterable[str], needed: Iterable[str]) -> None:
    """Raise `Conflict` if the server of an existing resource lacks one of the `needed` extensions."""
    if missing := sorted(set(needed).difference(present)):
        raise Conflict(f"the server of {resource} lacks {' and '.join(missing)}", hint=enable_hint(missing, resource))


def enable_hint(names: Iterable[str], resource: str = "") -> str:
    """Return how to get a server with these extensions. On the shared server, that command names the next one."""
    return f"run `flynn pg extensions add {' '.join(sorted(names))}{f' -r {resource}' if resource else ''}`"
