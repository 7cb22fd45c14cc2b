"""Keep an app's installed dependencies in an image layer of their own, which its next build starts on.

The layer holds what the install added to the source. The slug holds the source and all later changes, with whiteouts
for deleted files.

The layer is packed before any script of the app runs. A build that reuses it therefore continues from the same
files as a clean build. It does not read the layer to find its changes (`buildpack.builder.mounted`).

Environment:
    DEPENDENCY_LAYERS: the layers that are part of this job's root file system, as a JSON list of `PackedLayer`.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from buildpack.builder import context, debian, image, output, slug
from buildpack.builder.errors import DependenciesChanged, SlugTooLarge
from buildpack.builder.inputs import InstallInputs
from buildpack.builder.mounted import MountedLayers, write_index
from discovery.text import format_bytes_short

KEY_FILE = ".hostd/dependency-key"


class DependencyLayers(context.DependencyInstaller):
    """The dependency layer of one build. `layers` has it, if there is one. `ctx.app` is the root of the source."""

    def __init__(self, ctx: context.BuildContext, mounted: Sequence[slug.PackedLayer], max_bytes: int) -> None:
        self.layers = list(mounted)
        self.is_reused = bool(mounted)
        self._root = ctx.app
        self._layer_file = Path(ctx.environment["TMPDIR"], "dependencies.tar.zst")
        self._max_bytes = max_bytes
        self._key = ""
        self._input_files: set[str] = set()
        self._source: slug.FileTree = {}
        self._layered: slug.FileTree = {}
        self._mounted: MountedLayers | None = None
        self._is_omitted = False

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
            self._pack_layer()
        except SlugTooLarge:  # The app may still fit, because its scripts can remove files.
            output.detail("The next build cannot reuse the dependencies, because they exceed the size limit of a slug")
            return
        shutil.rmtree(self._root / debian.SYSTEM_DIR, ignore_errors=True)  # The layer has these files outside the app.
        tree = slug.scan(self._root)
        self._layered = {name: tree[name] for name in slug.with_parents(slug.changed_paths(self._source, tree))}

    def _pack_layer(self) -> None:
        app_tree = _without(slug.scan(self._root), [str(debian.SYSTEM_DIR)])
        write_index(self._root, app_tree, slug.changed_paths(self._source, app_tree))
        packed = slug.pack(self._root, self._layer_file, self._max_bytes, self._source)
        if packed.size_bytes > slug.MAX_BYTES:
            raise SlugTooLarge(f"The dependencies are more than {format_bytes_short(slug.MAX_BYTES)} compressed")
        self.layers.append(packed)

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

    def upload(self) -> None:
        """Upload the layer, if it is new. Raises `BuildError`."""
        if self.layers and not self.is_reused:
            image.LayerUploader().add(self.layers[0], self._layer_file)


def _without(tree: slug.FileTree, paths: Collection[str]) -> slug.FileTree:
    """Return a tree without `paths` and their contents."""
    omitted = set(paths)
    for name in tree:
        if name.rpartition("/")[0] in omitted:
            omitted.add(name)
    return {name: state for name, state in tree.items() if name not in omitted}
