"""Installs what a Python app depends on: what its lock file says, else its requirements or its project.

uv reads most lock files itself. Those of Poetry and pipenv are turned into requirements by these tools. A lock file
that no longer fits its project is refused. Groups for development stay out. Called by `python`; standard library and
`uv` only.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from buildpack.builder import context as contract
from buildpack.builder import output
from buildpack.builder.errors import BuildRefused

_INSTALL = ("uv", "pip", "install", "--compile-bytecode")
_LOCKED = "--index-strategy=unsafe-best-match"  # as pip and Poetry look; the lock's hashes say what is right
_PIPENV = "uvx --python /usr/bin/python3 pipenv==2026.14.2"
_EXPORTS = {
    "poetry.lock": "uvx --python /usr/bin/python3 --from poetry==2.5.3 --with poetry-plugin-export==1.10.1 "
    'poetry --no-interaction --no-ansi export --with-credentials --output "$1"',
    "Pipfile.lock": f'{_PIPENV} verify && {_PIPENV} requirements --hash > "$1"',
}
"""What writes a lock file's main packages as requirements into the file `$1`."""
_COMMANDS = {
    "uv.lock": (
        "uv",
        "sync",
        "--locked",
        "--no-default-groups",
        "--no-install-project",
        "--no-editable",
        "--compile-bytecode",
    ),
    "pylock.toml": (*_INSTALL, "--preview-features=pylock", "-r", "pylock.toml"),
    "requirements.txt": (*_INSTALL, "-r", "requirements.txt"),
    "pyproject.toml": (*_INSTALL, "-r", "pyproject.toml"),
    "setup.py": (*_INSTALL, "."),
}
SOURCES = ("uv.lock", "poetry.lock", "Pipfile.lock", *list(_COMMANDS)[1:])
"""The files that say what to install; the first that an app has counts."""
_PROJECTS = ("uv.lock", "poetry.lock", "pylock.toml", "pyproject.toml")
_LIBRARIES = {
    "dbus-python": "libdbus-1-dev",
    "gdal": "libgdal-dev",
    "gssapi": "libkrb5-dev",
    "lxml": "libxml2-dev libxslt1-dev",
    "pyaudio": "portaudio19-dev",
    "pycairo": "libcairo2-dev",
    "pycurl": "libcurl4-openssl-dev",
    "pygraphviz": "libgraphviz-dev",
    "pyodbc": "unixodbc-dev",
    "python-ldap": "libldap-dev libsasl2-dev",
    "xmlsec": "libxmlsec1-dev",
}
"""Packages that may have to be compiled, and what they need of Debian's that the stack does not have."""
_FAILED = re.compile(r"Failed to build `([\w.-]+)")


def read_toml(file: Path) -> dict[str, Any]:
    """Return a file's tables, none if it is not there. Raises `BuildRefused`."""
    try:
        return tomllib.loads(file.read_text("utf-8"))
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise BuildRefused(f"{file.name} does not parse: {error}") from error


def sources(app: Path) -> list[str]:
    """Return those of `SOURCES` that an app has; a pyproject.toml may have nothing but the settings of tools."""
    project = read_toml(app / "pyproject.toml")
    is_project = {"project", "build-system"} & project.keys() or "poetry" in contract.section(project, "tool")
    return [name for name in SOURCES if (app / name).is_file() and (name != "pyproject.toml" or is_project)]


def install(shop: contract.Workshop) -> None:
    """Install what the first of `sources` says, then the app itself if it is a package. Raises `BuildRefused`."""
    there = sources(shop.app)
    if not there and (shop.app / "Pipfile").is_file():
        raise BuildRefused("Pipfile.lock is missing", "run `pipenv lock` and commit it")
    if not there or (there == ["requirements.txt"] and not contract.first_line(shop.app / there[0])):
        output.step("No requirements to install")
        return
    source, *others = there
    output.step(f"Installing requirements from {source}")
    if unread := [name for name in others if name not in _PROJECTS]:
        output.detail(f"{' and '.join(unread)} beside it is not read")
    command = _COMMANDS.get(source) or _exported(shop, source)
    heard: list[str] = []
    if output.follow(command, cwd=shop.app, environment=shop.environment, heard=heard) != 0:
        raise BuildRefused(f"the requirements in {source} cannot be installed", _advice("".join(heard)))
    if source in _PROJECTS and is_package(shop.app):
        _install_itself(shop)


def _exported(shop: contract.Workshop, source: str) -> tuple[str, ...]:
    """Write the requirements of a lock file that uv does not read; return what installs them."""
    file = Path(shop.environment.get("TMPDIR", "/tmp"), "requirements.txt")
    export = ["sh", "-c", _EXPORTS[source], "sh", str(file)]
    hint = "its own tool says why, above"
    shop.adding(PIPENV_VERBOSITY="-1").run(export, f"{source} cannot be used", hint, silent=True)
    return (*_INSTALL, _LOCKED, "-r", str(file))


def _advice(said: str) -> str:
    failed = _FAILED.search(said)
    if failed is None:
        return "the installer's output is above"
    if libraries := _LIBRARIES.get(failed[1].lower().replace("_", "-")):
        return f"{failed[1]} is compiled with libraries that an Aptfile has to name, one a line: {libraries}"
    return f"if {failed[1]} lacks a library, name Debian's package of it in an Aptfile; the compiler's output is above"


def is_package(app: Path) -> bool:
    """Tell whether pyproject.toml makes the app a package, and no mere list of dependencies."""
    project = read_toml(app / "pyproject.toml")
    tools = contract.section(project, "tool")
    said = (contract.section(tools, "poetry").get("package-mode"), contract.section(tools, "uv").get("package"))
    return False not in said and (True in said or "build-system" in project or (app / "src").is_dir())


def _install_itself(shop: contract.Workshop) -> None:
    """Install the app as a package; one that cannot be built runs from its folder, as it would for its developers."""
    output.step("Installing the app itself")
    done = shop.ask(*_INSTALL, "--no-deps", ".", cwd=shop.app)
    if done.returncode != 0:
        if (shop.app / "src").is_dir():  # from there it will hardly start
            output.detail(done.stderr)
        output.warn("It cannot be built as a package, so it runs from its folder")
