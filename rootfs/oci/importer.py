"""Verify images and import them into the store.

The supported formats are OCI archives, OCI layout directories and `docker save` archives. Every blob's size and digest
are verified. Every layer is validated by a dry-run unpack and compared with its diff_id. The image is named last, so
a partial image is never visible. Complete layers of a rejected image remain until `ImageStore.collect`. All functions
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
from rootfs.layers.stream import Limits
from rootfs.layers.unpack import look_through
from rootfs.oci import archive, documents
from rootfs.oci.archive import Source
from rootfs.oci.documents import Descriptor, Manifest, Saved
from rootfs.oci.reference import local_name
from rootfs.oci.store import CHUNK_BYTES, Store
from rootfs.types import (
    MEDIA_TAR,
    MEDIA_TAR_GZIP,
    MEDIA_TAR_ZSTD,
    Image,
    Layer,
    hex_of,
    parse_image_name,
)

_NAME_NOTES = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
_INDEX_DEPTH_MAX = 4
_HEX = re.compile("[0-9a-f]{64}")
Progress = Callable[[str], None]
FetchBlob = Callable[[Descriptor, Callable[[Path], None]], None]
"""Stores a blob, unless the callback raises when it is given the blob's file."""
ForEach = Callable[[Callable[[Descriptor], None], list[Descriptor]], None]


@dataclass(frozen=True, kw_only=True)
class ImageLimits:
    """Size limits for one image. `bytes_max` and `entries_max` apply to all layers together."""

    layer: Limits = field(default_factory=Limits)
    bytes_max: int = 64 * 1024**3
    entries_max: int = 4_000_000


def import_images(
    store: Store,
    path: Path,
    *,
    name: str = "",
    is_replacing: bool = False,
    limits: ImageLimits | None = None,
    progress: Progress = lambda text: None,
) -> tuple[Image, ...]:
    """Import every image in an archive or directory. From an index, only this machine's platform is imported.

    `name` overrides the name in the archive, which must then hold a single image. Raises `ImageExists`, `NameInvalid`
    and the errors of `BlobImporter.import_blobs`.
    """
    if name:
        parse_image_name(name)
    store.create()
    with store.busy(), archive.opened(path, store.path) as source:
        found = _find(source)
        if not found:
            raise ImageInvalid(f"{path} has no image")
        if name and len(found) != 1:
            raise ImageInvalid(f"{path} has {len(found)} images, but --name requires exactly one")
        names = [_name_for(name or local_name(each.said) or _stem(path)) for each in found]
        if len(set(names)) != len(names):
            duplicates = ", ".join(names)[:200]
            raise NameInvalid(f"{path} has several images with the same name", hint=f"the names are: {duplicates}")
        intake = Intake(store, limits=limits, progress=progress)
        images = []
        for chosen, each in zip(names, found, strict=True):
            intake.take(each.manifest, each.fetch_from(store, source))
            images.append(store.add_image(chosen, each.manifest, is_replacing=is_replacing))
    return tuple(images)


def _name_for(text: str) -> str:
    try:
        return parse_image_name(text)
    except NameInvalid as error:
        raise NameInvalid(str(error), hint="choose a name with --name") from error


def one_by_one(act: Callable[[Descriptor], None], parts: list[Descriptor]) -> None:
    """Call `action` for each descriptor in turn."""
    for part in parts:
        act(part)


class Intake:
    """Verifies the blobs of images and adds them to a store."""

    def __init__(
        self, store: Store, *, limits: ImageLimits | None = None, progress: Progress = lambda text: None
    ) -> None:
        self._store = store
        self._limits = limits or ImageLimits()
        self._progress = progress
        self._looked: dict[tuple[str, str], tuple[int, int]] = {}

    def take(self, content: bytes, fetch: FetchBlob, for_each: ForEach = one_by_one) -> Manifest:
        """Verify and store every blob of a manifest. `for_each` may process several layers concurrently.

        Raises `ImageInvalid`, `LayerInvalid`, `BlobMismatch`, `DiskFull` and the errors of `fetch`.
        """
        manifest = documents.manifest_of(content)
        if documents.media_type_of(content) not in documents.MANIFEST_TYPES:
            raise ImageInvalid("this is an index, not a manifest")
        if not manifest.layers:
            raise ImageInvalid("the image has no layers", hint="an empty image cannot run anything")
        self._have(manifest.config, fetch, lambda path: None)
        config = documents.config_of(self._store.read_blob(manifest.config.digest), len(manifest.layers))
        diff_ids: dict[str, str] = {}
        for layer, diff_id in zip(manifest.layers, config.rootfs.diff_ids, strict=True):
            if diff_ids.setdefault(layer.digest, diff_id) != diff_id:
                raise ImageInvalid(f"layer {layer.digest} has two different diff_ids")
        unique = {layer.digest: layer for layer in manifest.layers}

        def bring(layer: Descriptor) -> None:
            self._layer(layer, diff_ids[layer.digest], fetch)

        for_each(bring, list(unique.values()))
        looked = [self._looked[layer.digest, diff_ids[layer.digest]] for layer in manifest.layers]
        bytes_all, entries_all = (sum(column) for column in zip(*looked, strict=True))
        if bytes_all > self._limits.bytes_max or entries_all > self._limits.entries_max:
            raise ImageInvalid(f"the image is too large: {bytes_all} bytes in {entries_all} files")
        return manifest

    def _layer(self, layer: Descriptor, diff_id: str, fetch: FetchBlob) -> None:
        def inspect(path: Path) -> None:
            if (layer.digest, diff_id) in self._looked:
                return
            self._looked[layer.digest, diff_id] = look_through(
                path, digest=layer.digest, diff_id=diff_id, limits=self._limits.layer
            )

        self._progress(f"layer {layer.digest[7:19]}: {layer.size / 2**20:.1f} MiB")
        self._have(layer, fetch, inspect)

    def _have(self, part: Descriptor, fetch: FetchBlob, inspect: Callable[[Path], None]) -> None:
        path = self._store.blob(part.digest)
        if not path.is_file():
            fetch(part, inspect)
            return
        if path.stat().st_size != part.size:
            raise BlobMismatch(f"blob {part.digest} has {path.stat().st_size} bytes, expected {part.size}")
        inspect(path)


def resolve(content: bytes, read: Callable[[Descriptor], bytes], said: str = "") -> bytes:
    """Follow indexes from `content` to the manifest for this machine. Raises `ImageInvalid`."""
    for _ in range(_INDEX_DEPTH_MAX):
        kind = documents.media_type_of(content, said)
        if kind in documents.MANIFEST_TYPES:
            return content
        entry = documents.choose(documents.index_of(content))
        content, said = read(entry), entry.media_type
    raise ImageInvalid(f"indexes are nested more than {_INDEX_DEPTH_MAX} deep")


def checked(content: bytes, part: Descriptor) -> bytes:
    """Return `content` if it matches the descriptor. Raises `BlobMismatch`."""
    digest = documents.digest_of(content)
    if digest != part.digest or len(content) != part.size:
        raise BlobMismatch(f"expected {part.digest} ({part.size} bytes), got {digest} ({len(content)} bytes)")
    return content


@dataclass(frozen=True, kw_only=True)
class _Found:
    """An image in an archive. `blob_paths` locates the blobs that are not stored under their digest."""

    said: str
    manifest: bytes
    places: dict[str, str] = field(default_factory=dict)

    def fetch_from(self, store: Store, source: Source) -> FetchBlob:
        def fetch(part: Descriptor, inspect: Callable[[Path], None]) -> None:
            with (
                source.open(self.places.get(part.digest) or _blob_name(part.digest)) as file,
                store.new_blob(part.digest, part.size, inspect=inspect) as writer,
            ):
                shutil.copyfileobj(file, writer, CHUNK_BYTES)

        return fetch


def _find(source: Source) -> list[_Found]:
    if source.has("oci-layout") and source.has("index.json"):
        return _of_layout(source)
    if source.has("manifest.json"):
        saved = documents.decode(archive.read(source, "manifest.json"), tuple[Saved, ...], "manifest.json")
        return [_of_saved(source, each, said) for each in saved for said in each.repo_tags or ("",)]
    hint = "expected an OCI archive, an OCI layout directory or the output of `docker save`"
    raise ImageInvalid("no image found", hint=hint)


def _of_layout(source: Source) -> list[_Found]:
    index = documents.index_of(archive.read(source, "index.json"))

    def read(part: Descriptor) -> bytes:
        return checked(archive.read(source, _blob_name(part.digest)), part)

    groups: dict[str, list[Descriptor]] = {}
    for entry in index.manifests:
        groups.setdefault(_said_of(entry.annotations or {}), []).append(entry)
    if len(groups) > 1:
        groups.pop("", None)  # Unnamed entries are older images whose name has moved to a newer one.
    found = []
    for said, entries in groups.items():
        # The last entry is the newest.
        one = entries[0] if len(entries) == 1 else documents.choose(documents.Index(manifests=tuple(entries[::-1])))
        # For a single image, the file name makes a better name than a bare tag.
        is_name = "/" in said or ":" in said or len(groups) > 1
        found.append(_Found(said=said if is_name else "", manifest=resolve(read(one), read, one.media_type)))
    return found


def _said_of(notes: dict[str, str]) -> str:
    texts = [notes.get(key, "") for key in _NAME_NOTES]
    return next((text for text in texts if "/" in text or ":" in text), texts[1])


def _of_saved(source: Source, saved: Saved, said: str) -> _Found:
    """Create the manifest that `docker save` omits. The config is left unchanged."""
    config = archive.read(source, saved.config)
    stem = posixpath.basename(saved.config).removesuffix(".json")
    digest = documents.digest_of(config)
    if _HEX.fullmatch(stem) and digest != f"sha256:{stem}":
        raise BlobMismatch(f"config {saved.config[:200]} has digest {digest}")
    if len(saved.layers or ()) > documents.LAYERS_MAX:
        raise ImageInvalid(f"the image has {len(saved.layers or ())} layers, more than {documents.LAYERS_MAX}")
    layers = [_measure(source, name) for name in saved.layers or ()]
    places = {layer.digest: name for layer, name in zip(layers, saved.layers or (), strict=True)}
    return _Found(said=said, manifest=documents.new_manifest(config, layers), places={digest: saved.config, **places})


def _measure(source: Source, name: str) -> Layer:
    hashing, size, media_type = hashlib.sha256(), 0, MEDIA_TAR
    with source.open(name) as file:
        while chunk := file.read(CHUNK_BYTES):
            if not size:
                media_type = MEDIA_TAR_GZIP if chunk[:2] == b"\x1f\x8b" else media_type
                media_type = MEDIA_TAR_ZSTD if chunk[:4] == b"\x28\xb5\x2f\xfd" else media_type
            hashing.update(chunk)
            size += len(chunk)
    stem = posixpath.basename(name)
    if _HEX.fullmatch(stem) and stem != hashing.hexdigest():
        raise BlobMismatch(f"layer {name[:200]} has digest sha256:{hashing.hexdigest()}")
    return Layer(digest=f"sha256:{hashing.hexdigest()}", size_bytes=size, media_type=media_type)


def _blob_name(digest: str) -> str:
    return f"blobs/sha256/{hex_of(digest)}"


def _stem(path: Path) -> str:
    name = path.absolute().name.lower()
    for ending in (".gz", ".tgz", ".zst", ".tar", ".oci"):
        name = name.removesuffix(ending)
    return name
