"""Install a Python app's dependencies from its lock file, requirements file or project metadata.

uv reads most lock files itself. Poetry and pipenv export theirs to a requirements file first. An outdated lock file is
an error. Development groups are not installed.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from buildpack.builder import context, output
from buildpack.builder.errors import BuildError

_PIP_INSTALL = ("uv", "pip", "install", "--compile-bytecode")
# Search all indexes, as pip and Poetry do. The lock file's hashes verify the result.
_INDEX_STRATEGY = "--index-strategy=unsafe-best-match"
_PIPENV = "uvx --python /usr/bin/python3 pipenv==2026.14.2"
_EXPORT_COMMANDS = {
    "poetry.lock": "uvx --python /usr/bin/python3 --from poetry==2.5.3 --with poetry-plugin-export==1.10.1 "
    'poetry --no-interaction --no-ansi export --with-credentials --output "$1"',
    "Pipfile.lock": f'{_PIPENV} verify && {_PIPENV} requirements --hash > "$1"',
}
"""Shell commands that export a lock file's main dependencies to the requirements file `$1`."""
_INSTALL_COMMANDS = {
    "uv.lock": (
        "uv",
        "sync",
        "--locked",
        "--no-default-groups",
        "--no-install-project",
        "--no-editable",
        "--compile-bytecode",
    ),
    "pylock.toml": (*_PIP_INSTALL, "--preview-features=pylock", "-r", "pylock.toml"),
    "requirements.txt": (*_PIP_INSTALL, "-r", "requirements.txt"),
    "pyproject.toml": (*_PIP_INSTALL, "-r", "pyproject.toml"),
    "setup.py": (*_PIP_INSTALL, "."),
}
DEPENDENCY_FILES = ("uv.lock", "poetry.lock", "Pipfile.lock", *list(_INSTALL_COMMANDS)[1:])
"""The dependency files, in order of precedence."""
_PROJECT_FILES = ("uv.lock", "poetry.lock", "pylock.toml", "pyproject.toml")
_BUILD_DEPS_BY_PACKAGE = {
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
"""The Debian packages, missing from the stack, that these Python packages need when compiled from source."""
_BUILD_FAILURE = re.compile(r"Failed to build `([\w.-]+)")


def read_toml(file: Path) -> dict[str, Any]:
    """Parse a TOML file, or return an empty table if it does not exist. Raises `BuildError`."""
    try:
        return tomllib.loads(file.read_text("utf-8"))
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise BuildError(f"Failed to parse {file.name}: {error}") from error


def dependency_files(app: Path) -> list[str]:
    """Return the app's `DEPENDENCY_FILES`. A pyproject.toml that contains only tool settings does not count."""
    project = read_toml(app / "pyproject.toml")
    is_project = {"project", "build-system"} & project.keys() or "poetry" in context.section(project, "tool")
    return [name for name in DEPENDENCY_FILES if (app / name).is_file() and (name != "pyproject.toml" or is_project)]


def install(ctx: context.BuildContext) -> None:
    """Install the requirements of the first dependency file, then the app if it is a package. Raises `BuildError`."""
    files = dependency_files(ctx.app)
    if not files and (ctx.app / "Pipfile").is_file():
        raise BuildError("Pipfile.lock is missing", "Run `pipenv lock` and commit the result.")
    if not files or (files == ["requirements.txt"] and not context.first_line(ctx.app / files[0])):
        output.step("No requirements to install")
        return
    source, *other_files = files
    output.step(f"Installing requirements from {source}")
    if ignored_files := [name for name in other_files if name not in _PROJECT_FILES]:
        output.detail(f"Ignoring {' and '.join(ignored_files)}")
    command = _INSTALL_COMMANDS.get(source) or _export_requirements(ctx, source)
    lines: list[str] = []
    if output.run(command, cwd=ctx.app, environment=ctx.environment, captured_lines=lines) != 0:
        raise BuildError(f"Failed to install requirements from {source}", _install_hint("".join(lines)))
    if source in _PROJECT_FILES and is_package(ctx.app):
        _install_app(ctx)


def _export_requirements(ctx: context.BuildContext, source: str) -> tuple[str, ...]:
    """Export a lock file that uv cannot read to a requirements file, and return the command that installs it."""
    file = Path(ctx.environment.get("TMPDIR", "/tmp"), "requirements.txt")
    export = ["sh", "-c", _EXPORT_COMMANDS[source], "sh", str(file)]
    hint = "See the output above."
    ctx.with_env(PIPENV_VERBOSITY="-1").run(export, f"Failed to export {source}", hint, silent=True)
    return (*_PIP_INSTALL, _INDEX_STRATEGY, "-r", str(file))


def _install_hint(installer_output: str) -> str:
    match = _BUILD_FAILURE.search(installer_output)
    if match is None:
        return "See the installer's output above."
    if libraries := _BUILD_DEPS_BY_PACKAGE.get(match[1].lower().replace("_", "-")):
        return f"To compile {match[1]}, add these packages to an Aptfile, one per line: {libraries}"
    return f"See the compiler's output above. If {match[1]} needs a library, add its Debian package to an Aptfile."


def is_package(app: Path) -> bool:
    """Return whether pyproject.toml defines an installable package rather than only dependencies."""
    project = read_toml(app / "pyproject.toml")
    tools = context.section(project, "tool")
    flags = (context.section(tools, "poetry").get("package-mode"), context.section(tools, "uv").get("package"))
    return False not in flags and (True in flags or "build-system" in project or (app / "src").is_dir())


def _install_app(ctx: context.BuildContext) -> None:
    """Install the app as a package. If that fails, warn and let it run from its source directory."""
    output.step("Installing the app as a package")
    result = ctx.capture(*_PIP_INSTALL, "--no-deps", ".", cwd=ctx.app)
    if result.returncode != 0:
        if (ctx.app / "src").is_dir():  # a src layout is unlikely to run uninstalled, so show the error
            output.detail(result.stderr)
        output.warn("The app could not be built as a package. It will run from its source directory.")
