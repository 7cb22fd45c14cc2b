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
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from buildpack.builder import image, slug
from buildpack.builder.errors import BuildError

_CHUNK_BYTES = 1024**2
_FILE_ENTRY = 1
_STEP_START = re.compile(r"(?:\[(?P<stage>\d+)/(?P<stage_count>\d+)\] )?STEP [\d/]+: (?P<instruction>.*)")
STEP_RESULT = re.compile(r"--> ([0-9a-f]{12})$")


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

    def find_image(self, name: str) -> str:
        """Return the ID of the image with this full name or short ID, or an empty string."""
        return next((id for id, record in self._images.items() if name in (id[:12], *record.get("names", ()))), "")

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
        return self._read_configuration(image_id).get("config") or {}

    def history(self, image_id: str) -> list[str]:
        """Return buildah's description of each step that has led to an image, oldest first."""
        return [entry.get("created_by", "") for entry in self._read_configuration(image_id).get("history") or ()]

    def _read_configuration(self, image_id: str) -> dict[str, Any]:
        name = "=" + base64.b64encode(f"sha256:{image_id}".encode()).decode()
        configuration: dict[str, Any] = json.loads((self._root / "overlay-images" / image_id / name).read_bytes())
        return configuration

    def results_in(self, build_log: str) -> list[str]:
        """Return the images that the steps of a build have produced, or have taken from the cache."""
        return [id for id in self._images if f"--> {id[:12]}" in build_log]

    def unused_images(self, build_log: str) -> list[str]:
        """Return the images that a build neither mentioned in its log nor used as a base, newest first."""
        used = {
            id
            for id, record in self._images.items()
            if id[:12] in build_log
            or any(name.rpartition("/")[2].removesuffix(":latest") in build_log for name in record.get("names", ()))
        }
        used_layers = {layer_id for id in used for layer_id in self.layer_ids(id)}
        used |= {
            id for id, record in self._images.items() if record.get("names") and record.get("layer") in used_layers
        }
        return [id for id in reversed(self._images) if id not in used]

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


class LastStageTracker:
    """Finds the results of the last stage's steps in buildah's output.

    A result line does not name its stage. Only one stage runs at a time, but they start in any order, and a step that
    reads from another stage lets the others run. The line that follows such a step may therefore belong to any stage.
    """

    def __init__(self) -> None:
        self._expects_result = False

    def parse(self, line: str) -> str:
        """Return the short image ID if the line is certain to be a result of the last stage, or an empty string."""
        if step := _STEP_START.match(line):
            may_wait = step["instruction"].startswith("FROM ") or "from=" in step["instruction"].lower()
            self._expects_result = step["stage"] == step["stage_count"] and not may_wait
        elif self._expects_result and (result := STEP_RESULT.match(line)):
            self._expects_result = False
            return result[1]
        return ""


class LayerPublisher:
    """Exports and uploads an image's new layers while its later steps are still running.

    The layers of each finished step of the last stage are the lowest layers of the final image.
    """

    def __init__(self, root: Path, work_dir: Path) -> None:
        self._root = root
        self._file = work_dir / "layer.tar.zst"
        self._uploader = image.LayerUploader()
        self._published_ids: list[str] = []
        self._last_stage = LastStageTracker()
        self._thread = ThreadPoolExecutor(1)
        self._tasks: dict[str, Future[None]] = {}

    def observe(self, line: str) -> None:
        """Read a line of buildah's output, and start to publish the step that it reports as finished."""
        image_id = self._last_stage.parse(line)
        if image_id and image_id not in self._tasks:  # A repeated build reports its cached steps again.
            self._tasks[image_id] = self._thread.submit(self._publish, image_id)

    def finish(self, name: str) -> list[dict[str, Any]]:
        """Publish the rest of the named image, and return the `BuildResult`'s `layers`. Raises `BuildError`."""
        for task in self._tasks.values():
            task.result()
        self._publish(name)
        return self._uploader.finish()

    def close(self) -> None:
        """Stop after the step that is being published."""
        self._thread.shutdown(cancel_futures=True)

    def _publish(self, name: str) -> None:
        storage = BuildahStorage(self._root)
        if not (image_id := storage.find_image(name)):
            return
        layer_ids = storage.layer_ids(image_id)
        if layer_ids[: len(self._published_ids)] != self._published_ids:
            raise BuildError("The image does not contain the layers of its earlier steps")
        for layer_id in layer_ids[len(self._published_ids) :]:
            record = storage.layer_dir(layer_id).with_name("exported.json")  # buildah deletes it with the layer
            layer = None
            with suppress(FileNotFoundError, ValueError):
                layer = slug.PackedLayer(**json.loads(record.read_bytes()))
            if layer is None or layer.digest not in self._uploader.stored_digests:
                layer = storage.export(layer_id, self._file)
                record.write_text(json.dumps(asdict(layer)))
            self._uploader.add(layer, self._file)
            self._file.unlink(missing_ok=True)
            self._published_ids.append(layer_id)


def _entry_chunks(entry: dict[str, Any], directory: bytes) -> Iterator[bytes]:
    """Yield the tar bytes of a tar-split entry: recorded headers and padding, or the content of a file."""
    if entry["type"] != _FILE_ENTRY:
        yield base64.b64decode(entry["payload"] or "")
    elif entry.get("size"):
        name = base64.b64decode(entry["name_raw"]) if "name_raw" in entry else entry["name"].encode()
        with open(directory + b"/" + name, "rb", buffering=0) as file:  # noqa: PTH123 — Path is slow in this loop
            while chunk := file.read(min(entry["size"], _CHUNK_BYTES)):
                yield chunk
