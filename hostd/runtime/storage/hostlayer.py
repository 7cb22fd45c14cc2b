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

from hostd.runtime.spawner import init
from rootfs.errors import NameInvalid
from rootfs.layers.lookup import find
from rootfs.layers.removal import remove_tree

_BUNDLES = (
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/tls/certs/ca-bundle.crt",
    "etc/ssl/ca-bundle.pem",
    "etc/ssl/cert.pem",
)
_HOSTS_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
_FOLDERS = ("proc", "sys", "dev", ".hostd", "etc")
_BEGIN, _END = b"-----BEGIN CERTIFICATE-----", b"-----END CERTIFICATE-----"
_KNOWN_MAX = 1024


class HostLayers:
    """The host layers of one state directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._certificates = b""
        self._program = b""
        self._boot = ""
        self._known: dict[tuple[Path, ...], Path] = {}
        self._one = threading.Lock()

    def open(self) -> None:
        """Read the host's files and remove layers from earlier boots. Raises `Unavailable` if there is no init."""
        self._program = init.program()
        self._certificates = _HOSTS_BUNDLE.read_bytes() if _HOSTS_BUNDLE.is_file() else b""
        self._boot = Path("/proc/sys/kernel/random/boot_id").read_text()[:8]
        self.path.mkdir(parents=True, exist_ok=True)
        for path in self.path.iterdir():
            if not path.name.startswith(self._boot + "-"):
                remove_tree(path)
        self._make(dict.fromkeys(_BUNDLES[:1], self._certificates) if self._certificates else {})

    def known(self, lower: Sequence[Path]) -> Path | None:
        """Return the host layer for an image if `ensure` has already built it. Does not block."""
        return self._known.get(tuple(lower))

    def over(self, lower: Sequence[Path]) -> Path:
        """Return the host layer for an image, building it if necessary. `lower` is ordered bottom first."""
        with self._one:
            if len(self._known) >= _KNOWN_MAX:
                self._known.clear()
            found = self._known[tuple(lower)] = self._for(lower)
            return found

    def _for(self, lower: Sequence[Path]) -> Path:
        if not self._certificates:
            return self._make({})
        places, own, holder = set(), b"", ""
        for bundle in _BUNDLES:
            with suppress(NameInvalid):  # Programs in the job could not read this path either.
                found = find(lower, bundle)
                if found.content or bundle == _BUNDLES[0]:
                    places.add(found.path)
                    own += found.content
                    holder = holder or found.layer.name
        both = _joined(self._certificates, own)
        return self._make(dict.fromkeys(sorted(places), both), holder if both != self._certificates else "")

    def _make(self, files: dict[str, bytes], holder: str = "") -> Path:
        """Build a layer unless it exists. It is removed together with the image layer `owner_layer`."""
        content = hashlib.sha256(self._program)
        for name, each in files.items():
            content.update(name.encode("utf-8", "surrogateescape") + b"\0" + each)
        target = self.path / f"{self._boot}-{content.hexdigest()[:16]}{holder and '.'}{holder}"
        if target.is_dir():
            return target
        staging = Path(tempfile.mkdtemp(dir=self.path, prefix="new-"))
        staging.chmod(0o755)
        for name in _FOLDERS:
            make_open_dir(staging / name)
        for name, each in ((".hostd/init", self._program), *files.items()):
            for parent in reversed((staging / name).relative_to(staging).parents):
                make_open_dir(staging / parent)
            (staging / name).write_bytes(each)
            (staging / name).chmod(0o755 if each is self._program else 0o644)
        staging.rename(target)
        return target

    def collect(self, kept: set[str]) -> None:
        """Remove the host layers that belong to image layers whose directory names are not in `keep`."""
        with self._one:
            for path in self.path.iterdir():
                holder = path.name.partition(".")[2]
                if holder and holder not in kept:
                    self._known = {lower: found for lower, found in self._known.items() if found != path}
                    remove_tree(path)


def _joined(certificates: bytes, more: bytes) -> bytes:
    """Return the bundle `certificates`, followed by the certificates in `extra` that it lacks."""
    has = {b"".join(each.split()) for each in _each(certificates)}
    missing = {b"".join(each.split()): each for each in _each(more)}
    blocks = [_BEGIN + each + _END + b"\n" for key, each in missing.items() if key not in has]
    return certificates + (b"\n" if blocks else b"") + b"".join(blocks)


def _each(bundle: bytes) -> list[bytes]:
    return [part.partition(_END)[0] for part in bundle.split(_BEGIN)[1:] if _END in part]


def make_open_dir(path: Path) -> None:
    """Create a directory with mode 0755, regardless of the daemon's umask."""
    path.mkdir(exist_ok=True)
    path.chmod(0o755)
