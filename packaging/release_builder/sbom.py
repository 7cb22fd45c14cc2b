"""List the third-party software in a release as a bill of materials.

The list ends at packages. It omits what a package bundles, such as the OpenSSL inside a wheel.

Source: CycloneDX 1.6 (JSON), the package URL specification (types `pypi`, `npm` and `deb`), deb822(5).
"""

from __future__ import annotations

import email
import json
import os
import tarfile
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlencode

import zstandard

from rootfs.build import recipes
from rootfs.build.npm import ASSETS_PROJECT_DIR
from rootfs.build.python_layers import pinned_requirements
from rootfs.errors import ImageBuildFailed

_ROOT = Path(__file__).parents[2]
_LOCK_FILES = ("requirements.lock", "packaging/build.lock", "packaging/legacy.lock")
_DPKG_STATUS, _OS_RELEASE = "var/lib/dpkg/status", "usr/lib/os-release"


class ShippedPackage(NamedTuple):
    """One version of a third-party package. `namespace` and `qualifiers` are parts of its package URL."""

    namespace: str
    name: str
    version: str
    qualifiers: str = ""

    @property
    def purl(self) -> str:
        """The canonical package URL."""
        url = f"pkg:{self.namespace}/{quote(self.name)}@{quote(self.version, safe=':')}"
        return f"{url}?{self.qualifiers}" if self.qualifiers else url


def bill_of_materials(version: str, package_layers: Mapping[str, Path]) -> bytes:
    """Return a CycloneDX document. The same inputs give the same bytes.

    `package_layers` maps an image's name to its layer of Debian packages, and must include the bottom image.

    Raises:
        ImageBuildFailed: A layer has no package database, or the layers are not of one Debian release.
    """
    layers = {image: _read_layer(path) for image, path in package_layers.items()}
    debian_version = _debian_version(layers)
    locations: dict[ShippedPackage, set[str]] = defaultdict(set)
    for package, location in (*python_packages(), *npm_packages()):
        locations[package].add(location)
    for image, files in layers.items():
        for package in _debian_packages(files[_DPKG_STATUS], debian_version):
            locations[package].add(f"image {image}")
    libraries = [
        {
            "type": "library",
            "bom-ref": package.purl,
            "name": package.name,
            "version": package.version,
            "purl": package.purl,
            "evidence": {"occurrences": [{"location": location} for location in sorted(locations[package])]},
        }
        for package in sorted(locations)
    ]
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": {"type": "platform", "name": "hostd", "version": version}},
        "components": [{"type": "operating-system", "name": "debian", "version": debian_version}, *libraries],
    }
    return json.dumps(document, indent=1).encode() + b"\n"


def python_packages() -> Iterator[tuple[ShippedPackage, str]]:
    """Yield each locked library and each wheel of a recipe, with the lock file or image that has it."""
    pins = [(entry.split()[0], file) for file in _LOCK_FILES for entry in pinned_requirements(_ROOT / file).values()]
    pins += [(wheel.requirement, f"image {name}") for name, recipe in recipes.load().items() for wheel in recipe.wheels]
    for requirement, location in pins:
        name, version = requirement.split("==")
        yield ShippedPackage("pypi", name.lower().replace("_", "-"), version), location


def npm_packages() -> Iterator[tuple[ShippedPackage, str]]:
    """Yield each npm package of a recipe and of the dashboard, with its location."""
    for name, recipe in recipes.load().items():
        for package in recipe.npm_packages_for(os.uname().machine):
            yield ShippedPackage("npm", package.name, package.version), f"image {name}"
    for path, entry in json.loads((ASSETS_PROJECT_DIR / "package-lock.json").read_text())["packages"].items():
        if path:  # The empty path is the project itself.
            yield ShippedPackage("npm", path.rpartition("node_modules/")[2], entry["version"]), "dashboard"


def _read_layer(path: Path) -> dict[str, str]:
    """Return the package database and, if the layer has it, `os-release`."""
    files = {}
    with zstandard.open(path, "rb") as stream, tarfile.open(fileobj=stream, mode="r|") as archive:
        for member in archive:
            if member.name in (_DPKG_STATUS, _OS_RELEASE) and (file := archive.extractfile(member)):
                files[member.name] = file.read().decode()
    if _DPKG_STATUS not in files:
        raise ImageBuildFailed(f"the layer {path} has no {_DPKG_STATUS}", hint="pass only layers of Debian packages")
    return files


def _debian_version(layers: Mapping[str, Mapping[str, str]]) -> str:
    lines = [line for files in layers.values() for line in files.get(_OS_RELEASE, "").splitlines()]
    versions = {line.partition("=")[2].strip('"') for line in lines if line.startswith("VERSION_ID=")}
    if len(versions) != 1:
        message = f"the layers name {len(versions)} Debian releases instead of one"
        raise ImageBuildFailed(message, hint="build all images from one stable release, and include the base image")
    return versions.pop()


def _debian_packages(status: str, debian_version: str) -> Iterator[ShippedPackage]:
    for stanza in status.strip().split("\n\n"):
        fields = email.message_from_string(stanza)
        if fields["Status"].endswith(" installed"):
            qualifiers = {"arch": fields["Architecture"], "distro": f"debian-{debian_version}"}
            if "Source" in fields:  # Debian's advisories name the source package: `NAME` or `NAME (VERSION)`.
                qualifiers["upstream"] = fields["Source"].replace(" (", "@").removesuffix(")")
            yield ShippedPackage("deb/debian", fields["Package"], fields["Version"], urlencode(qualifiers, safe=":"))
