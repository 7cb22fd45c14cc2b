"""Remember which image in buildah's storage each segment has produced. `segments` explains the keys."""

from __future__ import annotations

import json
import os
import stat
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from buildpack.builder.packs.docker.segments import StageSegment
from buildpack.builder.packs.docker.storage import BuildahStorage

_CHUNK_BYTES = 1024**2


@dataclass(frozen=True)
class Checkpoint:
    """The result of a segment. `warnings` are printed again whenever it is taken from the cache."""

    image_id: str
    family: str
    warnings: list[str]


class Checkpoints:
    """The checkpoints of an app's earlier builds, and those of this one. `root` is that of buildah's storage."""

    def __init__(self, root: Path, *, is_rebuild: bool) -> None:
        self._root = root
        self._file = root.with_name("checkpoints.json")
        self._stored: dict[str, Checkpoint] = {}
        self._used: dict[str, Checkpoint] = {}
        with suppress(FileNotFoundError, ValueError, TypeError):
            records = {} if is_rebuild else json.loads(self._file.read_bytes())
            image_ids = set(BuildahStorage(root).image_ids())
            checkpoints = {key: Checkpoint(**fields) for key, fields in records.items()}
            self._stored = {key: item for key, item in checkpoints.items() if item.image_id in image_ids}

    def find(self, segment: StageSegment) -> Checkpoint | None:
        """Return the result that the same segment had before."""
        checkpoint = self._stored.get(segment.key) if segment.key else None
        if checkpoint:
            self._used[segment.key] = checkpoint
        return checkpoint

    def add(self, segment: StageSegment, image_id: str, warnings: list[str]) -> Checkpoint:
        """Record a new image, and return the checkpoint to continue from.

        A segment often copies the same files as before, although its key has changed. For example, it takes the lock
        file from a stage that also has the whole source. We then continue from the earlier image. Its ID is in the keys
        of the later segments, which therefore stay cached.
        """
        storage = BuildahStorage(self._root)
        relatives = [
            item.image_id for item in self._stored.values() if segment.family and item.family == segment.family
        ]
        equal_id = next((other for other in relatives if _have_equal_layers(storage, other, image_id)), image_id)
        checkpoint = Checkpoint(equal_id, segment.family, warnings)
        name = segment.key or f"download-{equal_id}"  # Such a checkpoint is only ever found by its family.
        self._stored[name] = checkpoint
        self._used[name] = checkpoint
        self._write(self._stored)  # If a later segment fails, the next build can still start here.
        return checkpoint

    def forget_unused(self) -> set[str]:
        """Keep only the checkpoints of this build, and return the IDs of their images."""
        self._write(self._used)
        return {checkpoint.image_id for checkpoint in self._used.values()}

    def _write(self, checkpoints: dict[str, Checkpoint]) -> None:
        temporary_file = self._file.with_suffix(".new")
        temporary_file.write_text(json.dumps({key: asdict(item) for key, item in checkpoints.items()}))
        temporary_file.replace(self._file)


def _have_equal_layers(storage: BuildahStorage, first_id: str, second_id: str) -> bool:
    first_layers = storage.layer_ids(first_id)
    second_layers = storage.layer_ids(second_id)
    if first_layers == second_layers:
        return True
    if len(first_layers) != len(second_layers) or first_layers[:-1] != second_layers[:-1]:
        return False
    return _have_equal_files(storage.layer_dir(first_layers[-1]), storage.layer_dir(second_layers[-1]))


def _have_equal_files(first_root: Path, second_root: Path) -> bool:
    """Compare two trees in everything but their times."""
    pending = [(first_root, second_root)]
    while pending:
        first, second = pending.pop()
        attributes = _attributes(first)
        if attributes != _attributes(second):
            return False
        if stat.S_ISDIR(attributes[0]):
            names = {path.name for path in first.iterdir()}
            if names != {path.name for path in second.iterdir()}:
                return False
            pending += [(first / name, second / name) for name in names]
        elif stat.S_ISREG(attributes[0]) and not _have_equal_content(first, second):
            return False
    return True


def _attributes(path: Path) -> tuple[int, object]:
    """Return a file's mode, and the rest of what an image records about it."""
    status = path.lstat()
    names = os.listxattr(path, follow_symlinks=False)
    extended = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
    target = path.readlink() if stat.S_ISLNK(status.st_mode) else None
    return status.st_mode, (status.st_uid, status.st_gid, status.st_rdev, target, extended)


def _have_equal_content(first: Path, second: Path) -> bool:
    with first.open("rb") as first_file, second.open("rb") as second_file:
        while chunk := first_file.read(_CHUNK_BYTES):
            if chunk != second_file.read(_CHUNK_BYTES):
                return False
        return not second_file.read(1)
