"""Python buildpack: select an interpreter, create a virtual environment and install the dependencies.

The version comes from `.python-version`, `runtime.txt`, another version file or the project's metadata. The stack's
Python is used if it matches. Other versions are shared runtimes from conda-forge.

An app keeps its kind of SQLite for life. With ICU, `lower()` and `LIKE` treat non-ASCII letters differently, so after
a change of kind an index on `lower(name)` would miss rows. New apps get SQLite without ICU, which the stack has too.
Only an app that was built until 1.1.0 can have ICU, and it then never gets the stack's Python.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path

from packaging.specifiers import InvalidSpecifier, Specifier
from packaging.version import Version

from buildpack.builder import context, output, procfile, version_files
from buildpack.builder.errors import BuildError, BuildRemedy
from buildpack.builder.inputs import InstallInputs
from buildpack.builder.packs import assets, mkdocs, pythondeps, pythonpins, pythonweb, static
from buildpack.builder.shared import VERSIONS_MAX, RuntimeSpec

STACK_PYTHON = "/usr/bin/python3"
VENV_DIR = Path(".hostd/python")
"""The location of the virtual environment in the app."""
_MINOR_VERSION_MIN = 8
"""The oldest Python 3 that uv supports."""
_VERSION_PART_MAX = 40
"""An upper bound for minor and patch numbers, used to enumerate the versions in a range."""
_VERSION_FIELDS = (
    ("pyproject.toml", "project", "requires-python"),
    ("pyproject.toml", "tool", "poetry", "dependencies", "python"),
    ("Pipfile", "requires", "python_full_version"),
    ("Pipfile", "requires", "python_version"),
    ("pylock.toml", "requires-python"),
)
"""The settings that can specify a project's Python version, as (file, tables..., key)."""
_FIRST_VERSION_WITHOUT_SETUPTOOLS = Version("3.12")
_DEFAULT_SERVERS = (
    ("django", "gunicorn"),
    ("django", "uvicorn"),
    ("starlette", "uvicorn"),
    ("litestar", "uvicorn"),
    ("flask", "gunicorn"),
    ("bottle.py", "gunicorn"),
)
_ASYNC_SERVER = re.compile(r"(?i)uvicorn|hypercorn|granian|daphne|fastapi|litestar|eventlet|gevent|\bpython3? \w+\.py")
_STATIC_FILE_SERVERS = ("whitenoise", "servestatic", "storages", "dj_static.py")
_STATIC_FILES_UNCONFIGURED = re.compile("without having set the STATIC_ROOT|Unknown command: 'collectstatic'")
_PROFILE_SCRIPT = """\
export VIRTUAL_ENV="$HOME/.hostd/python"
export PATH="$VIRTUAL_ENV/bin:$PATH"
export UV_PROJECT_ENVIRONMENT="$VIRTUAL_ENV" UV_PYTHON="$VIRTUAL_ENV/bin/python" UV_NO_SYNC=1 # for `uv run`
export PYTHONPATH="${PYTHONPATH:+$PYTHONPATH:}$HOME"
export PYTHONUNBUFFERED="${PYTHONUNBUFFERED:-1}"
export LANG="${LANG:-C.UTF-8}"
export WEB_CONCURRENCY="${WEB_CONCURRENCY:-%d}"
# Trust the router's X-Forwarded-Proto header.
export FORWARDED_ALLOW_IPS="${FORWARDED_ALLOW_IPS:-*}"
"""


def detect(app: Path) -> str | None:
    """Detect an app with a Python dependency file, or a MkDocs site that no other builder could deploy."""
    is_site = mkdocs.config_file(app) and not static.detect(app) and not context.default_dockerfile(app).exists()
    return "Python" if is_site or pythondeps.has_dependency_file(app) else None


def may_start(ctx: context.BuildContext) -> bool:
    """Return whether the source has a web application or a site."""
    return bool(pythonweb.commands_by_server(ctx.app) or mkdocs.config_file(ctx.app))


def start_advice(app: Path) -> tuple[str, list[str]]:
    """Return why the app has no default process, and the commands that might start it."""
    reason = "It has no Procfile with a process, no Django project and no application object, such as `app` in app.py."
    if servers := pythonweb.commands_by_server(app):
        reason = f"Its requirements include neither a known web framework nor {' or '.join(servers)}."
    return reason, pythonweb.likely_commands(app)


def install_inputs(ctx: context.BuildContext) -> InstallInputs | None:
    """Return what `_install` reads, or None if that is the whole app. Raises `BuildError`."""
    paths = pythondeps.input_paths(ctx)
    if ctx.app in paths:
        return None
    has_processes = procfile.has_processes(ctx.app)
    servers = _procfile_servers(ctx.app) if has_processes else list(pythonweb.commands_by_server(ctx.app))
    facts = [
        requested_version(ctx.app)[0],
        str(has_processes),
        str(pythonweb.django_dir(ctx.app)),
        *servers,
        *pythondeps.procfile_tools(ctx.app),
    ]
    return InstallInputs(paths, facts + pythonpins.site_requirements(ctx)) + assets.install_inputs(ctx)


def _install(ctx: context.BuildContext) -> None:
    interpreter = ensure_python(ctx)
    version_files.warn_if_overridden(ctx.app, "python", _version_of(interpreter))
    install_requirements(ctx, interpreter)
    ctx = _with_python_env(ctx)
    pythondeps.install_procfile_tools(ctx)
    install_default_server(ctx)
    _add_static_file_server(ctx)
    _restore_pkg_resources(ctx)
    _add_sqlalchemy_driver(ctx)
    assets.install(ctx)


def compile(ctx: context.BuildContext) -> None:
    """Create the virtual environment and install the app's dependencies."""
    ctx.dependencies.install(partial(_install, ctx))
    ctx = _with_python_env(ctx)
    pythondeps.install_app(ctx)
    with assets.built(ctx) as assets_ctx, keep_static_manifests(ctx.app):
        collect_static(assets_ctx)
    config = mkdocs.config_file(ctx.app)
    if config and not (procfile.has_processes(ctx.app) or ctx.previous.has_own_commands or release(ctx.app)):
        mkdocs.build(ctx, config)
    pythonweb.raise_limits(ctx, _default_server(ctx.app))
    ctx.write_profile("python", _PROFILE_SCRIPT % _default_worker_count(ctx.app))


def _default_worker_count(app: Path) -> int:
    """Return 2 only for an app that is written for several processes. Others may keep their state in memory."""
    own_command = procfile.read(app).get("web", "")
    command = own_command or release(app).get("web", "")
    is_wsgi = (app / VENV_DIR / "bin/gunicorn").exists() and not _ASYNC_SERVER.search(command)
    directory = pythonweb.django_dir(app)
    is_django = directory and "django" in context.read_optional(app / directory / "manage.py").lower()
    return 2 if is_wsgi and (own_command or is_django) else 1


def release(app: Path) -> Mapping[str, str]:
    """Return a default `web` process type for a built site, or for a web application whose server is installed."""
    if (app / static.START_SCRIPT).is_file() and not procfile.has_processes(app):
        return static.release(app)
    server = _default_server(app)
    return {"web": pythonweb.commands_by_server(app)[server]} if server else {}


def _default_server(app: Path) -> str:
    """Return the best installed server for an app without processes of its own, or else an empty string."""
    servers = () if procfile.has_processes(app) else pythonweb.commands_by_server(app)
    return next((server for server in servers if (app / VENV_DIR / "bin" / server).is_file()), "")


def _with_python_env(ctx: context.BuildContext) -> context.BuildContext:
    home = ctx.app / VENV_DIR
    return ctx.with_app_env(
        VIRTUAL_ENV=str(home),
        PATH=f"{home}/bin:{ctx.environment.get('PATH', '/usr/local/bin:/usr/bin:/bin')}",
        CPPFLAGS=ctx.app_environment.get("CPPFLAGS", "-fpermissive"),  # GCC 14 rejects C that older versions accepted.
        PIP_CACHE_DIR=str(ctx.cache / "pip"),
        PIP_DISABLE_PIP_VERSION_CHECK="1",
        PIP_NO_INPUT="1",
        PIP_ROOT_USER_ACTION="ignore",
        UV_CACHE_DIR=str(ctx.cache / "uv"),
        UV_PYTHON=str(home / "bin/python"),  # overrides .python-version, whose patch release may be unavailable
        UV_PROJECT_ENVIRONMENT=str(home),
        UV_COMPILE_BYTECODE_TIMEOUT="0",  # the default of 60 s per file fails a build on a busy node
        UV_LINK_MODE="copy",
        UV_NO_PROGRESS="1",
    )


def requested_version(app: Path) -> tuple[str, str]:
    """Return the requested version (`3.12`, `>=3.10,<4`) and the file that specifies it, or two empty strings."""
    for name in (".python-version", "runtime.txt"):
        if (app / name).is_file():
            text = context.first_line(app / name)
            version = re.fullmatch(r"(?:(?:c?python-?)?)(3(?:\.\d+){0,2})", text, re.IGNORECASE)
            if version is None:
                nearest = re.search(r"3\.(1\d|[89])", text)
                command = f"flynn env set BUILD_PYTHON_VERSION={nearest[0] if nearest else 3}"
                remedy = BuildRemedy("To override it", command)
                raise BuildError(f"{name}: {text[:60]!r} is not a Python version", remedy=remedy)
            return version[1], name
    pin = version_files.read_pins(app).get("python")
    if pin and pin.number:
        return pin.number, pin.file_name
    for name, *sections, key in _VERSION_FIELDS:
        table = pythondeps.read_toml(app / name)
        for part in sections:
            table = context.section(table, part)
        constraint = table.get(key)
        if isinstance(constraint, str) and constraint.strip() != "*":
            return _poetry_to_pep440(constraint.strip()), name
    return "", ""


def _poetry_to_pep440(constraint: str) -> str:
    """Translate Poetry's `^3.11` and `~3.11` to PEP 440 specifiers."""
    constraint = re.sub(r"\^\s*(3[\d.]*)", r">=\1,<4", constraint)
    return re.sub(r"~\s*(3\.\d+)(\.\d+)?(?![\d.])", lambda match: f"~={match[1]}{match[2] or '.0'}", constraint)


def satisfies(version: str, constraint: str) -> bool:
    """Return whether `version` matches a PEP 440 specifier set such as `>=3.10,<4,!=3.11.1`.

    A bare version such as `3.11` is a prefix match. An invalid specifier matches nothing.
    """
    clauses = (clause.strip() for clause in constraint.split(","))
    specifiers = (f"=={clause.removesuffix('.*')}.*" if clause[:1].isdigit() else clause for clause in clauses)
    try:
        return all(Specifier(specifier).contains(version) for specifier in specifiers)
    except InvalidSpecifier:
        return False


def ensure_python(ctx: context.BuildContext) -> str:
    """Return the stack's interpreter if it matches, or else that of a shared runtime. Raises `BuildError`."""
    if request := ctx.shared.last_requested("python"):
        return _shared_python(ctx, request.versions)
    stack_version = _version_of(STACK_PYTHON)
    constraint, source = requested_version(ctx.app)
    if interpreter := _python_for_pins(ctx, constraint, stack_version):
        return interpreter
    if satisfies(stack_version, constraint or "3") and not ctx.previous.has_sqlite_icu:
        output.step(f"Using Python {stack_version}" + (f", for {constraint} in {source}" if constraint else ""))
        return STACK_PYTHON
    if not (versions := matching_versions(constraint or "3", stack_version)):
        raise BuildError(
            f"Python {constraint} is not available",
            f"The default version is {stack_version}, and the oldest supported one is 3.{_MINOR_VERSION_MIN}.",
            BuildRemedy("To use that one", f"flynn env set BUILD_PYTHON_VERSION=3.{_MINOR_VERSION_MIN}"),
        )
    if constraint:
        output.step(f"Python {constraint} specified in {source}")
    return _shared_python(ctx, versions)


def _python_for_pins(ctx: context.BuildContext, constraint: str, stack_version: str) -> str | None:
    """Install an older Python if the pinned packages predate the stack's, unless the app already runs on that."""
    if ctx.previous.builder and not ctx.previous.has_other_python:
        return None
    all_series = [f"3.{minor}" for minor in range(Version(stack_version).minor, _MINOR_VERSION_MIN - 1, -1)]
    candidates = [series for series in all_series if satisfies(f"{series}.{_VERSION_PART_MAX}", constraint or "3")]
    if len(candidates) < 2 or not (choice := pythonpins.older_series(_with_python_env(ctx), candidates)):
        return None
    series, pin = choice
    output.step(f"Using Python {series}, the newest that {pin} was published for")
    output.detail(f"To choose the version yourself: flynn env set BUILD_PYTHON_VERSION={candidates[0]}")
    try:
        return _shared_python(ctx, [series])
    except BuildError as error:  # The packages may still compile.
        output.warn(error.message)
        return None


@cache
def _version_of(interpreter: str) -> str:
    if interpreter == sys.executable:
        return ".".join(map(str, sys.version_info[:3]))
    script = "import sys; print(*sys.version_info[:3], sep='.')"
    return subprocess.check_output([interpreter, "-SIc", script], text=True).strip()


def matching_versions(constraint: str, stack_version: str) -> list[str]:
    """Return the version prefixes to try for a constraint, starting with the series closest to the stack's.

    A pinned patch release is followed by its series, because conda-forge does not have every patch release.
    """
    stack_minor = Version(stack_version).minor
    versions = []
    for minor in sorted(range(_MINOR_VERSION_MIN, _VERSION_PART_MAX), key=lambda minor: abs(minor - stack_minor)):
        patches = [patch for patch in range(_VERSION_PART_MAX + 1) if satisfies(f"3.{minor}.{patch}", constraint)]
        if patches:
            versions += [f"3.{minor}"] if _VERSION_PART_MAX in patches else [f"3.{minor}.{patches[-1]}", f"3.{minor}"]
    return versions


def _shared_python(ctx: context.BuildContext, versions: Sequence[str]) -> str:
    request = RuntimeSpec("python", tuple(versions[:VERSIONS_MAX]), ctx.previous.has_sqlite_icu)
    python = ctx.shared.add_to_app(request, ctx.app, context.CONDA_PYTHON_DIR, requested_version(ctx.app)[0])
    output.step(f"Using Python {python.version}")
    return str(python.prefix / "bin/python3")


def has_sqlite_icu(app: Path) -> bool:
    """Return whether an app that was built until 1.1.0 has a copy of Python whose SQLite uses ICU."""
    records = (app / context.CONDA_PYTHON_DIR).glob("conda-meta/libsqlite-*.json")
    dependencies = [name for record in records for name in json.loads(record.read_bytes())["depends"]]
    return any(dependency.split()[0] == "icu" for dependency in dependencies)


def install_requirements(ctx: context.BuildContext, interpreter: str) -> None:
    """Install the requirements in a new virtual environment. Raises `BuildError`.

    Pinned packages often predate the default Python and do not compile with it. If an older Python has a wheel of the
    failed package, and the app allows that version, start again with it.
    """
    python_ctx = _with_python_env(ctx)
    create_virtualenv(python_ctx, interpreter)
    try:
        pythondeps.install(python_ctx)
    except pythondeps.RequirementFailed as error:
        requirement, minor = error.requirement, Version(_version_of(interpreter)).minor
        candidates = [f"3.{number}" for number in range(minor, _MINOR_VERSION_MIN - 1, -1)] if requirement else []
        series = next((name for name in candidates if pythondeps.has_wheel(python_ctx, requirement, name)), None)
        if series is None or series == candidates[0]:
            raise
        cause = f"{requirement} has no wheel for Python 3.{minor}."
        command = f"flynn env set BUILD_PYTHON_VERSION={series}"
        constraint, source = requested_version(ctx.app)
        if constraint and not satisfies(f"{series}.{_VERSION_PART_MAX}", constraint):
            hint = f"{cause} Upgrade it, or request Python {series} in {source}."
            raise BuildError(error.message, hint, BuildRemedy("To override that file", command)) from error
        output.warn(f"{cause} Trying Python {series}.\nTo skip the failed attempt: {command}")
        install_requirements(ctx, _shared_python(ctx, [series]))


def create_virtualenv(ctx: context.BuildContext, interpreter: str) -> None:
    """Create the virtual environment at its run-time path. Add setuptools before Python 3.12, as `venv` did."""
    home = ctx.app / VENV_DIR
    shutil.rmtree(home, ignore_errors=True)
    if interpreter == sys.executable:
        import venv  # deferred, because detection imports this module for other languages too

        venv.create(home, symlinks=True)
    else:
        command = ["uv", "venv", "--quiet", "--no-project", "--python", interpreter, str(home)]
        ctx.with_env(VIRTUAL_ENV="").run(command, "Failed to create the virtual environment")
    if Version(_version_of(interpreter)) < _FIRST_VERSION_WITHOUT_SETUPTOOLS:
        _install_setuptools(ctx)


def _install_setuptools(ctx: context.BuildContext) -> None:
    requirement = "setuptools<81"  # later versions lack pkg_resources
    ctx.run(["uv", "pip", "install", "--quiet", requirement], "Failed to install setuptools")


def _add_sqlalchemy_driver(ctx: context.BuildContext) -> None:
    """Install psycopg 3, which replaced psycopg2 as the driver for `postgresql://` in SQLAlchemy 2.1."""
    names = {path.name.lower() for path in (ctx.app / VENV_DIR).glob("lib/*/site-packages/*")}
    if "psycopg2" not in names or names & {"psycopg", "django"}:  # Django would switch to the new driver.
        return
    if any(re.match(r"sqlalchemy-2\.[1-9]", name) for name in names):
        output.step("Installing psycopg, because SQLAlchemy 2.1 no longer uses psycopg2 by default")
        ctx.run(["uv", "pip", "install", "--quiet", "psycopg[binary]<4"], "Failed to install psycopg")


def _restore_pkg_resources(ctx: context.BuildContext) -> None:
    """Install pkg_resources for packages that take it for granted, such as gunicorn 20."""
    if _is_installed(ctx.app, "pkg_resources"):
        return
    for file in (ctx.app / VENV_DIR / "lib").glob("python*/site-packages/*/*.py"):
        text = "\n" + context.read_optional(file)
        if "\nimport pkg_resources" in text or "\nfrom pkg_resources " in text:
            output.step(f"Installing a setuptools with pkg_resources, which {file.parent.name} imports")
            _install_setuptools(ctx)
            return


def _is_installed(app: Path, package: str) -> bool:
    return any((app / VENV_DIR / "lib").glob(f"python*/site-packages/{package}"))


def _procfile_servers(app: Path) -> list[str]:
    return re.findall(r"(?:^|[;&] *)(gunicorn|uvicorn|daphne) ", procfile.read(app).get("web", ""))


def install_default_server(ctx: context.BuildContext) -> None:
    """Install the server that the Procfile runs, or one for the app's web framework, if the requirements lack it."""
    servers = [name for name in _procfile_servers(ctx.app) if not (ctx.app / VENV_DIR / "bin" / name).exists()]
    if not procfile.has_processes(ctx.app) and not release(ctx.app):
        commands = pythonweb.commands_by_server(ctx.app)
        servers = [name for package, name in _DEFAULT_SERVERS if name in commands and _is_installed(ctx.app, package)]
    for server in servers[:1]:
        output.step(f"Installing {server} to serve the app")
        ctx.run(["uv", "pip", "install", "--quiet", "--compile-bytecode", server], f"Failed to install {server}")


def _add_static_file_server(ctx: context.BuildContext) -> None:
    """Install WhiteNoise for the default command of a Django project. It is kept apart from the app's own packages."""
    has_default_command = not procfile.has_processes(ctx.app) and pythonweb.django_dir(ctx.app)
    if has_default_command and _is_installed(ctx.app, "django") and not _serves_static_files(ctx.app):
        command = ["uv", "pip", "install", "--quiet", f"--target={ctx.app / pythonweb.WHITENOISE_DIR}", "whitenoise<7"]
        ctx.run(command, "Failed to install WhiteNoise")


def _serves_static_files(app: Path) -> bool:
    return any(_is_installed(app, name) for name in _STATIC_FILE_SERVERS)


@contextmanager
def keep_static_manifests(app: Path) -> Iterator[None]:
    """Restore the entries that `collectstatic` drops from a committed `staticfiles.json`.

    Some apps commit their collected files, but not the build output that those were collected from. Django fails to
    render a page that uses a file without an entry.
    """
    files = [*app.glob("*/staticfiles.json"), *app.glob("*/*/staticfiles.json")]
    committed = {file: context.read_optional(file) for file in files}
    yield
    for file, text in committed.items():
        with suppress(FileNotFoundError, ValueError, KeyError, TypeError):  # not one of Django's manifests
            manifest = json.loads(file.read_bytes())
            file.write_text(json.dumps(manifest | {"paths": json.loads(text)["paths"] | manifest["paths"]}))


def collect_static(ctx: context.BuildContext) -> None:
    """Collect a Django project's static files, as Heroku's buildpack does."""
    directory = None if procfile.has_processes(ctx.app) else pythonweb.django_dir(ctx.app)
    manage = ctx.app / (directory or ".") / "manage.py"
    is_disabled = ctx.app_environment.get("DISABLE_COLLECTSTATIC", "0") not in ("", "0")
    if not manage.is_file() or not _is_installed(ctx.app, "django") or is_disabled:
        return
    output.step("$ python manage.py collectstatic --noinput")
    is_collected = True
    try:
        ctx.run(
            [str(ctx.app / VENV_DIR / "bin/python"), "manage.py", "collectstatic", "--noinput"],
            "collectstatic failed",
            "See Django's error above.",
            remedy=BuildRemedy("To skip this step", "flynn env set DISABLE_COLLECTSTATIC=1"),
            cwd=manage.parent,
        )
    except BuildError:
        if not _STATIC_FILES_UNCONFIGURED.search("".join(output.failure_lines)):
            raise
        is_collected = False
    if not _serves_static_files(ctx.app) and directory and pythonweb.add_static_files(ctx.app):
        return
    if not is_collected:
        output.warn("Static files were not collected. That needs STATIC_ROOT and django.contrib.staticfiles.")
    if not _serves_static_files(ctx.app):
        output.warn("Django does not serve static files in production. If pages lack their styles, add WhiteNoise.")
