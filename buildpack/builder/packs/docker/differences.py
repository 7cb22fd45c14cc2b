"""The differences from Docker that hostd cannot remove, and how a build recognizes each of them.

A build must name every difference that affects it, together with a way around it. Some are visible in the
Dockerfile, some only in the built layers, and some make a step fail. tests/dockerfiles has a case for each, follows
the way around it, and generates the list in the guide.
"""

from __future__ import annotations

import enum
import os
import re
import stat
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from buildpack.builder import context, output
from buildpack.builder.packs.docker import syntax
from buildpack.builder.packs.docker.storage import BuildahStorage
from buildpack.builder.packs.docker.syntax import Instruction

_ARCHIVE_NAME = re.compile(r"\.(?:tar|tgz|tbz2?|txz)\b")
_COPY_IN_HISTORY = re.compile(r"/bin/sh -c #\(nop\) (?:COPY|ADD) (?P<kind>\w+):\w+ in (?P<destination>.*?) *")
_ARG_IN_HISTORY = "/bin/sh -c #(nop) ARG "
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

    def warn(self, subject: str) -> None:
        """Print a warning about an instruction, a file or a variable."""
        output.warn(f"{subject[:200]}\n{self.explanation}")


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


def warn_of_results(storage: BuildahStorage, image_ids: Iterable[str], steps: Sequence[Instruction]) -> None:
    """Name the differences that depend on the files and variables at a step. Each step has left one of the images."""
    for image_id in image_ids:
        *earlier_commands, command = storage.history(image_id) or [""]
        if command.startswith(_ARG_IN_HISTORY):
            variables = {entry.partition("=")[0] for entry in storage.config(image_id).get("Env") or ()}
            for name in sorted(_new_arguments(command, earlier_commands) & variables):
                Difference.ARGUMENT_HIDDEN.warn(f"ARG {name}")
        elif copy := _COPY_IN_HISTORY.fullmatch(command):
            # The history names only the destination, so several instructions may fit.
            copies = [step for step in steps if step.keyword in ("COPY", "ADD")]
            candidates = [step for step in copies if step.words()[-1:] == [copy["destination"]]]
            layer_dirs = [storage.layer_dir(layer_id) for layer_id in storage.layer_ids(image_id)]
            subject = f"COPY to {copy['destination']}"
            if copy["kind"] == "file" and _has_replaced_link(layer_dirs):
                Difference.LINK_REPLACED.warn(subject)
            if any(map(_sets_other_mode, candidates)) and _has_created_default_directory(layer_dirs):
                Difference.MODE_OF_NEW_DIRECTORY.warn(subject)


def _new_arguments(command: str, earlier_commands: Sequence[str]) -> set[str]:
    """Return the names that an ARG has given a value. Its entry in the history also lists the earlier ones."""
    previous = next((text for text in reversed(earlier_commands) if text.startswith(_ARG_IN_HISTORY)), _ARG_IN_HISTORY)
    return set(command.split()) - set(previous.split())


def _sets_other_mode(copy: Instruction) -> bool:
    return any(mode.lstrip("0") != f"{_DEFAULT_DIRECTORY_MODE:o}" for mode in copy.values_of("--chmod"))


def _changes(layer_dirs: Sequence[Path]) -> Iterator[tuple[int, int | None]]:
    """Yield the `st_mode` of each entry of the top layer, and that of the entry which it hides, if there is one."""
    *lower_dirs, top_dir = layer_dirs
    for directory, directory_names, file_names in os.walk(top_dir):
        for name in directory_names + file_names:
            path = Path(directory, name)
            older_paths = (lower_dir / path.relative_to(top_dir) for lower_dir in reversed(lower_dirs))
            hidden_path = next(filter(os.path.lexists, older_paths), None)
            yield path.lstat().st_mode, hidden_path.lstat().st_mode if hidden_path else None


def _has_replaced_link(layer_dirs: Sequence[Path]) -> bool:
    return any(stat.S_ISREG(new) and old is not None and stat.S_ISLNK(old) for new, old in _changes(layer_dirs))


def _has_created_default_directory(layer_dirs: Sequence[Path]) -> bool:
    return (stat.S_IFDIR | _DEFAULT_DIRECTORY_MODE, None) in _changes(layer_dirs)
