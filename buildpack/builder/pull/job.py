"""Entry point of the pull job, the only job that sees the cluster's registry passwords.

It must never run a program from an app or an image, because other apps use what it stores. One variable selects its
task:

    PULL_IMAGE: publish this image as the result of a build. See `buildpack.builder.image`, and RESULT_URL.
    PULL_BASE: publish this image for the builds of Dockerfiles.
    PULL_RUNTIME: publish the runtime that this `RuntimeRequest` asks for.
    PULL_BASES: print the current digests of the images in this JSON list.
    PULL_LOGIN: verify the login to this registry. It prints nothing but the reason for a failure, and a hint.

KNOWN_IDENTITIES lists the base images or runtimes that the cluster has already. These are not downloaded again.
"""

from __future__ import annotations

import io
import json
import os
import sys
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from buildpack.builder import diagnosis, image, output, registries, transfer
from buildpack.builder.errors import BuildError
from buildpack.builder.memory import BuildMemory
from buildpack.builder.pull import base_images, runtimes
from buildpack.builder.shared import RuntimeSpec
from rootfs.errors import AccessDenied, FetchFailed, NameInvalid, RootfsError
from rootfs.oci.reference import Reference, parse
from rootfs.oci.skopeo import Skopeo

IMAGE_MAX_BYTES = 8 * 1024**3
_BASE_IMAGE_ADVICE: dict[type[Exception], str] = {
    FetchFailed: "To use a mirror: flynn registry mirror MIRROR --for HOST",
    AccessDenied: "For a private image, the login must be for all apps or for this app's team. See: flynn registry",
}
_PLATFORM = f"linux/{registries.ARCHITECTURE}"


def pin(skopeo: Skopeo, text: str) -> Reference:
    """Resolve a reference to the digest that its registry reports, so that a moving tag cannot affect the copy."""
    try:
        reference = parse(text, registries.DEFAULT_REGISTRY)
    except NameInvalid as error:
        raise BuildError(f"Invalid image reference: {error}", error.hint) from error
    output.step(f"Pulling {text}")
    digest = skopeo.digest(reference)
    output.detail(f"Digest: {digest}")
    return replace(reference, digest=digest)


def print_digests(skopeo: Skopeo, texts: list[str]) -> None:
    """Print `REFERENCE DIGEST` for each image whose registry answers."""
    for text in texts:
        with suppress(RootfsError):
            output.detail(f"{text} {skopeo.digest(parse(text, registries.DEFAULT_REGISTRY))}")


def _platform_of(directory: Path, name: str) -> str:
    """Return the platform of the image in a directory. Raises `BuildError` unless that is a container image."""
    try:
        descriptor = json.loads((directory / "manifest.json").read_bytes())["config"]
        config = json.loads(image.blob_path(directory, descriptor).read_bytes())
        return f"{config['os']}/{config['architecture']}"
    except (AttributeError, KeyError, TypeError, ValueError, FileNotFoundError) as error:
        raise BuildError(f"{name} is not a container image in the OCI or Docker schema 2 format") from error


def check_runnable(directory: Path, name: str) -> None:
    """Raise `BuildError` unless the directory has a container image for this machine."""
    if (platform := _platform_of(directory, name)) != _PLATFORM:
        raise BuildError(
            f"{name} is an image for {platform[:40]}, but this node is {_PLATFORM}",
            f"Use another tag, or build the image with --platform {_PLATFORM}.",
        )


def publish(skopeo: Skopeo, text: str, work_dir: Path) -> None:
    """Copy an image to the blob store, and upload its `BuildResult`."""
    reference, directory = pin(skopeo, text), work_dir / "image"
    skopeo.copy(reference, directory, IMAGE_MAX_BYTES)
    check_runnable(directory, text)
    fields = image.publish_directory(directory, work_dir)
    processes = image.default_processes(fields["image"])
    _upload_result({"buildpack": "Image", "processes": processes, "image_digest": reference.digest, **fields})


def publish_base(skopeo: Skopeo, text: str, known_identities: list[str], work_dir: Path) -> None:
    """Copy a base image to the blob store unless that has it, and upload a `BuildResult` that describes it.

    The registry is asked in either case. Its answer is the proof that this app may read the image.
    """
    reference = pin(skopeo, text)
    layers = []
    if reference.digest not in known_identities:
        directory = work_dir / "image"
        skopeo.copy(reference, directory, IMAGE_MAX_BYTES)
        _platform_of(directory, text)  # A Dockerfile may copy files from an image that cannot run here.
        layers = base_images.publish(directory, work_dir)
    base_image = {"reference": text, "identity": reference.digest, "is_private": registries.has_login(text)}
    _upload_result({"base_image": base_image, "layers": layers})


def _upload_result(fields: dict[str, Any]) -> None:
    body = json.dumps({"buildpack": "", "processes": {}, **fields}).encode()
    transfer.upload(os.environ["RESULT_URL"], "Failed to upload the result", io.BytesIO(body), len(body))


def main() -> int:
    """Perform the task and return the exit status."""
    work_dir = Path(tempfile.mkdtemp(prefix="pull-"))
    skopeo = registries.skopeo(work_dir, os.environ)
    known_identities = os.environ.get("KNOWN_IDENTITIES", "").split()
    try:
        if host := os.environ.get("PULL_LOGIN"):
            registry = registries.read_settings()[host]
            skopeo.check_login(host, registry["username"], registry["password"])
        elif references := os.environ.get("PULL_BASES"):
            print_digests(skopeo, json.loads(references))
        elif reference := os.environ.get("PULL_BASE"):
            publish_base(skopeo, reference, known_identities, work_dir)
        elif request := os.environ.get("PULL_RUNTIME"):
            _upload_result(runtimes.publish(RuntimeSpec.decode(json.loads(request)), known_identities, work_dir))
        else:
            publish(skopeo, os.environ["PULL_IMAGE"], work_dir)
    except (BuildError, RootfsError) as error:
        advice = _BASE_IMAGE_ADVICE.get(type(error), "") if "PULL_BASE" in os.environ else ""
        hint = f"{error.hint}\n{advice}".strip()
        if diagnosis.has_oom_kill():
            hint = BuildMemory.read(os.environ).describe_exhaustion()
        output.print_error(BuildError(str(error), hint))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
