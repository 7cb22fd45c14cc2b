"""Run the Dockerfile buildpack with the real buildah in the test's own process, without a node."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import asdict
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import IO, Any
from unittest.mock import patch

import msgspec

from bench.support.conda import install_from_conda_forge
from buildpack.builder import context, output, registries, slug, transfer
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import dockerfile
from buildpack.builder.packs.docker import segments, stages
from buildpack.builder.shared import MountedImage, MountedRuntime, RuntimeSpec, SharedLayers
from hostd.types.images import ImageDefaults
from rootfs.oci.reference import parse
from tests.dockerfiles.comparison import BuiltImage, flatten, image_properties
from tests.dockerfiles.random_edits import EditedProject
from tests.support.downloads import cached
from vagrant.lab.node import IMAGE_CACHE_DIR

_BUILDAH_VERSION = "1.43"
_LIMIT_OPTIONS = ("--ulimit=nofile=1024:1024", "--ulimit=nproc=4096:4096")
"""Outside a job's user namespace, buildah would try to raise these limits, which root may not do in a container."""
_GO_SETTINGS = {"GOGC": "off", "GOMAXPROCS": "1"}
"""These save CPU time in buildah's many short processes."""
_EXECUTED_RUN = re.compile(r"STEP \d+/\d+: RUN .*\n(?!.*--> Using cache)")
_RECORD_SCRIPT = """#!/bin/sh
index=0
while [ -e /log/$index ]; do index=$((index + 1)); done
unset HOSTNAME
{
    id
    pwd
    export -p
    find /out "$@" -exec stat -c '%N %a %u:%g' {} + -type f -exec md5sum {} + 2>/dev/null | sort
} > /log/$index
"""
_IMAGE_VERSIONS: list[tuple[str, dict[str, Any]]] = [
    ("one", {}),
    ("two", {"Cmd": ["inherited"]}),
    ("one", {"Env": ["PATH=/bin", "C=inherited"], "Entrypoint": ["init"], "Cmd": ["inherited"]}),
    ("three", {"User": "app", "WorkingDir": "/out", "Env": ["PATH=/bin", "A=inherited"]}),
    ("one", {"OnBuild": ["COPY a.txt /out/base-trigger", "ENV C=trigger"]}),
]
"""The content of /etc/version, and the configuration. Some versions differ only in the latter."""


def count_runs(image: BuiltImage) -> int:
    """Return how many RUN steps a build has executed."""
    return len(_EXECUTED_RUN.findall(image.log))


class LocalBuilder:
    """Builds projects in `directory`, and describes what they publish. `url` must serve the file `www/download`."""

    def __init__(self, directory: Path, buildah_prefix: Path, url: str) -> None:
        self._directory = directory
        self._url = url
        self._buildah = MountedRuntime(RuntimeSpec("buildah", (_BUILDAH_VERSION,)), _BUILDAH_VERSION, buildah_prefix)
        self._layers_by_digest: dict[str, bytes] = {}
        self._published_digests: list[str] = []
        self._images = [self._create_image(index, *version) for index, version in enumerate(_IMAGE_VERSIONS)]

    def build_cached(self, project: EditedProject) -> BuiltImage:
        """Build with the cache that the earlier calls have left."""
        image, digests = self._build(project, self._directory / "cache", self._published_digests)
        self._published_digests = digests or self._published_digests
        return image

    def build_uncached(self, project: EditedProject) -> BuiltImage:
        """Build with an empty cache, and give buildah each stage in one piece, with all global arguments.

        The result therefore also reveals what a segment fails to carry over from the one before it.
        """
        cache = self._directory / "empty-cache"
        shutil.rmtree(cache, ignore_errors=True)
        with (
            patch.object(segments, "split", lambda steps: [list(steps)] if steps else []),
            patch.object(segments, "_needed_preamble", lambda preamble, _: list(preamble)),
        ):
            image, _ = self._build(project, cache, [])
        return image

    def _build(self, project: EditedProject, cache: Path, known_digests: list[str]) -> tuple[BuiltImage, list[str]]:
        job_dir = self._directory / "job"
        shutil.rmtree(job_dir, ignore_errors=True)
        (job_dir / "tmp").mkdir(parents=True)
        (cache / "dockerfile").mkdir(parents=True, exist_ok=True)
        project.write(job_dir / "app", self._url)
        context.write(self._directory / "www/download", project.download)
        images = {
            str(parse(name, registries.DEFAULT_REGISTRY)): self._images[version]
            for name, version in project.image_versions.items()
        }
        ctx = context.BuildContext(
            job_dir / "app",
            cache / "dockerfile",
            project.variables,
            {**_GO_SETTINGS, "PATH": os.environ["PATH"], "HOME": str(job_dir / "home"), "TMPDIR": str(job_dir / "tmp")},
            shared=SharedLayers([self._buildah], images),
        )
        with (
            patch.dict(os.environ, LAYERS_URL="unused", KNOWN_LAYERS=" ".join(known_digests)),
            patch.object(stages, "BUILD_OPTIONS", (*stages.BUILD_OPTIONS, *_LIMIT_OPTIONS)),
            patch.object(transfer, "upload", self._receive_layer),
            redirect_stdout(io.StringIO()) as log,
        ):
            try:
                dockerfile.compile(ctx)
            except BuildError as error:
                output.print_error(error)
                return BuiltImage(log.getvalue(), None), []
        result = json.loads((ctx.app / context.IMAGE_RESULT_FILE).read_bytes())
        digests = [layer["digest"] for layer in result["layers"]]
        files = flatten(self._layers_by_digest[digest] for digest in digests)
        properties = image_properties(files, msgspec.convert(result["image"], ImageDefaults))
        return BuiltImage(log.getvalue(), properties), digests

    def _receive_layer(self, url: str, error_prefix: str, content: IO[bytes], size_bytes: int) -> None:
        blob = content.read()
        archive = subprocess.run(["zstd", "-dc"], input=blob, capture_output=True, check=True).stdout
        self._layers_by_digest[f"sha256:{hashlib.sha256(blob).hexdigest()}"] = archive

    def _create_image(self, index: int, version: str, config: dict[str, Any]) -> MountedImage:
        image = MountedImage(self._directory / f"image-{index}", f"version-{index}", is_requested=True)
        root = image.files_dir
        user_id = 1000 + len(version)
        context.write(root / "etc/version", version)
        context.write(root / "etc/passwd", f"root:x:0:0::/root:/bin/sh\napp:x:{user_id}:50::/out:/bin/sh\n")
        context.write(root / "etc/group", "root:x:0:\napp:x:50:\n")
        context.write(root / "bin/record", _RECORD_SCRIPT)
        shutil.copy("/bin/busybox", root / "bin")
        for program in ("sh", "env", "find", "grep", "id", "md5sum", "rm", "sort", "stat"):
            (root / "bin" / program).symlink_to("busybox")
        for name in ("out", "log", "mnt", "tmp"):
            (root / name).mkdir()
            (root / name).chmod(0o777)
        archive = subprocess.check_output(["tar", "-c", "."], cwd=root)
        layer = slug.PackedLayer(f"sha256:{hashlib.sha256(archive).hexdigest()}", len(archive), slug.MEDIA_TYPE, 0)
        self._layers_by_digest[layer.digest] = archive
        description = {"configuration": {"config": {"Env": ["PATH=/bin"], **config}}, "layers": [asdict(layer)]}
        context.write(image.directory / "description/image.json", json.dumps(description))
        return image


class _QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def open_local_builder(directory: Path) -> Iterator[LocalBuilder]:
    """Yield a builder with an empty cache. It needs root."""
    buildah_prefix = _install_buildah()
    with ExitStack() as stack:
        # The buildpack syncs the cache's whole file system, and clears the cache if that is half full.
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "builds", directory], check=True)
        stack.callback(lambda: subprocess.run(["umount", directory], check=True))
        server = stack.enter_context(HTTPServer(("127.0.0.1", 0), partial(_QuietHandler, directory=directory / "www")))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        yield LocalBuilder(directory, buildah_prefix, f"http://127.0.0.1:{server.server_port}/download")


def _install_buildah() -> Path:
    """Return the prefix of buildah. It is installed in place, because the program has the path of its libraries."""
    prefix = IMAGE_CACHE_DIR.with_name(f"buildah-{_BUILDAH_VERSION}")

    def install(marker: str) -> None:
        shutil.rmtree(prefix, ignore_errors=True)
        install_from_conda_forge("buildah", _BUILDAH_VERSION, prefix)
        Path(marker).touch()

    cached(prefix.with_name(f"{prefix.name}.installed"), install)
    return prefix
