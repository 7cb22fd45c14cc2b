"""Grants: the stored rights of an app to a shared variable, a public port or a fixed port.

A grant is named by what it permits. `STRIPE_KEY` is the team's shared variable, `web:8080/tcp` a public port of the
process type `web`, and `25565/tcp` a fixed port on the nodes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated

import msgspec

from controller.model.releases import SHARED_PREFIX, NewRelease, Release, team_references
from discovery.wire.errors import Invalid
from discovery.wire.limits import NameStr, max_items

GRANTS_MAX = 1024
"""The limit per app."""
GrantList = Annotated[tuple[NameStr, ...], max_items(GRANTS_MAX)]


class GrantKind(StrEnum):
    SHARED_VARIABLE = "shared variable"
    PUBLIC_PORT = "public port"
    FIXED_PORT = "fixed port"


_PATTERNS_BY_KIND = {
    GrantKind.SHARED_VARIABLE: re.compile(r"[A-Za-z_][A-Za-z0-9_]*"),
    GrantKind.PUBLIC_PORT: re.compile(r"[\w-]+:-?[0-9]+/(tcp|udp)", re.ASCII),
    GrantKind.FIXED_PORT: re.compile(r"-?[0-9]+/(tcp|udp)"),
}


class GrantEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to add and withdraw grants. One that the current release needs is withdrawn only with `stops_jobs`."""

    add: GrantList = ()
    remove: GrantList = ()
    stops_jobs: bool = False


class AppGrant(msgspec.Struct, frozen=True, kw_only=True):
    """A grant that an app has, or that its current release needs. `kind` is a value of `GrantKind`."""

    name: str
    kind: str
    is_granted: bool
    is_needed: bool


def grant_kind(name: str) -> GrantKind:
    """Return what a grant permits. Raises `Invalid`."""
    for kind, pattern in _PATTERNS_BY_KIND.items():
        if pattern.fullmatch(name):
            return kind
    hint = "name a shared variable (MAIL_KEY), a public port (web:8080/tcp) or a fixed port (25565/tcp)"
    raise Invalid(f"invalid grant {name[:80]!r}", hint=hint)


def shared_names(keys: Iterable[str]) -> set[str]:
    """Return the shared variables among the keys of references, such as `shared.NAME` and `self.url`."""
    return {key.removeprefix(SHARED_PREFIX) for key in keys if key.startswith(SHARED_PREFIX)}


def needed_grants(release: NewRelease) -> set[str]:
    """Return the grants without which a release must not run.

    A stored release needs those of the values that it holds, and a new one those of the references in its variables.
    """
    keys = (release.referenced_values or ()) if isinstance(release, Release) else team_references(release.all_envs)
    names = shared_names(keys)
    for type, process in release.processes.items():
        names.update(f"{port.number}/{port.protocol}" for port in process.ports if port.number)
        public_ports = (port for port in process.ports if port.is_public)
        names.update(f"{type}:{port.target or port.number}/{port.protocol}" for port in public_ports)
    return names
