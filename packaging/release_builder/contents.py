"""Assemble the contents of a release file.

source/             what `provision.sh` installs, and what nodes send each other
source/prebuilt/    the libraries' wheels, the C programs, the manifest and the bill of materials
layers/HEX          the layers of the images, which include the client
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
from packaging.utils import parse_wheel_filename

from discovery.wire.version import VERSION
from hostd.runtime.spawner import native
from release_builder.archive import SOURCE_DATE_EPOCH
from release_builder.sbom import bill_of_materials
from rootfs.build import python_layers, recipes
from rootfs.build.client import PYTHON_VERSIONS
from rootfs.build.images import build_images
from rootfs.build.sources import DEFAULT_MIRROR
from rootfs.oci.store import ImageStore
from rootfs.prebuilt import MANIFEST_PATH, PrebuiltManifest
from rootfs.types import DEBIAN_SUITE, ReportProgress, StoredLayer, digest_hex

ROOT = Path(__file__).parents[2]
SBOM_PATH = "source/prebuilt/sbom.cdx.json"
_LOCK_FILES = (ROOT / "requirements.lock", ROOT / "packaging/build.lock")


def assemble(tree: Path, image_cache_dir: Path, progress: ReportProgress) -> None:
    """Create the directory `tree`. Raises `RootfsError`, `ServiceError` or `subprocess.CalledProcessError`."""
    prebuilt_dir = tree / "source/prebuilt"
    _copy_source(tree / "source")
    (prebuilt_dir / "libexec").mkdir(parents=True)
    (prebuilt_dir / "architecture").write_text(f"{os.uname().machine}\n")
    for name in native.COMPILE_COMMANDS:
        shutil.copy(native.executable(name), prebuilt_dir / "libexec")
    progress(f"Collecting the libraries for Python {', '.join(PYTHON_VERSIONS)}")
    _collect_wheels(prebuilt_dir / "wheels")
    layers = _build_layers(tree, image_cache_dir, progress)
    manifest = PrebuiltManifest(version=VERSION, suite=DEBIAN_SUITE, layers=layers)
    (tree / MANIFEST_PATH).write_bytes(msgspec.json.encode(manifest, order="deterministic"))
    package_layers = {
        name.removesuffix("/packages"): tree / "layers" / digest_hex(layer.digest)
        for name, layer in layers.items()
        if name.endswith("/packages")
    }
    (tree / SBOM_PATH).write_bytes(bill_of_materials(VERSION, package_layers))


def _copy_source(source_dir: Path) -> None:
    """Copy only the files that git tracks, so that no stray key or note is published."""
    paths = subprocess.check_output([ROOT / "packaging/provision.sh", "release-sources"], text=True).split()
    names = subprocess.check_output(["git", "ls-files", "-z", *paths], cwd=ROOT, text=True)
    for name in filter(None, names.split("\0")):
        (source_dir / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, source_dir / name)
    (source_dir / "vagrant").symlink_to("packaging")  # where release 1.0.0 looks for provision.sh


def _collect_wheels(wheels_dir: Path) -> None:
    """Write the wheels of all locked libraries, and a list such as `3.11.txt` of those that each Python needs."""
    command = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation", "--no-cache-dir"]
    subprocess.run(
        [*command, "--require-hashes", f"--wheel-dir={wheels_dir}", *(f"--requirement={path}" for path in _LOCK_FILES)],
        env=os.environ | {"SOURCE_DATE_EPOCH": SOURCE_DATE_EPOCH},  # for the libraries that are published as source
        check=True,
    )
    pure_wheels = set(wheels_dir.glob("*-none-any.whl"))
    pins, binary_pins = python_layers.pinned_requirements(), []
    for wheel in set(wheels_dir.iterdir()) - pure_wheels:
        binary_pins.append(pins[parse_wheel_filename(wheel.name)[0]])
        wheel.unlink()  # It may need this host's glibc.
    for version in PYTHON_VERSIONS:
        with tempfile.TemporaryDirectory(dir=wheels_dir) as directory:
            requirements_file = Path(directory, "requirements.txt")
            requirements_file.write_text("\n".join(binary_pins))
            options = [f"--dest={directory}", *python_layers.target_options(version)]
            python_layers.run_pip(["download", *options], requirements_file, f"libraries for Python {version}")
            binary_wheels = {wheel.replace(wheels_dir / wheel.name) for wheel in sorted(Path(directory).glob("*.whl"))}
        names = sorted(wheel.name for wheel in pure_wheels | binary_wheels)
        (wheels_dir / f"{version}.txt").write_text("".join(f"{name}\n" for name in names))


def _build_layers(tree: Path, cache_dir: Path, progress: ReportProgress) -> dict[str, StoredLayer]:
    all_recipes = {name: recipe for name, recipe in recipes.load().items() if recipe.is_in_release}
    layers: dict[str, StoredLayer] = {}
    (tree / "layers").mkdir()
    with tempfile.TemporaryDirectory(dir=tree.parent) as directory:
        store = ImageStore(Path(directory))
        # Apps install packages from the archive that the image names, so this host's own mirror would not do.
        mirror = os.environ.get("HOSTD_IMAGE_MIRROR", DEFAULT_MIRROR)
        images = build_images(
            store.path, cache_dir, tree / "source", all_recipes, progress, mirror=mirror, is_strict=True
        )
        for image in images:
            layers.update(zip(recipes.layer_names(all_recipes, image.name), image.layers, strict=True))
        for digest in {layer.digest for layer in layers.values()}:
            store.blob(digest).rename(tree / "layers" / digest_hex(digest))
    return layers
