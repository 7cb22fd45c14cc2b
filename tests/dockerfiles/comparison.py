"""Build a case with Docker and through `git push`, and describe both images in the same way."""

from __future__ import annotations

import hashlib
import io
import json
import posixpath
import shutil
import subprocess
import tarfile
import tempfile
import tomllib
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

from buildpack.builder.image import image_defaults
from controller.client.blocking import SyncControllerClient
from controller.model.endpoints.artifacts import GET_ARTIFACT
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.types.images import ImageDefaults
from tests.dockerfiles.case import BASE_IMAGES, DockerfileCase
from vagrant.lab.docker_reference import DockerReference, open_docker
from vagrant.lab.registry import LabRegistry
from vagrant.lab.sandbox import Sandbox

APP = "differential"
_SHOWN_CONTENT_BYTES = 1000
_WHITEOUT_PREFIX = ".wh."
_OPAQUE_WHITEOUT = ".wh..wh..opq"
_MOUNT_POINTS = ("dev", "proc", "sys", "run", "etc", "etc/hosts", "etc/hostname", "etc/resolv.conf")
"""Either engine may leave these behind, empty, after it has run a step. hostd creates them for every job anyway."""


class ImageFile(NamedTuple):
    """A file of an image. `content` is a link's target, a short file's text, or a long file's digest."""

    kind: bytes
    mode: str
    owner: str
    content: str


@dataclass(frozen=True)
class BuiltImage:
    """What a build printed, and what it produced. `properties` is None if it failed.

    It otherwise has an `ImageFile` for each absolute path, and each field of the image's `ImageDefaults`.
    """

    log: str
    properties: dict[str, object] | None


def differences(docker: BuiltImage, hostd: BuiltImage) -> list[str]:
    """Return a line for each difference between two builds."""
    if docker.properties is None or hostd.properties is None:
        if docker.properties is hostd.properties:
            return []
        return ["Only Docker fails." if docker.properties is None else "Only hostd fails."]
    return [
        f"{name}: Docker has {docker.properties.get(name)}, and hostd has {hostd.properties.get(name)}"
        for name in sorted(docker.properties.keys() | hostd.properties.keys())
        if docker.properties.get(name) != hostd.properties.get(name)
    ]


class BuildComparison:
    """One app and one Docker, each of which keeps its cache from case to case."""

    def __init__(
        self, sandbox: Sandbox, api: SyncControllerClient[SyncHttpClient], docker: DockerReference, registry: str
    ) -> None:
        self._sandbox = sandbox
        self._api = api
        self._docker = docker
        self._registry = registry
        self._repository = sandbox.directory / APP
        self._variables: dict[str, str] = {}

    def build(self, case: DockerfileCase) -> tuple[BuiltImage, BuiltImage]:
        """Commit a case, and return the image of Docker and that of hostd."""
        for path in self._repository.iterdir():
            if path.name != ".git":
                subprocess.run(["rm", "-r", path], check=True)
        case.write(self._repository, self._registry)
        self._git("add", "--all")
        self._git("commit", "--quiet", "--allow-empty", "--message=Change")
        with ThreadPoolExecutor(1) as pool:
            reference = pool.submit(self._build_with_docker, case)
            pushed = self._push(case)
            return reference.result(), pushed

    def request_page(self) -> str:
        """Start the last release, and return its front page."""
        self.flynn("scale", "web=1")
        try:
            return self._sandbox.curl(f"{APP}.flynn.test").out
        finally:
            self.flynn("scale", "web=0")

    def flynn(self, *arguments: str) -> str:
        """Run a command for the app, and return its output."""
        return self._sandbox.run("flynn", *arguments, cwd=self._repository).out

    def _git(self, *arguments: str) -> None:
        self._sandbox.run("git", *arguments, cwd=self._repository)

    def _build_with_docker(self, case: DockerfileCase) -> BuiltImage:
        with tempfile.TemporaryDirectory(dir=self._docker.directory) as directory:
            checkout = Path(directory, "checkout")
            self._git("clone", "--quiet", ".", str(checkout))
            shutil.rmtree(checkout / ".git")
            if case.for_docker:
                (checkout / case.path).write_text(case.for_docker)
            options = ["--network=host", "--progress=plain", "--tag=case", f"--file={case.path}"]
            for index, (name, value) in enumerate(case.variables.items()):
                secret_file = Path(directory, f"secret-{index}")
                secret_file.write_text(value)
                options += [f"--build-arg={name}={value}", f"--secret=id={name},src={secret_file}"]
            if target := case.variables.get("DOCKERFILE_TARGET"):
                options.append(f"--target={target}")
            result = self._docker.try_run("build", *options, case.context, cwd=checkout)
            if result.status != 0:
                return BuiltImage(result.text, None)
            self._docker.run("save", f"--output={directory}/image.tar", "case")
            return BuiltImage(result.text, _describe_saved_image(Path(directory), case.dockerfile))

    def _push(self, case: DockerfileCase) -> BuiltImage:
        if obsolete_names := self._variables.keys() - case.variables.keys():
            self.flynn("env", "unset", *obsolete_names)
        if case.variables.items() - self._variables.items():
            self.flynn("env", "set", *(f"{name}={value}" for name, value in case.variables.items()))
        self._variables = case.variables
        result = self._sandbox.try_run("git", "push", "flynn", "main", cwd=self._repository)
        if result.status != 0:
            return BuiltImage(result.text, None)
        (artifact_id,) = self._api.send(GET_CURRENT_RELEASE(APP)).artifact_ids
        artifact = self._api.send(GET_ARTIFACT(artifact_id))
        blobs_dir = self._sandbox.state_dir / "volumes/blobstore"
        blobs = [next(blobs_dir.rglob(layer.digest.removeprefix("sha256:"))) for layer in artifact.layers]
        layers = (subprocess.run(["zstd", "-dcf", blob], capture_output=True, check=True).stdout for blob in blobs)
        return BuiltImage(result.text, image_properties(flatten(layers), artifact.config))


@contextmanager
def open_comparison(sandbox: Sandbox, registry: LabRegistry) -> Iterator[BuildComparison]:
    """Publish the base images, and create an app that runs no jobs. The registry must have `tiny`."""
    (profile,) = tomllib.loads((sandbox.home / ".flynnrc").read_text())["cluster"]
    http = SyncHttpClient(profile["url"], key=profile["key"], pin=profile["pin"], connect_to=sandbox.host_ip)
    repository = sandbox.directory / APP
    with open_docker(mirror=registry.address) as docker:
        for name, dockerfile in BASE_IMAGES.items():
            reference = f"{registry.address}/library/{name}"
            (docker.directory / name).mkdir()
            (docker.directory / name / "Dockerfile").write_text(dockerfile)
            docker.run("build", "--network=host", f"--tag={reference}", name)
            docker.run("push", reference)
        sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
        sandbox.run("flynn", "registry", "mirror", registry.address)
        sandbox.run("git", "init", "--quiet", "--initial-branch=main", str(repository))
        sandbox.run("flynn", "create", APP, cwd=repository)
        try:
            comparison = BuildComparison(sandbox, SyncControllerClient(http), docker, registry.address)
            comparison.build(DockerfileCase())
            comparison.flynn("scale", "web=0")  # Most cases have no server.
            yield comparison
        finally:
            sandbox.run("flynn", "delete", "--purge", "-y", cwd=repository)
            shutil.rmtree(repository)


def _describe_saved_image(directory: Path, dockerfile: str) -> dict[str, object]:
    """Describe `image.tar` of `docker save`. Its configuration is translated as that of a pulled image would be."""
    with tarfile.open(directory / "image.tar") as archive:

        def read(name: str) -> bytes:
            content = archive.extractfile(name)
            assert content is not None
            return content.read()

        (manifest,) = json.loads(read("manifest.json"))
        files = flatten(map(read, manifest["Layers"]))
        config = json.loads(read(manifest["Config"]))["config"]
    (directory / "etc").mkdir()
    for name in ("etc/passwd", "etc/group"):
        if name in files:
            (directory / name).write_text(files[name].content)
    return image_properties(files, msgspec.convert(image_defaults(config, [directory], dockerfile), ImageDefaults))


def image_properties(files: dict[str, ImageFile], defaults: ImageDefaults) -> dict[str, object]:
    """Return the `properties` of a `BuiltImage`."""
    kept_files = {f"/{path}": file for path, file in files.items() if path not in _MOUNT_POINTS or file.content}
    for volume in defaults.volumes:  # Docker creates a missing one when it starts the container.
        kept_files.setdefault(volume.rstrip("/"), ImageFile(tarfile.DIRTYPE, "755", "0:0", ""))
    return {**kept_files, **msgspec.structs.asdict(defaults)}


def flatten(layers: Iterable[bytes]) -> dict[str, ImageFile]:
    """Apply uncompressed layers, lowest first, and return the files by relative path (OCI image-spec, `layer.md`)."""
    files: dict[str, ImageFile] = {}

    def remove_below(directory: str) -> None:
        for path in [path for path in files if path.startswith(f"{directory}/")]:
            del files[path]

    for layer in layers:
        new_files: dict[str, ImageFile] = {}
        with tarfile.open(fileobj=io.BytesIO(layer)) as archive:
            for member in archive:
                path = posixpath.normpath(f"/{member.name}").lstrip("/")
                directory, name = posixpath.split(path)
                if name == _OPAQUE_WHITEOUT:
                    remove_below(directory)
                elif name.startswith(_WHITEOUT_PREFIX):
                    hidden_path = posixpath.join(directory, name.removeprefix(_WHITEOUT_PREFIX))
                    files.pop(hidden_path, None)
                    remove_below(hidden_path)
                elif path:
                    if not member.isdir():
                        remove_below(path)
                    new_files[path] = _describe_member(archive, member)
        files |= new_files
    return files


def _describe_member(archive: tarfile.TarFile, member: tarfile.TarInfo) -> ImageFile:
    mode = f"{member.mode & 0o7777:o}"
    owner = f"{member.uid}:{member.gid}"
    if not (member.isreg() or member.islnk()):
        return ImageFile(member.type, mode, owner, member.linkname)
    file = archive.extractfile(member)
    assert file is not None
    content = file.read()
    is_short = len(content) <= _SHOWN_CONTENT_BYTES
    text = content.decode(errors="backslashreplace") if is_short else hashlib.sha256(content).hexdigest()
    return ImageFile(tarfile.REGTYPE, mode, owner, text)
