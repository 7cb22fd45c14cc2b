"""Build the layer that goes on top of every image: the init executable, mount points and the host's CA bundle.

The image's own certificates stay trusted. An image with certificates that the host lacks gets its own host layer with a
merged bundle. The bundle is written to the standard locations, following the image's symlinks, and the layer is removed
together with the image's layer.

Layers are rebuilt after each boot and when their inputs change. Layers from the current boot are kept, because jobs
that survived a restart of hostd may use them. All functions block.

Source: Go's `crypto/x509/root_linux.go` lists the bundle locations of the distributions.
"""

from __future__ import annotations

import hashlib
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hostd.runtime.spawner import native
from rootfs.errors import NameInvalid
from rootfs.layers.lookup import find
from rootfs.layers.removal import log_removal_failure, remove_tree

_CA_BUNDLE_PATHS = (
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/tls/certs/ca-bundle.crt",
    "etc/ssl/ca-bundle.pem",
    "etc/ssl/cert.pem",
)
_HOST_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
_LAYER_DIRECTORIES = ("proc", "sys", "dev", ".hostd", "etc")
_PEM_BEGIN, _PEM_END = b"-----BEGIN CERTIFICATE-----", b"-----END CERTIFICATE-----"
_CACHE_ENTRIES_MAX = 1024


class HostLayers:
    """The host layers of one state directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._certificates = b""
        self._init_binary = b""
        self._boot_id = ""
        self._cache: dict[tuple[Path, ...], Path] = {}
        self._lock = threading.Lock()

    def open(self) -> None:
        """Read the host's files and remove layers from earlier boots. Raises `Unavailable` if there is no init."""
        self._init_binary = native.executable("init").read_bytes()
        self._certificates = _HOST_BUNDLE.read_bytes() if _HOST_BUNDLE.is_file() else b""
        self._boot_id = Path("/proc/sys/kernel/random/boot_id").read_text()[:8]
        self.path.mkdir(parents=True, exist_ok=True)
        for path in self.path.iterdir():
            if not path.name.startswith(self._boot_id + "-"):
                remove_tree(path, log_removal_failure)
        self._build_layer(dict.fromkeys(_CA_BUNDLE_PATHS[:1], self._certificates) if self._certificates else {})

    def cached_layer(self, lower: Sequence[Path]) -> Path | None:
        """Return the host layer for an image if `ensure` has already built it. Does not block."""
        return self._cache.get(tuple(lower))

    def ensure(self, lower: Sequence[Path]) -> Path:
        """Return the host layer for an image, building it if necessary. `lower` is ordered bottom first."""
        with self._lock:
            if len(self._cache) >= _CACHE_ENTRIES_MAX:
                self._cache.clear()
            layer = self._cache[tuple(lower)] = self._build_for(lower)
            return layer

    def _build_for(self, lower: Sequence[Path]) -> Path:
        if not self._certificates:
            return self._build_layer({})
        bundle_paths, image_certificates, owner_layer = set(), b"", ""
        for bundle in _CA_BUNDLE_PATHS:
            with suppress(NameInvalid):  # Programs in the job could not read this path either.
                resolved = find(lower, bundle)
                if resolved.content or bundle == _CA_BUNDLE_PATHS[0]:
                    bundle_paths.add(resolved.path)
                    image_certificates += resolved.content
                    owner_layer = owner_layer or resolved.layer.name
        merged = _merge_bundles(self._certificates, image_certificates)
        return self._build_layer(
            dict.fromkeys(sorted(bundle_paths), merged), owner_layer if merged != self._certificates else ""
        )

    def _build_layer(self, files: dict[str, bytes], owner_layer: str = "") -> Path:
        """Build a layer unless it exists. It is removed together with the image layer `owner_layer`."""
        digest = hashlib.sha256(self._init_binary)
        for name, data in files.items():
            digest.update(name.encode("utf-8", "surrogateescape") + b"\0" + data)
        target = self.path / f"{self._boot_id}-{digest.hexdigest()[:16]}{owner_layer and '.'}{owner_layer}"
        if target.is_dir():
            return target
        staging = Path(tempfile.mkdtemp(dir=self.path, prefix="new-"))
        staging.chmod(0o755)
        for name in _LAYER_DIRECTORIES:
            create_public_dir(staging / name)
        for name, data in ((".hostd/init", self._init_binary), *files.items()):
            for parent in reversed((staging / name).relative_to(staging).parents):
                create_public_dir(staging / parent)
            (staging / name).write_bytes(data)
            (staging / name).chmod(0o755 if data is self._init_binary else 0o644)
        staging.rename(target)
        return target

    def remove_unused_layers(self, keep: set[str]) -> None:
        """Remove the host layers that belong to image layers whose directory names are not in `keep`."""
        with self._lock:
            for path in self.path.iterdir():
                owner_layer = path.name.partition(".")[2]
                if owner_layer and owner_layer not in keep:
                    self._cache = {lower: layer for lower, layer in self._cache.items() if layer != path}
                    remove_tree(path)


def _merge_bundles(certificates: bytes, extra: bytes) -> bytes:
    """Return the bundle `certificates`, followed by the certificates in `extra` that it lacks."""
    present = {b"".join(body.split()) for body in _certificate_bodies(certificates)}
    missing = {b"".join(body.split()): body for body in _certificate_bodies(extra)}
    blocks = [_PEM_BEGIN + body + _PEM_END + b"\n" for key, body in missing.items() if key not in present]
    return certificates + (b"\n" if blocks else b"") + b"".join(blocks)


def _certificate_bodies(bundle: bytes) -> list[bytes]:
    return [part.partition(_PEM_END)[0] for part in bundle.split(_PEM_BEGIN)[1:] if _PEM_END in part]


def create_public_dir(path: Path) -> None:
    """Create a directory with mode 0755, regardless of the daemon's umask."""
    path.mkdir(exist_ok=True)
    path.chmod(0o755)
