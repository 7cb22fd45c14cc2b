"""Keep an app's installed dependencies in an image layer of their own, which its next build starts on.

The layer holds what the install added to the source. The slug holds the source and all later changes, with whiteouts
for deleted files. Many files are divided among several such layers, which are always used together.

The layer is packed before any script of the app runs. A build that reuses it therefore continues from the same
files as a clean build. It does not read the layer to find its changes (`buildpack.builder.mounted`).

Environment:
    DEPENDENCY_LAYERS: the layers that are part of this job's root file system, as a JSON list of `PackedLayer`.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from buildpack.builder import context, debian, image, output, slug
from buildpack.builder.errors import DependenciesChanged, SlugTooLarge
from buildpack.builder.inputs import InstallInputs
from buildpack.builder.mounted import MountedLayers, write_index
from discovery.text import format_bytes_short

KEY_FILE = ".hostd/dependency-key"
LAYERS_MAX = 4
"""Must match `buildpack.types.DEPENDENCY_LAYERS_MAX`."""
_FILES_PER_LAYER_MIN = 1500
"""A node needs about as long to start on a layer as to unpack a third of this many files."""


class DependencyLayers(context.DependencyInstaller):
    """The dependency layers of one build, which are in `layers` if it has any. `ctx.app` is the root of the source."""

    def __init__(self, ctx: context.BuildContext, mounted: Sequence[slug.PackedLayer], max_bytes: int) -> None:
        self.layers = list(mounted)
        self.is_reused = bool(mounted)
        self._root = ctx.app
        self._work_dir = Path(ctx.environment["TMPDIR"])
        self._max_bytes = max_bytes
        self._key = ""
        self._input_files: set[str] = set()
        self._source: slug.FileTree = {}
        self._layered: slug.FileTree = {}
        self._mounted: MountedLayers | None = None
        self._is_omitted = False
        self._uploads: list[Future[None]] = []

    def prepare(self, source_dir: Path, inputs: InstallInputs | None) -> None:
        """Compute the key. With mounted layers, check it and then move the source from `source_dir` to the root.

        Without `inputs`, the build gets no layers. Raises `DependenciesChanged` if the mounted layers do not fit.
        """
        if inputs:
            self._key, self._input_files = inputs.key(source_dir), inputs.files(source_dir)
        if not self.is_reused:
            self._source = slug.scan(source_dir) if inputs else {}
            return
        if not inputs or context.read_optional(self._root / KEY_FILE) != self._key:
            raise DependenciesChanged
        self._mounted = MountedLayers(self._root)
        self._layered = self._mounted.original
        self._move_source(source_dir, "")

    def _move_source(self, directory: Path, prefix: str) -> None:
        for path in list(directory.iterdir()):
            name = prefix + path.name
            if not os.path.lexists(self._root / name):
                shutil.move(path, self._root / name)
            elif self._layered.get(name) == slug.DIRECTORY and path.is_dir() and not path.is_symlink():
                self._move_source(path, f"{name}/")
            elif name not in self._input_files:  # The layers have an input only if the install rewrote it.
                raise DependenciesChanged

    def install(self, install: Callable[[], None]) -> None:
        """Call `install` and pack its result, unless the mounted layers have it. Raises `BuildError`."""
        if self.is_reused:
            output.step("Reusing the dependencies of the current release")
            output.detail("To install them again, push a new commit with -o rebuild, or change a variable and deploy")
            return
        install()
        if not self._key:
            return
        tree = slug.scan(self._root)
        for name, state in self._source.items():
            if name not in tree or (tree[name] != state and name not in self._input_files):
                output.detail(f"The next build cannot reuse the dependencies, because their install changed {name}")
                return
        context.write(self._root / KEY_FILE, self._key)
        try:
            self._pack_layers()
        except SlugTooLarge:  # The app may still fit, because its scripts can remove files.
            output.detail("The next build cannot reuse the dependencies, because they exceed the size limit of a slug")
            return
        shutil.rmtree(self._root / debian.SYSTEM_DIR, ignore_errors=True)  # The layer has these files outside the app.
        tree = slug.scan(self._root)
        self._layered = {name: tree[name] for name in slug.with_parents(slug.changed_paths(self._source, tree))}

    def _pack_layers(self) -> None:
        """Pack what the install has added, and start to upload it. Raises `SlugTooLarge`."""
        app_tree = _without(slug.scan(self._root), [str(debian.SYSTEM_DIR)])
        write_index(self._root, app_tree, slug.changed_paths(self._source, app_tree))
        tree = slug.scan(self._root)
        uploader = image.LayerUploader()
        upload_thread = ThreadPoolExecutor(1)
        layers: list[slug.PackedLayer] = []
        for index, names in enumerate(_divide(slug.changed_paths(self._source, tree))):
            other_files = {name: state for name, state in tree.items() if name not in names}
            file = self._work_dir / f"dependencies-{index}.tar.zst"
            limit_bytes = self._max_bytes - sum(layer.unpacked_max_bytes for layer in layers)
            layers.append(slug.pack(self._root, file, limit_bytes, other_files, tree))
            if sum(layer.size_bytes for layer in layers) > slug.MAX_BYTES:
                raise SlugTooLarge(f"The dependencies are more than {format_bytes_short(slug.MAX_BYTES)} compressed")
            self._uploads.append(upload_thread.submit(uploader.add, layers[-1], file))
        self.layers = layers

    def omit(self) -> None:
        """Leave the layer out of the release. It is still stored for the next build."""
        self._is_omitted = True

    def pack_slug(self, destination: Path) -> list[slug.PackedLayer]:
        """Pack what the layer lacks. Return the layers of the release, ending with the slug. Raises `BuildError`."""
        if self._is_omitted:
            return [slug.pack(self._root, destination, self._max_bytes)]
        tree = self._mounted.scan() if self._mounted else slug.scan(self._root)
        limit_bytes = self._max_bytes - sum(layer.unpacked_max_bytes for layer in self.layers)
        return [*self.layers, slug.pack(self._root, destination, limit_bytes, self._layered, tree)]

    def wait_for_uploads(self) -> None:
        """Return once the new layers have been uploaded. Raises `BuildError`."""
        for upload in self._uploads:
            upload.result()


def _divide(names: Sequence[str]) -> list[set[str]]:
    """Return the files of each layer.

    Packing, uploading and unpacking a layer are steps in series, and each uses one CPU. With several layers, a node
    unpacks the first while the build is still packing the next.
    """
    count = min(max(len(names) // _FILES_PER_LAYER_MIN, 1), LAYERS_MAX)
    return [set(names[len(names) * index // count : len(names) * (index + 1) // count]) for index in range(count)]


def _without(tree: slug.FileTree, paths: Collection[str]) -> slug.FileTree:
    """Return a tree without `paths` and their contents."""
    omitted = set(paths)
    for name in tree:
        if name.rpartition("/")[0] in omitted:
            omitted.add(name)
    return {name: state for name, state in tree.items() if name not in omitted}
