"""Finds the buildpack for an app: the one that `BUILDPACK_URL` names, else the first built-in that accepts it.

`BUILDPACK_URL` is a git URL, a folder of the app, or one of ours by name (`python`, `heroku/python`).

Buildpacks have Heroku's API: `bin/detect BUILD` prints a name and exits 0, `bin/compile BUILD CACHE ENV` does the work,
`bin/release BUILD` prints default process types. Ours are Python modules with such functions. Called by `compile`;
standard library only.
"""

from __future__ import annotations

import importlib
import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from buildpack.builder import context as contract
from buildpack.builder import output
from buildpack.builder.errors import BuildRefused

BUILT_IN = ("ruby", "go", "rust", "java", "php", "nodejs", "python", "static", "dockerfile")
_ANSWER_TIMEOUT_S = 120.0
_GIT_URL = re.compile(r"(?:https?|git|ssh|file)://.+|[\w.-]+@[\w.-]+:.+")


@dataclass(frozen=True)
class Pack:
    """A buildpack; `folder` is None for one of ours."""

    name: str
    folder: Path | None = None

    def command(self, verb: str, *arguments: Path) -> list[str]:
        """Return the command line of one of the three programs; ours have none."""
        assert self.folder is not None
        return [str(self.folder / "bin" / verb), *map(str, arguments)]

    def module(self) -> ModuleType:
        """Return the module of one of ours."""
        return importlib.import_module(f"buildpack.builder.packs.{self.name}")

    def ask(self, verb: str, app: Path, outer: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
        """Run a program that only answers. Raises `BuildRefused` if it cannot be run."""
        try:
            return subprocess.run(
                self.command(verb, app),
                cwd=app,
                env=outer,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                check=False,
                timeout=_ANSWER_TIMEOUT_S,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise BuildRefused(f"the buildpack's bin/{verb} cannot be run: {error}") from error

    def has(self, verb: str) -> bool:
        """Return whether the program exists and can be run."""
        return os.access(self.command(verb)[0], os.X_OK)


@dataclass(frozen=True)
class Detected:
    """A buildpack that accepts the app, and the kind of app that it found."""

    pack: Pack
    shown: str


def choose(app: Path, work: Path, url: str, environment: Mapping[str, str]) -> Detected:
    """Return the buildpack for the app; one from a `url` is put below `work`. Raises `BuildRefused`."""
    if (name := url.removeprefix("heroku/")) in BUILT_IN:
        return Detected(Pack(name), _ask(Pack(name), app, environment) or name)
    if url:
        pack = _custom(app, work, url, environment)
        shown = _ask(pack, app, environment)
        if shown is None:
            raise BuildRefused(f"the buildpack {_public(url)} does not take this app", "see its bin/detect")
        return Detected(pack, shown)
    for name in BUILT_IN:
        shown = _ask(Pack(name), app, environment)
        if shown is not None:
            return Detected(Pack(name), shown)
    raise BuildRefused(
        "no buildpack takes this app: nothing to build was found in the root of the repository",
        "it needs one of package.json (Node.js), requirements.txt or pyproject.toml (Python), Gemfile (Ruby), go.mod, "
        "Cargo.toml (Rust), pom.xml or build.gradle (Java), composer.json or index.php, index.html or Staticfile, "
        "Dockerfile, or a buildpack of its own: flynn env set BUILDPACK_URL=…",
    )


def _ask(pack: Pack, app: Path, environment: Mapping[str, str]) -> str | None:
    if pack.folder is None:
        answer_of_ours: str | None = pack.module().detect(app)
        return answer_of_ours
    answer = pack.ask("detect", app, environment)
    if answer.returncode != 0:
        return None
    lines = answer.stdout.strip().splitlines()
    return lines[-1].strip() if lines else pack.name


def _custom(app: Path, work: Path, url: str, environment: Mapping[str, str]) -> Pack:
    folder = _clone(work, url, environment) if _GIT_URL.fullmatch(url) else _inside(app, url)
    pack = Pack(folder.name, folder)
    for verb in ("detect", "compile"):
        if not pack.has(verb):
            raise BuildRefused(
                f"BUILDPACK_URL: {_public(url)} is not a buildpack: bin/{verb} is missing or not executable",
                "see Heroku's buildpack API",
            )
    return pack


def _inside(app: Path, path: str) -> Path:
    folder = (app / path.lstrip("/")).resolve()
    if not folder.is_relative_to(app.resolve()) or not folder.is_dir():
        raise BuildRefused(
            f"BUILDPACK_URL: {path!r} is neither a git URL nor a folder of this repository",
            "for example https://HOST/buildpack.git#v1 or ./buildpack",
        )
    return folder


def _clone(work: Path, url: str, environment: Mapping[str, str]) -> Path:
    address, _, reference = url.partition("#")
    output.step(f"Fetching buildpack {_public(url)}")
    folder = work / "buildpack"
    branch = ["--branch", reference] if reference else []
    contract.Workshop(work, work, {}, environment).adding(**contract.GIT_ASKS_NOTHING).run(
        ["git", "clone", "--quiet", "--depth", "1", "--recurse-submodules", *branch, "--", address, str(folder)],
        f"BUILDPACK_URL: {_public(url)} cannot be cloned",
        "the builder must be able to reach it; a folder of the repository works without a network",
    )
    return folder


def _public(url: str) -> str:
    """Take credentials out of a URL before it is shown."""
    return re.sub(r"//[^/@]+@", "//", url)
