"""Dockerfile buildpack: build the app's image with Debian's buildah, which needs no daemon.

The steps run in a chroot inside the build job, which needs bind mounts (`JobSpec.can_bind_mount`). The result is
squashed into one layer. Intermediate layers are cached up to a size limit, so unchanged steps do not run again.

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

from buildpack.builder import context, debian, output, slug
from buildpack.builder.errors import BuildError
from rootfs.errors import NameInvalid
from rootfs.passwd import find_user

DEBIAN_PACKAGES = ("buildah", "netavark")
CACHE_MAX_BYTES = 1536 * 1024**2
_COPY_FAILED_MESSAGE = "Failed to copy the build cache"
_REGISTRIES_CONFIG = 'unqualified-search-registries = ["docker.io"]\nshort-name-mode = "disabled"\n'
_ARG_INSTRUCTION = re.compile(r"^\s*ARG\s+(.+)", re.IGNORECASE | re.MULTILINE)
_EXPOSE_INSTRUCTION = re.compile(r"^\s*EXPOSE\s+(.+)", re.IGNORECASE | re.MULTILINE)
_SECRET_MOUNT = re.compile(r"--mount=(?=\S*type=secret)\S*?id=([\w.-]+)")


def detect(app: Path) -> str | None:
    """Detect an app with a Dockerfile. The language buildpacks are tried first."""
    return "Dockerfile" if (app / "Dockerfile").is_file() else None


def compile(ctx: context.BuildContext) -> None:
    """Build the image and write it to `context.IMAGE_DIR`."""
    work_dir = Path(ctx.environment["TMPDIR"])
    debian.install(DEBIAN_PACKAGES, replace(ctx, app=work_dir))  # outside the app directory, which COPY reads
    images, cached_images = work_dir / "images", ctx.cache / "images"
    if cached_images.is_dir():
        ctx.copy(cached_images, images, _COPY_FAILED_MESSAGE)
    (images / "tmp").mkdir(parents=True, exist_ok=True)
    registries = work_dir / "registries.conf"
    registries.write_text(_REGISTRIES_CONFIG)
    ctx = ctx.with_env(
        TMPDIR=str(images / "tmp"),  # buildah stores RUN --mount=type=cache here
        BUILDAH_NOPIVOT="1",  # the job cannot change the old root's mount flags, so buildah cannot unmount it
        CONTAINERS_REGISTRIES_CONF=str(registries),
    )
    available_variables = {"SOURCE_VERSION": ctx.environment.get("SOURCE_VERSION", ""), **ctx.app_environment}
    dockerfile = (ctx.app / "Dockerfile").read_text("utf-8", "replace")
    options, build_env = build_variables(dockerfile, available_variables)
    buildah = ["buildah", "--root", f"{images}/store", "--runroot", f"{work_dir}/run", "--storage-driver", "vfs"]
    output.step("Building the Dockerfile")
    status = output.run(
        [*buildah, "build", "--isolation=chroot", "--network=host", "--layers", "--squash", *options, "--tag=app", "."],
        cwd=ctx.app,
        environment={**build_env, **ctx.environment},
    )
    if status != 0:
        raise BuildError(
            "Failed to build the Dockerfile",
            "See the output above. To use a language buildpack instead: flynn env set BUILDPACK_URL=LANGUAGE",
        )
    push = [*buildah, "push", "--quiet", "--compression-format=zstd", "app", f"oci:{work_dir}/layout:app"]
    ctx.run(push, "Failed to export the image", cwd=work_dir)
    _extract_image(work_dir / "layout", ctx.app / context.IMAGE_DIR, work_dir, dockerfile)
    _save_cache(images, cached_images, ctx)


def release(app: Path) -> Mapping[str, str]:
    """Return a `web` process type that runs the image's default command, if it has one."""
    config = json.loads((app / context.IMAGE_DIR / "config.json").read_bytes())
    return {"web": ""} if config["entrypoint"] or config["cmd"] else {}


def build_variables(dockerfile: str, available_variables: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return the buildah options and environment for the variables that the Dockerfile uses as an ARG or a secret."""
    arguments = {word.partition("=")[0] for line in _ARG_INSTRUCTION.findall(dockerfile) for word in line.split()}
    secrets = set(_SECRET_MOUNT.findall(dockerfile))
    options = [f"--build-arg={name}" for name in sorted(arguments & available_variables.keys())]
    options += [f"--secret=id={name},env={name}" for name in sorted(secrets & available_variables.keys())]
    return options, {name: available_variables[name] for name in (arguments | secrets) & available_variables.keys()}


def web_port(exposed_ports: Iterable[str], dockerfile: str) -> int | None:
    """Choose the HTTP port among an image's exposed ports, each of the form `80/tcp`.

    Prefer the first port that the Dockerfile exposes, then the lowest port of the base image. Never choose 22 or 443.
    """
    ports = {int(text) for port in exposed_ports if (text := port.removesuffix("/tcp")).isdecimal()} - {22, 443}
    expose_args = " ".join(_EXPOSE_INSTRUCTION.findall(dockerfile))
    for name in re.findall(r"\$\{?(\w+)", expose_args):  # resolve variables set by ARG or ENV
        expose_args += " " + " ".join(re.findall(rf"\b{name}[= ]\W?(\d+)", dockerfile))
    declared_ports = [number for number in map(int, re.findall(r"\d+", expose_args)) if number in ports]
    return declared_ports[0] if declared_ports else min(ports, default=None)


def _extract_image(layout: Path, destination: Path, work_dir: Path, dockerfile: str) -> None:
    """Extract the layer and the configuration from an OCI layout."""

    def blob(descriptor: Mapping[str, Any]) -> Path:
        return layout / "blobs" / str(descriptor["digest"]).replace(":", "/")

    manifest = json.loads(blob(json.loads((layout / "index.json").read_bytes())["manifests"][0]).read_bytes())
    if len(manifest["layers"]) != 1:
        raise BuildError("The image has no files", "Add a COPY instruction, or use a base image other than scratch.")
    config = json.loads(blob(manifest["config"]).read_bytes()).get("config", {})
    layer = blob(manifest["layers"][0])
    destination.mkdir(parents=True)
    image_config = _image_config(config, layer, work_dir)
    if "PORT" not in image_config["env"] and (port := web_port(config.get("ExposedPorts") or (), dockerfile)):
        output.detail(f"The image exposes port {port}. To route to another port: flynn env set PORT=NUMBER")
        image_config["env"]["PORT"] = str(port)
    (destination / "config.json").write_text(json.dumps(image_config))
    shutil.move(layer, destination / "layer")


def _image_config(config: Mapping[str, Any], layer: Path, work_dir: Path) -> dict[str, Any]:
    env = dict(entry.split("=", 1) for entry in config.get("Env") or [])
    files = work_dir / "users"
    files.mkdir()
    command = ["tar", "-x", "--zstd", "-C", str(files), "-f", str(layer), "etc/passwd", "etc/group"]
    subprocess.run(command, stderr=subprocess.DEVNULL, check=False)  # an image may have neither
    try:
        user = find_user([files], config.get("User") or "0")
    except NameInvalid as error:
        raise BuildError(f"USER: {error}", error.hint) from error
    return {
        "entrypoint": config.get("Entrypoint") or [],
        "cmd": config.get("Cmd") or [],
        "env": {"HOME": user.home or "/", **env},
        "working_dir": config.get("WorkingDir") or "/",
        "user": f"{user.uid}:{','.join(map(str, (user.gid, *user.groups)))}",
    }


def _save_cache(images: Path, cached_images: Path, ctx: context.BuildContext) -> None:
    """Save the layers in the build cache. Each layer repeats the files below it, so duplicates are hard-linked."""
    shutil.rmtree(cached_images, ignore_errors=True)
    output.run(["hardlink", "-q", str(images)], cwd=images, environment=ctx.environment, silent=True)
    if slug.disk_usage_bytes(images) <= CACHE_MAX_BYTES:
        ctx.copy(images, cached_images, _COPY_FAILED_MESSAGE)
