"""Publish a complete image as the result of a build: upload its layers and translate its configuration.

Environment:
    LAYERS_URL: a blob store URL that accepts each layer as a numbered part.
    KNOWN_LAYERS: the digests of the layers that the app already has in the blob store.

Source: OCI image-spec `config.md` and `manifest.md`; containers-transports(5).
"""

from __future__ import annotations

import json
import os
import posixpath
import re
import subprocess
import tarfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from buildpack.builder import output, slug, transfer
from buildpack.builder.errors import BuildError
from buildpack.builder.slug import PackedLayer
from discovery.text import format_bytes_short
from rootfs.errors import NameInvalid
from rootfs.passwd import find_user

LAYERS_MAX = 127
"""Docker's limit. Must match `buildpack.types.LAYERS_MAX`."""
IMAGE_PORT_LABEL = "flynn.own-port"
"""See `controller.model.builds`."""
UPLOAD_NOTICE = "Uploaded a layer: "
"""git-receive reads this line, and starts to store and unpack that layer while the build continues."""
_CHECK_DURATION_MAX_S = 3600.0
_ACCOUNT_FILES = ("etc/passwd", "etc/group")
_EXPOSE_INSTRUCTION = re.compile(r"^\s*EXPOSE\s+(.+)", re.IGNORECASE | re.MULTILINE)


class LayerUploader:
    """Collects the layers of one image, lowest first, and uploads those that the app does not have yet."""

    def __init__(self) -> None:
        self.stored_digests = set(os.environ.get("KNOWN_LAYERS", "").split())
        self._layers: list[PackedLayer] = []
        self._uploaded_sizes_bytes: list[int] = []

    def add(self, layer: PackedLayer, file: Path) -> None:
        """Add the next layer. `file` is read only if the layer is not in `stored_digests`. Raises `BuildError`."""
        if len(self._layers) == LAYERS_MAX:
            raise BuildError(f"The image has more than {LAYERS_MAX} layers", "Combine some of its steps.")
        if layer.digest not in self.stored_digests:
            url = os.environ["LAYERS_URL"].replace("?", f"--{len(self._layers)}?", 1)
            with file.open("rb") as content:
                transfer.upload(url, "Failed to upload a layer", content, layer.size_bytes)
            self.stored_digests.add(layer.digest)
            self._uploaded_sizes_bytes.append(layer.size_bytes)
            output.detail(UPLOAD_NOTICE + json.dumps({"index": len(self._layers), "layer": asdict(layer)}))
        self._layers.append(layer)

    def finish(self) -> list[dict[str, Any]]:
        """Print a summary, and return the `layers` field of the `BuildResult`. Raises `BuildError`."""
        if not self._layers:
            raise BuildError("The image has no files", "Add a COPY instruction, or use another base image.")
        total_bytes = sum(layer.size_bytes for layer in set(self._layers))
        output.step(
            f"Image size is {format_bytes_short(total_bytes)}; uploaded {len(self._uploaded_sizes_bytes)} of "
            f"{len(self._layers)} layers ({format_bytes_short(sum(self._uploaded_sizes_bytes))})"
        )
        return [asdict(layer) for layer in self._layers]


def blob_path(directory: Path, descriptor: Mapping[str, Any]) -> Path:
    """Return the file of a manifest's descriptor. The registry chooses the digest. Raises `BuildError`."""
    digest = str(descriptor.get("digest"))
    if not re.fullmatch(r"sha256:[0-9a-f]{64}", digest):
        raise BuildError(f"The image's manifest has an invalid digest: {digest[:80]!r}", "Push the image again.")
    return directory / digest.removeprefix("sha256:")


def publish_directory(directory: Path, work_dir: Path) -> dict[str, Any]:
    """Upload an image in skopeo's `dir:` format, and return the `layers` and `image` fields of the `BuildResult`.

    Unlike `oci:`, that format keeps Docker's configuration unchanged. Raises `BuildError`.
    """
    manifest = json.loads((directory / "manifest.json").read_bytes())
    uploader = LayerUploader()
    accounts = work_dir / "accounts"
    (accounts / "etc").mkdir(parents=True)
    for descriptor in manifest.get("layers") or ():
        file = blob_path(directory, descriptor)
        limit_bytes = scan_layer(file, accounts).limit_bytes
        uploader.add(PackedLayer(descriptor["digest"], file.stat().st_size, descriptor["mediaType"], limit_bytes), file)
    config = json.loads(blob_path(directory, manifest["config"]).read_bytes()).get("config") or {}
    return {"layers": uploader.finish(), "image": image_defaults(config, [accounts])}


class LayerScan(NamedTuple):
    """A layer's unpack limit, and the largest user or group ID that owns one of its files."""

    limit_bytes: int
    largest_id: int


def scan_layer(file: Path, accounts: Path | None = None) -> LayerScan:
    """Read a layer, and copy its user and group databases into `accounts`. Raises `BuildError`."""
    with open_layer(file) as tar:
        for member in tar:
            name = posixpath.normpath(member.name).lstrip("/")
            if accounts and name in _ACCOUNT_FILES and member.isreg() and (content := tar.extractfile(member)):
                (accounts / name).write_bytes(content.read())
        members = tar.getmembers()
        largest_id = max((max(member.uid, member.gid) for member in members), default=0)
        return LayerScan(slug.unpack_limit_bytes(tar.offset, len(members)), largest_id)


@contextmanager
def open_layer(file: Path) -> Iterator[tarfile.TarFile]:
    """Yield a layer as a stream of members. Raises `BuildError`."""
    # With -f, zstd also reads gzip and passes an uncompressed tar through.
    with file.open("rb") as source, subprocess.Popen(["zstd", "-qdcf"], stdin=source, stdout=subprocess.PIPE) as zstd:
        try:
            with tarfile.open(fileobj=zstd.stdout, mode="r|") as tar:
                yield tar
        except tarfile.TarError as error:
            raise BuildError(f"Layer {file.name[:12]} of the image is not a valid tar archive: {error}") from error


def image_defaults(config: Mapping[str, Any], layer_dirs: Sequence[Path], dockerfile: str = "") -> dict[str, Any]:
    """Translate the `config` object of a Docker or OCI image to `ImageDefaults`. Raises `BuildError`.

    The user is looked up in `layer_dirs`, lowest first. The text of the `dockerfile` helps to choose the HTTP port.
    """
    env = {name: value for name, _, value in (entry.partition("=") for entry in config.get("Env") or [])}
    try:
        user = find_user(layer_dirs, config.get("User") or "0")
    except NameInvalid as error:
        raise BuildError(f"USER: {error}", error.hint) from error
    exposed_ports = sorted(config.get("ExposedPorts") or ())
    labels = {IMAGE_PORT_LABEL: env.get("PORT", "")}
    if "PORT" not in env and (port := web_port(exposed_ports, dockerfile)):
        env["PORT"] = str(port)
    return {
        "entrypoint": config.get("Entrypoint") or [],
        "cmd": config.get("Cmd") or [],
        "env": {"HOME": user.home or "/", **env},
        "working_dir": posixpath.normpath(posixpath.join("/", config.get("WorkingDir") or "")),
        "user": f"{user.uid}:{','.join(map(str, (user.gid, *user.groups)))}",
        "volumes": sorted(config.get("Volumes") or ()),
        "exposed_ports": exposed_ports,
        "labels": labels,
        "stop_signal": config.get("StopSignal") or "",
        **({"health_check": check} if (check := health_check(config)) else {}),
    }


def health_check(config: Mapping[str, Any]) -> dict[str, Any] | None:
    """Translate Docker's `Healthcheck` (durations in nanoseconds, 0 for the default) to a `HealthCheck`, if it has one.

    As in Docker, a starting job may fail `Retries` more checks after the start period. Source: Dockerfile reference.
    """
    settings = config.get("Healthcheck") or {}
    kind, *command = settings.get("Test") or ["NONE"]
    if kind not in ("CMD", "CMD-SHELL") or not command:
        return None

    def duration_s(name: str, default_s: float) -> float:
        return min(max((settings.get(name) or 0) / 1e9 or default_s, 1.0), _CHECK_DURATION_MAX_S)

    interval_s, retries = duration_s("Interval", 30), min(max(settings.get("Retries") or 3, 1), 1000)
    start_timeout_s = round(duration_s("StartPeriod", 0) + retries * min(interval_s, 30))
    return {
        "kind": "command",
        "command": command if kind == "CMD" else [*(config.get("Shell") or ("/bin/sh", "-c")), *command],
        "requires_connection": True,
        "interval_s": interval_s,
        "timeout_s": duration_s("Timeout", 30),
        "failures_until_down": retries,
        "start_timeout_s": min(max(start_timeout_s, 30), _CHECK_DURATION_MAX_S),
    }


def default_processes(defaults: Mapping[str, Any]) -> dict[str, str]:
    """Return a `web` process type that runs the image's default command, if it has one."""
    return {"web": ""} if defaults["entrypoint"] or defaults["cmd"] else {}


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
