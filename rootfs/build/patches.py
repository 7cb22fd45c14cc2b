"""Rebuild the stored images for which Debian has newer packages.

Two builds of the same packages have different digests, and a new digest restarts jobs. apt is therefore asked first.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

from rootfs.build import recipes
from rootfs.build.debian import DebianInstaller
from rootfs.build.images import BuildCache, build_images
from rootfs.errors import ImageBuildFailed
from rootfs.layers.stream import UnpackLimits, open_layer
from rootfs.oci.store import ImageStore
from rootfs.types import ReportProgress, StoredImage

_DPKG_STATUS_PATH = "var/lib/dpkg/status"
_SIMULATION_SCRIPT = """
apt-get update -qq --error-on=any # By default, an unreachable archive is only a warning.
for status in /*.status; do
    apt-get --simulate -o "Dir::State::status=$status" dist-upgrade >"${status%.status}.plan"
done
"""
_UPGRADE_PATTERN = re.compile(r"^Inst (\S+) \[", re.MULTILINE)


def patch_images(
    store_dir: Path, cache_dir: Path, names: Collection[str], progress: ReportProgress, *, suite: str, mirror: str
) -> None:
    """Rebuild those of the named images that are outdated, and preserve their previous versions.

    `names` must include each image's parent. Raises the errors of `build_images`.
    """
    store, outdated = ImageStore(store_dir), set()
    for name, packages in _pending_upgrades(store, cache_dir, names, DebianInstaller(suite, mirror)).items():
        progress(f"{name}: newer packages: {', '.join(packages)}" if packages else f"{name}: up to date")
        if packages:
            outdated.add(name)
            store.preserve(store.image(name))
    if outdated:
        all_recipes = recipes.load()
        kept = [  # An on-demand image may have the layers of an older recipe, and is then no parent to build on.
            name
            for name in set(names) - outdated
            if len(store.image(name).layers) == len(recipes.layer_names(all_recipes, name))
        ]
        build_images(
            store_dir,
            cache_dir,
            None,
            outdated,
            progress,
            suite=suite,
            mirror=mirror,
            ignore_cache=True,
            keep=kept,
            only_packages=True,
        )


def _pending_upgrades(
    store: ImageStore, cache_dir: Path, names: Collection[str], debian: DebianInstaller
) -> dict[str, list[str]]:
    """Return, by image, the packages that the apt of the base image would upgrade."""
    with BuildCache.open(cache_dir, lambda _: None) as cache:
        (base,) = store.image("base").layers
        cache.used_digests.add(base.digest)
        status_tree = cache.scratch / "status"
        status_tree.mkdir()
        for name in names:
            (status_tree / f"{name}.status").write_bytes(_dpkg_status(store, store.image(name)))
        lower_trees = [cache.tree(store.blob(base.digest), base), status_tree]
        tree = debian.build_tree([], lower_trees, cache.scratch, lambda _: None, post_install=_SIMULATION_SCRIPT)
        return {name: sorted(_UPGRADE_PATTERN.findall((tree / f"{name}.plan").read_text())) for name in names}


def _dpkg_status(store: ImageStore, image: StoredImage) -> bytes:
    """Return dpkg's database from the highest layer that has one."""
    for layer in reversed(image.layers):
        with open_layer(store.blob(layer.digest), UnpackLimits()) as tar:
            for member in tar:
                if member.name == _DPKG_STATUS_PATH and (file := tar.extractfile(member)):
                    return file.read()
    raise ImageBuildFailed(f"image {image.name} has no /{_DPKG_STATUS_PATH}", hint="run `hostd image build`")
