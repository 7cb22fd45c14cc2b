"""Store images on disk as an OCI image layout: `oci-layout`, `index.json` and `blobs/sha256/<hex>`.

A blob gets its final name only after it has been verified and synced to disk. `index.json` is replaced atomically
under a lock. All functions block.

Source: OCI image-spec, `image-layout.md`, `manifest.md`, `annotations.md`.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import msgspec

from rootfs.errors import BlobMismatch, BlobMissing, ImageExists, ImageMissing, NameInvalid, OutOfSpace, StoreBusy
from rootfs.files import sync_dir, try_lock, write_durably
from rootfs.oci import documents
from rootfs.types import (
    MEDIA_INDEX,
    RESERVED_IMAGES,
    StoredImage,
    StoredImageConfig,
    StoredLayer,
    digest_hex,
    parse_image_name,
)

_NAME_ANNOTATION = "org.opencontainers.image.ref.name"
_REFERENCE_ANNOTATION = "io.hostd.reference"
CHUNK_BYTES = 1024 * 1024


class ImageStore:
    """An OCI image layout. Safe for concurrent use by several processes."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.blobs = path / "blobs" / "sha256"

    def create(self) -> None:
        """Create the layout if it does not exist."""
        self.blobs.mkdir(parents=True, exist_ok=True)
        if not (self.path / "oci-layout").exists():
            write_durably(self.path / "oci-layout", b'{"imageLayoutVersion":"1.0.0"}')

    # --- blobs

    def blob(self, digest: str) -> Path:
        """Return a blob's path, which may not exist. Raises `NameInvalid`."""
        return self.blobs / digest_hex(digest)

    def has_blob(self, digest: str) -> bool:
        """Return whether the blob exists, and mark it as recently used so that garbage collection keeps it."""
        try:
            os.utime(self.blob(digest))
        except FileNotFoundError:
            return False
        return True

    @contextmanager
    def new_blob(
        self, digest: str = "", size_bytes: int | None = None, *, inspect: Callable[[Path], None] | None = None
    ) -> Iterator[BlobWriter]:
        """Yield a writer for a new blob, and commit the blob when the block exits.

        `inspect` is called with the complete file and may raise to reject it. Nothing is left behind after an error.

        Raises:
            BlobMismatch: The content does not match `digest` or `size_bytes`.
            OutOfSpace: There is no space for the blob.
        """
        self.create()
        with self._temporary_file() as file:
            writer = BlobWriter(file, digest, size_bytes)
            yield writer
            writer.check()
            file.flush()
            self._commit(Path(file.name), writer.digest, inspect)

    def add_blob(self, source: Path | bytes, digest: str = "", size_bytes: int | None = None) -> str:
        """Add bytes or a file as a blob and return its digest. Hard-links if possible. Raises `BlobMismatch`."""
        if isinstance(source, Path) and digest and self.has_blob(digest):
            return digest
        if isinstance(source, bytes):
            with self.new_blob(digest, size_bytes) as writer:
                writer.write(source)
            return writer.digest
        actual_digest = digest_file(source)
        actual_bytes = source.stat().st_size
        if (digest and actual_digest != digest) or (size_bytes is not None and actual_bytes != size_bytes):
            raise BlobMismatch(
                f"{source} is {actual_digest} ({actual_bytes} bytes), expected {digest} ({size_bytes} bytes)"
            )
        self.add_verified_blob(source, actual_digest)
        return actual_digest

    def add_verified_blob(self, source: Path, digest: str) -> None:
        """Add a file that is known to have this digest. Hard-links if possible."""
        self.create()
        if not self.blob(digest).exists():
            self._link_or_copy(source, self.blob(digest), digest)

    def _link_or_copy(self, source: Path, target: Path, digest: str) -> None:
        try:
            os.link(source, target)
            sync_dir(self.blobs)
        except OSError as error:
            if error.errno == errno.EEXIST:
                return
            if error.errno not in (errno.EXDEV, errno.EPERM, errno.EMLINK):
                raise
            with self.new_blob(digest) as writer, source.open("rb") as file:
                shutil.copyfileobj(file, writer, CHUNK_BYTES)

    @contextmanager
    def download_directory(self) -> Iterator[Path]:
        """Yield a private directory for use under `prevent_gc`. After a crash, garbage collection removes it."""
        (self.path / "partial").mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self.path / "partial") as directory:
            yield Path(directory)

    def commit_file(
        self, source: Path, digest: str, size_bytes: int, *, inspect: Callable[[Path], None] | None = None
    ) -> None:
        """Verify a file on the store's file system and move it into the store. Raises `BlobMismatch`.

        `inspect` is called with the file and may raise to reject it.
        """
        self.create()
        actual_digest, actual_bytes = digest_file(source), source.stat().st_size
        if actual_digest != digest or actual_bytes != size_bytes:
            raise BlobMismatch(
                f"expected blob {digest} ({size_bytes} bytes), got {actual_digest} ({actual_bytes} bytes)"
            )
        self._commit(source, digest, inspect)

    @contextmanager
    def prevent_gc(self) -> Iterator[None]:
        """Prevent garbage collection while the blobs of a still unnamed image are being added."""
        self.create()
        with (self.path / ".busy").open("a") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            yield

    def remove_blob(self, digest: str) -> None:
        self.blob(digest).unlink(missing_ok=True)

    def read_blob(self, digest: str) -> bytes:
        """Return a small blob's bytes. Raises `BlobMissing`."""
        try:
            return self.blob(digest).read_bytes()
        except FileNotFoundError as error:
            raise BlobMissing(f"blob {digest} not found in {self.path}") from error

    # --- images

    def images(self) -> tuple[StoredImage, ...]:
        images = []
        for entry in self._index():
            if name := entry.get("annotations", {}).get(_NAME_ANNOTATION):
                images.append(self._read_image(name, entry))
        return tuple(sorted(images, key=lambda image: image.name))

    def image(self, name: str) -> StoredImage:
        """Return an image by its name or by the reference that it was pulled from. Raises `ImageMissing`."""
        for key in (_NAME_ANNOTATION, _REFERENCE_ANNOTATION):
            for entry in self._index():
                if name and entry.get("annotations", {}).get(key) == name:
                    return self._read_image(entry["annotations"][_NAME_ANNOTATION], entry)
        raise ImageMissing(f"no image {name!r} on this host", hint="list the images with `hostd image list`")

    def set_image(self, name: str, layers: Iterable[StoredLayer], config: StoredImageConfig) -> StoredImage:
        """Create or replace an image from layers, bottom first. The digest is deterministic. Raises `BlobMissing`."""
        parse_image_name(name)
        image_layers = tuple(layers)
        for layer in image_layers:
            if not self.has_blob(layer.digest):
                raise BlobMissing(f"layer {layer.digest} of image {name} is not in {self.path}")
        config_bytes = _encode(_config_document(image_layers, config))
        self.add_blob(config_bytes)
        digest = self._register(name, documents.new_manifest(config_bytes, image_layers), "", may_replace=True)
        return StoredImage(name=name, digest=digest, layers=image_layers, config=config)

    def preserve(self, image: StoredImage) -> None:
        """Give an image a second name before it is replaced, because releases may still refer to its layers."""
        self.set_image(f"{image.name}-{digest_hex(image.digest)[:12]}", image.layers, image.config)

    def add_image(self, name: str, manifest: bytes, *, reference: str = "", may_replace: bool = False) -> StoredImage:
        """Add an imported manifest, unchanged, as `name`. All its blobs must already be verified and stored.

        Raises:
            ImageExists: The name refers to a different image from another reference, and `may_replace` is false.
            NameInvalid: The name is malformed or reserved for a platform image.
            BlobMissing: One of the blobs is not in the store.
        """
        if parse_image_name(name) in RESERVED_IMAGES:
            raise NameInvalid(f"{name!r} is reserved for a platform image", hint="choose another name with --name")
        parsed_manifest = documents.parse_manifest(manifest)
        for blob in (parsed_manifest.config, *parsed_manifest.layers):
            if not self.has_blob(blob.digest):
                raise BlobMissing(f"blob {blob.digest} of image {name} is not in {self.path}")
        self._register(name, manifest, reference, may_replace)
        return self.image(name)

    def _register(self, name: str, manifest: bytes, reference: str, may_replace: bool) -> str:
        """Store a manifest, add it to the index as `name` and return its digest."""
        digest, media_type = self.add_blob(manifest), documents.detect_media_type(manifest)
        annotations = {_NAME_ANNOTATION: name} | ({_REFERENCE_ANNOTATION: reference} if reference else {})
        entry = {"mediaType": media_type, "digest": digest, "size": len(manifest), "annotations": annotations}
        with self._index_lock():
            other_entries = []
            for existing in self._index():
                existing_annotations = existing.get("annotations", {})
                if existing_annotations.get(_NAME_ANNOTATION) != name:
                    other_entries.append(existing)
                elif not (
                    may_replace
                    or existing["digest"] == digest
                    or (reference and existing_annotations.get(_REFERENCE_ANNOTATION) == reference)
                ):
                    raise ImageExists(
                        f"the name {name!r} already refers to another image",
                        hint="choose another name with --name, or use --replace",
                    )
            self._write_index([*other_entries, entry])
        return digest

    def remove_image(self, name: str) -> None:
        """Remove an image from the index. Its blobs remain until garbage collection. Raises `ImageMissing`."""
        with self._index_lock():
            index = self._index()
            remaining_entries = [entry for entry in index if entry.get("annotations", {}).get(_NAME_ANNOTATION) != name]
            if len(remaining_entries) == len(index):
                raise ImageMissing(f"no image {name!r} on this host", hint="list the images with `hostd image list`")
            self._write_index(remaining_entries)

    def remove_unused_blobs(
        self, keep: Iterable[str] = (), *, unused_for_s: float = 0.0, is_dry_run: bool = False
    ) -> int:
        """Remove unreferenced blobs and partial downloads, and return the number of bytes freed.

        Blobs in `keep`, and blobs written or used within `unused_for_s`, are kept. `is_dry_run` removes nothing.

        Raises:
            StoreBusy: An image is being imported or built. Its blobs are unreferenced until it has a name.
        """
        cutoff_s = time.time() - unused_for_s  # noqa: TID251 — compared with file timestamps
        needed_names = {digest_hex(digest) for digest in keep}
        freed_bytes = 0
        with self._index_lock(), self._gc_lock():
            for entry in self._index():
                manifest = documents.decode(self.read_blob(entry["digest"]), documents.ImageManifest, "the manifest")
                needed_names.add(digest_hex(entry["digest"]))
                needed_names.update(digest_hex(blob.digest) for blob in (manifest.config, *manifest.layers))
            partial_dir = self.path / "partial"
            freed_bytes += sum(path.stat().st_size for path in partial_dir.rglob("*") if path.is_file())
            if not is_dry_run:
                shutil.rmtree(partial_dir, ignore_errors=True)
            for path in self.blobs.iterdir():
                if path.name in needed_names:
                    continue
                if _is_being_written(path) or path.stat().st_ctime > cutoff_s:
                    continue
                freed_bytes += path.stat().st_size
                if not is_dry_run:
                    path.unlink()
        return freed_bytes

    @contextmanager
    def _gc_lock(self) -> Iterator[None]:
        with (self.path / ".busy").open("a") as file:
            if not try_lock(file):
                raise StoreBusy("an image is being stored", hint="try again when that has finished")
            yield

    # --- files

    def _index(self) -> list[dict[str, Any]]:
        try:
            document = msgspec.json.decode((self.path / "index.json").read_bytes())
        except FileNotFoundError:
            return []
        manifests: list[dict[str, Any]] = document["manifests"]
        return manifests

    def _write_index(self, manifests: list[dict[str, Any]]) -> None:
        document = {"schemaVersion": 2, "mediaType": MEDIA_INDEX, "manifests": manifests}
        write_durably(self.path / "index.json", _encode(document))

    def _read_image(self, name: str, entry: dict[str, Any]) -> StoredImage:
        manifest = documents.decode(self.read_blob(entry["digest"]), documents.ImageManifest, f"the manifest of {name}")
        config = documents.decode(
            self.read_blob(manifest.config.digest), documents.ConfigDocument, f"the config of {name}"
        )
        return StoredImage(
            name=name,
            digest=entry["digest"],
            layers=documents.image_layers(manifest, config),
            config=documents.process_config(config),
            reference=entry.get("annotations", {}).get(_REFERENCE_ANNOTATION, ""),
        )

    @contextmanager
    def _index_lock(self) -> Iterator[None]:
        self.create()
        with (self.path / ".lock").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    @contextmanager
    def _temporary_file(self) -> Iterator[IO[bytes]]:
        try:
            with tempfile.NamedTemporaryFile(dir=self.blobs, prefix=".", delete=False) as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX)
                    yield file
                finally:
                    Path(file.name).unlink(missing_ok=True)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise OutOfSpace(
                    f"not enough disk space in {self.path}", hint="free some disk space, then try again"
                ) from error
            raise

    def _commit(self, source: Path, digest: str, inspect: Callable[[Path], None] | None) -> None:
        if inspect is not None:
            inspect(source)
        with source.open("rb") as file:
            os.fsync(file.fileno())
        source.chmod(0o644)
        source.replace(self.blob(digest))
        sync_dir(self.blobs)


class BlobWriter:
    """Writes a blob while counting and hashing its bytes."""

    def __init__(self, file: IO[bytes], digest: str = "", size_bytes: int | None = None) -> None:
        if digest:
            digest_hex(digest)
        self._file = file
        self._expected_digest = digest
        self._expected_bytes = size_bytes
        self._hash = hashlib.sha256()
        self.size_bytes = 0

    @property
    def digest(self) -> str:
        """The digest of the bytes written so far."""
        return "sha256:" + self._hash.hexdigest()

    def write(self, chunk: bytes | memoryview) -> None:
        """Write a chunk. Raises `BlobMismatch` if the blob exceeds its expected size."""
        self.size_bytes += len(chunk)
        if self._expected_bytes is not None and self.size_bytes > self._expected_bytes:
            raise BlobMismatch(f"blob {self._expected_digest} is longer than the expected {self._expected_bytes} bytes")
        self._hash.update(chunk)
        self._file.write(chunk)

    def tell(self) -> int:
        """Return the number of bytes written, as a file object does."""
        return self.size_bytes

    def check(self) -> None:
        """Raise `BlobMismatch` unless the size and digest are the expected ones."""
        if self._expected_bytes is not None and self.size_bytes != self._expected_bytes:
            raise BlobMismatch(
                f"blob {self._expected_digest} has {self.size_bytes} bytes, expected {self._expected_bytes}"
            )
        if self._expected_digest and self.digest != self._expected_digest:
            raise BlobMismatch(f"blob has digest {self.digest}, expected {self._expected_digest}")


def digest_file(path: Path) -> str:
    """Return a file's digest."""
    with path.open("rb") as file:
        return "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()


def _is_being_written(path: Path) -> bool:
    """Return whether `path` is a temporary file that its writer still has locked, rather than one left by a crash."""
    if not path.name.startswith("."):
        return False
    with path.open("rb") as file:
        return not try_lock(file)


def _encode(document: object) -> bytes:
    return msgspec.json.encode(document, order="deterministic")


def _config_document(layers: tuple[StoredLayer, ...], config: StoredImageConfig) -> dict[str, Any]:
    return {
        "architecture": documents.ARCHITECTURE,
        "os": "linux",
        "config": {
            "Entrypoint": list(config.entrypoint),
            "Cmd": list(config.cmd),
            "Env": [f"{name}={value}" for name, value in sorted(config.env.items())],
            "WorkingDir": config.working_dir,
            "User": config.user,
        },
        "rootfs": {"type": "layers", "diff_ids": [layer.diff_id or layer.digest for layer in layers]},
    }
