"""Select an app's buildpack.

The order is `BUILDPACK_URL`, `DOCKERFILE_PATH`, the builder of the current release, a Dockerfile without a Procfile,
and then the first built-in buildpack that detects the app.

`buildpack.builder.chain` puts the app's own list of buildpacks after the variables.

`BUILDPACK_URL` is a git URL, a directory in the app, or the name of a built-in buildpack (`python`, `heroku/python`).

Custom buildpacks implement Heroku's API. `bin/detect BUILD` prints a name and exits 0. `bin/compile BUILD CACHE ENV`
builds the app. `bin/release BUILD` prints the default process types. Built-in buildpacks are Python modules with
functions of the same names.
"""

from __future__ import annotations

import hashlib
import importlib
import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType

from buildpack.builder import context, output, procfile, suggestions
from buildpack.builder.errors import BuildError

BUILT_IN_BUILDPACKS = ("ruby", "go", "rust", "java", "php", "nodejs", "python", "static", "dockerfile")
_LANGUAGE_NEUTRAL_BUILDPACKS = ("static", "dockerfile")
_SOURCE_PATTERNS = {"go": "*.go", "rust": "*.rs"}
_SELECTING_VARIABLES = ("BUILDPACK_URL", "DOCKERFILE_PATH", "DOCKERFILE_CONTEXT")
_SCRIPT_TIMEOUT_S = 120.0
_GIT_URL = re.compile(r"(?:https?|git|ssh|file)://.+|[\w.-]+@[\w.-]+:.+")


@dataclass(frozen=True)
class Buildpack:
    """A buildpack. `directory` is None for a built-in one."""

    name: str
    directory: Path | None = None

    def command(self, script: str, *arguments: Path) -> list[str]:
        """Return the command line for `bin/SCRIPT` of a custom buildpack."""
        assert self.directory is not None
        return [str(self.directory / "bin" / script), *map(str, arguments)]

    def module(self) -> ModuleType:
        """Import and return the module of a built-in buildpack."""
        return importlib.import_module(f"buildpack.builder.packs.{self.name}")

    def has_function(self, name: str) -> bool:
        """Return whether this is a built-in buildpack with one of the optional functions."""
        return self.directory is None and hasattr(self.module(), name)

    def capture(self, script: str, app: Path, environment: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
        """Run `bin/SCRIPT` and capture its output. Raises `BuildError` if it cannot start or times out."""
        try:
            return subprocess.run(
                self.command(script, app),
                cwd=app,
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                check=False,
                timeout=_SCRIPT_TIMEOUT_S,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise BuildError(f"Failed to run the buildpack's bin/{script}: {error}") from error

    def has_script(self, script: str) -> bool:
        """Return whether `bin/SCRIPT` exists and is executable."""
        return os.access(self.command(script)[0], os.X_OK)


@dataclass(frozen=True)
class Detection:
    """The buildpack that detected the app, and the name that it reported.

    `explanation` tells the user why it was selected and how to select another, if there was a choice.
    `preceding` are the buildpacks that run before it.
    """

    pack: Buildpack
    display_name: str
    explanation: str = ""
    preceding: tuple[Buildpack, ...] = ()

    @property
    def packs(self) -> tuple[Buildpack, ...]:
        """All buildpacks, in the order in which they run."""
        return (*self.preceding, self.pack)


_DOCKERFILE = Detection(Buildpack("dockerfile"), "Dockerfile")


def selection_digest(variables: Mapping[str, str]) -> str:
    """Return a digest of the variables with which the operator chooses what is built, and by which builder."""
    values = [_redact(variables.get(name, "")) for name in (*_SELECTING_VARIABLES, "APP_BASE")]
    return hashlib.sha256("\0".join(values).encode()).hexdigest()


def selecting_variable(variables: Mapping[str, str]) -> str:
    """Return the name of the variable with which the operator has chosen the builder, if any."""
    return next(filter(variables.get, _SELECTING_VARIABLES), "")


def choose_builder(ctx: context.BuildContext, work_dir: Path) -> Detection:
    """Choose the builder. Only a change of variables replaces that of the current release. Raises `BuildError`."""
    variables = ctx.app_environment
    if name := selecting_variable(variables):
        url = variables.get("BUILDPACK_URL", "")
        detection = select_buildpack(ctx.app, work_dir, url, ctx.environment) if url else _DOCKERFILE
        return replace(detection, explanation=f"Selected by {name}. To undo this: flynn env unset {name}")
    if ctx.previous.builder and ctx.previous.selection in (None, selection_digest(variables)):
        return _keep_builder(ctx)
    return _first_builder(ctx)


def _use(detection: Detection) -> str:
    return context.set_command("BUILDPACK_URL", detection.pack.name)


def _first_builder(ctx: context.BuildContext) -> Detection:
    if not context.default_dockerfile(ctx.app).is_file():
        language = _detect_built_in(ctx.app, context.app_subdirectory(ctx.app_environment))
        if names := suggestions.dockerfile_names(ctx.app):
            command = context.set_command("DOCKERFILE_PATH", names[0])
            return replace(language, explanation=f"To build the repository's Dockerfile instead: {command}")
        return language
    has_processes = procfile.has_processes(ctx.app)
    try:
        language = _detect_built_in(ctx.app)
    except BuildError:  # a malformed manifest, which the Dockerfile may not use
        if has_processes:
            raise
        return _DOCKERFILE
    if language.pack.name in _LANGUAGE_NEUTRAL_BUILDPACKS:
        return _DOCKERFILE
    if has_processes:
        explanation = f"Ignoring the Dockerfile, because there is a Procfile. To use it: {_use(_DOCKERFILE)}"
        return replace(language, explanation=explanation)
    return replace(_DOCKERFILE, explanation=f"To use the {language.display_name} buildpack instead: {_use(language)}")


def _keep_builder(ctx: context.BuildContext) -> Detection:
    name = ctx.previous.builder.lower().replace(".", "")
    kept = Detection(Buildpack(name), ctx.previous.builder)
    if name not in BUILT_IN_BUILDPACKS:  # It is only known to be a buildpack.
        kept = _detect_built_in(ctx.app)
    elif name == "static" and (language := _detect_built_in(ctx.app)).pack != kept.pack:
        raise BuildError(  # Keeping the builder could publish the source of a new server.
            f"The current release is a static site, but this source looks like a {language.display_name} app",
            f"To change the builder: {_use(language)}\nTo keep publishing the files as they are: {_use(kept)}",
        )
    detected = _first_builder(ctx)
    if detected.pack == kept.pack:
        return detected
    reason = f"current release was built as a {kept.display_name} app"
    change = f"To build a {detected.display_name} app instead: {_use(detected)}"
    if not listed_name(kept.pack, ctx.app, {}):
        raise BuildError(f"The {reason}, but this source lacks the files of one", change)
    return replace(kept, explanation=f"Keeping the builder, because the {reason}.\n{change}")


def select_buildpack(app: Path, work_dir: Path, url: str, environment: Mapping[str, str]) -> Detection:
    """Return the buildpack for the app. A git `url` is cloned into `work_dir`. Raises `BuildError`."""
    if (name := url.removeprefix("heroku/")) in BUILT_IN_BUILDPACKS:
        return Detection(Buildpack(name), _detect(Buildpack(name), app, environment) or name)
    if not url:
        return _detect_built_in(app)
    try:
        pack = load_custom_buildpack(app, work_dir, url, environment)
    except BuildError as error:
        raise BuildError(f"BUILDPACK_URL: {error.message}", error.hint) from error
    display_name = _detect(pack, app, environment)
    if display_name is None:
        raise BuildError(f"App not compatible with buildpack: {_redact(url)}", "See its bin/detect.")
    return Detection(pack, display_name)


def other_languages(app: Path, pack: Buildpack) -> list[str]:
    """Return a line with the selecting command for each other language that detects the app."""
    lines = []
    with suppress(BuildError):  # a malformed manifest
        for other in built_in_matches(app):
            if other.pack != pack and other.pack.name not in _LANGUAGE_NEUTRAL_BUILDPACKS:
                lines.append(f"To build a {other.display_name} app instead: {_use(other)}")
    return lines


def listed_name(pack: Buildpack, app: Path, environment: Mapping[str, str]) -> str | None:
    """Return the name that a chosen buildpack reports, or None if the app lacks its files. Raises `BuildError`."""
    if pack == Buildpack("nodejs"):  # Its detection yields to Python's files, which must not matter here.
        return "Node.js" if (app / "package.json").is_file() else None
    return _detect(pack, app, environment)


def built_in_matches(app: Path) -> Iterator[Detection]:
    """Yield each built-in buildpack that detects the app. Raises `BuildError`."""
    for name in BUILT_IN_BUILDPACKS:
        if display_name := _detect(Buildpack(name), app, {}):
            yield Detection(Buildpack(name), display_name)


def _lacks_source(app: Path, pack: Buildpack) -> bool:
    """Return whether the app has only a language's manifest, as it does to pin development tools."""
    pattern = _SOURCE_PATTERNS.get(pack.name)
    return pattern is not None and not any(app.rglob(pattern))


def _detect_built_in(app: Path, base: str = "") -> Detection:
    without_source = None
    for detection in built_in_matches(app):
        if _lacks_source(app, detection.pack):
            without_source = without_source or detection
        elif without_source and detection.pack.name in _LANGUAGE_NEUTRAL_BUILDPACKS:
            break
        else:
            return detection
    if without_source:
        return without_source
    raise BuildError(
        "No default language could be detected for this app",
        "\n".join(suggestions.in_root(app) + suggestions.in_subdirectories(app, base))
        or "The root of the repository must contain one of:\n"
        "  package.json (Node.js), requirements.txt or pyproject.toml (Python), Gemfile (Ruby),\n"
        "  go.mod (Go), Cargo.toml (Rust), pom.xml or build.gradle (Java),\n"
        "  composer.json or index.php (PHP), index.html or Staticfile (static site), Dockerfile\n"
        "For an app in a subdirectory: flynn env set APP_BASE=DIRECTORY\n"
        "For a Dockerfile elsewhere: flynn env set DOCKERFILE_PATH=FILE\n"
        "To use a custom buildpack: flynn env set BUILDPACK_URL=URL",
    )


def _detect(pack: Buildpack, app: Path, environment: Mapping[str, str]) -> str | None:
    if pack.directory is None:
        name: str | None = pack.module().detect(app)
        return name
    result = pack.capture("detect", app, environment)
    if result.returncode != 0:
        return None
    lines = result.stdout.strip().splitlines()
    return lines[-1].strip() if lines else pack.name


def load_custom_buildpack(app: Path, work_dir: Path, url: str, environment: Mapping[str, str]) -> Buildpack:
    """Clone a buildpack into `work_dir`, or find it in the app. Raises `BuildError`."""
    directory = _clone(work_dir, url, environment) if _GIT_URL.fullmatch(url) else _app_directory(app, url)
    pack = Buildpack(directory.name, directory)
    for script in ("detect", "compile"):
        if not pack.has_script(script):
            raise BuildError(
                f"{_redact(url)} is not a buildpack: bin/{script} is missing or not executable",
                "A buildpack must implement Heroku's buildpack API.",
            )
    return pack


def _app_directory(app: Path, path: str) -> Path:
    directory = (app / path.lstrip("/")).resolve()
    if not directory.is_relative_to(app.resolve()) or not directory.is_dir():
        raise BuildError(
            f"{path!r} is neither a git URL nor a directory in this repository",
            f"Built in: {', '.join(BUILT_IN_BUILDPACKS)}. Others: https://HOST/buildpack.git#v1, ./buildpack",
        )
    return directory


def _clone(work_dir: Path, url: str, environment: Mapping[str, str]) -> Path:
    address, _, reference = url.partition("#")
    output.step(f"Fetching buildpack {_redact(url)}")
    directory = work_dir / "buildpack"
    is_commit = re.fullmatch(r"[0-9a-f]{7,40}", reference)  # A shallow clone can only select a branch or a tag.
    depth = [] if is_commit else ["--depth", "1"]
    branch = ["--branch", reference] if reference and not is_commit else []
    git = context.BuildContext(work_dir, work_dir, {}, environment).with_env(**context.GIT_NO_PROMPT)
    git.run(
        ["git", "clone", "--quiet", *depth, "--recurse-submodules", *branch, "--", address, str(directory)],
        f"failed to clone {_redact(url)}",
        "Check that the cluster can reach the URL, or commit the buildpack to a directory in the repository.",
    )
    if is_commit:
        message = f"{_redact(address)} has no commit {reference}"
        git.run(["git", "checkout", "--quiet", "--recurse-submodules", reference], message, cwd=directory)
    return directory


def _redact(url: str) -> str:
    """Remove credentials from a URL so that it can be printed."""
    return re.sub(r"//[^/@]+@", "//", url)
