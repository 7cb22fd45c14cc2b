"""Install a Python app's dependencies from its lock file, requirements file or project metadata.

uv reads most lock files itself. Poetry and pipenv export theirs to a requirements file first. An outdated lock file is
an error. Development groups are not installed.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from string import Template
from typing import Any

from buildpack.builder import context, output, procfile
from buildpack.builder.errors import BuildError, BuildRemedy
from buildpack.builder.inputs import existing_paths, strings_in

_PIP_INSTALL = ("uv", "pip", "install", "--compile-bytecode")
# Search all indexes, as pip and Poetry do. The lock file's hashes verify the result.
_INDEX_STRATEGY = "--index-strategy=unsafe-best-match"
_TOOLS = {"pipenv": "pipenv==2027.0.6", "poetry": "poetry==2.5.4"}
_PIPENV = f"uvx --python /usr/bin/python3 {_TOOLS['pipenv']}"
_EXPORT_COMMANDS = {
    "poetry.lock": f"uvx --python /usr/bin/python3 --from {_TOOLS['poetry']} --with poetry-plugin-export==1.10.1 "
    'poetry --no-interaction --no-ansi export --with-credentials --output "$1"',
    "Pipfile.lock": f'{_PIPENV} requirements --hash > "$1"',
}
"""Shell commands that export a lock file's main dependencies to the requirements file `$1`."""
_SPLIT_FILES = ("requirements/production.txt", "requirements/prod.txt", "requirements/base.txt")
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
    **{name: (*_PIP_INSTALL, "-r", name) for name in _SPLIT_FILES},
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
_BUILD_FAILURE = re.compile(r"Failed to (?:download and )?build `(\w[\w.-]*)(==[\w.+!]+)?")
_NO_WHEEL = re.compile(r"(\w[\w.-]*)(==[\w.+!]+)(?: has no wheels with a matching Python| @ \S+ can't be installed)")
_MISSING_HEADER = re.compile(r"fatal error: (\S+\.h): No such file")
_LOCKED_PATH = re.compile(
    r"""\b(?:path|directory|editable|virtual|registry|url|file)"? *[=:] *["'](?!http)([^"'\n]+)"""
)
_REQUIREMENT_OPTION = re.compile(r"(-[a-z]|--[a-z-]+)[ =]*(.*)")
_INCLUDE_OPTIONS = ("-r", "-c", "--requirement", "--constraint")


class RequirementFailed(BuildError):
    """An install failed. `requirement` is the `NAME==VERSION` that has no usable wheel, if that was the cause."""

    def __init__(self, message: str, installer_output: str, debian_packages: str = "") -> None:
        text = " ".join(installer_output.split())  # uv wraps its messages
        super().__init__(message, *_install_advice(text, debian_packages))
        match = _BUILD_FAILURE.search(text) or _NO_WHEEL.search(text)
        self.requirement = match[1] + match[2] if match and match[2] else ""


def has_dependency_file(app: Path) -> bool:
    """Return whether the app has a file that can list Python dependencies."""
    return any((app / name).is_file() for name in (*DEPENDENCY_FILES, "Pipfile"))


def has_wheel(ctx: context.BuildContext, requirement: str, series: str) -> bool:
    """Return whether the package index has a wheel of a requirement for a Python series such as `3.12`."""
    return not wheel_error(ctx, requirement, series)


def wheel_error(ctx: context.BuildContext, requirements: str, series: str) -> str:
    """Return uv's error if one of the requirements, one per line, has no wheel for a Python series."""
    options = ("--no-deps", "--only-binary=:all:", "--python=/usr/bin/python3", f"--python-version={series}")
    result = ctx.capture("uv", "pip", "compile", *options, "-", input=requirements)
    return f"exit status {result.returncode}: {result.stderr}" if result.returncode else ""


def procfile_tools(app: Path) -> list[str]:
    """Return the package managers that the Procfile runs. Raises `BuildError`."""
    commands = "\n".join(procfile.read(app).values())
    return [name for name in _TOOLS if f"{name} run " in commands]


def install_procfile_tools(ctx: context.BuildContext) -> None:
    """Install pipenv or Poetry, apart from the app's packages, if the Procfile runs them. Raises `BuildError`."""
    bin_dir = Path(ctx.environment["VIRTUAL_ENV"], "bin")
    for name in procfile_tools(ctx.app):
        if not (bin_dir / name).exists():
            output.step(f"Installing {name}, which the Procfile runs")
            ctx.with_env(UV_TOOL_DIR=str(ctx.app / ".hostd/tools"), UV_TOOL_BIN_DIR=str(bin_dir)).run(
                ["uv", "tool", "install", "--quiet", "--python=/usr/bin/python3", _TOOLS[name]],
                f"Failed to install {name}",
            )


def read_toml(file: Path) -> dict[str, Any]:
    """Parse a TOML file, or return an empty table if it does not exist. Raises `BuildError`."""
    try:
        return tomllib.loads(context.read_optional(file))
    except ValueError as error:
        raise BuildError(f"Failed to parse {file.name}: {error}") from error


def dependency_files(app: Path) -> list[str]:
    """Return the app's `DEPENDENCY_FILES`. A pyproject.toml that contains only tool settings does not count.

    A member of a uv workspace also has the lock file of the workspace, which uv finds by itself.
    """
    root = workspace_root(app)
    if root and (root / "uv.lock").is_file():
        return ["uv.lock", "pyproject.toml"]
    return _own_dependency_files(app)


def _own_dependency_files(app: Path) -> list[str]:
    project = read_toml(app / "pyproject.toml")
    is_project = {"project", "build-system"} & project.keys() or "poetry" in context.section(project, "tool")
    return [name for name in DEPENDENCY_FILES if (app / name).is_file() and (name != "pyproject.toml" or is_project)]


def workspace_root(app: Path) -> Path | None:
    """Return the root of the uv workspace that `app` is installed from, or None. Raises `BuildError`.

    A member with a lock file or a requirements file of its own is installed from that file instead.
    Source: uv's documentation, "Using workspaces".
    """
    projects = [directory for directory in app.parents if (directory / "pyproject.toml").is_file()]
    if not projects or not (app / "pyproject.toml").is_file():
        return None
    root = projects[0]
    uv = context.section(context.section(read_toml(root / "pyproject.toml"), "tool"), "uv")
    workspace = context.section(uv, "workspace")
    is_member = app in existing_paths(root, strings_in(workspace.get("members")))
    is_excluded = app in existing_paths(root, strings_in(workspace.get("exclude")))
    return root if is_member and not is_excluded and _own_dependency_files(app)[:1] == ["pyproject.toml"] else None


def input_paths(ctx: context.BuildContext) -> list[Path]:
    """Return what `install` reads. That includes the app's directory if the app itself must be built for it.

    So does the result for a member of a workspace, which may depend on any file of the repository.
    """
    app, variables = ctx.app, {**ctx.app_environment, "PROJECT_ROOT": ".", "PWD": ".", "APP_DIR": "."}
    source = next(iter(dependency_files(app)), "")
    project = context.section(read_toml(app / "pyproject.toml"), "project")
    is_dynamic = not project or "dependencies" in strings_in(project.get("dynamic"))
    if source == "setup.py" or (source == "pyproject.toml" and is_dynamic) or workspace_root(app):
        return [app]
    paths = [app / name for name in (*DEPENDENCY_FILES, "Pipfile", "uv.toml", "poetry.toml")]
    settings = " ".join(value for name, value in variables.items() if name.startswith(("UV_", "PIP_")))
    paths += existing_paths(app, re.split("[ ,]", settings))
    if source.endswith(".txt"):
        paths += requirement_paths(app, source, variables)
    elif source != "pyproject.toml":
        locked = existing_paths(app, _LOCKED_PATH.findall(context.read_optional(app / source)))
        paths += [path for path in locked if path != app or source != "uv.lock"]  # `install_app` installs that entry
    directories = [app, *filter(Path.is_dir, paths)]
    for directory in directories:  # A local package can depend on further ones.
        directories += [path for path in _project_paths(directory, variables) if path not in directories]
    return paths + directories[1:]


def requirement_paths(app: Path, name: str, variables: Mapping[str, str]) -> list[Path]:
    """Return a requirements file, those that it includes, and its local packages. Source: pip's format reference."""
    files, paths = [app / name], []
    for file in files:
        text = context.read_optional(file)
        for line in Template(re.sub(r"\\\r?\n", "", text)).safe_substitute(variables).splitlines():
            requirement = re.sub(r"(^|\s)#.*|;.*|\s--.*", "", line.strip()).strip()
            option = _REQUIREMENT_OPTION.fullmatch(requirement)
            if not option and not re.search("[./@]", requirement):
                continue  # a package name, even if the app has a directory of that name
            reference = (option[2] if option else requirement).rpartition("@")[2].strip(" \"'")
            found = existing_paths(file.parent, [reference]) + existing_paths(app, [reference])
            if option and option[1] in _INCLUDE_OPTIONS:
                files += set(found).difference(files)
            else:
                paths += found
    return files + paths


def _project_paths(directory: Path, variables: Mapping[str, str]) -> list[Path]:
    """Return the local packages and indexes that a project's settings name."""
    if not directory.is_dir():
        return []
    document = read_toml(directory / "pyproject.toml")
    tools = context.section(document, "tool")
    uv = context.section(tools, "uv") | read_toml(directory / "uv.toml")
    references = list(strings_in([uv.get(name) for name in ("sources", "workspace", "find-links", "index", "pip")]))
    references += [text for text in strings_in(context.section(tools, "poetry").get("dependencies")) if "/" in text]
    requirements = strings_in(context.section(document, "project").get("dependencies"))
    references += [text.partition("@")[2].partition(";")[0].strip() for text in requirements]
    expanded = (Template(text).safe_substitute(variables) for text in references)
    return existing_paths(directory, expanded)


def install(ctx: context.BuildContext) -> None:
    """Install the requirements of the first dependency file. Raises `BuildError`."""
    files = dependency_files(ctx.app)
    if not files and (ctx.app / "Pipfile").is_file():
        raise BuildError("Pipfile.lock is missing", "Run `pipenv lock` and commit the result.")
    if not files or (files == ["requirements.txt"] and not context.first_line(ctx.app / files[0])):
        output.step("No requirements to install")
        return
    source, *other_files = files
    output.step(f"Installing requirements from {source}")
    if ignored_files := [name for name in other_files if name not in (*_PROJECT_FILES, *_SPLIT_FILES)]:
        output.detail(f"Ignoring {' and '.join(ignored_files)}")
    command = _INSTALL_COMMANDS.get(source) or _export_requirements(ctx, source)
    lines: list[str] = []
    if output.run(command, cwd=ctx.app, environment=ctx.environment, captured_lines=lines) != 0:
        debian_packages = ctx.app_environment.get("APTFILE_PACKAGES", "")
        raise RequirementFailed(f"Failed to install requirements from {source}", "".join(lines), debian_packages)


def _export_requirements(ctx: context.BuildContext, source: str) -> tuple[str, ...]:
    """Export a lock file that uv cannot read to a requirements file, and return the command that installs it."""
    file = Path(ctx.environment.get("TMPDIR", "/tmp"), "requirements.txt")
    export = ["sh", "-c", _EXPORT_COMMANDS[source], "sh", str(file)]
    if source == "Pipfile.lock":
        _refresh_pipfile_lock(ctx.with_env(PIPENV_VERBOSITY="-1"))
    remedy = None
    if others := dependency_files(ctx.app)[1:]:
        remedy = BuildRemedy(
            f"To install from {others[0]} instead", context.ignore_command(ctx.app_environment, source)
        )
    ctx.with_env(PIPENV_VERBOSITY="-1").run(export, f"Failed to export {source}", remedy=remedy, silent=True)
    return (*_PIP_INSTALL, _INDEX_STRATEGY, "-r", str(file))


def _refresh_pipfile_lock(ctx: context.BuildContext) -> None:
    """Replace a stale lock file, as `pipenv install` does. Raises `BuildError`."""
    lines: list[str] = []
    verify = [*_PIPENV.split(), "verify"]
    if output.run(verify, cwd=ctx.app, environment=ctx.environment, silent=True, captured_lines=lines) == 0:
        return
    if "out-of-date" not in "".join(lines):
        raise BuildError("Failed to verify Pipfile.lock")
    output.warn("Pipfile.lock does not match Pipfile, so this build chooses new versions. Commit a current one.")
    ctx.run([*_PIPENV.split(), "lock"], "Pipfile.lock is out of date, and Pipfile could not be resolved", silent=True)


def _install_advice(installer_output: str, debian_packages: str) -> tuple[str, BuildRemedy | None]:
    match = _BUILD_FAILURE.search(installer_output)
    if match is None:
        return "See the installer's output.", None
    if libraries := _BUILD_DEPS_BY_PACKAGE.get(match[1].lower().replace("_", "-")):
        libraries = " ".join(dict.fromkeys(f"{debian_packages} {libraries}".split()))
        command = context.set_command("APTFILE_PACKAGES", libraries)
        return "", BuildRemedy(f"To compile {match[1]}, install its libraries", command)
    if header := _MISSING_HEADER.search(installer_output):
        return f"To compile {match[1]}, add the Debian package that provides {header[1]} to an Aptfile.", None
    return f"{match[1]} could not be built from source. See its output.", None


def is_package(app: Path) -> bool:
    """Return whether pyproject.toml defines an installable package rather than only dependencies."""
    project = read_toml(app / "pyproject.toml")
    tools = context.section(project, "tool")
    flags = (context.section(tools, "poetry").get("package-mode"), context.section(tools, "uv").get("package"))
    return False not in flags and (True in flags or "build-system" in project or (app / "src").is_dir())


def install_app(ctx: context.BuildContext) -> None:
    """Install the app if it is a package. If that fails, warn and let it run from its source directory."""
    source, *others = dependency_files(ctx.app) or [""]
    has_src_layout = "pyproject.toml" in others and any(ctx.app.glob("src/*/__init__.py"))  # It cannot run uninstalled.
    if not (source in _PROJECT_FILES or has_src_layout) or not is_package(ctx.app):
        return
    output.step("Installing the app as a package")
    result = ctx.capture(*_PIP_INSTALL, "--no-deps", ".", cwd=ctx.app)
    if result.returncode != 0:
        if (ctx.app / "src").is_dir():  # a src layout is unlikely to run uninstalled, so show the error
            output.detail(result.stderr)
        output.warn("The app could not be built as a package. It will run from its source directory.")
