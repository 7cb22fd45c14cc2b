"""Build the platform's images with mmdebstrap from Debian's archive. Requires root.

Each layer is cached by its inputs in a directory that nodes and tests share, so only the first build takes minutes.
The same inputs give the same digest. A layer enters the cache atomically. Builds may run concurrently. If two need
the same layer, the second waits for the first to build it.

A version from a release file builds nothing by default, because its layers are prebuilt (`rootfs.prebuilt`). Its Debian
layers can be rebuilt, and the results take precedence until the next release. The other layers depend only on the minor
version of the image's Python, which is fixed within a Debian release.
"""

from __future__ import annotations

import collections
import fcntl
import os
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from time import monotonic

import msgspec

from rootfs.build import client, conda, guides, layer_tar, npm, python_layers, recipes
from rootfs.build.debian import DebianInstaller
from rootfs.build.recipes import Recipe
from rootfs.errors import ImageBuildFailed, OutOfSpace
from rootfs.files import sync_dir, try_lock
from rootfs.layers.removal import remove_tree
from rootfs.layers.unpack import unpack
from rootfs.oci.store import ImageStore, digest_file
from rootfs.prebuilt import read_manifest
from rootfs.types import DEBIAN_SUITE, ReportProgress, StoredImage, StoredLayer, digest_hex

CACHE_DIR = Path("/var/cache/hostd/images")
_FREE_MIN_BYTES = 4 * 1024**3
_CACHED_LAYERS_PER_KIND = 8
_BASE_IMAGE, _STACK_IMAGE = "base", "stack"
_BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
_BUILD_THREAD_COUNT = 4  # Debian packages, Python code, tools and the client's libraries


def build_images(
    store_dir: Path,
    cache_dir: Path = CACHE_DIR,
    repo_or_site_packages: Path | None = None,
    names: Collection[str] | None = None,
    progress: ReportProgress = print,
    *,
    suite: str = DEBIAN_SUITE,
    mirror: str = "",
    ignore_cache: bool = False,
    is_strict: bool = False,
    keep: Collection[str] = (),
    only_packages: bool = False,
) -> tuple[StoredImage, ...]:
    """Build the named images and their parents into the store at `store_dir` and return them.

    `None` selects all images that are not on-demand. If only on-demand images are named and the store has a `base`
    image, they are built on that image, and it is left unchanged.

    `repo_or_site_packages` is the directory that holds the platform's Python packages, by default the running ones.
    `suite` is the Debian release to build on, which may differ from this host's. `ignore_cache` rebuilds cached
    layers to pick up the newest Debian packages. `is_strict` makes it an error if the client's libraries or a
    conda-forge package are unavailable. The parents in `keep` are taken from the store, and are left unchanged. With
    `only_packages`, so are the tools and code of the platform's images.

    Raises:
        ImageMissing: A name has no recipe.
        ImageBuildFailed: A build step failed. The message includes its last lines of output.
        OutOfSpace: Less than 4 GiB is free, or the disk filled up.
    """
    if os.geteuid() != 0:
        raise ImageBuildFailed("building images requires root", hint="run the command with sudo")
    code_root = repo_or_site_packages or Path(__file__).resolve().parents[2]
    store = ImageStore(store_dir)
    with BuildCache.open(cache_dir, progress) as cache, store.prevent_gc():
        build = _ImageBuild(
            store,
            cache,
            code_root,
            progress,
            suite=suite,
            mirror=mirror,
            ignore_cache=ignore_cache,
            is_strict=is_strict,
        )
        return build.run(names, keep, only_packages=only_packages)


def cache_stored_packages(store_dir: Path, cache_dir: Path, names: Collection[str], *, suite: str) -> None:
    """Cache the Debian layers of stored images, so that later builds do not return to this node's older ones.

    The images must have been built from this version's recipes. Raises `ImageMissing`.
    """
    with BuildCache.open(cache_dir, lambda _: None) as cache:
        store = ImageStore(store_dir)
        build = _ImageBuild(
            store, cache, Path(), lambda _: None, suite=suite, mirror="", ignore_cache=False, is_strict=False
        )
        for name in names:
            build.cache_stored_packages(name)


class BuildCache:
    """Built layers by cache key: `<key>.tar.zst` and its metadata `<key>.json`, which is written last."""

    def __init__(self, path: Path, scratch: Path, progress: ReportProgress) -> None:
        self.path = path
        self.scratch = scratch
        self.used_keys: set[str] = set()
        self.used_digests: set[str] = set()
        self._progress = progress
        # Trees are not synced to disk, so they are valid for one boot only.
        self._trees_dir = path / "trees" / _BOOT_ID_FILE.read_text().strip()

    @classmethod
    @contextmanager
    def open(cls, path: Path, progress: ReportProgress) -> Iterator[BuildCache]:
        path.mkdir(parents=True, exist_ok=True)
        with (path / ".lock").open("w") as lock_file:
            if try_lock(lock_file):  # No other build is running.
                shutil.rmtree(path / "tmp", ignore_errors=True)  # Left by an interrupted build.
            fcntl.flock(lock_file, fcntl.LOCK_SH)
            (path / "tmp").mkdir(exist_ok=True)
            scratch = Path(tempfile.mkdtemp(prefix=f"{os.getpid()}-", dir=path / "tmp"))
            cache = cls(path, scratch, progress)
            try:
                yield cache
            finally:
                shutil.rmtree(scratch, ignore_errors=True)
                if try_lock(lock_file):
                    shutil.rmtree(path / "tmp", ignore_errors=True)
                    cache.prune()

    @contextmanager
    def lock(self, key: str) -> Iterator[None]:
        """Lock a cache key against other threads and processes, waiting for the current holder."""
        with (self.path / "tmp" / f"{key}.lock").open("w") as lock_file:
            if not try_lock(lock_file):
                self._progress(f"{key.partition('-')[0]}: waiting for another build of this layer")
                fcntl.flock(lock_file, fcntl.LOCK_EX)
            yield

    def file(self, key: str) -> Path:
        return self.path / f"{key}.tar.zst"

    def get(self, key: str) -> StoredLayer | None:
        """Return a cached layer, or `None` if it is missing or its file has the wrong size."""
        try:
            layer = msgspec.json.decode((self.path / f"{key}.json").read_bytes(), type=StoredLayer)
            is_complete = self.file(key).stat().st_size == layer.size_bytes
        except (FileNotFoundError, msgspec.MsgspecError):
            return None
        return layer if is_complete else None

    def evict(self, file: Path) -> None:
        (self.path / file.name.replace(".tar.zst", ".json")).unlink(missing_ok=True)

    def tree(self, file: Path, layer: StoredLayer) -> Path:
        """Return the directory with a layer's files, unpacking `file` if necessary."""
        with self.lock(f"tree-{digest_hex(layer.digest)}"):
            tree = self._trees_dir / digest_hex(layer.digest)
            if not tree.exists():
                staging_dir = Path(tempfile.mkdtemp(dir=self.scratch))
                unpack(file, staging_dir, digest=layer.digest)
                self.add_tree(layer, staging_dir)
            return tree

    def add_tree(self, layer: StoredLayer, tree: Path) -> None:
        """Move a layer's tree into the cache, so that other layers can be built on it."""
        tree.chmod(0o755)
        self._trees_dir.mkdir(parents=True, exist_ok=True)
        target = self._trees_dir / digest_hex(layer.digest)
        if not target.exists():  # A rebuild can give the same digest.
            tree.rename(target)

    def prune(self) -> None:
        """Remove unused trees and all but the newest layers of each kind. Every code change adds a layer."""
        used_trees = {self._trees_dir / digest_hex(digest) for digest in self.used_digests}
        for tree in self.path.glob("trees/*/*"):
            if tree not in used_trees:
                remove_tree(tree)  # It tolerates files that vanish, as when a lab machine's host prunes them too.
        newest_first = sorted(self.path.glob("*.json"), key=lambda path: -path.stat().st_mtime_ns)
        count_by_kind: collections.Counter[str] = collections.Counter()
        for metadata_file in newest_first:
            count_by_kind[metadata_file.stem.partition("-")[0]] += 1
            if (
                count_by_kind[metadata_file.stem.partition("-")[0]] > _CACHED_LAYERS_PER_KIND
                and metadata_file.stem not in self.used_keys
            ):
                metadata_file.unlink()
                self.file(metadata_file.stem).unlink(missing_ok=True)

    def put(self, key: str, build: Callable[[Path], StoredLayer]) -> StoredLayer:
        """Call `build` to write a layer file, and add that file to the cache."""
        temporary_file = self.scratch / f"{key}.tar.zst"
        layer = build(temporary_file)
        with temporary_file.open("rb") as file:
            os.fsync(file.fileno())
        temporary_file.replace(self.file(key))
        metadata_file = self.scratch / f"{key}.json"
        metadata_file.write_bytes(msgspec.json.encode(layer))
        metadata_file.replace(self.path / metadata_file.name)
        sync_dir(self.path)
        return layer


def _preserve_previous_image(store: ImageStore, name: str, layers: list[StoredLayer]) -> None:
    """Keep the current image under another name before it is replaced.

    Existing releases refer to its layers. Without an image that refers to them, they would be garbage collected.
    """
    for image in store.images():
        if image.name == name and image.layers != tuple(layers):
            store.preserve(image)


class _ImageBuild:
    """One run of `build_images`. Builds independent layers in parallel."""

    def __init__(
        self,
        store: ImageStore,
        cache: BuildCache,
        code_root: Path,
        progress: ReportProgress,
        *,
        suite: str,
        mirror: str,
        ignore_cache: bool,
        is_strict: bool,
    ) -> None:
        self._store = store
        self._is_strict = is_strict
        manifest = read_manifest()
        self._prebuilt = manifest.layers if manifest and manifest.suite == suite else {}
        self._cache = cache
        self._code_root = code_root
        self._progress = progress
        self._ignore_cache = ignore_cache
        self._recipes = recipes.load()
        self._debian = DebianInstaller(suite, mirror)
        self._files_by_digest: dict[str, Path] = {}
        self._finished_labels: list[str] = []
        self._layer_count = 0

    def run(
        self, names: Collection[str] | None, keep: Collection[str], *, only_packages: bool
    ) -> tuple[StoredImage, ...]:
        selected_recipes = recipes.select(self._recipes, names)
        layers: dict[str, Future[StoredLayer]] = {}
        has_base = any(image.name == _BASE_IMAGE for image in self._store.images())
        if names and has_base and all(self._recipes[name].is_on_demand for name in names):
            keep = {*keep, _BASE_IMAGE}  # A node that joined a cluster copied it, so its build cache lacks the layer.
        for recipe in [recipe for recipe in selected_recipes if recipe.name in keep]:
            selected_recipes.remove(recipe)
            for layer_name, layer in self._stored_layers(recipe.name).items():
                layers[layer_name] = Future()
                layers[layer_name].set_result(layer)
        self._layer_count = sum(len(recipe.layers) + bool(recipe.packages) for recipe in selected_recipes)
        # Parents are submitted first, so a task only ever waits for tasks that have already started.
        with ThreadPoolExecutor(_BUILD_THREAD_COUNT, thread_name_prefix="image") as threads:
            for recipe in selected_recipes:
                ancestors = recipes.lineage(self._recipes, recipe.name)[:-1]
                lower_layers = [layers[f"{ancestor.name}/packages"] for ancestor in ancestors if ancestor.packages]
                if recipe.packages:
                    layers[f"{recipe.name}/packages"] = threads.submit(self._package_layer, recipe, lower_layers)
                for kind in recipe.layers:
                    is_kept = only_packages and not recipe.is_on_demand  # Those may be from an older recipe.
                    layers[f"{recipe.name}/{kind}"] = (
                        threads.submit(self._kept_layer, recipe, kind)
                        if is_kept
                        else threads.submit(self._extra_layer, recipe, kind, lower_layers)
                    )
            return tuple(self._store_image(recipe.name, layers) for recipe in selected_recipes)

    def cache_stored_packages(self, name: str) -> None:
        stored = self._stored_layers(name)
        *lower_layers, layer = (layer for layer_name, layer in stored.items() if layer_name.endswith("/packages"))
        key = self._package_key(name, lower_layers)

        def copy(target: Path) -> StoredLayer:
            try:
                target.hardlink_to(self._store.blob(layer.digest))
            except OSError:  # The cache is on another file system.
                shutil.copyfile(self._store.blob(layer.digest), target)
            return layer

        with self._cache.lock(key):
            cached = self._cache.get(key)
            if cached is None or cached.digest != layer.digest:
                self._cache.put(key, copy)

    def _stored_layers(self, name: str) -> dict[str, StoredLayer]:
        """Return a stored image's layers by name, and make them available to build on."""
        layers = map(self._stored_layer, self._store.image(name).layers)
        return dict(zip(recipes.layer_names(self._recipes, name), layers, strict=True))

    def _kept_layer(self, recipe: Recipe, kind: recipes.ExtraLayer) -> StoredLayer:
        self._finished_labels.append(kind)
        return self._stored_layers(recipe.name)[f"{recipe.name}/{kind}"]

    def _prebuilt_layer(self, name: str) -> StoredLayer:
        if not self._store.has_blob(self._prebuilt[name].digest):
            raise ImageBuildFailed(
                f"this node does not have the release's layer {name}",
                hint="wait until hostd has copied it from another node, or run the release file on this node",
            )
        self._finished_labels.append(name)
        return self._stored_layer(self._prebuilt[name])

    def _stored_layer(self, layer: StoredLayer) -> StoredLayer:
        self._files_by_digest[layer.digest] = self._store.blob(layer.digest)
        self._cache.used_digests.add(layer.digest)
        return layer

    def _tree(self, layer: StoredLayer) -> Path:
        return self._cache.tree(self._files_by_digest[layer.digest], layer)

    def _report(self, text: str) -> None:
        """Report progress, prefixed with the number of finished layers."""
        self._progress(f"{len(self._finished_labels)}/{self._layer_count} {text}")

    def _store_image(self, name: str, futures: dict[str, Future[StoredLayer]]) -> StoredImage:
        store = self._store
        layers = [futures[layer_name].result() for layer_name in recipes.layer_names(self._recipes, name)]
        for layer in layers:
            source = self._files_by_digest[layer.digest]
            if not store.has_blob(layer.digest):
                if digest_file(source) != layer.digest:
                    self._cache.evict(source)
                    raise ImageBuildFailed(f"cached layer {source} is corrupt and was evicted", hint="build again")
                store.add_verified_blob(source, layer.digest)
        if name == _STACK_IMAGE or self._recipes[name].is_on_demand:
            _preserve_previous_image(store, name, layers)
        image = store.set_image(name, layers, recipes.image_config(self._recipes, name))
        size_mib = sum(layer.size_bytes for layer in layers) / 2**20
        self._report(f"{name}: {image.digest[:19]}, {len(layers)} layers, {size_mib:.1f} MiB")
        return image

    def _layer(
        self, label: str, key: str, build: Callable[[Path], StoredLayer], *, can_be_outdated: bool = True
    ) -> StoredLayer:
        """Return a layer from the cache or build it, and report its size and build time."""
        with self._cache.lock(key):
            layer = None if self._ignore_cache and can_be_outdated else self._cache.get(key)
            started_s = monotonic()
            duration_format = "" if layer else " in {:.1f} s"
            layer = layer or self._cache.put(key, build)
        self._cache.used_keys.add(key)
        self._cache.used_digests.add(layer.digest)
        self._files_by_digest[layer.digest] = self._cache.file(key)
        self._finished_labels.append(label)
        self._report(f"{label}: {layer.size_bytes / 2**20:.1f} MiB" + duration_format.format(monotonic() - started_s))
        return layer

    # --- Debian

    def _package_key(self, name: str, lower_layers: list[StoredLayer]) -> str:
        packages_key = recipes.packages_key(self._recipes, name, self._debian.suite, os.uname().machine)
        # A layer is only valid on the exact layer that it was built on, so that digest is part of the key.
        inputs = lower_layers[-1:]
        if f"{name}/packages" in self._prebuilt:  # A build from before this release is outdated.
            inputs.append(self._prebuilt[f"{name}/packages"])
        return "-".join([name, packages_key, *(digest_hex(layer.digest)[:12] for layer in inputs)])

    def _package_layer(self, recipe: Recipe, lower_layers: list[Future[StoredLayer]]) -> StoredLayer:
        layers = [future.result() for future in lower_layers]
        key = self._package_key(recipe.name, layers)
        name = f"{recipe.name}/packages"
        if name in self._prebuilt:
            # Only digests are compared, because an image that was copied from another node has no `diff_id`.
            has_prebuilt_parents = {item.digest for item in layers} <= {item.digest for item in self._prebuilt.values()}
            if has_prebuilt_parents and not self._ignore_cache and not self._cache.get(key):
                return self._prebuilt_layer(name)

        def build(target: Path) -> StoredLayer:
            free_bytes = shutil.disk_usage(self._cache.scratch).free
            if free_bytes < _FREE_MIN_BYTES:
                message = f"{self._cache.path} has only {free_bytes / 2**30:.1f} GiB free"
                raise OutOfSpace(message, hint="building needs about 4 GiB; free some disk space")
            scratch = Path(tempfile.mkdtemp(dir=self._cache.scratch, prefix=f"{recipe.name}-"))
            trees = [self._tree(layer) for layer in layers]
            self._report(f"{recipe.name}: Debian {self._debian.suite}, {len(recipe.packages)} packages requested")
            tree = self._debian.build_tree(
                recipe.packages,
                trees,
                scratch,
                lambda text: self._report(f"{recipe.name}: {text}"),
                post_install=recipe.post_install,
            )
            layer = layer_tar.pack_tree(tree, target)
            if not layers or any(child.extends == recipe.name for child in recipes.select(self._recipes, None)):
                self._cache.add_tree(layer, tree)  # The next build would otherwise unpack the layer.
            return layer

        return self._layer(recipe.name, key, build)

    # --- tools, assets and Python

    def _extra_layer(
        self, recipe: Recipe, kind: recipes.ExtraLayer, lower_layers: list[Future[StoredLayer]]
    ) -> StoredLayer:
        if self._prebuilt:
            return self._prebuilt_layer(f"{recipe.name}/{kind}")
        if kind == "assets":
            return self._assets_layer()
        if kind == "guides":
            return self._guides_layer()
        if kind == "client":
            return self._client_layer()
        if kind == "wheelhouse":
            return self._wheelhouse_layer()
        if kind == "tools":
            has_modules = any(wheel.has_python_modules for wheel in recipe.wheels)
            return self._tools_layer(recipe, lower_layers[0].result() if has_modules else None)
        base_layer = lower_layers[0].result()  # The bottom layer contains Python.
        return self._deps_layer(base_layer) if kind == "deps" else self._code_layer(base_layer)

    def _tools_layer(self, recipe: Recipe, python_layer: StoredLayer | None) -> StoredLayer:
        """Return the layer with the recipe's tools. The Python in `python_layer`, if given, compiles their modules."""
        label = f"{recipe.name} tools"
        wheels = msgspec.json.encode(recipe.wheels, order="deterministic").decode()
        python_digests = [python_layer.digest] if python_layer else []
        machine = os.uname().machine
        npm_packages = recipe.npm_packages_for(machine)
        packages = [msgspec.json.encode(package).decode() for package in (*npm_packages, *recipe.conda_packages)]
        key = f"tools-{recipes.cache_key('tools', machine, wheels, *python_digests, *packages)}"

        def build(target: Path) -> StoredLayer:
            names = [wheel.requirement for wheel in recipe.wheels]
            names += [package.spec for package in npm_packages]
            names += [program for package in recipe.conda_packages for program in package.programs]
            self._report(f"{label}: fetching {', '.join(names)}")
            files = [file for wheel in recipe.wheels for file in python_layers.wheel_files(wheel, self._cache.scratch)]
            if python_layer:
                tree = self._tree(python_layer)
                files = python_layers.with_bytecode(files, tree)
            files += npm.package_files(npm_packages, self._cache.scratch)
            for package in recipe.conda_packages:
                files += conda.program_files(package, machine, self._cache.scratch)
            return layer_tar.pack_files(files, target)

        try:
            return self._layer(label, key, build)
        except ImageBuildFailed as error:
            if self._is_strict or not recipe.conda_packages:
                raise
            self._report(f"{label}: warning: building without the programs from conda-forge: {error}")
            return self._tools_layer(msgspec.structs.replace(recipe, conda_packages=()), python_layer)

    def _assets_layer(self) -> StoredLayer:
        def build(target: Path) -> StoredLayer:
            self._report("assets: fetching npm packages")
            return layer_tar.pack_files(npm.asset_files(self._cache.scratch), target)

        return self._layer("assets", f"assets-{npm.project_key(npm.ASSETS_PROJECT_DIR)}", build, can_be_outdated=False)

    def _guides_layer(self) -> StoredLayer:
        files = guides.guide_files(self._code_root)
        key = f"guides-{recipes.cache_key('guides', python_layers.hash_files(files))}"
        return self._layer("guides", key, lambda target: layer_tar.pack_files(files, target), can_be_outdated=False)

    def _client_layer(self) -> StoredLayer:
        key = f"client-{recipes.cache_key('client', python_layers.hash_files(client.source_files(self._code_root)))}"

        def build(target: Path) -> StoredLayer:
            return layer_tar.pack_files(client.client_files(self._code_root, self._cache.scratch), target)

        return self._layer("client", key, build, can_be_outdated=False)

    def _wheelhouse_layer(self) -> StoredLayer:
        """Return the layer with the client's libraries. If they cannot be fetched, it is empty until the next build."""

        def build(target: Path) -> StoredLayer:
            self._report("wheelhouse: fetching the client's libraries")
            return layer_tar.pack_files(client.wheelhouse_files(self._cache.scratch), target)

        try:
            return self._layer("wheelhouse", f"wheelhouse-{client.wheelhouse_key()}", build, can_be_outdated=False)
        except ImageBuildFailed as error:
            if self._is_strict:
                raise
            self._report(f"wheelhouse: warning: users will need a package index to install the client: {error}")
            return self._layer("wheelhouse", "wheelhouse-empty", lambda target: layer_tar.pack_files([], target))

    def _deps_layer(self, base_layer: StoredLayer) -> StoredLayer:
        distributions = python_layers.deps()
        versions = [f"{distribution.name}=={distribution.version}" for distribution in distributions]
        key = f"deps-{recipes.cache_key('deps', base_layer.digest, *versions)}"

        def build(target: Path) -> StoredLayer:
            self._report(f"deps: compiling {len(versions)} Python distributions")
            tree = self._tree(base_layer)
            files = python_layers.deps_files(
                python_layers.compatible_distributions(tree, distributions, self._cache.scratch)
            )
            return layer_tar.pack_files(python_layers.with_bytecode(files, tree), target)

        return self._layer("deps", key, build)

    def _code_layer(self, base_layer: StoredLayer) -> StoredLayer:
        files = python_layers.code_files(self._code_root)
        key = f"code-{recipes.cache_key('code', base_layer.digest, python_layers.hash_files(files))}"

        def build(target: Path) -> StoredLayer:
            tree = self._tree(base_layer)
            return layer_tar.pack_files(python_layers.with_bytecode(files, tree), target)

        return self._layer("code", key, build, can_be_outdated=False)
