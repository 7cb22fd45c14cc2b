"""Rewrite an instruction that buildah has failed on, if BuildKit accepts it.

These cases depend on the files and variables at that step, so they cannot be translated in advance. The segment is
repeated instead, whose earlier steps are all cheap.

Source: BuildKit's `readUser` and its `AllowEmptyWildcard` option.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from buildpack.builder.packs.docker import syntax

_STEP = re.compile(r"(?m)^STEP (\d+)/\d+: ")
_UNKNOWN_OWNER = re.compile(r'looking up UID/GID for "([\w.-]+)(:[\w.-]+)?": .*unknown (user|group)')
_EMPTY_WILDCARD = re.compile(r'copier: stat: \[("[^"]*[*?\[][^"]*" ?)+\]: no such file')


class Repair(NamedTuple):
    """A rewritten Dockerfile, and the warning that tells the user about it."""

    dockerfile: str
    warning: str


def repair(dockerfile: str, log: str) -> Repair | None:
    """Rewrite the step of a segment at which `log` ends, or return None if its failure is the app's."""
    numbers = _STEP.findall(log)
    instructions = list(syntax.parse(dockerfile))
    start = next(index for index, instruction in enumerate(instructions) if instruction.keyword == "FROM")
    if not numbers or not 0 < int(numbers[-1]) <= len(instructions) - start:
        return None
    index = start + int(numbers[-1]) - 1
    rewritten = _rewrite(instructions[index], log.rpartition("Error: building at STEP ")[2])
    if rewritten is None:
        return None
    texts = [instruction.text for instruction in instructions]
    texts[index], warning = rewritten
    return Repair("".join(texts), warning)


def _rewrite(failed: syntax.Instruction, error: str) -> tuple[str, str] | None:
    """Return an instruction's new text and a warning. The text lacks a part of the original, so the repetitions end."""
    is_copy = failed.keyword in ("COPY", "ADD")
    if failed.keyword == "EXPOSE" and "requires at least one argument" in error:
        return "", f"Skipping EXPOSE {failed.arguments}, which is empty, as Docker does"
    if is_copy and _EMPTY_WILDCARD.search(error):
        return "", f"Skipping {failed.keyword} {failed.arguments}, which matches no files, as Docker does"
    if is_copy and (match := _UNKNOWN_OWNER.search(error)):
        user, group, kind = match.groups("")
        name, owner = (user, f"0{group}") if kind == "user" else (group[1:], user)
        flags = tuple(f"--chown={owner}" if flag.startswith("--chown=") else flag for flag in failed.flags)
        if flags != failed.flags:
            warning = f"The image has no {kind} {name}. Continuing with --chown={owner}, as Docker does"
            return failed.changed(flags=flags).text, warning
    return None
