"""Provide the images that a Dockerfile needs from registries with a login.

A build job has no passwords. It therefore ends early with a list of those images. git-receive has a pull job copy them
into the build cache, and starts the build again with HAS_PULLED_IMAGES set.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

from buildpack.builder import registries
from buildpack.builder.errors import BuildError, ImagesRequired
from buildpack.builder.packs.docker import syntax
from buildpack.builder.packs.docker.buildah import Buildah

_VARIABLE = re.compile(r"\$(\w+)|\$\{(\w+)(?::?([-+])([^}]*))?\}")
_FROM_FLAG = re.compile(r"(--from=|--mount=(?:.*,)?from=)([^,]+)(.*)")
_PLATFORM_ARGUMENTS = {
    f"{side}{name}": value
    for side in ("BUILD", "TARGET")
    for name, value in (("OS", "linux"), ("ARCH", registries.ARCHITECTURE))
}


def replace_images(dockerfile: str, arguments: Mapping[str, str], replacement: Callable[[str], str | None]) -> str:
    """Call `replacement` for each image in a FROM or a `from=`, and put its result, if any, in the image's place."""
    variables, stages, text, has_stage = dict(_PLATFORM_ARGUMENTS), {"scratch"}, "", False

    def replace_word(word: str) -> str:
        name = _expand(word, variables)
        return word if name.lower() in stages or name.isdecimal() else replacement(name) or word

    for instruction in syntax.parse(dockerfile):
        rest, words = instruction.arguments, instruction.arguments.split()
        if instruction.keyword == "ARG" and not has_stage:
            for name, _, default in (word.partition("=") for word in words):
                variables[name] = arguments.get(name, _expand(default, variables) or variables.get(name, ""))
        elif instruction.keyword == "FROM" and words:
            rest, has_stage = replace_word(words[0]) + rest.removeprefix(words[0]), True
            stages.update(word.lower() for word in words[2:3])
        flags = tuple(
            match[1] + replace_word(match[2]) + match[3] if (match := _FROM_FLAG.fullmatch(flag)) else flag
            for flag in instruction.flags
        )
        if (flags, rest) == (instruction.flags, instruction.arguments):
            text += instruction.source
        else:
            text += f"{' '.join((instruction.keyword, *flags, rest))}\n{instruction.heredocs}"
    return text


def _expand(word: str, variables: Mapping[str, str]) -> str:
    def value_of(match: re.Match[str]) -> str:
        value, alternative = variables.get(match[1] or match[2], ""), _expand(match[4] or "", variables)
        return (value and alternative) if match[3] == "+" else value or alternative

    return _VARIABLE.sub(value_of, re.sub("[\"']", "", word))


def find(dockerfile: syntax.TranslatedDockerfile, cache_dir: Path) -> dict[str, Path]:
    """Return the directory of each image that needs a login. Raises `ImagesRequired` before they were pulled."""
    names: set[str] = set()
    replace_images(dockerfile.text, dockerfile.arguments, names.add)
    references = sorted(filter(registries.has_login, names - dockerfile.modes_by_context.keys()))
    if references and "HAS_PULLED_IMAGES" not in os.environ:
        raise ImagesRequired(references)
    directories = {}
    for reference in references:
        if (directory := registries.pulled_image(cache_dir, reference)) is None:
            raise BuildError(f"The image {reference} is no longer in the build cache", "Deploy again.")
        directories[reference] = directory
    return directories


def load(dockerfile: syntax.TranslatedDockerfile, directories: Mapping[str, Path], buildah: Buildah) -> str:
    """Add the images to buildah's storage, and return the Dockerfile with their IDs. Raises `BuildError`."""
    ids = {}
    for reference, directory in directories.items():
        command = [*buildah.command, "pull", "--quiet", f"dir:{directory}"]
        result = subprocess.run(command, env=buildah.environment, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            directory.rename(directory.with_name("damaged"))  # The next pull job removes it.
            raise BuildError(f"Failed to unpack {reference}: {result.stderr.strip()[-500:]}")
        ids[reference] = result.stdout.strip()
    return replace_images(dockerfile.text, dockerfile.arguments, ids.get)
