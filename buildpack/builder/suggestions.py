"""Name what a source contains that could be deployed, with the command for each, most likely first."""

from __future__ import annotations

import re
from itertools import islice
from pathlib import Path

from buildpack.builder import context
from buildpack.builder.context import set_command
from buildpack.builder.packs import pythondeps
from buildpack.builder.packs.docker import build_context, syntax
from buildpack.builder.packs.node import workspace

_DIRECTORIES_MAX = 5000
_SUGGESTIONS_MAX = 6
_APP_FILES = (
    "Procfile Dockerfile requirements.txt pyproject.toml Pipfile package.json Gemfile go.mod Cargo.toml pom.xml "
    "build.gradle composer.json mkdocs.yml index.html".split()
)
_AUXILIARY_DIRS = frozenset("e2e example examples fixtures templates test tests vendor venv views".split())
_NODE_SCRIPTS = ("start", "start:prod", "preview", "serve", "dev", "build")
_DOCKERFILE = re.compile(r"(\w+\.)?(docker|container)file([.-](?!dockerignore)\w+)?", re.IGNORECASE)
_BESIDE_DOCKERFILE = re.compile(r"\..*|.*(?:dockerfile|compose).*|.*\.md", re.IGNORECASE)
"""The files that may accompany a Dockerfile without being an app."""


def dockerfile_names(app: Path) -> list[str]:
    """Return the relative paths of the Dockerfiles in the usual places. The likeliest for production comes first."""
    files = [
        path
        for path in (*app.iterdir(), *app.glob("docker/*"), *app.glob("deploy*/*"))
        if _DOCKERFILE.fullmatch(path.name)
    ]
    return sorted((str(file.relative_to(app)) for file in files), key=lambda name: ("dev" in name, len(name), name))


def in_root(app: Path, *, has_chosen_buildpack: bool = False) -> list[str]:
    """Return a line for each other way to deploy the app's own directory."""
    names = dockerfile_names(app)
    choice = " BUILDPACK_URL=dockerfile" * has_chosen_buildpack  # That variable takes precedence.
    lines = [f"To build {name}: {set_command('DOCKERFILE_PATH', name)}{choice}" for name in names[:_SUGGESTIONS_MAX]]
    for name in ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"):
        if (app / name).is_file():
            lines.append(f"To deploy the services of {name}: flynn compose up")
    if (app / "mkdocs.yml").is_file():
        lines.append(f"To build the site of mkdocs.yml: {set_command('BUILDPACK_URL', 'python')}")
    if (app / "index.html").is_file():
        lines.append(f"To publish index.html and every other file: {set_command('BUILDPACK_URL', 'static')}")
    return lines


def in_subdirectories(app: Path, base: str) -> list[str]:
    """Return a line for each directory that looks like an app. `base` is the current `APP_BASE`."""
    found = []
    for directory in islice(workspace.directories(app), 1, _DIRECTORIES_MAX):
        path = directory.relative_to(app)
        name = next((name for name in _APP_FILES if (directory / name).is_file()), "")
        if name in ("mkdocs.yml", "requirements.txt") and path.name == "docs" and pythondeps.has_dependency_file(app):
            continue  # The manual of a Python project needs that project.
        if not name or len(path.parts) > 3 or _AUXILIARY_DIRS.intersection(path.parts) or path == Path("docker"):
            continue
        text = context.read_optional(directory / name) if name == "package.json" else '"start"'
        script_ranks = [rank for rank, script in enumerate(_NODE_SCRIPTS) if f'"{script}"' in text]
        if script_ranks:  # A package without such a script is a library.
            found.append(((name == "index.html", script_ranks[0], "docs" in path.parts, len(path.parts)), path, name))
    return [
        f"To deploy {path}, which has {name}: {_selecting_command(app, base, path / name)}"
        for _, path, name in sorted(found)[:_SUGGESTIONS_MAX]
    ]


def _selecting_command(app: Path, base: str, file: Path) -> str:
    """Return the command that deploys the directory of `file`, which is relative to `app`.

    The build finds a Dockerfile's context by the files that it copies. If it names none, as with `COPY . .`, we have
    to choose. A member of a workspace most likely wants the workspace's root, where the lock file is. So does a
    Dockerfile that has nothing to copy beside it.
    """
    directory = app / file.parent
    if file.name == "Dockerfile" and not build_context.copied_paths(syntax.parse(context.read_optional(app / file))):
        is_alone = all(_BESIDE_DOCKERFILE.fullmatch(path.name) for path in directory.iterdir())
        if is_alone or workspace.root_of(directory):
            return set_command("DOCKERFILE_PATH", str(file))
    return set_command("APP_BASE", str(base / file.parent))
