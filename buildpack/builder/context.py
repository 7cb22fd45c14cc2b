"""The build context and helpers shared by the built-in buildpacks.

A built-in buildpack is a module in `packs` with `detect(app)`, `compile(ctx)` and `release(app)`, modeled on Heroku's
buildpack API. One that also has `install_inputs(ctx)` calls `ctx.dependencies.install` as its first step.
Optionally, `may_start(ctx)` returns False if the build cannot yield a default process type, and `start_advice(app)`
returns what the app lacks and the commands that might start it.
"""

from __future__ import annotations

import codecs
import os
import posixpath
import re
import shlex
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from buildpack.builder import output
from buildpack.builder.errors import BuildError, BuildRemedy
from buildpack.builder.shared import SharedLayers

IMAGE_RESULT_FILE = Path(".hostd/image.json")
"""Where the Dockerfile buildpack writes the `layers` and `image` fields of the `BuildResult`."""
COMPOSE_ARGS_VARIABLE = "DOCKERFILE_COMPOSE_ARGS"
"""See `controller.model.builds`. As in Docker, a build with this variable ignores the Procfile and `.slugignore`."""
COMPOSE_DOCKERFILE_VARIABLE = "DOCKERFILE_COMPOSE_TEXT"
"""See `controller.model.builds`."""
CONDA_PYTHON_DIR = Path(".hostd/conda-python")
"""A link to the shared runtime, if the app does not use the stack's Python. Until 1.1.0, it was a copy."""
NODE_TOOLS_FILE = Path(".hostd/node/tools.json")
"""Records the versions of Node.js and the package manager that the app was built with."""
GIT_NO_PROMPT = {"GIT_TERMINAL_PROMPT": "0", "GIT_SSH_COMMAND": "ssh -oBatchMode=yes"}


class DependencyInstaller:
    """Runs the step of a buildpack that installs dependencies. This base class keeps nothing for later builds."""

    def install(self, install: Callable[[], None]) -> None:
        """Provide the files that `install` creates. It may depend only on the buildpack's `install_inputs`."""
        install()

    def omit(self) -> None:
        """Release the remaining files in the slug alone, because the build has deleted most of the dependencies."""


@dataclass(frozen=True)
class PreviousBuild:
    """The app's current release. `builder` is its `Detection.display_name`, or empty before the first build.

    `has_own_commands` means that the operator chose what some process type runs. The remaining fields are those of
    `buildpack.types.BuildChoices`, or their defaults if they were not recorded.
    """

    builder: str = ""
    has_web: bool = False
    has_own_commands: bool = False
    selection: str | None = None
    publishes_source: bool | None = None
    has_other_python: bool | None = None
    node_major: int | None = None
    has_sqlite_icu: bool = False


@dataclass(frozen=True)
class BuildContext:
    """The app and cache directories of a build, the app's variables, and the environment for subprocesses."""

    app: Path
    cache: Path
    app_environment: Mapping[str, str]
    environment: Mapping[str, str]
    dependencies: DependencyInstaller = field(default_factory=DependencyInstaller)
    previous: PreviousBuild = PreviousBuild()
    shared: SharedLayers = field(default_factory=SharedLayers)

    def with_app_env(self, **variables: str) -> BuildContext:
        """Return a context whose subprocesses also see the app's variables.

        The build's environment overrides the app's, and `variables` override both.
        """
        return replace(self, environment={**self.app_environment, **self.environment, **variables})

    def with_env(self, **variables: str) -> BuildContext:
        """Return a copy of the context with additional environment variables."""
        return replace(self, environment={**self.environment, **variables})

    def run(
        self,
        command: Sequence[str],
        message: str,
        hint: str = "",
        *,
        cwd: Path | None = None,
        silent: bool = False,
        hint_if: str = "",
        remedy: BuildRemedy | None = None,
    ) -> None:
        """Run a program, by default in the app directory. Raises `BuildError` with `message` and `hint` on failure.

        The hint and the remedy are given only if a line of the output matches the regular expression `hint_if`.
        """
        is_recognized = not hint_if

        def recognize(line: str) -> None:  # npm prints pages of usage after the cause.
            nonlocal is_recognized
            is_recognized = is_recognized or bool(re.search(hint_if, line))

        status = output.run(
            command, cwd=cwd or self.app, environment=self.environment, silent=silent, on_line=recognize
        )
        if status != 0:
            message = f"{message} (exit status {status})"
            raise BuildError(message, hint, remedy) if is_recognized else BuildError(message)

    def capture(self, *command: str, cwd: Path | None = None, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a program and capture its output. By default it runs in the cache, to avoid the app's config files."""
        return subprocess.run(
            command, cwd=cwd or self.cache, env=self.environment, capture_output=True, text=True, check=False, **options
        )

    def copy(self, source: Path, target: Path, message: str) -> None:
        """Copy a directory's contents, preserving owners and hard links. Raises `BuildError` with `message`."""
        target.mkdir(parents=True, exist_ok=True)
        self.run(["cp", "-a", f"{source}/.", str(target)], message, cwd=source)

    def write_profile(self, name: str, text: str) -> None:
        """Write a `.profile.d` script, which is sourced before each process of the app starts."""
        write(self.app / ".profile.d" / f"{name}.sh", text)


def set_command(name: str, value: str) -> str:
    """Return the command that sets a variable. The value is quoted, because users paste hints into a shell."""
    return f"flynn env set {name}={shlex.quote(value)}"


def ignore_command(variables: Mapping[str, str], *names: str) -> str:
    """Return the command that adds files in the app's directory to `SLUGIGNORE`."""
    return set_command("SLUGIGNORE", " ".join([*variables.get("SLUGIGNORE", "").split(), *(f"/{n}" for n in names)]))


def app_subdirectory(app_environment: Mapping[str, str]) -> str:
    """Return the app's subdirectory from `APP_BASE`, or an empty string for the repository root."""
    subdirectory = posixpath.normpath(app_environment.get("APP_BASE", "").strip("/") or ".")
    return "" if subdirectory == "." else subdirectory


def listed_arguments(variables: Mapping[str, str]) -> list[str]:
    """Return the names in `DOCKERFILE_ARGS`. A Dockerfile's steps get these variables without an ARG."""
    return variables.get("DOCKERFILE_ARGS", "").replace(",", " ").split()


def argument_setting(variables: Mapping[str, str], *names: str) -> str:
    """Return the argument of `flynn env set` that adds names to `DOCKERFILE_ARGS`."""
    return "DOCKERFILE_ARGS=" + shlex.quote(" ".join(dict.fromkeys([*listed_arguments(variables), *names])))


def default_dockerfile(directory: Path) -> Path:
    """Return the file that `docker build` reads by default, which need not exist."""
    files = (directory / "Dockerfile", directory / "dockerfile")
    return next(filter(Path.is_file, files), files[0])


def read_optional(file: Path) -> str:
    """Return the text of a file with Unix line ends, or an empty string if it does not exist."""
    # A repository could link one of its files to /proc/self/environ. An error that quotes that file would then write
    # the app's secrets to the log.
    is_link_to_process = file.is_symlink() and Path(os.path.realpath(file)).is_relative_to("/proc")
    return decode_text(file.read_bytes()) if file.is_file() and not is_link_to_process else ""


def decode_text(content: bytes) -> str:
    """Decode a text file. Windows editors start UTF-8 with a byte order mark, and PowerShell writes UTF-16."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def write(file: Path, text: str) -> None:
    """Write a file, creating its parent directories. Make it executable if it starts with `#!`."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
    if text.startswith("#!"):
        file.chmod(0o755)


def section(table: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return a nested table, or an empty one if the key is missing or is not a table."""
    value = table.get(name)
    return value if isinstance(value, dict) else {}


def first_line(file: Path) -> str:
    """Return the first line that is not blank or a comment, without any trailing comment."""
    lines = (line.split("#")[0].strip() for line in read_optional(file).splitlines())
    return next(filter(None, lines), "")


def single_program_process(directory: Path) -> dict[str, str]:
    """Return a `web` process type if the directory contains exactly one program."""
    programs = sorted(path.name for path in directory.iterdir()) if directory.is_dir() else []
    return {"web": f"{directory.name}/{programs[0]}"} if len(programs) == 1 else {}


def read_env_dir(directory: Path) -> dict[str, str]:
    """Read the app's environment from one file per variable. `PORT` is omitted because it applies only at run time."""
    files = (path for path in directory.iterdir() if path.is_file() and path.name != "PORT")
    return {path.name: path.read_text("utf-8", "replace") for path in files}
