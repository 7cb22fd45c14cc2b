"""Verify images and import them into the store.

The supported formats are OCI archives, OCI layout directories and `docker save` archives. Every blob's size and digest
are verified. Every layer is validated by a dry-run unpack and compared with its diff_id. The image is named last, so
a partial image is never visible. Complete layers of a rejected image remain until garbage collection. All functions
block.

Source: OCI image-spec `image-layout.md`; Docker's `image/tarexport`.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from rootfs.errors import BlobMismatch, ImageInvalid, NameInvalid
from rootfs.layers.stream import UnpackLimits
from rootfs.layers.unpack import validate_layer
from rootfs.oci import archive, documents
from rootfs.oci.archive import ImageSource
from rootfs.oci.documents import Descriptor, DockerSaveEntry, ImageManifest
from rootfs.oci.reference import local_name
from rootfs.oci.store import CHUNK_BYTES, ImageStore
from rootfs.types import (
    MEDIA_TAR,
    MEDIA_TAR_GZIP,
    MEDIA_TAR_ZSTD,
    ReportProgress,
    StoredImage,
    StoredLayer,
    digest_hex,
    parse_image_name,
)

_NAME_ANNOTATIONS = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
_INDEX_DEPTH_MAX = 4
_SHA256_HEX_PATTERN = re.compile("[0-9a-f]{64}")
FetchBlob = Callable[[Descriptor, Callable[[Path], None]], None]
"""Stores a blob. The callback receives the blob's file first, and may raise to reject it."""


@dataclass(frozen=True, kw_only=True)
class ImageLimits:
    """Size limits for one image. `max_bytes` and `entries_max` apply to all layers together."""

    layer: UnpackLimits = field(default_factory=UnpackLimits)
    max_bytes: int = 64 * 1024**3
    entries_max: int = 4_000_000


def import_images(
    store: ImageStore,
    path: Path,
    *,
    name: str = "",
    may_replace: bool = False,
    limits: ImageLimits | None = None,
    progress: ReportProgress = lambda text: None,
) -> tuple[StoredImage, ...]:
    """Import every image in an archive or directory. From an index, only this host's platform is imported.

    `name` overrides the name in the archive, which must then hold a single image. Raises `ImageExists`, `NameInvalid`
    and the errors of `BlobImporter.import_blobs`.
    """
    if name:
        parse_image_name(name)
    store.create()
    with store.prevent_gc(), archive.open_source(path, store.path) as source:
        entries = _list_images(source)
        if not entries:
            raise ImageInvalid(f"{path} has no image")
        if name and len(entries) != 1:
            raise ImageInvalid(f"{path} has {len(entries)} images, but --name requires exactly one")
        names = [_validate_name(name or local_name(entry.name) or _name_from_path(path)) for entry in entries]
        if len(set(names)) != len(names):
            names_text = ", ".join(names)[:200]
            raise NameInvalid(f"{path} has several images with the same name", hint=f"the names are: {names_text}")
        importer = BlobImporter(store, limits=limits, progress=progress)
        images = []
        for image_name, entry in zip(names, entries, strict=True):
            importer.import_blobs(entry.manifest, entry.fetch_from(store, source))
            images.append(store.add_image(image_name, entry.manifest, may_replace=may_replace))
    return tuple(images)


def _validate_name(text: str) -> str:
    try:
        return parse_image_name(text)
    except NameInvalid as error:
        raise NameInvalid(str(error), hint="choose a name with --name") from error


class BlobImporter:
    """Verifies the blobs of images and adds them to a store."""

    def __init__(
        self, store: ImageStore, *, limits: ImageLimits | None = None, progress: ReportProgress = lambda text: None
    ) -> None:
        self._store = store
        self._limits = limits or ImageLimits()
        self._progress = progress
        self._validated_sizes: dict[tuple[str, str], tuple[int, int]] = {}

    def import_blobs(self, content: bytes, fetch: FetchBlob) -> ImageManifest:
        """Verify and store every blob of a manifest.

        Raises `ImageInvalid`, `LayerInvalid`, `BlobMismatch`, `OutOfSpace` and the errors of `fetch`.
        """
        manifest = documents.parse_manifest(content)
        if documents.detect_media_type(content) not in documents.MANIFEST_TYPES:
            raise ImageInvalid("this is an index, not a manifest")
        if not manifest.layers:
            raise ImageInvalid("the image has no layers", hint="an empty image cannot run anything")
        self._ensure_blob(manifest.config, fetch, lambda path: None)
        config = documents.parse_config(self._store.read_blob(manifest.config.digest), len(manifest.layers))
        diff_ids: dict[str, str] = {}
        for layer, diff_id in zip(manifest.layers, config.rootfs.diff_ids, strict=True):
            if diff_ids.setdefault(layer.digest, diff_id) != diff_id:
                raise ImageInvalid(f"layer {layer.digest} has two different diff_ids")
        for layer in {layer.digest: layer for layer in manifest.layers}.values():
            self._import_layer(layer, diff_ids[layer.digest], fetch)
        sizes = [self._validated_sizes[layer.digest, diff_ids[layer.digest]] for layer in manifest.layers]
        total_bytes, entry_count = (sum(column) for column in zip(*sizes, strict=True))
        if total_bytes > self._limits.max_bytes or entry_count > self._limits.entries_max:
            raise ImageInvalid(f"the image is too large: {total_bytes} bytes in {entry_count} files")
        return manifest

    def _import_layer(self, layer: Descriptor, diff_id: str, fetch: FetchBlob) -> None:
        def inspect(path: Path) -> None:
            if (layer.digest, diff_id) in self._validated_sizes:
                return
            self._validated_sizes[layer.digest, diff_id] = validate_layer(
                path, digest=layer.digest, diff_id=diff_id, limits=self._limits.layer
            )

        self._progress(f"layer {layer.digest[7:19]}: {layer.size / 2**20:.1f} MiB")
        self._ensure_blob(layer, fetch, inspect)

    def _ensure_blob(self, descriptor: Descriptor, fetch: FetchBlob, inspect: Callable[[Path], None]) -> None:
        path = self._store.blob(descriptor.digest)
        if not path.is_file():
            fetch(descriptor, inspect)
            return
        if path.stat().st_size != descriptor.size:
            raise BlobMismatch(f"blob {descriptor.digest} has {path.stat().st_size} bytes, expected {descriptor.size}")
        inspect(path)


def resolve_manifest(content: bytes, read: Callable[[Descriptor], bytes], declared_type: str = "") -> bytes:
    """Follow indexes from `content` to the manifest for this host. Raises `ImageInvalid`."""
    for _ in range(_INDEX_DEPTH_MAX):
        kind = documents.detect_media_type(content, declared_type)
        if kind in documents.MANIFEST_TYPES:
            return content
        entry = documents.select_platform(documents.parse_index(content))
        content, declared_type = read(entry), entry.media_type
    raise ImageInvalid(f"indexes are nested more than {_INDEX_DEPTH_MAX} deep")


def verify_content(content: bytes, descriptor: Descriptor) -> bytes:
    """Return `content` if it matches the descriptor. Raises `BlobMismatch`."""
    digest = documents.digest_bytes(content)
    if digest != descriptor.digest or len(content) != descriptor.size:
        raise BlobMismatch(
            f"expected {descriptor.digest} ({descriptor.size} bytes), got {digest} ({len(content)} bytes)"
        )
    return content


@dataclass(frozen=True, kw_only=True)
class _ArchivedImage:
    """An image in an archive. `blob_paths` locates the blobs that are not stored under their digest."""

    name: str
    manifest: bytes
    blob_paths: dict[str, str] = field(default_factory=dict)

    def fetch_from(self, store: ImageStore, source: ImageSource) -> FetchBlob:
        def fetch(descriptor: Descriptor, inspect: Callable[[Path], None]) -> None:
            with (
                source.open(self.blob_paths.get(descriptor.digest) or _blob_name(descriptor.digest)) as file,
                store.new_blob(descriptor.digest, descriptor.size, inspect=inspect) as writer,
            ):
                shutil.copyfileobj(file, writer, CHUNK_BYTES)

        return fetch


def _list_images(source: ImageSource) -> list[_ArchivedImage]:
    if source.has("oci-layout") and source.has("index.json"):
        return _list_layout_images(source)
    if source.has("manifest.json"):
        entries = documents.decode(archive.read(source, "manifest.json"), tuple[DockerSaveEntry, ...], "manifest.json")
        return [_read_docker_save_image(source, entry, tag) for entry in entries for tag in entry.repo_tags or ("",)]
    hint = "expected an OCI archive, an OCI layout directory or the output of `docker save`"
    raise ImageInvalid("no image found", hint=hint)


def _list_layout_images(source: ImageSource) -> list[_ArchivedImage]:
    index = documents.parse_index(archive.read(source, "index.json"))

    def read(descriptor: Descriptor) -> bytes:
        return verify_content(archive.read(source, _blob_name(descriptor.digest)), descriptor)

    groups: dict[str, list[Descriptor]] = {}
    for entry in index.manifests:
        groups.setdefault(_annotated_name(entry.annotations or {}), []).append(entry)
    if len(groups) > 1:
        groups.pop("", None)  # Unnamed entries are older images whose name has moved to a newer one.
    images = []
    for name, entries in groups.items():
        # The last entry is the newest.
        descriptor = (
            entries[0]
            if len(entries) == 1
            else documents.select_platform(documents.ImageIndex(manifests=tuple(entries[::-1])))
        )
        # For a single image, the file name makes a better name than a bare tag.
        use_annotated_name = "/" in name or ":" in name or len(groups) > 1
        images.append(
            _ArchivedImage(
                name=name if use_annotated_name else "",
                manifest=resolve_manifest(read(descriptor), read, descriptor.media_type),
            )
        )
    return images


def _annotated_name(annotations: dict[str, str]) -> str:
    texts = [annotations.get(key, "") for key in _NAME_ANNOTATIONS]
    return next((text for text in texts if "/" in text or ":" in text), texts[1])


def _read_docker_save_image(source: ImageSource, entry: DockerSaveEntry, tag: str) -> _ArchivedImage:
    """Create the manifest that `docker save` omits. The config is left unchanged."""
    config = archive.read(source, entry.config)
    stem = posixpath.basename(entry.config).removesuffix(".json")
    digest = documents.digest_bytes(config)
    if _SHA256_HEX_PATTERN.fullmatch(stem) and digest != f"sha256:{stem}":
        raise BlobMismatch(f"config {entry.config[:200]} has digest {digest}")
    if len(entry.layers or ()) > documents.LAYERS_MAX:
        raise ImageInvalid(f"the image has {len(entry.layers or ())} layers, more than {documents.LAYERS_MAX}")
    layers = [_describe_layer(source, name) for name in entry.layers or ()]
    blob_paths = {layer.digest: name for layer, name in zip(layers, entry.layers or (), strict=True)}
    return _ArchivedImage(
        name=tag, manifest=documents.new_manifest(config, layers), blob_paths={digest: entry.config, **blob_paths}
    )


def _describe_layer(source: ImageSource, name: str) -> StoredLayer:
    sha256, size_bytes, media_type = hashlib.sha256(), 0, MEDIA_TAR
    with source.open(name) as file:
        while chunk := file.read(CHUNK_BYTES):
            if not size_bytes:
                media_type = MEDIA_TAR_GZIP if chunk[:2] == b"\x1f\x8b" else media_type
                media_type = MEDIA_TAR_ZSTD if chunk[:4] == b"\x28\xb5\x2f\xfd" else media_type
            sha256.update(chunk)
            size_bytes += len(chunk)
    stem = posixpath.basename(name)
    if _SHA256_HEX_PATTERN.fullmatch(stem) and stem != sha256.hexdigest():
        raise BlobMismatch(f"layer {name[:200]} has digest sha256:{sha256.hexdigest()}")
    return StoredLayer(digest=f"sha256:{sha256.hexdigest()}", size_bytes=size_bytes, media_type=media_type)


def _blob_name(digest: str) -> str:
    return f"blobs/sha256/{digest_hex(digest)}"


def _name_from_path(path: Path) -> str:
    name = path.absolute().name.lower()
    for suffix in (".gz", ".tgz", ".zst", ".tar", ".oci"):
        name = name.removesuffix(suffix)
    return name
