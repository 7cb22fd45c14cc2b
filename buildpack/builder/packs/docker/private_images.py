"""Provide the images that a Dockerfile needs from registries with a login.

A build job has no passwords. It therefore ends early with a list of those images. git-receive has a pull job copy them
into the build cache, and starts the build again with HAS_PULLED_IMAGES set.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from buildpack.builder import registries
from buildpack.builder.errors import BuildError, ImagesRequired
from buildpack.builder.packs.docker import syntax
from buildpack.builder.packs.docker.buildah import Buildah

_ORIGIN_FLAG = re.compile(r"(--from=|--mount=(?:.*,)?from=)([^,]+)(.*)")


def replace_images(text: str, arguments: Mapping[str, str], ids_by_name: Mapping[str, str]) -> str:
    """Return a Dockerfile in which each FROM and `from=` that names one of the images has its ID instead."""
    dockerfile = syntax.read(text, arguments)

    def replace_name(word: str, stage: syntax.BuildStage) -> str:
        name = syntax.expand(word, dockerfile.global_arguments)
        return word if dockerfile.find_stage(name, before=stage.index) else ids_by_name.get(name, word)

    def replace_flag(flag: str, stage: syntax.BuildStage) -> str:
        match = _ORIGIN_FLAG.fullmatch(flag)
        return match[1] + replace_name(match[2], stage) + match[3] if match else flag

    instructions = list(dockerfile.preamble)
    for stage in dockerfile.stages:
        base, *rest = stage.start.arguments.split() or [""]
        instructions.append(stage.start.changed(arguments=" ".join([replace_name(base, stage), *rest])))
        instructions += [step.changed(flags=[replace_flag(flag, stage) for flag in step.flags]) for step in stage.steps]
    return "".join(instruction.text for instruction in instructions)


def image_names(dockerfile: syntax.Dockerfile, stages: Iterable[syntax.BuildStage]) -> set[str]:
    """Return the images that some stages start from or read."""
    names = set()
    for stage in stages:
        origins = [syntax.expand(word, dockerfile.global_arguments) for step in stage.steps for word in step.origins()]
        names |= {name for name in (stage.base, *origins) if not dockerfile.find_stage(name, before=stage.index)}
    return names - {"", "scratch"}


def find(dockerfile: syntax.Dockerfile, stages: Iterable[syntax.BuildStage], cache_dir: Path) -> dict[str, Path]:
    """Return the directory of each image that needs a login. Raises `ImagesRequired` before they were pulled."""
    references = sorted(filter(registries.has_login, image_names(dockerfile, stages)))
    if references and "HAS_PULLED_IMAGES" not in os.environ:
        raise ImagesRequired(references)
    directories = {}
    for reference in references:
        if (directory := registries.pulled_image(cache_dir, reference)) is None:
            raise BuildError(f"The image {reference} is no longer in the build cache", "Deploy again.")
        directories[reference] = directory
    return directories


def load(directories: Mapping[str, Path], buildah: Buildah) -> dict[str, str]:
    """Add the images to buildah's storage, and return their IDs by reference. Raises `BuildError`."""
    ids = {}
    for reference, directory in directories.items():
        command = [*buildah.command, "pull", "--quiet", f"dir:{directory}"]
        result = subprocess.run(command, env=buildah.environment, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            directory.rename(directory.with_name("damaged"))  # The next pull job removes it.
            raise BuildError(f"Failed to unpack {reference}: {result.stderr.strip()[-500:]}")
        ids[reference] = result.stdout.strip()
    return ids
