"""Parse and validate image metadata: OCI and Docker manifests, indexes, configs and `docker save`'s manifest list.

Oversized documents, invalid digests, Docker schema 1 manifests and images for other platforms are rejected. A layer's
`urls` are ignored, so layers only ever come from the image's own source.

Source: OCI image-spec `manifest.md`, `image-index.md`, `config.md`; distribution `manifest-v2-2.md`.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
from collections.abc import Iterable
from typing import Any, TypeVar

import msgspec

from rootfs.errors import ImageInvalid, NameInvalid
from rootfs.types import MEDIA_CONFIG, MEDIA_INDEX, MEDIA_MANIFEST, ImageConfig, Layer, hex_of

_DOCKER = "application/vnd.docker.distribution.manifest."
MANIFEST_TYPES = (MEDIA_MANIFEST, _DOCKER + "v2+json")
INDEX_TYPES = (MEDIA_INDEX, _DOCKER + "list.v2+json")
_OLD_TYPES = (_DOCKER + "v1+json", _DOCKER + "v1+prettyjws")

DOCUMENT_BYTES_MAX = 4 * 1024 * 1024
LAYERS_MAX = 127
_INDEX_ENTRIES_MAX = 1000
_PARTS_MAX = 4096
_TEXT_BYTES_MAX = 128 * 1024
_LAYER_BYTES_MAX = 16 * 1024**3
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine)
"""This machine's architecture, under its OCI name."""

T = TypeVar("T")


class _Loose(msgspec.Struct, frozen=True, kw_only=True):
    """Base class for documents that other tools write. Unknown fields are ignored."""


class Platform(_Loose, frozen=True, kw_only=True):
    architecture: str = ""
    os: str = ""
    variant: str = ""


class Descriptor(_Loose, frozen=True, kw_only=True):
    """A reference to a blob: its digest, size in bytes and media type."""

    digest: str
    size: int
    media_type: str = msgspec.field(name="mediaType", default="")
    annotations: dict[str, str] | None = None
    platform: Platform | None = None


class Index(_Loose, frozen=True, kw_only=True):
    manifests: tuple[Descriptor, ...]
    media_type: str = msgspec.field(name="mediaType", default="")


class Manifest(_Loose, frozen=True, kw_only=True):
    config: Descriptor
    layers: tuple[Descriptor, ...] = ()
    media_type: str = msgspec.field(name="mediaType", default="")


class _RootFs(_Loose, frozen=True, kw_only=True):
    type: str = "layers"
    diff_ids: tuple[str, ...] = ()


class _Runtime(_Loose, frozen=True, kw_only=True, rename="pascal"):
    entrypoint: tuple[str, ...] | str | None = None
    cmd: tuple[str, ...] | str | None = None
    env: tuple[str, ...] | None = None
    working_dir: str | None = None
    user: str | None = None
    volumes: dict[str, Any] | None = None
    exposed_ports: dict[str, Any] | None = None
    stop_signal: str | None = None
    labels: dict[str, str] | None = None


class Config(_Loose, frozen=True, kw_only=True):
    """An image config: the platform, the process defaults and the digests of the uncompressed layers."""

    architecture: str = ""
    os: str = ""
    rootfs: _RootFs = _RootFs()
    config: _Runtime | None = None


class Saved(_Loose, frozen=True, kw_only=True, rename="pascal"):
    """One image of the `manifest.json` that `docker save` writes."""

    config: str
    layers: tuple[str, ...] | None = None
    repo_tags: tuple[str, ...] | None = None


for _kind in (Index, Manifest, Config, Saved):
    # Build the decoders now: msgspec 0.22 crashes if several threads decode a type for the first time at once.
    msgspec.json.Decoder(_kind)


def decode(content: bytes, kind: type[T], what: str) -> T:
    """Decode a JSON document. `label` names it in error messages. Raises `ImageInvalid`."""
    if len(content) > DOCUMENT_BYTES_MAX:
        raise ImageInvalid(f"{what} has {len(content)} bytes, more than {DOCUMENT_BYTES_MAX}")
    try:
        return msgspec.json.decode(content, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ImageInvalid(f"cannot parse {what}: {error}") from error


def media_type_of(content: bytes, said: str = "") -> str:
    """Return a document's media type from its `mediaType`, its fields or `declared_type`, in that order.

    Raises `ImageInvalid` unless the document is unambiguously a supported manifest or index.
    """
    found = decode(content, dict[str, msgspec.Raw], "the manifest")
    own = found.get("mediaType")
    kind = decode(bytes(own), str, "mediaType") if own is not None else ""
    if not kind:
        kind = MEDIA_INDEX if "manifests" in found else MEDIA_MANIFEST if "layers" in found else said
    if kind in _OLD_TYPES or "fsLayers" in found:
        raise ImageInvalid(
            "Docker schema 1 manifests are not supported", hint="push the image again with a current tool"
        )
    if kind not in MANIFEST_TYPES + INDEX_TYPES:
        raise ImageInvalid(f"{kind[:100]!r} is neither a manifest nor an index")
    if "manifests" in found and "layers" in found:
        raise ImageInvalid("the document is both a manifest and an index")
    if said in MANIFEST_TYPES + INDEX_TYPES and (said in INDEX_TYPES) != (kind in INDEX_TYPES):
        raise ImageInvalid(f"the document is {kind}, but was declared as {said}")
    return kind


def index_of(content: bytes) -> Index:
    """Parse and validate an index. Raises `ImageInvalid`."""
    index = decode(content, Index, "the index")
    if len(index.manifests) > _INDEX_ENTRIES_MAX:
        raise ImageInvalid(f"the index has {len(index.manifests)} entries, more than {_INDEX_ENTRIES_MAX}")
    for entry in index.manifests:
        check(entry, DOCUMENT_BYTES_MAX, "a manifest")
    return index


def check(part: Descriptor, bytes_max: int, what: str) -> None:
    """Raise `ImageInvalid` if a descriptor has an invalid digest or size."""
    try:
        hex_of(part.digest)
    except NameInvalid as error:
        raise ImageInvalid(f"{what}: {error}", hint="only sha256 digests are supported") from error
    if not 0 <= part.size <= bytes_max:
        raise ImageInvalid(f"{what} {part.digest} has size {part.size}, expected 0 to {bytes_max}")


def choose(index: Index) -> Descriptor:
    """Return the entry for this machine. Raises `ImageInvalid`."""
    fitting = [
        entry
        for entry in index.manifests
        if entry.platform is not None
        and (entry.platform.os, entry.platform.architecture) == ("linux", ARCHITECTURE)
        and (entry.media_type in MANIFEST_TYPES + INDEX_TYPES or not entry.media_type)
    ]
    if not fitting and index.manifests and all(entry.platform is None for entry in index.manifests):
        return index.manifests[0]  # Its config names the platform.
    if not fitting:
        found = sorted({f"{e.platform.os}/{e.platform.architecture}" for e in index.manifests if e.platform})
        raise ImageInvalid(
            f"no image for linux/{ARCHITECTURE}, only {', '.join(found)[:200] or 'entries without a platform'}"
        )
    # Prefer the baseline variant, because one for newer processors would not run on older ones.
    return min(fitting, key=lambda entry: entry.platform.variant if entry.platform else "")


def manifest_of(content: bytes) -> Manifest:
    """Parse and validate a manifest. Raises `ImageInvalid`."""
    manifest = decode(content, Manifest, "the manifest")
    check(manifest.config, DOCUMENT_BYTES_MAX, "the config")
    if len(manifest.layers) > LAYERS_MAX:
        raise ImageInvalid(f"the image has {len(manifest.layers)} layers, more than {LAYERS_MAX}")
    for layer in manifest.layers:
        check(layer, _LAYER_BYTES_MAX, "layer")
        if "tar" not in layer.media_type or "encrypted" in layer.media_type:
            raise ImageInvalid(f"layer {layer.digest} has unsupported media type {layer.media_type[:100]!r}")
    return manifest


def new_manifest(config: bytes, layers: Iterable[Layer]) -> bytes:
    """Encode a manifest for a config and its layers, bottom first. The output is deterministic."""
    document = {
        "schemaVersion": 2,
        "mediaType": MEDIA_MANIFEST,
        "config": {"mediaType": MEDIA_CONFIG, "digest": digest_of(config), "size": len(config)},
        "layers": [{"mediaType": each.media_type, "digest": each.digest, "size": each.size_bytes} for each in layers],
    }
    return msgspec.json.encode(document, order="deterministic")


def digest_of(content: bytes) -> str:
    return "sha256:" + hashlib.sha256(content).hexdigest()


def config_of(content: bytes, layers: int) -> Config:
    """Parse and validate the config of a manifest with `layer_count` layers. Raises `ImageInvalid`."""
    config = decode(content, Config, "the config")
    if (config.os or "linux", config.architecture or ARCHITECTURE) != ("linux", ARCHITECTURE):
        raise ImageInvalid(
            f"the image is for {config.os[:40]}/{config.architecture[:40]}, but this host is linux/{ARCHITECTURE}"
        )
    if config.rootfs.type != "layers":
        raise ImageInvalid(f"the config has rootfs type {config.rootfs.type[:40]!r}, expected 'layers'")
    if len(config.rootfs.diff_ids) != layers:
        raise ImageInvalid(f"the config lists {len(config.rootfs.diff_ids)} layers, but the manifest lists {layers}")
    for diff_id in config.rootfs.diff_ids:
        check(Descriptor(digest=diff_id, size=0), 0, "a diff_id")
    runtime_of(config)
    return config


def layers_of(manifest: Manifest, config: Config) -> tuple[Layer, ...]:
    """Return the layers, bottom first."""
    pairs = zip(manifest.layers, config.rootfs.diff_ids, strict=True)
    return tuple(
        Layer(digest=part.digest, size_bytes=part.size, media_type=part.media_type, diff_id=diff_id)
        for part, diff_id in pairs
    )


def runtime_of(config: Config) -> ImageConfig:
    """Return the image's process defaults. Raises `ImageInvalid`."""
    found = config.config or _Runtime()
    env = {}
    for text in found.env or ():
        name, _, value = text.partition("=")
        if name:
            env[name] = value
    made = ImageConfig(
        entrypoint=_words(found.entrypoint),
        cmd=_words(found.cmd),
        env=env,
        working_dir=posixpath.normpath(found.working_dir or "/"),
        user=found.user or "",
        volumes=tuple(sorted(found.volumes or ())),
        exposed_ports=tuple(sorted(found.exposed_ports or ())),
        stop_signal=found.stop_signal or "",
        labels=found.labels or {},
    )
    texts = [*made.entrypoint, *made.cmd, *made.volumes, *made.exposed_ports, made.working_dir, made.user]
    texts += [text for pair in (*made.env.items(), *made.labels.items()) for text in pair]
    if len(texts) > _PARTS_MAX or sum(map(len, texts)) > _TEXT_BYTES_MAX * 8 or max(map(len, texts)) > _TEXT_BYTES_MAX:
        raise ImageInvalid("the config has too many strings, or they are too long")
    if any("\0" in text for text in texts):
        raise ImageInvalid("the config contains a NUL byte")
    return made


def _words(found: tuple[str, ...] | str | None) -> tuple[str, ...]:
    """Return an argument list. Very old Docker images have a shell command string instead of a list."""
    if isinstance(found, str):
        return ("/bin/sh", "-c", found) if found else ()
    return found or ()
