"""Store registry credentials.

The file has the format of Docker's `config.json`: `auths` holds each user and password in base64. It is rejected if
other users can access it. Passwords never appear in a `repr`, a command line or an error message.

Source: containers-auth.json(5).
"""

from __future__ import annotations

import base64
import binascii
import os
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from rootfs.errors import AccessDenied, NameInvalid
from rootfs.files import write_durably


@dataclass(frozen=True)
class RegistryCredentials:
    """A user name and password."""

    user: str
    password: str = field(repr=False)

    def basic_auth_header(self) -> str:
        """Return the value of an Authorization header for HTTP Basic authentication."""
        return "Basic " + base64.b64encode(f"{self.user}:{self.password}".encode()).decode()


class CredentialsFile:
    """The host's credentials file. A missing file is treated as empty."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def get(self, registry: str) -> RegistryCredentials | None:
        """Return a registry's credentials. Raises `AccessDenied` if the file is malformed or others can read it."""
        entry = self._read().get(registry)
        if entry is None:
            return None
        try:
            user, _, password = base64.b64decode(entry["auth"], validate=True).decode().partition(":")
        except (KeyError, TypeError, binascii.Error, UnicodeDecodeError):
            hint = "run `hostd image login` to replace it"
            raise AccessDenied(f"{self.path} has a malformed entry for {registry}", hint=hint) from None
        return RegistryCredentials(user, password)

    def set(self, registry: str, credentials: RegistryCredentials) -> None:
        """Save a registry's credentials."""
        if ":" in credentials.user or not credentials.user:
            raise NameInvalid(
                f"invalid user name {credentials.user[:40]!r}", hint="it must not be empty or contain a colon"
            )
        auths = self._read()
        auths[registry] = {"auth": credentials.basic_auth_header().removeprefix("Basic ")}
        self._write(auths)

    def remove(self, registry: str) -> bool:
        """Remove a registry's credentials and return whether there were any."""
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
            status = os.fstat(fd)
            if status.st_uid not in (0, os.geteuid()) or stat.S_IMODE(status.st_mode) & 0o077:
                raise AccessDenied(f"{self.path} can be read by other users", hint=f"run `chmod 600 {self.path}`")
            content = file.read(1 << 20)
        try:
            auths = msgspec.json.decode(content, type=dict[str, Any]).get("auths")
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            raise AccessDenied(f"{self.path} is malformed", hint="remove it, then run `hostd image login`") from None
        return auths if isinstance(auths, dict) else {}

    def _write(self, auths: dict[str, Any]) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        write_durably(self.path, msgspec.json.encode({"auths": auths}), mode=0o600)
