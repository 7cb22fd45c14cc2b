"""The differences from Docker that hostd cannot remove, and how a build recognizes each of them.

A build must name every difference that affects it, together with a way around it. Some are visible in the
Dockerfile, some only in the built layers, and some make a step fail. tests/dockerfiles has a case for each, follows
the way around it, and generates the list in the guide.
"""

from __future__ import annotations

import enum
import fnmatch
import os
import re
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from buildpack.builder import context, output
from buildpack.builder.packs.docker import segments, syntax
from buildpack.builder.packs.docker.syntax import Instruction

_ARCHIVE_NAME = re.compile(r"\.(?:tar|tgz|tbz2?|txz)\b")
_SHARED_MEMORY_DIR = "/dev/shm"
_DEFAULT_DIRECTORY_MODE = 0o755


class Difference(enum.Enum):
    """What hostd does unlike Docker, and what the Dockerfile can do instead."""

    ARGUMENT_HIDDEN = (
        "A variable from ENV or from the base image wins over a later ARG of the same name.",
        "Give the argument another name.",
    )
    DEFAULT_WITHOUT_COLON = (
        "${NAME-WORD}, ${NAME+WORD} and ${NAME?WORD} work only in RUN.",
        "Add a colon, as in ${NAME:-WORD}.",
    )
    BACKTICK_ESCAPE = (
        "After `# escape=`, a backslash still escapes the next character in ENV, ARG and paths.",
        "Put the value in single quotes.",
    )
    LINK_REPLACED = (
        "COPY of a file onto a symbolic link replaces the link, and not its target.",
        "Copy the file to the link's target.",
    )
    MODE_OF_NEW_DIRECTORY = (
        "A directory that COPY --chmod creates for its destination gets the mode 755.",
        "Create the directory first, with RUN mkdir -m MODE.",
    )
    SYMBOLIC_MODE = (
        "In ADD and COPY --from, a symbolic mode such as +x applies as if the files had the mode 644.",
        "Use an octal mode, or RUN chmod.",
    )
    EXCLUDE_EXCEPTION = (
        "--exclude may lose the files of a pattern with `!`, and may miss files together with --parents.",
        "List these patterns in .dockerignore, or copy the wanted files by name.",
    )
    OWNER_OF_ARCHIVE = (
        "ADD --chown keeps the owners of the files in an archive.",
        "Add RUN chown -R after it.",
    )
    UNPACKED_DOWNLOAD = (
        "ADD can neither unpack a download nor keep a .git directory.",
        "Use RUN with tar or git.",
    )
    NETWORK_NONE = (
        "RUN --network=none still has the network.",
        "Remove that option, and turn off downloads in the command itself.",
    )
    HOSTNAME_SET = (
        "The variable HOSTNAME is set during RUN.",
        "Set it yourself with ARG or ENV.",
    )
    SHARED_MEMORY = (
        "A step sees the files that earlier steps have left in /dev/shm.",
        "Remove them in the step that creates them.",
    )
    STANDARD_STREAMS = (
        "Only root can open /dev/stdout and /dev/stderr in a step.",
        "Write to them with >&1 and >&2, or put USER root before that step.",
    )
    SETUID = (
        "sudo, su and other setuid programs cannot make a user root.",
        "Put USER root before that step, and run the command without sudo.",
    )
    LARGE_ID = (
        "User and group IDs cannot exceed 65535.",
        "Use a smaller ID.",
    )
    DEVICE_NODE = (
        "A step cannot create a device node.",
        "Use the devices in /dev, which every job has.",
    )
    EXPORT_SUBST = (
        "git push fills in the placeholders of files that .gitattributes marks as export-subst.",
        "Remove that attribute.",
    )

    def __init__(self, behavior: str, way_around: str) -> None:
        self.behavior = behavior
        self.way_around = way_around

    @property
    def explanation(self) -> str:
        """The lines that a build prints."""
        return f"Unlike in Docker: {self.behavior}\n{self.way_around}"

    def warning(self, subject: str) -> str:
        """Return a warning about an instruction, a file or a variable."""
        return f"{subject[:200]}\n{self.explanation}"

    def warn(self, subject: str) -> None:
        """Print that warning."""
        output.warn(self.warning(subject))


_DIFFERENCES_BY_FAILURE = {
    r"Missing ':' or '#' or '%' or '/' in substitution": Difference.DEFAULT_WITHOUT_COLON,
    r'"no new privileges" flag|must be (?:suid|setuid|owned by uid 0)|effective uid is not 0'
    r"|su: (?:Authentication failure|cannot set groups)": Difference.SETUID,
    r"(?i)(?:chown|chgrp|ownership|setresuid|setgroups).*invalid argument": Difference.LARGE_ID,
    r"(?i)/dev/std(?:out|err).*permission denied|permission denied.*/dev/std(?:out|err)": Difference.STANDARD_STREAMS,
    r"(?i)mknod.*operation not permitted": Difference.DEVICE_NODE,
    r"ADD --keep-git-dir is not supported|--unpack.*ADD only supports": Difference.UNPACKED_DOWNLOAD,
}


def cause_of_failure(step_output: str) -> Difference | None:
    """Return the difference that explains the output of a failed step."""
    return next((found for pattern, found in _DIFFERENCES_BY_FAILURE.items() if re.search(pattern, step_output)), None)


def warn_of_instructions(dockerfile: str, steps: Sequence[Instruction]) -> None:
    """Name the differences that are visible in the steps which will be built."""
    has_backtick_escape = syntax.BACKTICK_DIRECTIVE.match(dockerfile)
    sets_hostname = any(step.keyword in ("ARG", "ENV") and "HOSTNAME" in step.arguments for step in steps)
    shared_memory_steps = [step for step in steps if step.keyword == "RUN" and _SHARED_MEMORY_DIR in step.text]
    # Files in /dev/shm outlive their step here. That matters only if a step leaves some, and a later one looks.
    if any(not re.search(r"\brm\b", step.text) for step in shared_memory_steps[:-1]):
        Difference.SHARED_MEMORY.warn(shared_memory_steps[-1].line)
    for step in steps:
        is_expanded = step.keyword in ("ARG", "ENV", "COPY", "ADD", "WORKDIR", "VOLUME")
        if has_backtick_escape and is_expanded and "\\" in re.sub("'[^']*'", "", step.arguments):
            Difference.BACKTICK_ESCAPE.warn(step.line)
        if "none" in step.values_of("--network"):
            Difference.NETWORK_NONE.warn(step.line)
        if step.keyword == "RUN" and "HOSTNAME" in step.text and not sets_hostname:
            Difference.HOSTNAME_SET.warn(step.line)
        excludes = step.values_of("--exclude")
        if any(pattern.startswith("!") for pattern in excludes) or (excludes and step.values_of("--parents")):
            Difference.EXCLUDE_EXCEPTION.warn(step.line)
        if step.keyword == "ADD" and step.values_of("--chown") and any(map(_ARCHIVE_NAME.search, step.local_sources())):
            Difference.OWNER_OF_ARCHIVE.warn(step.line)


def warn_of_attributes(source_dir: Path, paths: Iterable[str]) -> None:
    """Name the `.gitattributes` of the context that make a push differ from a checkout."""
    for path in sorted({".gitattributes", *(path for path in paths if path.endswith("/.gitattributes"))}):
        if re.search(r"(?m)^[^#].*\sexport-subst(?:\s|$)", context.read_optional(source_dir / path)):
            Difference.EXPORT_SUBST.warn(path)


def warn_of_hidden_arguments(
    steps: Iterable[Instruction], base_variables: Iterable[str], given: Collection[str]
) -> None:
    """Name each ARG whose value a variable hides. `steps` are those of a stage, after those of its ancestors.

    `base_variables` are the `NAME=VALUE` entries of the base image. `given` are the arguments that have a value without
    a default of their own.
    """
    variable_names = {entry.partition("=")[0] for entry in base_variables}
    declared_names: set[str] = set()
    for step in steps:
        for name, default in syntax.declared_arguments(step).items():
            has_new_value = default or (name in given and name not in declared_names)
            if has_new_value and name in variable_names:
                Difference.ARGUMENT_HIDDEN.warn(f"ARG {name}")
            declared_names.add(name)
        if step.keyword == "ENV" and (words := step.words()):
            assignments = words if "=" in words[0] else words[:1]  # The old form is `ENV NAME some value`.
            variable_names |= {word.partition("=")[0] for word in assignments}


def warnings_about_layer(layer_dirs: Sequence[Path], steps: Sequence[Instruction]) -> list[str]:
    """Return the differences that show in the top layer of an image, which the `steps` of one segment have made."""
    copies = [step for step in steps if step.keyword in ("COPY", "ADD")]
    changes = list(_changes(layer_dirs)) if copies and layer_dirs else []
    replaced_links = [name for name, new, old in changes if stat.S_ISREG(new) and stat.S_ISLNK(old)]
    has_new_directory = any(new == stat.S_IFDIR | _DEFAULT_DIRECTORY_MODE and not old for _, new, old in changes)
    warnings = []
    for copy in copies:
        subject = f"COPY to {copy.words()[-1]}"
        # Docker also replaces a link when it copies a whole directory. So only the files that the step names count.
        patterns = [re.sub(r"\$\{.*\}|\$\w+", "*", syntax.unquote(word).rpartition("/")[2]) for word in copy.words()]
        if any(fnmatch.filter(replaced_links, pattern) for pattern in patterns):
            warnings.append(Difference.LINK_REPLACED.warning(subject))
        if has_new_directory and segments.sets_unusual_mode(copy):
            warnings.append(Difference.MODE_OF_NEW_DIRECTORY.warning(subject))
    return warnings


def _changes(layer_dirs: Sequence[Path]) -> Iterator[tuple[str, int, int]]:
    """Yield the name and the `st_mode` of each entry of the top layer, and the mode of the one that it hides, or 0.

    The content of a new directory hides nothing, and is left out.
    """
    *lower_dirs, top_dir = layer_dirs
    pending = [Path()]
    while pending:
        directory = pending.pop()
        for path in (top_dir / directory).iterdir():
            older_paths = (lower_dir / directory / path.name for lower_dir in reversed(lower_dirs))
            hidden_path = next(filter(os.path.lexists, older_paths), None)
            mode = path.lstat().st_mode
            yield path.name, mode, hidden_path.lstat().st_mode if hidden_path else 0
            if hidden_path and stat.S_ISDIR(mode):
                pending.append(directory / path.name)
