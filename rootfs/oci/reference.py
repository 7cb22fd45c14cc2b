"""Parse image references: `[REGISTRY/]NAME[:TAG][@DIGEST]`.

There is no default registry unless the operator configures one. Build jobs use this module too, so it imports no
third-party library.

Source: distribution `reference` grammar; OCI distribution-spec, "Pulling manifests".
"""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass

from rootfs.errors import NameInvalid

_REGISTRY_PATTERN = re.compile(
    r"(?:[a-zA-Z0-9](?:[a-zA-Z0-9.-]{0,252}[a-zA-Z0-9])?|\[[0-9a-fA-F:.]{2,45}\])(?::[0-9]{1,5})?"
)
_NAME_PATTERN = re.compile(r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*)*")
_TAG_PATTERN = re.compile(r"\w[\w.-]{0,127}", re.ASCII)
_NAME_MAX_BYTES = 255


@dataclass(frozen=True, kw_only=True)
class Reference:
    """An image in a registry. `has_explicit_registry` is false if the registry is the configured default."""

    registry: str
    name: str
    tag: str = ""
    digest: str = ""
    has_explicit_registry: bool = True

    def __str__(self) -> str:
        return (
            f"{self.registry}/{self.name}" + (f":{self.tag}" if self.tag else "") + (self.digest and f"@{self.digest}")
        )


def parse(text: str, default_registry: str = "") -> Reference:
    """Parse a reference. Without a tag or digest, the tag is `latest`. Raises `NameInvalid`."""
    if len(text) > 1024:
        raise NameInvalid("the image reference is longer than 1024 characters")
    rest, _, digest = text.partition("@")
    if "://" in text:
        raise NameInvalid("an image reference is not a URL", hint="use REGISTRY/NAME:TAG")
    if "@" in text and not re.fullmatch("sha256:[0-9a-f]{64}", digest):
        raise NameInvalid(f"invalid digest {digest[:100]!r}", hint="use sha256: followed by 64 hex digits")
    first_part, slash, other_parts = rest.partition("/")
    has_explicit_registry = bool(slash) and ("." in first_part or ":" in first_part or first_part == "localhost")
    registry, path = (first_part, other_parts) if has_explicit_registry else (default_registry, rest)
    if not registry:
        raise NameInvalid(
            f"{text[:100]!r} does not specify a registry",
            hint="use REGISTRY/NAME:TAG, or set default_registry in hostd.toml",
        )
    name, colon, tag = path.partition(":")
    if not _REGISTRY_PATTERN.fullmatch(registry):
        raise NameInvalid(f"invalid registry {registry[:100]!r}", hint="use HOST or HOST:PORT")
    if not _NAME_PATTERN.fullmatch(name) or len(name) > _NAME_MAX_BYTES:
        raise NameInvalid(
            f"invalid image name {name[:100]!r}", hint="use lowercase letters and digits, separated by / . _ or -"
        )
    if colon and not _TAG_PATTERN.fullmatch(tag):
        raise NameInvalid(f"invalid tag {tag[:100]!r}", hint="use letters, digits, dots, dashes and underscores")
    return Reference(
        registry=registry,
        name=name,
        tag=tag or ("" if digest else "latest"),
        digest=digest,
        has_explicit_registry=has_explicit_registry,
    )


def local_name(text: str) -> str:
    """Return the default local name for a reference: its last path component, plus the tag unless it is `latest`."""
    path = text.partition("@")[0].rpartition("/")[2]
    name, _, tag = path.partition(":")
    return name + (f"-{tag.lower()}" if tag not in ("", "latest") else "")


def is_loopback(registry: str) -> bool:
    """Return whether `HOST[:PORT]` is `localhost` or a loopback address."""
    host = registry.rpartition(":")[0] if re.search(r":\d+$", registry) else registry
    try:
        return host == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
