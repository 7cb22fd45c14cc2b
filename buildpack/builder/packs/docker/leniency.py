"""Rewrite an instruction that buildah has failed on, if BuildKit accepts it.

These cases depend on the files and variables at that step, so they cannot be translated in advance. The build is
repeated instead, and takes the earlier steps from the cache.

Source: BuildKit's `readUser` and its `AllowEmptyWildcard` option.
"""

from __future__ import annotations

import re

from buildpack.builder import output
from buildpack.builder.packs.docker import syntax

_STEP = re.compile(r"(?m)^(?:\[(\d+)/\d+\] )?STEP (\d+)/(\d+): ")
_UNKNOWN_OWNER = re.compile(r'looking up UID/GID for "([\w.-]+)(:[\w.-]+)?": .*unknown (user|group)')
_EMPTY_WILDCARD = re.compile(r'copier: stat: \[("[^"]*[*?\[][^"]*" ?)+\]: no such file')


def repair(dockerfile: str, log: str) -> str | None:
    """Return the Dockerfile with the step at which `log` ends rewritten, or None if its failure is the app's."""
    steps, error = _STEP.findall(log), log.rpartition("Error: building at STEP ")[2]
    if not steps:
        return None
    instructions = list(syntax.parse(dockerfile))
    stage, number, count = (int(text or 1) for text in steps[-1])
    indexes, stage_count = [], 0
    for index, instruction in enumerate(instructions):
        stage_count += instruction.keyword == "FROM"
        if instruction.keyword and stage_count == stage:
            indexes.append(index)
    if count != len(indexes) or not 0 < number <= count:  # ONBUILD has added steps.
        return None
    index = indexes[number - 1]
    if (text := _rewrite(instructions[index], error)) is None:
        return None
    texts = [instruction.text for instruction in instructions]
    texts[index] = text
    return "".join(texts)


def _rewrite(failed: syntax.Instruction, error: str) -> str | None:
    """Each result lacks an instruction or a name that the original had, so the repetitions end."""
    is_copy = failed.keyword in ("COPY", "ADD")
    if failed.keyword == "EXPOSE" and "requires at least one argument" in error:
        output.warn(f"Skipping EXPOSE {failed.arguments}, which is empty, as Docker does")
        return ""
    if is_copy and _EMPTY_WILDCARD.search(error):
        output.warn(f"Skipping {failed.keyword} {failed.arguments}, which matches no files, as Docker does")
        return ""
    if is_copy and (match := _UNKNOWN_OWNER.search(error)):
        user, group, kind = match.groups("")
        name, owner = (user, f"0{group}") if kind == "user" else (group[1:], user)
        flags = tuple(f"--chown={owner}" if flag.startswith("--chown=") else flag for flag in failed.flags)
        if flags != failed.flags:
            output.warn(f"The image has no {kind} {name}. Continuing with --chown={owner}, as Docker does")
            return failed.changed(flags=flags).text
    return None
