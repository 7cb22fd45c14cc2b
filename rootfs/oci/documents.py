"""Parse and validate image metadata: OCI and Docker manifests, indexes, configs and `docker save`'s manifest list.

Oversized documents, invalid digests, Docker schema 1 manifests and images for other platforms are rejected. A layer's
`urls` are ignored.

Source: OCI image-spec `manifest.md`, `image-index.md`, `config.md`; distribution `manifest-v2-2.md`.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import threading
from collections.abc import Iterable
from typing import Any, TypeVar

import msgspec

from rootfs.errors import ImageInvalid, NameInvalid
from rootfs.types import MEDIA_CONFIG, MEDIA_INDEX, MEDIA_MANIFEST, StoredImageConfig, StoredLayer, digest_hex

_DOCKER_MEDIA_PREFIX = "application/vnd.docker.distribution.manifest."
MANIFEST_TYPES = (MEDIA_MANIFEST, _DOCKER_MEDIA_PREFIX + "v2+json")
INDEX_TYPES = (MEDIA_INDEX, _DOCKER_MEDIA_PREFIX + "list.v2+json")
_SCHEMA1_TYPES = (_DOCKER_MEDIA_PREFIX + "v1+json", _DOCKER_MEDIA_PREFIX + "v1+prettyjws")

DOCUMENT_MAX_BYTES = 4 * 1024 * 1024
LAYERS_MAX = 127
_INDEX_ENTRIES_MAX = 1000
_STRINGS_MAX = 4096
_TEXT_MAX_BYTES = 128 * 1024
_LAYER_MAX_BYTES = 16 * 1024**3
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine)
"""This host's architecture, under its OCI name."""

T = TypeVar("T")
_DECODE_LOCK = threading.Lock()
"""Worker threads read the image store, and msgspec 0.22 is not fully thread-safe."""


class _Document(msgspec.Struct, frozen=True, kw_only=True):
    """Base class for documents that other tools write. Unknown fields are ignored."""


class Platform(_Document, frozen=True, kw_only=True):
    architecture: str = ""
    os: str = ""
    variant: str = ""


class Descriptor(_Document, frozen=True, kw_only=True):
    """A reference to a blob: its digest, size in bytes and media type."""

    digest: str
    size: int
    media_type: str = msgspec.field(name="mediaType", default="")
    annotations: dict[str, str] | None = None
    platform: Platform | None = None


class ImageIndex(_Document, frozen=True, kw_only=True):
    manifests: tuple[Descriptor, ...]
    media_type: str = msgspec.field(name="mediaType", default="")


class ImageManifest(_Document, frozen=True, kw_only=True):
    config: Descriptor
    layers: tuple[Descriptor, ...] = ()
    media_type: str = msgspec.field(name="mediaType", default="")


class _RootFs(_Document, frozen=True, kw_only=True):
    type: str = "layers"
    diff_ids: tuple[str, ...] = ()


class _RuntimeConfig(_Document, frozen=True, kw_only=True, rename="pascal"):
    entrypoint: tuple[str, ...] | str | None = None
    cmd: tuple[str, ...] | str | None = None
    env: tuple[str, ...] | None = None
    working_dir: str | None = None
    user: str | None = None
    volumes: dict[str, Any] | None = None
    exposed_ports: dict[str, Any] | None = None
    stop_signal: str | None = None
    labels: dict[str, str] | None = None


class ConfigDocument(_Document, frozen=True, kw_only=True):
    """An image config: the platform, the process defaults and the digests of the uncompressed layers."""

    architecture: str = ""
    os: str = ""
    rootfs: _RootFs = _RootFs()
    config: _RuntimeConfig | None = None


class DockerSaveEntry(_Document, frozen=True, kw_only=True, rename="pascal"):
    """One image of the `manifest.json` that `docker save` writes."""

    config: str
    layers: tuple[str, ...] | None = None
    repo_tags: tuple[str, ...] | None = None


for _kind in (ImageIndex, ImageManifest, ConfigDocument, DockerSaveEntry):
    # Build the decoders now: msgspec 0.22 crashes if several threads decode a type for the first time at once.
    msgspec.json.Decoder(_kind)


def decode(content: bytes, kind: type[T], label: str) -> T:
    """Decode a JSON document. `label` names it in error messages. Raises `ImageInvalid`."""
    if len(content) > DOCUMENT_MAX_BYTES:
        raise ImageInvalid(f"{label} has {len(content)} bytes, more than {DOCUMENT_MAX_BYTES}")
    try:
        with _DECODE_LOCK:
            return msgspec.json.decode(content, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ImageInvalid(f"cannot parse {label}: {error}") from error


def detect_media_type(content: bytes, declared_type: str = "") -> str:
    """Return a document's media type from its `mediaType`, its fields or `declared_type`, in that order.

    Raises `ImageInvalid` unless the document is unambiguously a supported manifest or index.
    """
    fields = decode(content, dict[str, msgspec.Raw], "the manifest")
    raw_type = fields.get("mediaType")
    kind = decode(bytes(raw_type), str, "mediaType") if raw_type is not None else ""
    if not kind:
        kind = MEDIA_INDEX if "manifests" in fields else MEDIA_MANIFEST if "layers" in fields else declared_type
    if kind in _SCHEMA1_TYPES or "fsLayers" in fields:
        raise ImageInvalid(
            "Docker schema 1 manifests are not supported", hint="push the image again with a current tool"
        )
    if kind not in MANIFEST_TYPES + INDEX_TYPES:
        raise ImageInvalid(f"{kind[:100]!r} is neither a manifest nor an index")
    if "manifests" in fields and "layers" in fields:
        raise ImageInvalid("the document is both a manifest and an index")
    if declared_type in MANIFEST_TYPES + INDEX_TYPES and (declared_type in INDEX_TYPES) != (kind in INDEX_TYPES):
        raise ImageInvalid(f"the document is {kind}, but was declared as {declared_type}")
    return kind


def parse_index(content: bytes) -> ImageIndex:
    """Parse and validate an index. Raises `ImageInvalid`."""
    index = decode(content, ImageIndex, "the index")
    if len(index.manifests) > _INDEX_ENTRIES_MAX:
        raise ImageInvalid(f"the index has {len(index.manifests)} entries, more than {_INDEX_ENTRIES_MAX}")
    for entry in index.manifests:
        check_descriptor(entry, DOCUMENT_MAX_BYTES, "a manifest")
    return index


def check_descriptor(descriptor: Descriptor, max_bytes: int, label: str) -> None:
    """Raise `ImageInvalid` if a descriptor has an invalid digest or size."""
    try:
        digest_hex(descriptor.digest)
    except NameInvalid as error:
        raise ImageInvalid(f"{label}: {error}", hint="only sha256 digests are supported") from error
    if not 0 <= descriptor.size <= max_bytes:
        raise ImageInvalid(f"{label} {descriptor.digest} has size {descriptor.size}, expected 0 to {max_bytes}")


def select_platform(index: ImageIndex) -> Descriptor:
    """Return the entry for this host. Raises `ImageInvalid`."""
    candidates = [
        entry
        for entry in index.manifests
        if entry.platform is not None
        and (entry.platform.os, entry.platform.architecture) == ("linux", ARCHITECTURE)
        and (entry.media_type in MANIFEST_TYPES + INDEX_TYPES or not entry.media_type)
    ]
    if not candidates and index.manifests and all(entry.platform is None for entry in index.manifests):
        return index.manifests[0]  # Its config names the platform.
    if not candidates:
        platforms = sorted({f"{e.platform.os}/{e.platform.architecture}" for e in index.manifests if e.platform})
        raise ImageInvalid(
            f"no image for linux/{ARCHITECTURE}, only {', '.join(platforms)[:200] or 'entries without a platform'}"
        )
    # Prefer the baseline variant, because one for newer processors would not run on older ones.
    return min(candidates, key=lambda entry: entry.platform.variant if entry.platform else "")


def parse_manifest(content: bytes) -> ImageManifest:
    """Parse and validate a manifest. Raises `ImageInvalid`."""
    manifest = decode(content, ImageManifest, "the manifest")
    check_descriptor(manifest.config, DOCUMENT_MAX_BYTES, "the config")
    if len(manifest.layers) > LAYERS_MAX:
        raise ImageInvalid(f"the image has {len(manifest.layers)} layers, more than {LAYERS_MAX}")
    for layer in manifest.layers:
        check_descriptor(layer, _LAYER_MAX_BYTES, "layer")
        if "tar" not in layer.media_type or "encrypted" in layer.media_type:
            raise ImageInvalid(f"layer {layer.digest} has unsupported media type {layer.media_type[:100]!r}")
    return manifest


def new_manifest(config: bytes, layers: Iterable[StoredLayer]) -> bytes:
    """Encode a manifest for a config and its layers, bottom first. The output is deterministic."""
    document = {
        "schemaVersion": 2,
        "mediaType": MEDIA_MANIFEST,
        "config": {"mediaType": MEDIA_CONFIG, "digest": digest_bytes(config), "size": len(config)},
        "layers": [
            {"mediaType": layer.media_type, "digest": layer.digest, "size": layer.size_bytes} for layer in layers
        ],
    }
    return msgspec.json.encode(document, order="deterministic")


def digest_bytes(content: bytes) -> str:
    return "sha256:" + hashlib.sha256(content).hexdigest()


def parse_config(content: bytes, layer_count: int) -> ConfigDocument:
    """Parse and validate the config of a manifest with `layer_count` layers. Raises `ImageInvalid`."""
    config = decode(content, ConfigDocument, "the config")
    if (config.os or "linux", config.architecture or ARCHITECTURE) != ("linux", ARCHITECTURE):
        raise ImageInvalid(
            f"the image is for {config.os[:40]}/{config.architecture[:40]}, but this host is linux/{ARCHITECTURE}"
        )
    if config.rootfs.type != "layers":
        raise ImageInvalid(f"the config has rootfs type {config.rootfs.type[:40]!r}, expected 'layers'")
    if len(config.rootfs.diff_ids) != layer_count:
        raise ImageInvalid(
            f"the config lists {len(config.rootfs.diff_ids)} layers, but the manifest lists {layer_count}"
        )
    for diff_id in config.rootfs.diff_ids:
        check_descriptor(Descriptor(digest=diff_id, size=0), 0, "a diff_id")
    process_config(config)
    return config


def image_layers(manifest: ImageManifest, config: ConfigDocument) -> tuple[StoredLayer, ...]:
    """Return the layers, bottom first."""
    pairs = zip(manifest.layers, config.rootfs.diff_ids, strict=True)
    return tuple(
        StoredLayer(digest=layer.digest, size_bytes=layer.size, media_type=layer.media_type, diff_id=diff_id)
        for layer, diff_id in pairs
    )


def process_config(config: ConfigDocument) -> StoredImageConfig:
    """Return the image's process defaults. Raises `ImageInvalid`."""
    runtime = config.config or _RuntimeConfig()
    env = {}
    for text in runtime.env or ():
        name, _, value = text.partition("=")
        if name:
            env[name] = value
    defaults = StoredImageConfig(
        entrypoint=_to_argv(runtime.entrypoint),
        cmd=_to_argv(runtime.cmd),
        env=env,
        working_dir=posixpath.normpath(runtime.working_dir or "/"),
        user=runtime.user or "",
        volumes=tuple(sorted(runtime.volumes or ())),
        exposed_ports=tuple(sorted(runtime.exposed_ports or ())),
        stop_signal=runtime.stop_signal or "",
        labels=runtime.labels or {},
    )
    strings = [
        *defaults.entrypoint,
        *defaults.cmd,
        *defaults.volumes,
        *defaults.exposed_ports,
        defaults.working_dir,
        defaults.user,
    ]
    strings += [text for pair in (*defaults.env.items(), *defaults.labels.items()) for text in pair]
    if (
        len(strings) > _STRINGS_MAX
        or sum(map(len, strings)) > _TEXT_MAX_BYTES * 8
        or max(map(len, strings)) > _TEXT_MAX_BYTES
    ):
        raise ImageInvalid("the config has too many strings, or they are too long")
    if any("\0" in text for text in strings):
        raise ImageInvalid("the config contains a NUL byte")
    return defaults


def _to_argv(command: tuple[str, ...] | str | None) -> tuple[str, ...]:
    """Return an argument list. Very old Docker images have a shell command string instead of a list."""
    if isinstance(command, str):
        return ("/bin/sh", "-c", command) if command else ()
    return command or ()
