"""The image layers that come with a release of the platform.

A version that was installed from a release file lists its layers in a manifest. Their blobs are in the node's image
store, and `rootfs.build.images` uses them instead of building. A version from a checkout has no manifest.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import msgspec

from rootfs.oci.store import ImageStore
from rootfs.types import StoredLayer, digest_hex

MANIFEST_PATH = "source/prebuilt/manifest.json"
"""Relative to an unpacked release file, or to the directory of an installed version."""
_VERSION_DIR = Path(sys.prefix).resolve()


class PrebuiltManifest(msgspec.Struct, frozen=True, kw_only=True):
    """What a release file contains. Older versions read it, so fields may only be added.

    `suite` is the images' Debian release. The keys of `layers` are from `rootfs.build.recipes.layer_names`.
    """

    version: str
    suite: str
    layers: dict[str, StoredLayer]


def read_manifest(version_dir: Path = _VERSION_DIR) -> PrebuiltManifest | None:
    """Return the manifest of a version (default: the running one), or `None` if it is not from a release file."""
    try:
        return msgspec.json.decode((version_dir / MANIFEST_PATH).read_bytes(), type=PrebuiltManifest)
    except FileNotFoundError:
        return None


def prebuilt_layers(version_dir: Path = _VERSION_DIR) -> set[StoredLayer]:
    """Return the layers in a version's manifest, if it has one."""
    manifest = read_manifest(version_dir)
    return set(manifest.layers.values()) if manifest else set()


def store_layers(release_dir: Path, store: ImageStore) -> None:
    """Add the layers of an unpacked release file to the store. Raises `BlobMismatch` or `OutOfSpace`.

    The file's signature covers the layers, and unpacking a layer checks its digest, so linking one does not.
    """
    for layer in prebuilt_layers(release_dir):
        if not store.has_blob(layer.digest):
            path = release_dir / "layers" / digest_hex(layer.digest)
            with path.open("rb") as file:
                os.fsync(file.fileno())  # The store may only link it.
            store.add_verified_blob(path, layer.digest)
