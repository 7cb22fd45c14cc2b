"""Keeps the credentials for registries, and reads a registry's challenge.

The file has the format of Docker's `config.json` (`auths`, name and password in base64). It is refused if others than
root can read it. Secrets are in no `repr`, argument list or error. Called by `rootfs.oci.registry` and the command.

Source: RFC 9110, 11.6.1; distribution `token.md`.
"""

from __future__ import annotations

import base64
import binascii
import os
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.request import parse_http_list

import msgspec

from rootfs.errors import AccessDenied, NameInvalid
from rootfs.oci.store import write_durably

_CHALLENGE_BYTES_MAX = 8192


@dataclass(frozen=True)
class Credentials:
    """A name and its password."""

    user: str
    password: str = field(repr=False)

    def basic(self) -> str:
        """Return them as the value of an Authorization header."""
        return "Basic " + base64.b64encode(f"{self.user}:{self.password}".encode()).decode()


class CredentialsFile:
    """The file on this host; a missing one has no credentials."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def get(self, registry: str) -> Credentials | None:
        """Return the credentials for a registry. Raises `AccessDenied` if others may read the file, or it is broken."""
        entry = self._read().get(registry)
        if entry is None:
            return None
        try:
            user, _, password = base64.b64decode(entry["auth"], validate=True).decode().partition(":")
        except (KeyError, TypeError, binascii.Error, UnicodeDecodeError):
            raise AccessDenied(f"{self.path} is broken at {registry}", hint="hostd image login makes it anew") from None
        return Credentials(user, password)

    def set(self, registry: str, credentials: Credentials) -> None:
        """Keep credentials for a registry."""
        if ":" in credentials.user or not credentials.user:
            raise NameInvalid(f"user {credentials.user[:40]!r}", hint="not empty, without a colon")
        auths = self._read()
        auths[registry] = {"auth": credentials.basic().removeprefix("Basic ")}
        self._write(auths)

    def remove(self, registry: str) -> bool:
        """Forget the credentials for a registry; return whether there were any."""
        auths = self._read()
        if auths.pop(registry, None) is None:
            return False
        self._write(auths)
        return True

    def _read(self) -> dict[str, Any]:
        try:
            fd = os.open(self.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            return {}
        with os.fdopen(fd, "rb") as file:
            found = os.fstat(fd)
            if found.st_uid not in (0, os.geteuid()) or stat.S_IMODE(found.st_mode) & 0o077:
                raise AccessDenied(f"{self.path} can be read by others", hint=f"chmod 600 {self.path}")
            content = file.read(1 << 20)
        try:
            auths = msgspec.json.decode(content, type=dict[str, Any]).get("auths")
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            raise AccessDenied(f"{self.path} is broken", hint="remove it, then hostd image login") from None
        return auths if isinstance(auths, dict) else {}

    def _write(self, auths: dict[str, Any]) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        write_durably(self.path, msgspec.json.encode({"auths": auths}), mode=0o600)


def challenge_of(header: str) -> tuple[str, dict[str, str]]:
    """Read a WWW-Authenticate header: the scheme in lower case, and its parameters.

    Only the first challenge counts; of one that cannot be read there are no parameters.
    """
    scheme, _, rest = header[:_CHALLENGE_BYTES_MAX].strip().partition(" ")
    parts = (part.partition("=") for part in parse_http_list(rest))
    found = {name.lower(): value.removeprefix('"').removesuffix('"') for name, _, value in parts if name}
    return scheme.lower(), found
