"""Build on base images that are mounted into the job, without copying their files.

buildah can only start from an image in its own storage. So we add a *placeholder* there, which has the base image's
configuration and one tiny layer. We then replace the directory of that layer with a link to the mounted files. buildah
uses the directory only as the lowest layer of its overlays, and never writes to it. In the build's result, the real
layers take the place of the tiny one.

Source: containers-transports(5), for the `dir:` format; the Image Manifest Version 2, Schema 2.
"""

from __future__ import annotations

import hashlib
import io
import json
import shutil
import tarfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from buildpack.builder import context, output, registries, slug
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker import syntax
from buildpack.builder.packs.docker.buildah import Buildah
from buildpack.builder.packs.docker.storage import BuildahStorage
from buildpack.builder.shared import ImagesRequired, MountedImage
from rootfs.errors import NameInvalid, RootfsError
from rootfs.oci.reference import Reference, parse

_CHECK_TIMEOUT_S = 20.0
_MEDIA_TYPE_PREFIX = "application/vnd.docker."


@dataclass(frozen=True)
class ResolvedBase:
    """A mounted image, with its whole configuration and its layers in the blob store, lowest first."""

    files_dir: Path
    configuration: Mapping[str, Any]
    layers: list[slug.PackedLayer]

    @property
    def config(self) -> Mapping[str, Any]:
        """The `config` object, which has the image's variables and its command."""
        return self.configuration.get("config") or {}


def resolve(
    dockerfile: syntax.Dockerfile, target: syntax.BuildStage, ctx: context.BuildContext
) -> dict[str, ResolvedBase]:
    """Return the images that `target` needs, by their names in the Dockerfile. Raises `ImagesRequired`, `BuildError`.

    Each stage also gets the ONBUILD steps of its parent as its first steps, so that the cache keys cover their inputs.
    These can read further stages and images.
    """
    images: dict[str, ResolvedBase] = {}
    expanded_indexes: set[int] = set()
    while True:
        stages = dockerfile.needed_stages(target)
        images |= _mounted(image_names(dockerfile, stages) - images.keys(), ctx)
        if expanded_indexes >= {stage.index for stage in stages}:
            return images
        for stage in stages:
            if stage.index not in expanded_indexes:
                expanded_indexes.add(stage.index)
                stage.steps[:0] = _triggers(dockerfile, stage, images)


def _triggers(
    dockerfile: syntax.Dockerfile, stage: syntax.BuildStage, images: Mapping[str, ResolvedBase]
) -> list[syntax.Instruction]:
    if parent := dockerfile.find_stage(stage.base, before=stage.index):
        steps = [step for step in parent.steps if step.keyword == "ONBUILD"]
        texts = [replace(step, keyword="", source="").text for step in steps]
    else:
        texts = images[stage.base].config.get("OnBuild") or [] if stage.base in images else []
    return [instruction for text in texts for instruction in syntax.parse(text)]


def image_names(dockerfile: syntax.Dockerfile, stages: Iterable[syntax.BuildStage]) -> set[str]:
    """Return the images that some stages start from or read."""
    names = set()
    for stage in stages:
        names |= {name for name in dockerfile.references(stage) if not dockerfile.find_stage(name, before=stage.index)}
    return names - {"scratch"}


def _mounted(names: Iterable[str], ctx: context.BuildContext) -> dict[str, ResolvedBase]:
    references = {name: _parse(name) for name in names}
    outdated = sorted(str(reference) for reference in set(references.values()) if not _is_current(reference, ctx))
    if outdated:
        raise ImagesRequired(outdated)
    ctx.shared.used_references |= set(map(str, references.values()))
    return {name: _read(ctx.shared.images[str(reference)]) for name, reference in references.items()}


def _parse(name: str) -> Reference:
    try:
        return parse(name, registries.DEFAULT_REGISTRY)
    except NameInvalid as error:
        hint = "Check the Dockerfile's FROM and --from, and the values of their arguments."
        raise BuildError(f"{name[:100]!r} is neither an earlier stage nor an image: {error}", hint) from error


def _is_current(reference: Reference, ctx: context.BuildContext) -> bool:
    """Return whether the image is mounted, and its registry does not offer another version."""
    mounted = ctx.shared.images.get(str(reference))
    if mounted is None:
        return False
    if mounted.is_requested or reference.digest:
        return True
    if registries.has_login(str(reference)):  # Only a pull job has the password.
        return False
    skopeo = replace(
        registries.skopeo(Path(ctx.environment["HOME"]), ctx.environment), stall_timeout_s=_CHECK_TIMEOUT_S
    )
    try:
        return skopeo.digest(reference) == mounted.digest
    except RootfsError as error:
        output.warn(f"Using the same {reference} as the last build, which may be outdated: {error}")
        return True


def _read(mounted: MountedImage) -> ResolvedBase:
    description = mounted.read_description()
    layers = [slug.PackedLayer(**fields) for fields in description["layers"]]
    return ResolvedBase(mounted.files_dir, description["configuration"], layers)


def add_placeholder(image: ResolvedBase, buildah: Buildah, work_dir: Path) -> str:
    """Make an image usable for buildah, and return its ID there. Raises `BuildError`."""
    layers = [_marker_layer(image)] if image.layers else []
    configuration = {
        "os": "linux",
        "architecture": registries.ARCHITECTURE,
        "config": {**image.config, "OnBuild": None},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{_sha256(layer)}" for layer in layers]},
        "history": [{"created_by": "the base image"} for _ in layers],
    }
    encoded = json.dumps(configuration, sort_keys=True).encode()
    image_id = _sha256(encoded)
    if image_id not in BuildahStorage(buildah.root).image_ids():
        directory = work_dir / f"base-{image_id}"
        _write_directory(directory, encoded, layers)
        buildah.run("pull", "--quiet", f"dir:{directory}")
    storage = BuildahStorage(buildah.root)
    for layer_dir in map(storage.layer_dir, storage.layer_ids(image_id)):
        if not layer_dir.is_symlink():
            shutil.rmtree(layer_dir, ignore_errors=True)
            layer_dir.symlink_to(image.files_dir)
    return image_id


def _marker_layer(image: ResolvedBase) -> bytes:
    """Return a tar archive that differs for each base image, because buildah would store equal layers only once."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.addfile(tarfile.TarInfo(_sha256(bytes(image.files_dir))))
    return buffer.getvalue()


def _write_directory(directory: Path, configuration: bytes, layers: list[bytes]) -> None:
    directory.mkdir()

    def write_blob(content: bytes, media_type: str) -> dict[str, object]:
        (directory / _sha256(content)).write_bytes(content)
        return {
            "mediaType": _MEDIA_TYPE_PREFIX + media_type,
            "size": len(content),
            "digest": f"sha256:{_sha256(content)}",
        }

    manifest = {
        "schemaVersion": 2,
        "mediaType": _MEDIA_TYPE_PREFIX + "distribution.manifest.v2+json",
        "config": write_blob(configuration, "container.image.v1+json"),
        "layers": [write_blob(layer, "image.rootfs.diff.tar") for layer in layers],
    }
    (directory / "manifest.json").write_text(json.dumps(manifest))


def _sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
