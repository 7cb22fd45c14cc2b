"""Builds a Python app: its interpreter, a virtual environment below `.hostd/python`, its dependencies.

The version comes from `.python-version`, `runtime.txt` or the project's own files; the stack's Python is taken when it
fits, otherwise one of uv's managed builds where those can be reached. Refuses a version that cannot be had, naming
those that can. What is installed is `pythondeps`'s matter. Standard library and `uv` only.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from buildpack.builder import context as contract
from buildpack.builder import output
from buildpack.builder.errors import BuildRefused
from buildpack.builder.packs import pythondeps

STACK_PYTHON = "/usr/bin/python3"
HOME = Path(".hostd/python")
"""Where an app has its virtual environment."""
_PYTHONS = (
    ("pyproject.toml", "project", "requires-python"),
    ("pyproject.toml", "tool", "poetry", "dependencies", "python"),
    ("Pipfile", "requires", "python_full_version"),
    ("Pipfile", "requires", "python_version"),
    ("pylock.toml", "requires-python"),
)
"""Where a project says which Python it wants: file, tables, key."""
_FIRST_WITHOUT_SETUPTOOLS = (3, 12)
_SERVED = re.compile(r"^app\s*(:[^=\n]+)?=(?!=)", re.MULTILINE)
_PROFILE = """\
export VIRTUAL_ENV="$HOME/.hostd/python"
export PATH="$VIRTUAL_ENV/bin:$PATH"
export PYTHONPATH="${PYTHONPATH:+$PYTHONPATH:}$HOME"
export PYTHONUNBUFFERED="${PYTHONUNBUFFERED:-1}"
export LANG="${LANG:-C.UTF-8}"
export WEB_CONCURRENCY="${WEB_CONCURRENCY:-2}"
# The router says whether a visitor came by HTTPS; the app believes it.
export FORWARDED_ALLOW_IPS="${FORWARDED_ALLOW_IPS:-*}"
"""


def detect(app: Path) -> str | None:
    """Take an app with one of Python's dependency files."""
    return "Python" if any((app / name).is_file() for name in (*pythondeps.SOURCES, "Pipfile")) else None


def compile(shop: contract.Workshop) -> None:
    """Make the virtual environment and fill it."""
    shop = _for_python(shop)
    make_environment(shop, provide_python(shop))
    pythondeps.install(shop)
    collect_static(shop)
    output.step("Building runtime environment")
    shop.write_profile("python", _PROFILE)


def release(app: Path) -> Mapping[str, str]:
    """Start Django, or an `app` where people have it, by the server that is among the app's dependencies."""
    if (app / "Procfile").is_file():
        return {}
    has = {name: (app / HOME / "bin" / name).is_file() for name in ("gunicorn", "uvicorn")}
    projects = [file.parent.name for file in app.glob("*/wsgi.py")] if (app / "manage.py").is_file() else []
    if len(projects) == 1 and has["gunicorn"]:
        return {"web": f"gunicorn {projects[0]}.wsgi"}
    for module in ("app", "main", "app.main"):
        if _SERVED.search(contract.text_of(app / f"{module.replace('.', '/')}.py")):
            if has["uvicorn"]:
                return {"web": f"uvicorn {module}:app --host 0.0.0.0 --port $PORT"}
            if has["gunicorn"]:
                return {"web": f"gunicorn {module}:app"}
    return {}


def _for_python(shop: contract.Workshop) -> contract.Workshop:
    home = shop.app / HOME
    return shop.for_tools(
        VIRTUAL_ENV=str(home),
        PATH=f"{home}/bin:{shop.environment.get('PATH', '/usr/local/bin:/usr/bin:/bin')}",
        PIP_CACHE_DIR=str(shop.cache / "pip"),
        PIP_DISABLE_PIP_VERSION_CHECK="1",
        PIP_NO_INPUT="1",
        PIP_ROOT_USER_ACTION="ignore",
        UV_CACHE_DIR=str(shop.cache / "uv"),
        UV_PYTHON_INSTALL_DIR=str(shop.app / ".hostd" / "pythons"),
        UV_PROJECT_ENVIRONMENT=str(home),
        UV_LINK_MODE="copy",
        UV_NO_PROGRESS="1",
    )


def wanted_version(app: Path) -> tuple[str, str]:
    """Return the version that the app asks for (`3.12`, `>=3.10,<4`) and the file that says so."""
    for name in (".python-version", "runtime.txt"):
        if (app / name).is_file():
            text = contract.first_line(app / name)
            version = re.fullmatch(r"(?:(?:c?python-?)?)(3(?:\.\d+){0,2})", text, re.IGNORECASE)
            if version is None:
                raise BuildRefused(
                    f"{name}: {text[:60]!r} is not a Python version", "for example 3.11 or python-3.11.2"
                )
            return version[1], name
    for name, *sections, key in _PYTHONS:
        table = pythondeps.read_toml(app / name)
        for part in sections:
            table = contract.section(table, part)
        wanted = table.get(key)
        if isinstance(wanted, str) and wanted.strip() != "*":
            return _as_packaging_says(wanted.strip()), name
    return "", ""


def _as_packaging_says(wanted: str) -> str:
    """Translate Poetry's `^3.11` and `~3.11`; there is no Python 4 yet."""
    wanted = re.sub(r"\^\s*(3[\d.]*)", r">=\1,<4", wanted)
    return re.sub(r"~\s*(3\.\d+)(\.\d+)?(?![\d.])", lambda found: f"~={found[1]}{found[2] or '.0'}", wanted)


def satisfies(version: str, wanted: str) -> bool:
    """Say whether `3.11.2` fits `3`, `3.11`, `3.11.2`, or a list such as `>=3.10,<4,!=3.11.1`."""
    have = _numbers(version)
    for clause in wanted.split(","):
        match = re.fullmatch(r"\s*(==|!=|<=|>=|<|>|~=|===|)\s*(\d+(?:\.\d+)*)(\.\*)?\s*", clause)
        if match is None:
            return False
        need = _numbers(match[2])
        if not _fits(have, match[1] or "==", need, is_prefix=bool(match[3]) or not match[1]):
            return False
    return True


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split("."))


def _fits(have: tuple[int, ...], operator: str, need: tuple[int, ...], *, is_prefix: bool) -> bool:
    padded = need + (0,) * (len(have) - len(need))
    is_same = have[: len(need)] == need if is_prefix else have == padded
    return {
        "==": is_same,
        "===": is_same,
        "!=": not is_same,
        "~=": have >= padded and have[: len(need) - 1] == need[:-1],
        ">=": have >= padded,
        "<=": have <= padded,
        ">": have > padded,
        "<": have < padded,
    }[operator]


def provide_python(shop: contract.Workshop) -> str:
    """Return the interpreter to use: the stack's, or one of uv's put into the app. Raises `BuildRefused`."""
    own = _version_of(STACK_PYTHON)
    wanted, source = wanted_version(shop.app)
    if not wanted:
        output.step(f"No Python version was specified: using the stack's, {own}")
        return STACK_PYTHON
    output.step(f"Python {wanted} specified in {source}")
    if satisfies(own, wanted):
        output.step(f"Using Python {own}")
        return STACK_PYTHON
    return _managed_python(shop, wanted, own)


@cache
def _version_of(interpreter: str) -> str:
    if interpreter == sys.executable:
        return ".".join(map(str, sys.version_info[:3]))
    script = "import sys; print(*sys.version_info[:3], sep='.')"
    return subprocess.check_output([interpreter, "-SIc", script], text=True).strip()


def _managed_python(shop: contract.Workshop, wanted: str, own: str) -> str:
    output.step(f"Installing Python {wanted}")
    kept, target = shop.cache / "pythons", shop.app / ".hostd" / "pythons"
    target.parent.mkdir(parents=True, exist_ok=True)
    if kept.is_dir():
        shutil.copytree(kept, target, symlinks=True, dirs_exist_ok=True)
    install = ["uv", "python", "install", "--no-bin", wanted]
    status = output.follow(install, cwd=shop.cache, environment=shop.environment, silent=True)
    found = shop.adding(VIRTUAL_ENV="").ask("uv", "python", "find", "--managed-python", "--no-project", wanted)
    if status != 0 or found.returncode != 0:
        raise BuildRefused(f"Python {wanted} cannot be had here", f"there is {own} (the stack's own){_offered(shop)}")
    shutil.rmtree(kept, ignore_errors=True)
    shutil.copytree(target, kept, symlinks=True)
    output.step(f"Using Python {_version_of(found.stdout.strip())}")
    return found.stdout.strip()


def _offered(shop: contract.Workshop) -> str:
    """Name the newest of each minor version that uv could install where its downloads can be reached."""
    answer = shop.ask("uv", "python", "list", "--only-downloads")
    versions = re.findall(r"^cpython-(3\.\d+\.\d+)-", answer.stdout, re.MULTILINE)
    return f"; where uv's downloads can be reached also {', '.join(dict.fromkeys(versions))}" if versions else ""


def make_environment(shop: contract.Workshop, interpreter: str) -> None:
    """Make the virtual environment at the place that it keeps in the slug, with setuptools where Python had it."""
    home = shop.app / HOME
    shutil.rmtree(home, ignore_errors=True)
    if interpreter == sys.executable:
        import venv  # late: builds of other languages import this module, too

        venv.create(home, symlinks=True)
    else:
        command = ["uv", "venv", "--quiet", "--no-project", "--python", interpreter, str(home)]
        shop.adding(VIRTUAL_ENV="").run(command, "the virtual environment cannot be made")
    if _numbers(_version_of(interpreter))[:2] < _FIRST_WITHOUT_SETUPTOOLS:
        wanted = "setuptools<81"  # later ones lack pkg_resources
        shop.run(["uv", "pip", "install", "--quiet", wanted], "setuptools cannot be installed")


def collect_static(shop: contract.Workshop) -> None:
    """Collect a Django project's static files, as Heroku's buildpack does."""
    manage = shop.app / "manage.py"
    packages = (shop.app / HOME / "lib").glob("python*/site-packages/django")
    is_off = shop.app_environment.get("DISABLE_COLLECTSTATIC", "0") not in ("", "0")
    if not manage.is_file() or not any(packages) or is_off:
        return
    output.step("python manage.py collectstatic --noinput")
    shop.run(
        [str(shop.app / HOME / "bin/python"), "manage.py", "collectstatic", "--noinput"],
        "collectstatic failed",
        "set DISABLE_COLLECTSTATIC=1 to leave it out: flynn env set DISABLE_COLLECTSTATIC=1",
    )
