"""What our own buildpacks work with, and how a build runs programs.

Each is a module of `packs` with `detect(app)`, `compile(workshop)` and `release(app)`, after Heroku's API.
Standard library only.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from buildpack.builder import output
from buildpack.builder.errors import BuildRefused

IMAGE = Path(".hostd/image")
"""Where a buildpack leaves `layer` and `config.json` (an `ImageConfig`) if the app is an image of its own."""
GIT_ASKS_NOTHING = {"GIT_TERMINAL_PROMPT": "0", "GIT_SSH_COMMAND": "ssh -oBatchMode=yes"}
NGINX_OWN_FOLDERS = """\
client_body_temp_path @RUN@/body;
    proxy_temp_path @RUN@/proxy;
    fastcgi_temp_path @RUN@/fastcgi;
    uwsgi_temp_path @RUN@/uwsgi;
    scgi_temp_path @RUN@/scgi;"""
"""Has nginx write where the process of an app may."""


@dataclass(frozen=True)
class Workshop:
    """What a buildpack works with: the app, its cache, the app's environment, and the environment of programs."""

    app: Path
    cache: Path
    app_environment: Mapping[str, str]
    environment: Mapping[str, str]

    def for_tools(self, **variables: str) -> Workshop:
        """Return the workshop of the app's own tools: they see its variables, then ours, then these."""
        return replace(self, environment={**self.app_environment, **self.environment, **variables})

    def adding(self, **variables: str) -> Workshop:
        """Return the same workshop, with more variables for its programs."""
        return replace(self, environment={**self.environment, **variables})

    def run(
        self, command: Sequence[str], otherwise: str, hint: str = "", *, cwd: Path | None = None, silent: bool = False
    ) -> None:
        """Run a program, by default in the app. Raises `BuildRefused` with `otherwise` and `hint` if it fails."""
        status = output.follow(command, cwd=cwd or self.app, environment=self.environment, silent=silent)
        if status != 0:
            raise BuildRefused(f"{otherwise} (exit status {status})", hint)

    def ask(self, *command: str, cwd: Path | None = None, **more: Any) -> subprocess.CompletedProcess[str]:
        """Run a program that only answers, by default in the cache, where no settings of the app lie."""
        return subprocess.run(
            command, cwd=cwd or self.cache, env=self.environment, capture_output=True, text=True, check=False, **more
        )

    def copy(self, source: Path, target: Path, otherwise: str) -> None:
        """Copy what is in one folder into another, with owners and hard links. Raises `BuildRefused`."""
        target.mkdir(parents=True, exist_ok=True)
        self.run(["cp", "-a", f"{source}/.", str(target)], otherwise, cwd=source)

    def write_profile(self, name: str, text: str) -> None:
        """Leave a script that every process of the app reads before it starts."""
        write(self.app / ".profile.d" / f"{name}.sh", text)


def text_of(file: Path) -> str:
    """Return what a file of the app says; nothing if there is no such file."""
    return file.read_text("utf-8", "replace") if file.is_file() else ""


def write(file: Path, text: str) -> None:
    """Write a file, with its folders; a script can be run."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
    if text.startswith("#!"):
        file.chmod(0o755)


def section(table: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return a table inside another; empty if it is none."""
    found = table.get(name)
    return found if isinstance(found, dict) else {}


def first_line(file: Path) -> str:
    """Return the first line that is more than a comment."""
    lines = (line.split("#")[0].strip() for line in text_of(file).splitlines())
    return next(filter(None, lines), "")


def only_program(folder: Path) -> dict[str, str]:
    """Return the web process of an app that has one program."""
    programs = sorted(path.name for path in folder.iterdir()) if folder.is_dir() else []
    return {"web": f"{folder.name}/{programs[0]}"} if len(programs) == 1 else {}


def read_env_dir(folder: Path) -> dict[str, str]:
    """Return the app's environment from one file a variable; its port is no matter of the build's."""
    files = (path for path in folder.iterdir() if path.is_file() and path.name != "PORT")
    return {path.name: path.read_text("utf-8", "replace") for path in files}
