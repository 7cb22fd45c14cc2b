"""Build stand-ins for official images, such as `debian`, `python`, `node` and `nginx`, from packages. Requires root.

They have the layout and roughly the size of the originals, and trust this host's certificate authorities. The image
`tiny` is BusyBox with an HTTP server. The recipes are in `images/`. Delete `CACHE_DIR` to get newer packages.
"""

from __future__ import annotations

import fcntl
import hashlib
import re
import shutil
import tempfile
from pathlib import Path

from rootfs.build import sources
from rootfs.types import DEBIAN_SUITE
from vagrant.lab.sandbox import sh

CACHE_DIR = Path("/var/cache/hostd-stand-ins")
_RECIPES_DIR = Path(__file__).parent / "images"
_CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
_BUILD_TIMEOUT_S = 1800.0
_SUITES = {"11": "bullseye", "12": "bookworm", "13": "trixie"}
_NEWEST_VERSIONS = {"python": "3.14", "node": "24"}
# The mount namespace keeps buildah's mounts out of the host's mount table.
_BUILDAH = ("unshare", "--mount", "buildah", "--storage-driver=overlay")


def build_stand_in(image: str) -> str:
    """Build an image, such as `python:3.13-slim`, unless it is cached. Return its location in skopeo's syntax.

    The tag selects the Debian release (by default the platform's), `slim`, and the version of Python or Node.js.
    `nginx`, `php:apache`, `oven/bun` and `astral-sh/uv` exist in one version each.
    Raises `ValueError` for any other image or variant, such as `alpine`.
    """
    return _export(_build_base(image))


def _build_base(image: str) -> str:
    match image.removesuffix(":latest"):
        case "nginx":
            return _build("nginx", BASE=_build_base("debian"))
        case "php:apache":
            return _build("php-apache", BASE=_build_base("debian"))
        case "oven/bun":
            return _build("bun", BASE=_build_base("debian"), NODE=_build_base("node:slim"))
        case "astral-sh/uv":
            return _build("uv", INSTALLER=_build_installer())
    name, _, tag = image.partition(":")
    words = set(tag.split("-")) - {"", "latest", "stable", "lts"}
    version = next((word for word in words if re.fullmatch(r"\d+(\.\d+)*", word)), "")
    if name == "debian" and version:
        words.add(_SUITES.get(version.partition(".")[0], "unsupported"))
    if name not in ("tiny", "debian", *_NEWEST_VERSIONS) or words - {version, "slim", *_SUITES.values()}:
        raise ValueError(f"there is no stand-in for {image}")
    if name == "tiny":
        return _build("tiny")
    suite = next((suite for suite in _SUITES.values() if suite in words), DEBIAN_SUITE)
    debian = _build("debian", SUITE=suite)
    if name == "debian":
        return debian
    base = debian if "slim" in words else _build("buildpack-deps", BASE=debian)
    version = _NEWEST_VERSIONS[name] if version in ("", "3") else version
    return _build(name, BASE=base, INSTALLER=_build_installer(), VERSION=version)


def _build_installer() -> str:
    return _build("installer", BASE=_build("debian", SUITE=DEBIAN_SUITE))


def _buildah(*arguments: str) -> None:
    sh(*_BUILDAH, f"--root={CACHE_DIR}/storage", f"--runroot={CACHE_DIR}/run", *arguments, timeout_s=_BUILD_TIMEOUT_S)


def _build(recipe: str, **arguments: str) -> str:
    """Build a recipe once for the same inputs, and return its name in buildah's storage."""
    inputs = [path.read_bytes() for path in (_CA_BUNDLE, *sorted((_RECIPES_DIR / recipe).iterdir()))]
    name = f"{recipe}-{hashlib.sha256(repr((inputs, arguments)).encode()).hexdigest()[:16]}"
    CACHE_DIR.mkdir(mode=0o700, exist_ok=True)
    with (CACHE_DIR / f"{name}.built").open("a+") as marker, tempfile.TemporaryDirectory(dir=CACHE_DIR) as context:
        fcntl.flock(marker, fcntl.LOCK_EX)
        if not Path(marker.name).read_text():
            shutil.copytree(_RECIPES_DIR / recipe, context, dirs_exist_ok=True)
            if recipe == "tiny":
                shutil.copy("/bin/busybox", context)  # from busybox-static
            elif recipe == "debian":
                _bootstrap_debian(arguments["SUITE"], Path(context, "rootfs.tar"))
            options = [f"--build-arg={key}={value}" for key, value in arguments.items()]
            _buildah("build", "--isolation=chroot", "--pull-never", f"--tag={name}", *options, context)
            marker.write(name)
    return name


def _export(name: str) -> str:
    """Compress an image once. The layers use gzip, like those of the official images."""
    location = f"oci:{CACHE_DIR}/{name}"
    with (CACHE_DIR / f"{name}.exported").open("a+") as marker:
        fcntl.flock(marker, fcntl.LOCK_EX)
        if not Path(marker.name).read_text():
            _buildah("push", "--quiet", "--compression-format=gzip", "--compression-level=1", name, location)
            marker.write(name)
    return location


def _bootstrap_debian(suite: str, target: Path) -> None:
    sh(
        *("unshare", "--mount", "mmdebstrap", "--variant=minbase", "--include=ca-certificates,tzdata"),
        *(f"--aptopt={option}" for option in sources.apt_options()),
        "--dpkgopt=force-unsafe-io",
        f"--customize-hook=upload {_CA_BUNDLE} /usr/local/share/ca-certificates/host.crt",
        f"--customize-hook=upload {_CA_BUNDLE} {_CA_BUNDLE}",
        '--customize-hook=cd "$1" && rm -rf usr/share/doc/* usr/share/locale/* usr/share/man/*/*',
        *(suite, str(target), *(source.line() for source in sources.suite_sources(suite))),
        timeout_s=_BUILD_TIMEOUT_S,
    )
