"""Read images from buildah's overlay storage.

`buildah push` writes every layer to a temporary file and compresses it again, changed or not. This module exports
single layers instead. The storage has each layer's tar headers beside its files, so the original tar can be
reassembled. Its digest is verified, which also detects a damaged cache or a change of the storage format.

Source: containers-storage(1); tar-split's `tar/storage/entry.go`.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
import json
import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from buildpack.builder import image, slug
from buildpack.builder.errors import BuildError

_CHUNK_BYTES = 1024**2
_FILE_ENTRY = 1


class LayerCacheDamaged(BuildError):
    """A cached layer's files do not match its digest."""

    def __init__(self) -> None:
        super().__init__("The layer cache was damaged and has been cleared", "Deploy again.")


class BuildahStorage:
    """The images and layers under a storage root, as they were when this object was created."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._images = self._read_index("overlay-images/images.json")
        self._layers = self._read_index("overlay-layers/layers.json")

    def _read_index(self, name: str) -> dict[str, dict[str, Any]]:
        file = self._root / name
        return {record["id"]: record for record in json.loads(file.read_bytes())} if file.exists() else {}

    def image_ids(self) -> list[str]:
        """Return the IDs of all images, oldest first."""
        return list(self._images)

    def layer_ids(self, image_id: str) -> list[str]:
        """Return the IDs of an image's layers, lowest first."""
        ids, layer_id = [], self._images[image_id].get("layer")
        while layer_id:
            ids.append(layer_id)
            layer_id = self._layers[layer_id].get("parent")
        return ids[::-1]

    def layer_dir(self, layer_id: str) -> Path:
        """Return the directory with a layer's files."""
        return self._root / "overlay" / layer_id / "diff"

    def config(self, image_id: str) -> dict[str, Any]:
        """Return the `config` object of an image's configuration."""
        name = "=" + base64.b64encode(f"sha256:{image_id}".encode()).decode()
        configuration = json.loads((self._root / "overlay-images" / image_id / name).read_bytes())
        return configuration.get("config") or {}

    def export(self, layer_id: str, target: Path) -> slug.PackedLayer:
        """Compress a layer to `target`. Equal layers give equal blobs, which apps then share. Raises `BuildError`."""
        hasher, entry_count = hashlib.sha256(), 0
        command = ["zstd", "-qf", "-T0", "-1", "-o", str(target)]
        zstd = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=_CHUNK_BYTES)
        assert zstd.stdin is not None
        try:
            with zstd, gzip.open(self._root / "overlay-layers" / f"{layer_id}.tar-split.gz", "rt") as lines:
                directory = os.fsencode(self.layer_dir(layer_id))
                for entry in map(json.loads, lines):
                    entry_count += entry["type"] == _FILE_ENTRY
                    for chunk in _entry_chunks(entry, directory):
                        hasher.update(chunk)
                        zstd.stdin.write(chunk)
        except BrokenPipeError:
            zstd.wait()
        except (OSError, EOFError, ValueError) as error:
            raise LayerCacheDamaged from error
        if zstd.returncode:
            raise BuildError("Failed to compress a layer")
        if f"sha256:{hasher.hexdigest()}" != self._layers[layer_id]["diff-digest"]:
            raise LayerCacheDamaged
        limit_bytes = slug.unpack_limit_bytes(self._layers[layer_id].get("diff-size", 0), entry_count)
        return slug.from_file(target, limit_bytes)


class LayerPublisher:
    """Exports and uploads an image's new layers while its later steps are still running.

    `base_layers` are the layers that the blob store has for each mounted base image, by the directory of its files.
    """

    def __init__(self, root: Path, base_layers: Mapping[Path, Sequence[slug.PackedLayer]], work_dir: Path) -> None:
        self._root = root
        self._base_layers = base_layers
        self._file = work_dir / "layer.tar.zst"
        self._uploader = image.LayerUploader()
        self._uploader.stored_digests |= {layer.digest for layers in base_layers.values() for layer in layers}
        self._published_count = 0
        self._thread = ThreadPoolExecutor(1)
        self._tasks: list[Future[None]] = []

    def add(self, image_id: str) -> None:
        """Start to publish an image. Its lowest layers must be those of the image that was added before it."""
        self._tasks.append(self._thread.submit(self._publish, image_id))

    def finish(self) -> list[dict[str, Any]]:
        """Wait for the last image, and return the `BuildResult`'s `layers`. Raises `BuildError`."""
        for task in self._tasks:
            task.result()
        return self._uploader.finish()

    def close(self) -> None:
        """Stop after the image that is being published."""
        self._thread.shutdown(cancel_futures=True)

    def _publish(self, image_id: str) -> None:
        storage = BuildahStorage(self._root)
        for layer_id in storage.layer_ids(image_id)[self._published_count :]:
            directory = storage.layer_dir(layer_id)
            if directory.is_symlink():
                # This is the placeholder for a base image. The blob store has its layers, so the file is not read.
                for layer in self._base_layers[directory.readlink()]:
                    self._uploader.add(layer, self._file)
            elif any(directory.iterdir()):  # A segment that only sets variables has an empty layer, which we omit.
                self._uploader.add(self._exported(storage, layer_id), self._file)
                self._file.unlink(missing_ok=True)
            self._published_count += 1

    def _exported(self, storage: BuildahStorage, layer_id: str) -> slug.PackedLayer:
        """Describe a layer, and write it to the file unless the blob store has it from an earlier build."""
        record = storage.layer_dir(layer_id).with_name("exported.json")  # buildah deletes it with the layer
        with suppress(FileNotFoundError, ValueError):
            layer = slug.PackedLayer(**json.loads(record.read_bytes()))
            if layer.digest in self._uploader.stored_digests:
                return layer
        layer = storage.export(layer_id, self._file)
        record.write_text(json.dumps(asdict(layer)))
        return layer


def _entry_chunks(entry: dict[str, Any], directory: bytes) -> Iterator[bytes]:
    """Yield the tar bytes of a tar-split entry: recorded headers and padding, or the content of a file."""
    if entry["type"] != _FILE_ENTRY:
        yield base64.b64decode(entry["payload"] or "")
    elif entry.get("size"):
        name = base64.b64decode(entry["name_raw"]) if "name_raw" in entry else entry["name"].encode()
        with open(directory + b"/" + name, "rb", buffering=0) as file:  # noqa: PTH123 — Path is slow in this loop
            while chunk := file.read(min(entry["size"], _CHUNK_BYTES)):
                yield chunk
