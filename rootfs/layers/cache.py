"""Cache unpacked layers by blob digest, as a directory `<hex>/` and a marker file `<hex>.ready`.

A layer is valid only with its marker. The marker first holds the ID of the boot in which the layer was unpacked, and
then `synced` once the data is on disk. A job can therefore start before the sync, and a layer that a power failure
may have corrupted is unpacked again.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import secrets
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from pathlib import Path

from netns import syscalls
from rootfs.errors import BlobMissing
from rootfs.layers.removal import log_removal_failure, remove_tree
from rootfs.layers.stream import UnpackLimits
from rootfs.layers.unpack import unpack
from rootfs.layers.worker import unpack_in_subprocess
from rootfs.types import digest_hex

_SYNCED_MARKER = "synced"
_TOUCH_INTERVAL_S = 3600.0
_IN_PROCESS_MAX_BYTES = 256 * 1024
"""A typical blob of this size is unpacked faster than a subprocess starts."""
_BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
_log = logging.getLogger(__name__)

GetBlob = Callable[[], Awaitable[Path]]


class LayerCache:
    """A directory of unpacked layers, owned by one process."""

    def __init__(self, path: Path, *, limits: UnpackLimits | None = None, boot_id: str = "") -> None:
        self.path = path
        self._limits = limits or UnpackLimits()
        self._boot_id = boot_id or _BOOT_ID_FILE.read_text().strip()
        self._ready_names: set[str] = set()
        self._leftover_names: set[str] = set()
        self._locks: dict[str, asyncio.Lock] = {}
        self._threads = ThreadPoolExecutor(max_workers=3, thread_name_prefix="layers")
        self._sync_lock = threading.Lock()
        # A layer may be removed while a thread syncs it. That thread must not write the layer's marker again.
        self._marker_lock = threading.Lock()
        self._last_touch_s: dict[str, float] = {}

    def open(self) -> None:
        """Load the list of cached layers and remove incomplete ones. One that cannot be removed is only logged."""
        self.path.mkdir(parents=True, exist_ok=True)
        for entry in self.path.iterdir():
            if entry.suffix == ".ready" and self._is_marker_valid(entry):
                self._ready_names.add(entry.stem)
        for entry in self.path.iterdir():
            if entry.name.removesuffix(".ready") not in self._ready_names:
                remove_tree(entry, log_removal_failure)
                if entry.exists():
                    self._leftover_names.add(entry.name)

    def _is_marker_valid(self, marker: Path) -> bool:
        return marker.with_suffix("").is_dir() and marker.read_text() in (_SYNCED_MARKER, self._boot_id)

    def path_of(self, digest: str) -> Path:
        """Return a layer's directory, which may not exist."""
        return self.path / digest_hex(digest)

    def has(self, digest: str) -> bool:
        return digest_hex(digest) in self._ready_names

    def touch(self, digest: str) -> None:
        """Record that a layer is in use. Writes to disk at most once an hour per layer."""
        name, now_s = digest_hex(digest), time.monotonic()
        if now_s - self._last_touch_s.get(name, -_TOUCH_INTERVAL_S) >= _TOUCH_INTERVAL_S:
            self._last_touch_s[name] = now_s
            with contextlib.suppress(OSError):
                os.utime(self.path / f"{name}.ready")

    def last_used_at(self, digest: str) -> float:
        """Return when a layer was last used or unpacked, in seconds since the epoch, or 0 if it is not cached."""
        try:
            return (self.path / f"{digest_hex(digest)}.ready").stat().st_mtime
        except FileNotFoundError:
            return 0.0

    def digests(self) -> tuple[str, ...]:
        return tuple(f"sha256:{name}" for name in sorted(self._ready_names))

    async def ensure(self, digest: str, get_blob: GetBlob, limits: UnpackLimits | None = None) -> Path:
        """Return the layer's directory, fetching and unpacking the blob within `limits` if it is not cached.

        Concurrent callers share one unpacking. Cancellation never leaves a partial layer marked as ready. Errors from
        `unpack` and `get_blob` propagate.
        """
        name = digest_hex(digest)
        if name in self._ready_names:
            return self.path / name
        lock = self._locks.setdefault(name, asyncio.Lock())
        try:
            async with lock:
                if name not in self._ready_names:
                    blob = await get_blob()
                    await asyncio.get_running_loop().run_in_executor(self._threads, self._unpack, blob, digest, limits)
                    self._ready_names.add(name)
                    self._threads.submit(self.sync)
        finally:
            self._locks.pop(name, None)
        return self.path / name

    def _unpack(self, blob: Path, digest: str, limits: UnpackLimits | None) -> None:
        if not blob.is_file():
            raise BlobMissing(f"blob {digest} not found at {blob}")
        staging_dir = Path(tempfile.mkdtemp(dir=self.path, prefix="new-"))
        try:
            staging_dir.chmod(0o755)
            extract = unpack if blob.stat().st_size <= _IN_PROCESS_MAX_BYTES else unpack_in_subprocess
            extract(blob, staging_dir, digest=digest, limits=limits or self._limits)
            self._publish(staging_dir, digest_hex(digest))
        except BaseException:
            remove_tree(staging_dir, log_removal_failure)
            raise

    def _publish(self, staging_dir: Path, name: str) -> None:
        if name in self._leftover_names:  # It must not be mistaken for a complete copy below.
            remove_tree(self.path / name)
            self._leftover_names.discard(name)
        try:
            staging_dir.rename(self.path / name)
        except OSError as error:
            if error.errno not in (errno.EEXIST, errno.ENOTEMPTY):
                raise
            remove_tree(staging_dir)  # A cancelled caller has already published the same content.
        self._write_marker(name, self._boot_id)

    def _write_marker(self, name: str, content: str) -> None:
        marker = self.path / f"{name}.ready"
        temporary_file = marker.with_suffix(".writing")
        temporary_file.write_text(content)
        temporary_file.replace(marker)

    def sync(self) -> None:
        """Sync all layers to disk and update their markers. Blocks."""
        with self._sync_lock:  # Concurrent calls would write the same marker files.
            self._sync()

    def _sync(self) -> None:
        unsynced_names = [name for name in tuple(self._ready_names) if self._read_marker(name) == self._boot_id]
        if not unsynced_names:
            return
        try:
            syscalls.syncfs(str(self.path))  # one call for thousands of files
            for name in unsynced_names:
                with self._marker_lock:
                    if name in self._ready_names:
                        self._write_marker(name, _SYNCED_MARKER)
        except OSError as error:
            _log.warning("failed to sync layers to disk, will retry after the next unpack: %s", error)

    def _read_marker(self, name: str) -> str:
        try:
            return (self.path / f"{name}.ready").read_text()
        except FileNotFoundError:
            return ""

    async def remove_unused(self, keep: Iterable[str]) -> int:
        """Remove every layer whose digest is not in `keep`, and return how many were removed.

        `keep` must include the layers of all running jobs, or those jobs lose their files.
        """
        retained_names = {digest_hex(digest) for digest in keep}
        trash_dirs = []
        for name in sorted(self._ready_names - retained_names):
            # Rename first, so that the layer can be unpacked again while the old copy is being removed.
            try:
                trash_dirs.append((self.path / name).rename(self.path / f"old-{secrets.token_hex(8)}"))
            except OSError as error:
                _log.warning("failed to remove layer %s, which stays in the cache: %s", name, error)
                continue
            with self._marker_lock:
                self._ready_names.discard(name)
                (self.path / f"{name}.ready").unlink(missing_ok=True)
            self._last_touch_s.pop(name, None)
        for path in trash_dirs:
            await asyncio.get_running_loop().run_in_executor(self._threads, remove_tree, path, log_removal_failure)
        return len(trash_dirs)

    def close(self) -> None:
        """Wait for background work to finish."""
        self._threads.shutdown()


def lower_dirs(layers: Iterable[Path]) -> list[Path]:
    """Return the overlayfs lower directories for an image's layers. The input and the result are bottom first.

    overlayfs rejects duplicates, so only the topmost copy of a layer is kept. It also ignores the opaque attribute on
    a layer's root, so the layers below such a layer are dropped here.
    """
    visible_layers: dict[Path, None] = {}
    for layer in reversed(tuple(layers)):
        visible_layers.setdefault(layer)
        if _is_opaque(layer):
            break
    return list(visible_layers)[::-1]


@lru_cache(4096)
def _is_opaque(layer: Path) -> bool:
    return "trusted.overlay.opaque" in os.listxattr(layer)
