"""Builds the image that an app's Dockerfile describes, with Debian's buildah, which needs no daemon.

Its steps run in a chroot of the build job, which may make bind mounts for that (`JobSpec.has_own_mounts`). All layers
become one. The build cache keeps them, as long as they are not too large, so that unchanged steps are not run again.
Standard library, buildah and tar only.

Source: OCI image-spec `image-layout.md` and `config.md`; buildah-build(1).
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from buildpack.builder import context as contract
from buildpack.builder import debian, output, slug
from buildpack.builder.errors import BuildRefused
from rootfs.errors import NameInvalid
from rootfs.passwd import find_user

PACKAGES = ("buildah", "netavark")
KEPT_BYTES_MAX = 1536 * 1024**2
_NOT_COPIED = "the build cache cannot be copied"
_REGISTRIES = 'unqualified-search-registries = ["docker.io"]\nshort-name-mode = "disabled"\n'
_ARGUMENTS = re.compile(r"^\s*ARG\s+(.+)", re.IGNORECASE | re.MULTILINE)
_EXPOSED = re.compile(r"^\s*EXPOSE\s+(.+)", re.IGNORECASE | re.MULTILINE)
_SECRETS = re.compile(r"--mount=(?=\S*type=secret)\S*?id=([\w.-]+)")


def detect(app: Path) -> str | None:
    """Take an app with a Dockerfile; languages are asked first."""
    return "Dockerfile" if (app / "Dockerfile").is_file() else None


def compile(shop: contract.Workshop) -> None:
    """Build the image, and leave it in `contract.IMAGE`."""
    work = Path(shop.environment["TMPDIR"])
    debian.install(PACKAGES, replace(shop, app=work))  # not into the app: that is what COPY copies
    images, kept = work / "images", shop.cache / "images"
    if kept.is_dir():
        shop.copy(kept, images, _NOT_COPIED)
    (images / "tmp").mkdir(parents=True, exist_ok=True)
    registries = work / "registries.conf"
    registries.write_text(_REGISTRIES)
    shop = shop.adding(
        TMPDIR=str(images / "tmp"),  # where buildah keeps what RUN --mount=type=cache asks for
        BUILDAH_NOPIVOT="1",  # it cannot let go of the old root, whose flags are not the job's to change
        CONTAINERS_REGISTRIES_CONF=str(registries),
    )
    known = {"SOURCE_VERSION": shop.environment.get("SOURCE_VERSION", ""), **shop.app_environment}
    dockerfile = (shop.app / "Dockerfile").read_text("utf-8", "replace")
    options, passed_on = variables(dockerfile, known)
    buildah = ["buildah", "--root", f"{images}/store", "--runroot", f"{work}/run", "--storage-driver", "vfs"]
    output.step("Building the Dockerfile")
    status = output.follow(
        [*buildah, "build", "--isolation=chroot", "--network=host", "--layers", "--squash", *options, "--tag=app", "."],
        cwd=shop.app,
        environment={**passed_on, **shop.environment},
    )
    if status != 0:
        raise BuildRefused(
            "the Dockerfile cannot be built",
            "the lines above say why; to build by language instead: flynn env set BUILDPACK_URL=nodejs, for example",
        )
    push = [*buildah, "push", "--quiet", "--compression-format=zstd", "app", f"oci:{work}/layout:app"]
    shop.run(push, "the image cannot be packed", cwd=work)
    _take(work / "layout", shop.app / contract.IMAGE, work, dockerfile)
    _keep(images, kept, shop)


def release(app: Path) -> Mapping[str, str]:
    """Run what the image says itself."""
    config = json.loads((app / contract.IMAGE / "config.json").read_bytes())
    return {"web": ""} if config["entrypoint"] or config["cmd"] else {}


def variables(dockerfile: str, known: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return the options that pass on what the Dockerfile names, by ARG or as a secret, and the variables with it."""
    arguments = {word.partition("=")[0] for line in _ARGUMENTS.findall(dockerfile) for word in line.split()}
    secrets = set(_SECRETS.findall(dockerfile))
    options = [f"--build-arg={name}" for name in sorted(arguments & known.keys())]
    options += [f"--secret=id={name},env={name}" for name in sorted(secrets & known.keys())]
    return options, {name: known[name] for name in (arguments | secrets) & known.keys()}


def web_port(exposed: Iterable[str], dockerfile: str) -> int | None:
    """Return which of an image's ports (`80/tcp`) serves its pages.

    That is the first that the Dockerfile itself names, else the lowest of the image that it stands on; never that of
    SSH or TLS.
    """
    numbers = {int(text) for each in exposed if (text := each.removesuffix("/tcp")).isdecimal()} - {22, 443}
    words = " ".join(_EXPOSED.findall(dockerfile))
    for name in re.findall(r"\$\{?(\w+)", words):  # as an ARG or ENV has set it
        words += " " + " ".join(re.findall(rf"\b{name}[= ]\W?(\d+)", dockerfile))
    named = [number for number in map(int, re.findall(r"\d+", words)) if number in numbers]
    return named[0] if named else min(numbers, default=None)


def _take(layout: Path, result: Path, work: Path, dockerfile: str) -> None:
    """Take the layer and the configuration out of an OCI layout."""

    def blob(descriptor: Mapping[str, Any]) -> Path:
        return layout / "blobs" / str(descriptor["digest"]).replace(":", "/")

    manifest = json.loads(blob(json.loads((layout / "index.json").read_bytes())["manifests"][0]).read_bytes())
    if len(manifest["layers"]) != 1:
        raise BuildRefused("the image has no files", "it needs at least one COPY, or a FROM other than scratch")
    config = json.loads(blob(manifest["config"]).read_bytes()).get("config", {})
    layer = blob(manifest["layers"][0])
    result.mkdir(parents=True)
    translated = _translated(config, layer, work)
    if "PORT" not in translated["env"] and (port := web_port(config.get("ExposedPorts") or (), dockerfile)):
        output.detail(f"The image exposes port {port}; to send requests to another one: flynn env set PORT=NUMBER")
        translated["env"]["PORT"] = str(port)
    (result / "config.json").write_text(json.dumps(translated))
    shutil.move(layer, result / "layer")


def _translated(config: Mapping[str, Any], layer: Path, work: Path) -> dict[str, Any]:
    env = dict(entry.split("=", 1) for entry in config.get("Env") or [])
    files = work / "users"
    files.mkdir()
    words = ["tar", "-x", "--zstd", "-C", str(files), "-f", str(layer), "etc/passwd", "etc/group"]
    subprocess.run(words, stderr=subprocess.DEVNULL, check=False)  # an image may have neither
    try:
        user = find_user([files], config.get("User") or "0")
    except NameInvalid as error:
        raise BuildRefused(f"USER: {error}", error.hint) from error
    return {
        "entrypoint": config.get("Entrypoint") or [],
        "cmd": config.get("Cmd") or [],
        "env": {"HOME": user.home or "/", **env},
        "working_dir": config.get("WorkingDir") or "/",
        "user": f"{user.uid}:{','.join(map(str, (user.gid, *user.groups)))}",
    }


def _keep(images: Path, kept: Path, shop: contract.Workshop) -> None:
    """Put the layers into the build cache: each has all files of those below, which are stored once there."""
    shutil.rmtree(kept, ignore_errors=True)
    output.follow(["hardlink", "-q", str(images)], cwd=images, environment=shop.environment, silent=True)
    if slug.disk_use(images) <= KEPT_BYTES_MAX:
        shop.copy(images, kept, _NOT_COPIED)
