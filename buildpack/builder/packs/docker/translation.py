"""Rewrite the instructions that buildah 1.43 refuses, or reads in another way than BuildKit.

Each rewrite says which fault it avoids. tests/dockerfiles compares the results with Docker's images. An instruction
that needs no rewrite keeps its original text.

Source: Docker's Dockerfile reference, buildah-build(1).
"""

from __future__ import annotations

import hashlib
import json
import os
import posixpath
import re
import shlex
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from buildpack.builder import context
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker import segments, syntax
from buildpack.builder.packs.docker.differences import Difference
from buildpack.builder.packs.docker.syntax import Heredoc, Instruction

_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_REQUIRED_VARIABLE = re.compile(r"(\$\{\w+:\?)[^{}]+\}")
_SPECIAL_IN_HEREDOC = re.compile(r"""(?P<variable>\$\{[^}]*\})|\\(?P<escaped>.)|(?P<quote>["'])""", re.DOTALL)
COPIED_CONTEXT_PREFIX = "hostd-chmod-"
"""Starts the name of an additional context that has all files of the build's own."""
_HEREDOCS_CONTEXT = "heredocs"
_WORKDIR_CONTEXT = "create-workdir"
_SCRIPT_PATH = "/run/hostd-heredoc"


@dataclass
class TranslatedDockerfile:
    """The input of buildah.

    Attributes:
        arguments, secrets: The values that the Dockerfile asks for, by name.
        contexts: The directory of each additional build context, by name.
        steps_by_stage: The instructions after the FROM of each needed stage, by the stage's index.
    """

    preamble: list[Instruction] = field(default_factory=list)
    steps_by_stage: dict[int, list[Instruction]] = field(default_factory=dict)
    arguments: dict[str, str] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict)
    contexts: dict[str, Path] = field(default_factory=dict)


def translate(
    dockerfile: syntax.Dockerfile, target: syntax.BuildStage, variables: Mapping[str, str], context_dir: Path
) -> TranslatedDockerfile:
    """Translate the stages that `target` needs. Raises `BuildError`.

    They get only the `variables` that they name as an ARG or a secret. Additional contexts are created beside
    `context_dir`.
    """
    return _Translator(dockerfile, variables, context_dir).translate(target)


def variable_of_secret(secret_id: str) -> str:
    """Return the app's variable that provides a secret unless one has exactly its ID: `NPM_TOKEN` for `npm-token`."""
    return re.sub(r"\W", "_", secret_id).upper()


class _Translator:
    def __init__(self, dockerfile: syntax.Dockerfile, variables: Mapping[str, str], context_dir: Path) -> None:
        self._dockerfile = dockerfile
        self._variables = variables
        self._context_dir = context_dir
        self._result = TranslatedDockerfile()

    def translate(self, target: syntax.BuildStage) -> TranslatedDockerfile:
        preamble = self._result.preamble
        if syntax.BACKTICK_DIRECTIVE.match("".join(instruction.text for instruction in self._dockerfile.preamble)):
            preamble.append(Instruction("", "", source="# escape=`\n"))
        for instruction in self._dockerfile.preamble:
            if instruction.keyword:
                preamble += self._declare(instruction) if instruction.keyword == "ARG" else [instruction]
        for stage in self._dockerfile.needed_stages(target):
            self._result.steps_by_stage[stage.index] = list(self._translate_stage(stage))
        return self._result

    def _translate_stage(self, stage: syntax.BuildStage) -> Iterator[Instruction]:
        # The stages that start from this one have its ONBUILD steps already. See `base_images.resolve`.
        steps = _with_settings_last([step for step in stage.steps if step.keyword not in ("", "ONBUILD")])
        for index, original in enumerate(steps):
            step = _without_error_messages(original)
            if step.keyword == "ARG":
                for declaration in self._declare(step):
                    yield declaration
                    yield from segments.label_with_value(declaration)
            elif step.keyword == "RUN":
                yield self._translate_run(step)
            elif step.keyword in ("COPY", "ADD"):
                yield self._translate_copy(step)
            else:
                yield step
            if step.keyword == "WORKDIR" and not _begins_with_run(steps[index + 1 :]):
                # buildah creates the directory only in the next step that changes files, and gives it to the user or
                # the `--chown` of that step. A copy of nothing creates it now, for the current user.
                self._add_context(_WORKDIR_CONTEXT)
                yield Instruction("COPY", ". /", (f"--from={_WORKDIR_CONTEXT}",), is_internal=True)

    def _add_context(self, name: str) -> Path:
        directory = self._result.contexts.setdefault(name, self._context_dir.with_name(f"context-{name}"))
        directory.mkdir(exist_ok=True)
        return directory

    def _store_heredoc(self, content: str) -> str:
        """Write a file into the context `_HEREDOCS_CONTEXT`, and return its name."""
        name = _digest(content)
        context.write(self._add_context(_HEREDOCS_CONTEXT) / name, content)
        return name

    # ARG

    def _declare(self, declaration: Instruction) -> list[Instruction]:
        """Pass the values of an ARG. It is split if a default may refer to an earlier name on the same line."""
        names = syntax.declared_arguments(declaration)
        self._result.arguments |= {name: self._variables[name] for name in names if name in self._variables}
        if len(names) > 1 and "$" in declaration.arguments:
            return [Instruction("ARG", word) for word in declaration.words()]
        return [declaration]

    # RUN

    def _translate_run(self, run: Instruction) -> Instruction:
        mounts = []
        prelude = ""
        for mount in run.mounts():
            if mount["type"] == "secret":
                secret_mounts, command = self._translate_secret(mount)
                mounts += secret_mounts
                prelude += command
            else:
                mounts.append(self._translate_mount(mount))
        if _is_script(run) and run.heredocs[0].body.startswith("#!"):
            # buildah mounts such a script below /dev, where a step in a chroot cannot see it.
            name = self._store_heredoc(_content(run.heredocs[0]))
            mounts.append({"type": "bind", "from": _HEREDOCS_CONTEXT, "source": name, "target": _SCRIPT_PATH})
            run = run.changed(arguments=json.dumps([_SCRIPT_PATH]), heredocs=())
        mount_flags = [_mount_flag(mount) for mount in mounts]
        return _prepend(prelude, run).changed(flags=mount_flags + run.flags_except("--mount"))

    def _translate_mount(self, mount: dict[str, str]) -> dict[str, str]:
        """Return the options of a mount in buildah's spelling."""
        options = {name: value for name, value in mount.items() if name not in ("readonly", "rw")}
        if "readonly" in mount or "rw" in mount:  # buildah accepts no value for these.
            is_writable = _is_true(mount["rw"]) if "rw" in mount else not _is_true(mount["readonly"])
            options["rw" if is_writable else "ro"] = ""
        if "size" in options:
            options["tmpfs-size"] = options.pop("size")
        if options.get("sharing") == "private":  # An app runs one build at a time, so nothing else has the lock.
            options["sharing"] = "locked"
        if options["type"] == "bind" and "from" not in options and "source" in options:
            # With a symbolic link as its source, the step would be repeated after every change of the context.
            source = self._context_dir / options["source"].lstrip("/")
            real_source = Path(os.path.realpath(source))
            if source.is_symlink() and real_source.is_relative_to(self._context_dir):
                options["source"] = str(real_source.relative_to(self._context_dir))
        return options

    def _translate_secret(self, mount: dict[str, str]) -> tuple[list[dict[str, str]], str]:
        """Return the mounts that provide a secret, and the shell command that exports it, if it is a variable."""
        variable = mount.pop("env", "")
        if variable and not _VARIABLE_NAME.fullmatch(variable):
            raise BuildError(f"RUN --mount=type=secret: {variable!r} is not a valid variable name")
        name = mount.setdefault("id", posixpath.basename(mount.get("target", "")) or variable)
        app_variable = variable_of_secret(name)
        value = self._variables.get(name, self._variables.get(app_variable))
        is_required = _is_true(mount.pop("required", "false"))
        if value is None and is_required:
            hint = f"Set it: flynn env set {app_variable}=VALUE"
            raise BuildError(f"The Dockerfile requires the secret {name}", hint)
        if value is None:
            return [], ""
        mounts = []
        if "target" in mount or not variable:
            self._result.secrets[name] = value
            mounts.append(mount)
        if not variable:
            return mounts, ""
        # buildah has no `env`, so the step reads a script. A shell with -x would print the value to standard error.
        script = f"{name}.{variable}.sh"
        self._result.secrets[script] = f"export {variable}={shlex.quote(value)}\n"
        mounts.append({"type": "secret", "id": script, "mode": "0444"})
        return mounts, f"{{ . /run/secrets/{script}; }} 2>/dev/null; "

    # COPY and ADD

    def _translate_copy(self, copy: Instruction) -> Instruction:
        if len(copy.words()) < 2:  # buildah reports that the source or the destination is missing.
            return copy
        copy = copy.changed(flags=copy.flags_except("--link"))  # It is only a hint for BuildKit's cache.
        copy = self._translate_mode(_translate_unpack(copy))
        if len(copy.words()) == 2 and copy.heredocs and not copy.heredocs[0].body:
            # buildah would write a line feed into the empty file.
            flags = [f"--from={_HEREDOCS_CONTEXT}", *copy.flags]
            arguments = json.dumps([self._store_heredoc(""), copy.words()[-1]])
            return copy.changed(keyword="COPY", flags=flags, arguments=arguments, heredocs=())
        return _translate_excludes(copy).changed(heredocs=[_escape_heredoc(heredoc) for heredoc in copy.heredocs])

    def _translate_mode(self, copy: Instruction) -> Instruction:
        """Replace a symbolic `--chmod`, which buildah refuses."""
        mode = "".join(copy.values_of("--chmod")[-1:])
        if not mode or mode.isdecimal() or "$" in mode:
            return copy
        other_flags = copy.flags_except("--chmod")
        file_mode, executable_mode, directory_mode = _resulting_modes(mode)
        is_uniform = file_mode == executable_mode == directory_mode
        is_from_context = copy.keyword == "COPY" and not copy.values_of("--from")
        if copy.heredocs or (is_uniform and is_from_context):
            return copy.changed(flags=[f"--chmod={file_mode:o}", *other_flags])
        if not is_from_context:
            if not is_uniform:  # No octal mode would suit both files and directories.
                raise BuildError(f"Cannot build {copy.line}", Difference.SYMBOLIC_MODE.explanation)
            Difference.SYMBOLIC_MODE.warn(copy.line)
            return copy.changed(flags=[f"--chmod={file_mode:o}", *other_flags])
        # Copy from a context that has these modes already. Its files are one level down, because buildah would
        # otherwise apply their `.dockerignore` again, by its own rules.
        name = f"{COPIED_CONTEXT_PREFIX}{mode.encode().hex()}"
        files_dir = self._add_context(name) / "files"
        if not files_dir.exists():
            shutil.copytree(self._context_dir, files_dir, symlinks=True)
            subprocess.run(["chmod", "-R", "--", mode, files_dir], umask=0, check=True)
        # With --parents, `/./` marks where the copied part of a path begins.
        sources = [f"files/{source}" if "/./" in source else f"files/./{source}" for source in copy.local_sources()]
        return copy.changed(flags=[f"--from={name}", *other_flags], arguments=json.dumps([*sources, copy.words()[-1]]))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:32]


def _is_true(value: str) -> bool:
    """Read a boolean option of a mount or a flag. One without a value is true."""
    return value.lower() not in ("false", "f", "0")


def _with_settings_last(steps: Sequence[Instruction]) -> list[Instruction]:
    """Move the instructions that only concern the running container to the end of their stage.

    They then share one segment. In a later segment than CMD, ENTRYPOINT would take the CMD for inherited and clear it.
    buildah also creates a missing VOLUME for root before the next RUN, which then cannot create it for its own user.
    A VOLUME with variables stays, because these might change on the way.
    """

    def is_setting(step: Instruction) -> bool:
        is_plain_volume = step.keyword == "VOLUME" and "$" not in step.arguments
        return is_plain_volume or step.keyword in ("CMD", "ENTRYPOINT", "HEALTHCHECK")

    return sorted(steps, key=is_setting)


def _begins_with_run(steps: Sequence[Instruction]) -> bool:
    """Return whether a RUN comes before every instruction that would change the directory, its owner or its files."""
    keywords = (step.keyword for step in steps if step.keyword not in ("ARG", "ENV", "EXPOSE", "LABEL"))
    return next(keywords, "") == "RUN"


def _without_error_messages(step: Instruction) -> Instruction:
    """Shorten `${NAME:?MESSAGE}` to `${NAME:?}`. buildah would take the message as a default value."""
    if step.keyword in ("RUN", "CMD", "ENTRYPOINT", "HEALTHCHECK"):  # A shell expands these.
        return step
    return step.changed(arguments=_REQUIRED_VARIABLE.sub(r"\1}", step.arguments))


def _mount_flag(options: Mapping[str, str]) -> str:
    text = ",".join(f"{name}={value}" if value else name for name, value in options.items())
    return f'--mount="{text}"' if " " in text else f"--mount={text}"


def _is_script(run: Instruction) -> bool:
    """Return whether a heredoc is the whole command, and not the input of a command."""
    return bool(run.heredocs) and len(run.words()) == 1


def _content(heredoc: Heredoc) -> str:
    return re.sub(r"(?m)^\t+", "", heredoc.body) if heredoc.strips_tabs else heredoc.body


def _prepend(prelude: str, run: Instruction) -> Instruction:
    """Run shell commands before the instruction's own command, whichever form that has."""
    if not prelude:
        return run
    if command := run.json_arguments():
        return run.changed(arguments=json.dumps(["/bin/sh", "-c", f'{prelude}exec "$@"', "sh", *command]))
    if _is_script(run):
        return run.changed(heredocs=[replace(run.heredocs[0], body=f"{prelude}\n{run.heredocs[0].body}")])
    return run.changed(arguments=prelude + run.arguments)


def _escape_heredoc(heredoc: Heredoc) -> Heredoc:
    """Make buildah expand a copied heredoc as Docker does.

    Docker removes a backslash and keeps the next character, and quotes mean nothing to it. buildah keeps the backslash
    and looks for pairs of quotes, except within the default value of a variable. So each of these characters becomes
    the default value of a variable that is never set.
    """

    def protect(match: re.Match[str]) -> str:
        return match["variable"] or f"${{HOSTD_UNSET:-\\{match['escaped'] or match['quote']}}}"

    return heredoc if heredoc.is_quoted else replace(heredoc, body=_SPECIAL_IN_HEREDOC.sub(protect, heredoc.body))


def _translate_unpack(add: Instruction) -> Instruction:
    """Replace `ADD --unpack`, which buildah refuses. Without it, a local archive is unpacked and a download is not."""
    values = add.values_of("--unpack")
    if not values:
        return add
    has_only_local_sources = len(add.local_sources()) == len(add.words()) - 1
    unpacks = _is_true(values[-1])
    if has_only_local_sources:
        return add.changed(keyword="ADD" if unpacks else "COPY", flags=add.flags_except("--unpack"))
    if not unpacks and not add.local_sources():
        return add.changed(flags=add.flags_except("--unpack"))
    return add


def _translate_excludes(copy: Instruction) -> Instruction:
    """Docker's `--exclude` counts from each source, and buildah's from the root of the context or stage."""
    if not copy.values_of("--exclude") or copy.values_of("--parents"):
        return copy
    flags = copy.flags_except("--exclude")
    for pattern in copy.values_of("--exclude"):
        prefix = "!" if pattern.startswith("!") else ""
        for source in copy.local_sources():
            path = posixpath.normpath(f"/{source}/{pattern.removeprefix('!')}").lstrip("/")
            flags.append(f'--exclude="{prefix}{path}"')
    return copy.changed(flags=flags)


def _resulting_modes(mode: str) -> list[int]:
    """Return the modes that chmod(1) gives to an ordinary file, an executable file and a directory."""
    with tempfile.TemporaryDirectory() as directory:
        paths = [Path(directory, name) for name in ("file", "executable", "directory")]
        paths[0].touch()
        paths[1].touch()
        paths[2].mkdir()
        for path, initial_mode in zip(paths, (0o644, 0o755, 0o755), strict=True):
            path.chmod(initial_mode)
        if subprocess.run(["chmod", "--", mode, *paths], umask=0, capture_output=True, check=False).returncode:
            raise BuildError(f"--chmod={mode} is not a valid mode. Examples are 755 and u+x")
        return [stat.S_IMODE(path.stat().st_mode) for path in paths]
