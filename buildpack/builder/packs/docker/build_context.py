"""Find an app's Dockerfile and its context, and give buildah the files that Docker would send from a checkout."""

from __future__ import annotations

import glob
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from buildpack.builder import context
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker import ignore, syntax


@dataclass(frozen=True)
class DockerfileLocation:
    """A Dockerfile and its context directory. `is_guessed` means that the files it copies have decided the latter."""

    file: Path
    context_dir: Path
    is_guessed: bool = False
    text: str = ""
    """The content of a Dockerfile that is not among the uploaded files. `file` is then only its name in the log."""

    def read_text(self) -> str:
        """Return the Dockerfile, with Unix line endings and without a byte order mark."""
        if self.text:
            return self.text.removeprefix("\ufeff").replace("\r\n", "\n")
        return self.file.read_text("utf-8-sig", "replace")


def locate(app: Path, subdirectory: str, variables: Mapping[str, str]) -> DockerfileLocation:
    """Return the Dockerfile and its context. `app` is the `subdirectory` of a repository. Raises `BuildError`.

    The context is the app's directory, unless `DOCKERFILE_CONTEXT` names another. But in a repository with several
    apps, one Dockerfile is written for its own directory and another for the root, and neither says so. Another
    directory on the way from the root to the Dockerfile is therefore chosen if it has more of the copied files.

    A directory above the app has the files of other apps, which a `COPY . .` would publish. A pattern such as `.npmrc*`
    may be for an optional file, so only a plain path that is missing from the app can lead there.
    """
    app = app.resolve()
    if text := variables.get(context.COMPOSE_DOCKERFILE_VARIABLE):
        return DockerfileLocation(app / "Dockerfile.compose", app, text=text)
    context_dir = _resolve(app, "DOCKERFILE_CONTEXT", variables.get("DOCKERFILE_CONTEXT") or ".")
    default_file = str(context_dir.relative_to(app) / "Dockerfile")
    location = DockerfileLocation(
        _resolve(app, "DOCKERFILE_PATH", variables.get("DOCKERFILE_PATH") or default_file), context_dir
    )
    if variables.get("DOCKERFILE_CONTEXT") or context.COMPOSE_ARGS_VARIABLE in variables:
        return location
    below_app = [directory for directory in reversed(location.file.parents) if directory.is_relative_to(app)]
    above_app = app.parents[: len(Path(subdirectory).parts)]
    dockerfile = syntax.read(location.read_text(), variables)
    stages = dockerfile.needed_stages(dockerfile.target_stage(variables.get("DOCKERFILE_TARGET", "")))
    paths = copied_paths(step for stage in stages for step in stage.steps)
    plain_paths = {path for path in paths if glob.escape(path) == path}
    # Of equal candidates, `max` returns the first, which is the app's directory.
    if plain_paths:
        best = max([*below_app, *above_app], key=lambda directory: _count_existing(directory, plain_paths))
    else:
        best = max(below_app, key=lambda directory: any(matches(directory, pattern) for pattern in paths))
    return DockerfileLocation(location.file, best, is_guessed=best != app)


def _resolve(app: Path, variable: str, name: str) -> Path:
    kind = "file" if variable == "DOCKERFILE_PATH" else "directory"
    path = (app / name.lstrip("/")).resolve()
    if kind == "file" and path.name == "Dockerfile":
        path = context.default_dockerfile(path.parent).resolve()
    if not path.is_relative_to(app) or not (path.is_file() if kind == "file" else path.is_dir()):
        raise BuildError(
            f"{variable}: the app has no {kind} {name!r}",
            f"Use a path relative to the app's directory: flynn env set {variable}=PATH",
        )
    return path


def copied_paths(steps: Iterable[syntax.Instruction]) -> set[str]:
    """Return the particular paths and patterns that instructions read from the context, relative to that."""
    paths = {_relative(path) for step in steps for path in step.context_paths() if "$" not in path}
    return paths - {"", "*"}


def _relative(path: str) -> str:
    """Docker reads every source as if the context were the root directory."""
    return os.path.normpath(f"/{path}").lstrip("/")


def _count_existing(directory: Path, paths: set[str]) -> int:
    return sum(os.path.lexists(directory / path) for path in paths)


def matches(directory: Path, source: str) -> list[str]:
    """Return the relative paths that a source of COPY names in a directory. The directory itself is `.`."""
    return glob.glob(_relative(source) or ".", root_dir=directory, include_hidden=True)  # noqa: PTH207 — for `.`


def prepare(location: DockerfileLocation, target: Path) -> Sequence[str]:
    """Create the context in `target`, without the ignored files. Return its relative paths. Raises `BuildError`."""
    own_ignore_file = location.file.with_name(f"{location.file.name}.dockerignore")
    ignore_file = own_ignore_file if own_ignore_file.is_file() else location.context_dir / ".dockerignore"
    rules = ignore.parse(context.read_optional(ignore_file))
    target.mkdir()
    paths = []
    for path in ignore.included_paths(location.context_dir, rules):
        original = location.context_dir / path
        if _is_builders_own(original):
            continue
        paths.append(path)
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        if original.is_dir() and not original.is_symlink():
            (target / path).mkdir()
            shutil.copymode(original, target / path)
        else:
            _link_or_copy(original, target / path)
    return paths


def _is_builders_own(path: Path) -> bool:
    """Return whether a path is no part of the repository, but was created by `source.select_subdirectory`.

    For an app in a subdirectory, that function adds an empty directory `.hostd` at the root, and links to it.
    """
    return path.name == ".hostd" and path.is_dir() and not any(path.iterdir())


def _link_or_copy(original: Path, target: Path) -> None:
    try:
        os.link(original, target, follow_symlinks=False)
    except OSError:  # The directories are on different file systems.
        shutil.copy2(original, target, follow_symlinks=False)
