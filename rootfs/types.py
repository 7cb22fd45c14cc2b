"""Types that describe a stored image.

A digest is always `sha256:` followed by 64 hex digits. Use `digest_hex` to turn one into a path component, because
it validates the digest.
"""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec

from rootfs.errors import NameInvalid

MEDIA_TAR = "application/vnd.oci.image.layer.v1.tar"
MEDIA_TAR_GZIP = MEDIA_TAR + "+gzip"
MEDIA_TAR_ZSTD = MEDIA_TAR + "+zstd"
MEDIA_CONFIG = "application/vnd.oci.image.config.v1+json"
MEDIA_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
MEDIA_INDEX = "application/vnd.oci.image.index.v1+json"

_DIGEST_PATTERN = re.compile(r"sha256:([0-9a-f]{64})")
_IMAGE_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")

ReportProgress = Callable[[str], None]
"""Receives one line of progress for the operator."""


class StoredLayer(msgspec.Struct, frozen=True, kw_only=True):
    """A layer blob. `diff_id` is the digest of the uncompressed tar, or "" if it is unknown."""

    digest: str
    size_bytes: int
    media_type: str = MEDIA_TAR
    diff_id: str = ""


class StoredImageConfig(msgspec.Struct, frozen=True, kw_only=True):
    """An image's defaults for running a process."""

    entrypoint: tuple[str, ...] = ()
    cmd: tuple[str, ...] = ()
    env: dict[str, str] = {}
    working_dir: str = "/"
    user: str = ""
    volumes: tuple[str, ...] = ()
    exposed_ports: tuple[str, ...] = ()
    stop_signal: str = ""
    labels: dict[str, str] = {}


class StoredImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image in the store.

    `layers` is ordered bottom first. `digest` is the manifest's digest. `reference` is where the image was pulled from.
    """

    name: str
    digest: str
    layers: tuple[StoredLayer, ...]
    config: StoredImageConfig = StoredImageConfig()
    reference: str = ""

    @property
    def is_replaced(self) -> bool:
        """Whether it is an earlier version of a reserved image, which `ImageStore.preserve` has named."""
        name, _, suffix = self.name.rpartition("-")
        return name in RESERVED_IMAGES and suffix == digest_hex(self.digest)[:12]


def digest_hex(digest: str) -> str:
    """Return the 64 hex digits of a digest. Raises `NameInvalid`."""
    match = _DIGEST_PATTERN.fullmatch(digest)
    if match is None:
        raise NameInvalid(f"invalid digest {digest[:100]!r}", hint="use sha256: followed by 64 lowercase hex digits")
    return match[1]


DEBIAN_SUITE = "trixie"
"""The Debian release that the platform's images are based on, regardless of the host's release."""
PLATFORM_IMAGES = frozenset({"base", "system", "system-dashboard", "stack", "build"})
"""The images that every node has. The platform's own jobs run in them, some with host privileges."""
ON_DEMAND_IMAGES = frozenset({"mariadb", "postgres", "postgres-extensions", "restic", "valkey"})
"""The images that are built on first use, on one node. They match the recipes with `is_on_demand`."""
RESERVED_IMAGES = PLATFORM_IMAGES | ON_DEMAND_IMAGES
"""The images that an import or pull cannot replace, and that garbage collection keeps."""


def parse_image_name(text: str) -> str:
    """Validate an image name: 1 to 63 of `a-z 0-9 . _ -`, starting with a letter or digit. Raises `NameInvalid`."""
    if not _IMAGE_NAME_PATTERN.fullmatch(text):
        hint = "use lowercase letters, digits, dots, dashes and underscores"
        raise NameInvalid(f"invalid image name {text[:80]!r}", hint=hint)
    return text
