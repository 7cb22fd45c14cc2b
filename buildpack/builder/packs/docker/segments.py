"""Divide a stage into segments, and compute the cache key of each. All functions are pure.

A *segment* is a run of steps that buildah builds in one go. The resulting image is a *checkpoint*, from which the next
segment starts. A segment ends with the first step that is expensive to repeat, so a change repeats only cheap steps
before it. buildah's own cache is not used, because it performs every COPY before it looks for the result.

The invariant is that two segments with the same key give the same image, unless a RUN itself behaves differently.
It holds because the key is a digest of everything that buildah is given:

- The segment's own Dockerfile. It names its parent and every other image by ID, so it changes whenever they do.
- The values of the arguments that this Dockerfile declares. buildah gets no others.
- The files that its steps read from the context. If we cannot tell which these are, all files count.

As in Docker, secrets, cache mounts and the times of files are left out on purpose. A segment that downloads a file has
an input that we cannot see. It has no key, and is built every time.
"""

from __future__ import annotations

import hashlib
import json
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from buildpack.builder.packs.docker import syntax
from buildpack.builder.packs.docker.syntax import Instruction

_LARGE_COPY_BYTES = 2 * 1024**2
"""A larger COPY gets a checkpoint and a layer of its own. That costs about as much as repeating a COPY of this size."""
_ARGUMENT_LABEL_PREFIX = "hostd.argument."
_ORIGIN_FLAG = re.compile(r"""(--from=|--mount="?(?:.*,)?from=)([^,"]+|"[^,]+")(.*)""")
_ARGUMENTS_OF_BUILDAH = frozenset({"SOURCE_DATE_EPOCH"})
"""Global arguments that affect every stage, although no stage declares them."""


@dataclass(frozen=True)
class ContextFiles:
    """What a step reads from the context. Unless `is_exact`, these are all files, of which it may read any."""

    digest: str = ""
    size_bytes: int = 0
    is_exact: bool = True


@dataclass(frozen=True)
class SegmentStep:
    """A translated instruction. `origins` are the stages and images that it reads, as its flags name them."""

    instruction: Instruction
    files: ContextFiles = ContextFiles()
    origins: tuple[str, ...] = ()


@dataclass(frozen=True)
class StageSegment:
    """buildah's input for one segment. Its steps are the last ones of `dockerfile`.

    Attributes:
        key: Identifies the result. It is empty if the segment must be built every time.
        family: Like `key`, but without the files that are copied. If the key has changed, a new result is compared
            with the earlier ones of its family, and an equal one is used instead. It is empty if the segment has a RUN.
    """

    dockerfile: str
    arguments: Mapping[str, str]
    key: str
    family: str


def split(steps: Sequence[SegmentStep]) -> list[list[SegmentStep]]:
    """Return the steps of a stage by segment."""
    segments: list[list[SegmentStep]] = [[]]
    for step in steps:
        if sets_unusual_mode(step.instruction):  # `differences` must know which directories this very step creates.
            segments += [[step], []]
            continue
        segments[-1].append(step)
        is_expensive = step.instruction.keyword == "RUN" or step.origins or step.files.size_bytes > _LARGE_COPY_BYTES
        # After an inexact key, `checkpoints` compares the result itself, so that the later steps stay cached.
        if is_expensive or not step.files.is_exact or _may_download(step.instruction):
            segments.append([])
    return [segment for segment in segments if segment]


def sets_unusual_mode(copy: Instruction) -> bool:
    """Return whether an instruction has a `--chmod` that differs from the mode of a new directory."""
    return any(mode.lstrip("0") != "755" for mode in copy.values_of("--chmod"))


def _may_download(add: Instruction) -> bool:
    return add.keyword == "ADD" and any(syntax.is_remote(word) or "$" in word for word in add.words()[:-1])


def label_with_value(declaration: Instruction) -> list[Instruction]:
    """Return the instruction that records the value of an ARG in the checkpoint, if its default has variables."""
    if "$" not in declaration.arguments:
        return []
    names = syntax.declared_arguments(declaration)
    return [Instruction("LABEL", f'{_ARGUMENT_LABEL_PREFIX}{name}="${{{name}}}"', is_internal=True) for name in names]


def repeated_declarations(earlier_steps: Iterable[Instruction], labels: Mapping[str, str]) -> list[Instruction]:
    """Return the ARGs that a segment must begin with, because an image does not remember its arguments.

    A default such as `$PATH` would be expanded again, perhaps after an ENV has changed that variable. It is therefore
    replaced with its original value from `labels`, which are those of the parent checkpoint.
    """
    return [_with_original_value(step, labels) for step in earlier_steps if step.keyword == "ARG"]


def _with_original_value(declaration: Instruction, labels: Mapping[str, str]) -> Instruction:
    # An ARG with variables has only one name, because `translation` has split those with several.
    for name, default in syntax.declared_arguments(declaration).items():
        value = labels.get(_ARGUMENT_LABEL_PREFIX + name)
        if "$" in default and value is not None and "\n" not in value:  # No Dockerfile can spell a line feed.
            return Instruction("ARG", f"{name}={shlex.quote(value)}")
    return declaration


def multiline_defaults(instructions: Iterable[Instruction], labels: Mapping[str, str]) -> dict[str, str]:
    """Return the original values that `repeated_declarations` cannot spell. buildah must get them as arguments.

    An argument overrides every default of its name, so a name that the instructions declare twice is left out.
    """
    names = [name for item in instructions for name in syntax.declared_arguments(item)]
    values = {name: labels.get(_ARGUMENT_LABEL_PREFIX + name, "") for name in names if names.count(name) == 1}
    return {name: value for name, value in values.items() if "\n" in value}


def describe(
    preamble: Sequence[Instruction],
    parent_id: str,
    declarations: Sequence[Instruction],
    steps: Sequence[SegmentStep],
    image_ids: Mapping[str, str],
    values: Mapping[str, str],
) -> StageSegment:
    """Return the segment that applies `steps` to an image.

    `image_ids` has the image for each of their `origins`. `values` are the arguments of the whole build.
    """
    instructions = [*declarations, *(step.instruction for step in steps)]
    needed_preamble = _needed_preamble(preamble, instructions)
    names = {name for item in (*needed_preamble, *instructions) for name in syntax.declared_arguments(item)}
    arguments = {name: values[name] for name in sorted(names) if name in values}
    head = "".join(item.text for item in needed_preamble) + f"FROM {parent_id}\n"
    dockerfile = head + "".join(_with_image_ids(item, image_ids).text for item in instructions)

    key = _digest(dockerfile, arguments, [step.files.digest for step in steps])
    family = _digest(head, arguments, [item.text for item in instructions])
    is_cacheable = not any(map(_may_download, instructions))
    has_run = any(item.keyword == "RUN" for item in instructions)
    return StageSegment(dockerfile, arguments, key if is_cacheable else "", "" if has_run else family)


def _needed_preamble(preamble: Sequence[Instruction], instructions: Sequence[Instruction]) -> list[Instruction]:
    """Omit the global arguments that a segment cannot see, so that a change of one keeps the segment cached."""
    names = _ARGUMENTS_OF_BUILDAH.union(*map(syntax.declared_arguments, instructions))
    needed: list[Instruction] = []
    for instruction in reversed(preamble):
        if instruction.keyword != "ARG" or not names.isdisjoint(syntax.declared_arguments(instruction)):
            needed.insert(0, instruction)
            names |= set(re.findall(r"\$\{?(\w+)", instruction.arguments))  # A default may use earlier arguments.
    return needed


def _with_image_ids(instruction: Instruction, image_ids: Mapping[str, str]) -> Instruction:
    def with_id(flag: str) -> str:
        match = _ORIGIN_FLAG.fullmatch(flag)
        name = syntax.unquote(match[2]) if match else ""
        return match[1] + image_ids[name] + match[3] if match and name in image_ids else flag

    return instruction.changed(flags=[with_id(flag) for flag in instruction.flags])


def _digest(*inputs: object) -> str:
    return hashlib.sha256(json.dumps(inputs).encode()).hexdigest()
