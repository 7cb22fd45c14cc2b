"""The Python buildpack, with stand-ins for uv and for conda-forge's interpreters."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from buildpack.builder import context
from buildpack.builder.dependencies import DependencyLayers
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import python, pythondeps, pythonweb
from buildpack.builder.shared import RECORDS_DIR, MountedRuntime, RuntimeRequired, RuntimeSpec, SharedLayers
from tests.buildpack.builder.conftest import new_build, runtime_environment
from tests.buildpack.builder.support import BASE_LAYER, RunJob
from tests.buildpack.builder.support import run_job as run_job
from tests.support.build_tools import FakeBuildTools

INSTALL = "uv pip install --compile-bytecode"
NO_WHEEL = "Failed to build `old==1.0`"
PULL_SCRIPT = 'printf "#!/bin/sh\\necho $3.1\\n" >"$1/bin/python3"; chmod +x "$1/bin/python3"'
PROJECT = {"pyproject.toml": "[project]\n[build-system]"}


def build(tools: FakeBuildTools, files: dict[str, str], uv_script: str = "", **variables: str) -> list[str]:
    tools.add("uv", uv_script)
    tools.add("pull-runtime", PULL_SCRIPT)
    python.compile(new_build(tools, files, **variables))
    return tools.take_commands()


def installs(packages: str) -> str:
    """Return a script for uv that puts these packages, and a `python` that runs `manage.py`, into the environment."""
    return f"""[ "$1" = pip ] || exit 0
    mkdir -p "$VIRTUAL_ENV/bin"; cd "$VIRTUAL_ENV"; ln -sf /bin/sh bin/python
    for name in {packages}; do mkdir -p "lib/python3/site-packages/$name"; : >"bin/$name"; done"""


@pytest.mark.parametrize(
    ("files", "commands"),
    [
        ({"requirements.txt": "# nothing"}, []),
        ({"requirements.txt": "flask", **PROJECT}, [f"{INSTALL} -r requirements.txt"]),
        ({"pyproject.toml": "[project]"}, [f"{INSTALL} -r pyproject.toml"]),
        ({"uv.lock": "", **PROJECT}, ["uv sync --locked --no-default-groups", f"{INSTALL} --no-deps ."]),
        ({"poetry.lock": ""}, ["uvx", f"{INSTALL} --index-strategy=unsafe-best-match -r /home/requirements.txt"]),
        ({"Pipfile.lock": ""}, ["uvx --python /usr/bin/python3 pipenv", "uvx", INSTALL]),
    ],
)
def test_dependencies_are_installed_from_the_preferred_file(
    tools: FakeBuildTools, files: dict[str, str], commands: list[str]
) -> None:
    for name in ("uv", "uvx"):
        tools.add(name)
    pythondeps.install(ctx := new_build(tools, files))
    pythondeps.install_app(ctx)
    for command, prefix in zip(tools.take_commands(), commands, strict=True):
        assert command.startswith(prefix)


@pytest.mark.parametrize("files", [{}, {".python-version": "3"}])
def test_stacks_python_is_used_if_the_app_allows_it(tools: FakeBuildTools, files: dict[str, str]) -> None:
    commands = build(tools, files | {"requirements.txt": "a"}, PIP_INDEX_URL="mirror")
    assert commands[0] == "uv venv --quiet --no-project --python /usr/bin/python3 /app/.hostd/python"
    expected = {"VIRTUAL_ENV": "/app/.hostd/python", "UV_CACHE_DIR": "/cache/uv", "PIP_INDEX_URL": "mirror"}
    assert tools.environment("uv").items() >= expected.items()
    assert runtime_environment(tools.root / "app")["PATH"] == "/app/.hostd/python/bin:/bin"


@pytest.mark.parametrize(("version", "has_setuptools"), [("3.9", True), ("3.12", False)])
def test_other_python_comes_from_conda_forge(tools: FakeBuildTools, version: str, has_setuptools: bool) -> None:
    assert build(tools, {".python-version": version}) == [
        f"pull-runtime /runtimes/python-{version} python {version}",
        f"uv venv --quiet --no-project --python /runtimes/python-{version}/bin/python3 /app/.hostd/python",
        *["uv pip install --quiet setuptools<81"] * has_setuptools,
    ]


@pytest.mark.parametrize(
    ("constraint", "wheel_series", "hint"),
    [
        (">=3.8,<3.11", "3.[89]", ""),
        ("==3.10.*", "3.9", "no wheel for Python 3.10. Upgrade it, or request Python 3.9 in pyproject.toml"),
        (">=3.8,<3.11", "3.*", "old could not be built from source. See its output."),
        (">=3.8,<3.11", "none", "old could not be built from source. See its output."),
    ],
)
def test_older_python_is_tried_if_only_it_has_a_wheel(
    tools: FakeBuildTools, constraint: str, wheel_series: str, hint: str
) -> None:
    files = {"pyproject.toml": f'[project]\nrequires-python = "{constraint}"'}
    script = f"""case $* in
    *--python-version={wheel_series}\\ -) exit 0 ;;
    "pip compile"*) exit 1 ;;
    *pyproject.toml) [ "$(.hostd/conda-python/bin/python3)" = 3.9.1 ] || {{ echo '{NO_WHEEL}'; exit 1; }} ;;
    esac"""
    if hint:
        with pytest.raises(BuildError, match=r"Failed to install requirements from pyproject\.toml") as caught:
            build(tools, files, script)
        assert hint in caught.value.hint
    else:
        versions = [command.split()[3] for command in build(tools, files, script) if command.startswith("pull")]
        assert versions == ["3.10", "3.9"]


@pytest.mark.parametrize(
    ("packages", "files", "installed"),
    [
        ("flask", {}, ["gunicorn"]),
        ("flask starlette", {}, ["uvicorn"]),
        ("flask gunicorn", {}, []),
        ("requests", {}, []),
        ("flask", {"Procfile": "web: poetry run flask"}, ["poetry"]),
        ("poetry", {"Procfile": "web: poetry run flask"}, []),
    ],
)
def test_missing_server_or_procfile_tool_is_installed(
    tools: FakeBuildTools, packages: str, files: dict[str, str], installed: list[str]
) -> None:
    commands = build(tools, {"requirements.txt": "a", "app.py": "app = 1", **files}, installs(packages))
    later_commands = commands[commands.index(f"{INSTALL} -r requirements.txt") + 1 :]
    assert [command.split()[-1].partition("==")[0] for command in later_commands] == installed


@pytest.mark.parametrize(
    ("package", "disabled", "is_collected"), [("django", "0", True), ("django", "1", False), ("flask", "", False)]
)
def test_static_files_of_django_are_collected(
    tools: FakeBuildTools, package: str, disabled: str, is_collected: bool
) -> None:
    files = {"requirements.txt": "a", "manage.py": ': >"$1"; echo without having set the STATIC_ROOT; exit 1'}
    build(tools, files, installs(package), DISABLE_COLLECTSTATIC=disabled)
    assert (tools.root / "app/collectstatic").exists() == is_collected


def test_failure_of_collectstatic_fails_the_build(tools: FakeBuildTools) -> None:
    with pytest.raises(BuildError, match="collectstatic failed"):
        build(tools, {"requirements.txt": "a", "manage.py": "exit 1"}, installs("django"))


@pytest.mark.parametrize(
    ("text", "requirement", "hint"),
    [
        ("Failed to\n  build `Python_LDAP==3.4`", "Python_LDAP==3.4", "libldap-dev libsasl2-dev"),
        (
            "Failed to build `a` fatal error: b/c.h: No such file",
            "",
            "compile a, add the Debian package that provides b/c.h",
        ),
        ("a==1 has no wheels with a matching Python", "a==1", "installer's output"),
        ("offline", "", "installer's output"),
    ],
)
def test_failed_requirement_is_named_with_its_remedy(text: str, requirement: str, hint: str) -> None:
    error = pythondeps.RequirementFailed("failed", text)
    assert error.requirement == requirement
    assert hint in error.hint


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"Pipfile": ""}, "Pipfile.lock is missing"),
        ({"pyproject.toml": "["}, "Failed to parse"),
        ({"runtime.txt": "3.7"}, "3.7 is not available"),
    ],
)
def test_unusable_project_is_refused(tools: FakeBuildTools, files: dict[str, str], message: str) -> None:
    with pytest.raises(BuildError, match=message):
        build(tools, files)


@pytest.mark.parametrize(
    ("name", "status", "expected"),
    [("src/a.py", 0, []), ("a.py", 1, ["could not be built"]), ("src/a.py", 1, ["the reason", "could not be built"])],
)
def test_app_that_is_no_valid_package_runs_from_its_source(
    tools: FakeBuildTools, capsys: pytest.CaptureFixture[str], name: str, status: int, expected: list[str]
) -> None:
    tools.add("uv", f'[ "$1" = sync ] || {{ echo the reason >&2; exit {status}; }}')
    ctx = new_build(tools, PROJECT | dict.fromkeys(("uv.lock", "requirements.txt", "Pipfile", name), ""))
    pythondeps.install(ctx)
    pythondeps.install_app(ctx)
    text = capsys.readouterr().out
    assert "Ignoring requirements.txt\n" in text
    assert [part for part in ("the reason", "could not be built") if part in text] == expected
    assert tools.environment("uv")["PWD"] == "/app"


@pytest.mark.parametrize(
    "names",
    [
        "manage.py a/wsgi.py",
        "a/wsgi.py .hostd/python/bin/gunicorn .hostd/python/lib/python3/site-packages/django",
        "app.py",
    ],
)
def test_incomplete_framework_gets_no_default_steps(tools: FakeBuildTools, names: str) -> None:
    ctx = new_build(tools, dict.fromkeys(names.split(), "import streamlit"))
    python.collect_static(ctx)  # Running it would fail, because the app has no interpreter.
    assert python.release(ctx.app) == {}


def test_oldest_python_is_tried_for_an_app_without_a_version(tools: FakeBuildTools) -> None:
    script = f"""case $* in
    "pip compile"*) [ "$6 $(cat)" = "--python-version=3.8 old==1.0" ] ;;
    *requirements.txt) [ -d .hostd/conda-python ] || {{ echo '{NO_WHEEL}'; exit 1; }} ;;
    esac"""
    assert "pull-runtime /runtimes/python-3.8 python 3.8" in build(tools, {"requirements.txt": "old"}, script)


@pytest.mark.parametrize(
    ("files", "packages", "count"),
    [
        ({"main.py": "app = Starlette()"}, "uvicorn", "1"),
        ({"app.py": "app = Flask(__name__)"}, "gunicorn", "1"),
        ({"Procfile": "web: uvicorn main:app"}, "gunicorn uvicorn", "1"),
        ({"Procfile": "web: gunicorn -k uvicorn_worker.UvicornWorker main:app"}, "gunicorn", "1"),
        ({"Procfile": "web: gunicorn app:app"}, "gunicorn", "2"),
        ({"manage.py": "import django", "a/wsgi.py": ""}, "gunicorn", "2"),
        ({"a/manage.py": "import flask", "a/wsgi.py": ""}, "gunicorn", "1"),
    ],
)
def test_only_an_app_that_is_written_for_it_gets_a_second_worker(
    tools: FakeBuildTools, files: dict[str, str], packages: str, count: str
) -> None:
    build(tools, files | {"requirements.txt": "a"}, installs(packages))
    assert runtime_environment(tools.root / "app")["WEB_CONCURRENCY"] == count


def test_gunicorn_keeps_the_settings_of_its_own_file(tools: FakeBuildTools) -> None:
    ctx = new_build(tools, {"gunicorn.conf.py": "timeout = 20\n# limit_request_line = 1"})
    pythonweb.raise_limits(ctx, "gunicorn")
    options = runtime_environment(ctx.app)["GUNICORN_CMD_ARGS"]
    assert ("--timeout" in options, "--limit-request-line" in options) == (False, True)


@pytest.mark.parametrize("files", [{}, {".python-version": "3"}, {".python-version": "3.9"}])
def test_app_with_icu_in_its_sqlite_never_gets_the_stacks_python(tools: FakeBuildTools, files: dict[str, str]) -> None:
    ctx = replace(new_build(tools, files), previous=context.PreviousBuild(has_sqlite_icu=True), shared=SharedLayers())
    with pytest.raises(RuntimeRequired) as caught:
        python.ensure_python(ctx)
    assert caught.value.fields["has_sqlite_icu"]


def test_restarted_build_continues_with_the_python_that_it_asked_for(tools: FakeBuildTools) -> None:
    runtime = MountedRuntime(RuntimeSpec("python", ("3.9",)), "3.9.1", tools.root, is_requested=True)
    for is_requested, expected in ((True, f"{tools.root}/bin/python3"), (False, python.STACK_PYTHON)):
        shared = SharedLayers([replace(runtime, is_requested=is_requested)])
        assert python.ensure_python(replace(new_build(tools, {}), shared=shared)) == expected


@pytest.mark.parametrize("base", ["", "api"])
@pytest.mark.parametrize(
    ("previous", "old_dependency", "has_icu"),
    [({}, "", False), ({"has_sqlite_icu": True}, "", True), ({}, "icu >=75", True), ({}, "libzlib >=1", False)],
)
def test_kind_of_sqlite_comes_from_the_last_builds_choices_or_from_its_slug(
    run_job: RunJob,
    tools: FakeBuildTools,
    job_environment: dict[str, str],
    previous: dict[str, bool],
    old_dependency: str,
    has_icu: bool,
    base: str,
) -> None:
    job_environment["PREVIOUS_BUILD"] = json.dumps(previous)
    if old_dependency:
        record = tools.root / "old/app" / base / context.CONDA_PYTHON_DIR / "conda-meta/libsqlite-3.50.4-0.json"
        context.write(record, json.dumps({"depends": [old_dependency]}))
        job_environment["PREVIOUS_SLUG_DIR"] = str(tools.root / "old")
    tools.add("uv")
    tools.add("pull-runtime", PULL_SCRIPT)
    result = run_job({str(Path(base, "requirements.txt")): ""}, APP_BASE=base, PROCFILE_WEB="serve")
    assert result
    assert result.choices
    assert result.choices.has_sqlite_icu == result.choices.has_other_python == has_icu
    assert len(result.released_runtimes) == int(has_icu)


def test_reused_dependencies_of_a_subdirectory_need_their_runtime(
    run_job: RunJob, tools: FakeBuildTools, job_environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def mount_dependencies(_: object, source_dir: Path, *__: object) -> None:
        shutil.copytree(source_dir, tools.root / "build", dirs_exist_ok=True)
        context.write(tools.root / "build/api" / RECORDS_DIR / "python.json", '{"prefix": "/lost"}')

    monkeypatch.setattr(DependencyLayers, "prepare", mount_dependencies)
    job_environment["DEPENDENCY_LAYERS"] = json.dumps([BASE_LAYER])
    result = run_job({"api/requirements.txt": ""}, APP_BASE="api", PROCFILE_WEB="serve")
    assert result
    assert result.has_stale_dependencies
