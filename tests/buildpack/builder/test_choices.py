"""What a build keeps from the current release, what it refuses early, and the commands that end each refusal."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from itertools import permutations

import pytest

from buildpack.builder import context, detect, diagnosis
from buildpack.builder.errors import BuildError
from buildpack.builder.memory import BuildMemory
from buildpack.builder.packs import nodejs, pythondeps, pythonpins
from buildpack.builder.packs.docker import leniency
from tests.buildpack.builder.conftest import new_build
from tests.buildpack.builder.support import RunJob, hinted_variables
from tests.buildpack.builder.support import disk as disk
from tests.buildpack.builder.support import run_job as run_job
from tests.support.build_tools import FakeBuildTools

FILES_BY_BUILDER = {
    "Dockerfile": {"Dockerfile": ""},
    "Go": {"go.mod": "", "main.go": ""},
    "Node.js": {"package.json": '{"scripts": {"start": "node ."}}'},
    "PHP": {"index.php": ""},
    "Python": {"requirements.txt": "", "manage.py": ""},
    "Ruby": {"Gemfile": ""},
    "Static": {"index.html": ""},
}
SERVER_PACKAGE = '{"scripts": {"start": "node ."}}'


def test_only_a_variable_changes_the_builder(tools: FakeBuildTools) -> None:
    def choose(old: str, files: dict[str, str], **variables: str) -> str:
        previous = context.PreviousBuild(builder=old, selection=detect.selection_digest({}))
        try:
            ctx = replace(new_build(tools, files, **variables), previous=previous)
            return detect.choose_builder(ctx, tools.root).display_name
        except BuildError as error:
            return f"refused, then {choose(old, files, **hinted_variables(' ! ' + error.hint))}"

    for (old, old_files), (new, new_files) in permutations(FILES_BY_BUILDER.items(), 2):
        could_publish_server = old == "Static" and new != "Dockerfile"
        for procfile in ({}, {"Procfile": "release: true"}, {"Procfile": "web: serve"}):
            expected = f"refused, then {new}" if could_publish_server else old
            assert choose(old, old_files | new_files | procfile) == expected
        assert choose(old, new_files) == f"refused, then {new}"
        assert choose(old, new_files, APP_BASE="other") == new


@pytest.mark.parametrize(
    ("name", "previous", "is_refused"),
    [
        ("app.js", {}, False),
        (".env", {}, False),
        ("api/server.js", {}, True),
        ("db.sqlite3", {}, True),
        ("index.ts", {}, True),
        ("a/b/c/tool.py", {}, True),
        ("lib/types.d.ts", {}, False),
        ("db.sqlite3", {"builder": "Static"}, False),
        ("a", {"builder": "Static", "publishes_source": False}, True),
        ("a", {"builder": "Dockerfile", "selection": "other"}, True),
    ],
)
def test_source_is_not_published_by_accident(
    run_job: RunJob,
    job_environment: dict[str, str],
    capsys: pytest.CaptureFixture[str],
    name: str,
    previous: dict[str, object],
    is_refused: bool,
) -> None:
    job_environment["PREVIOUS_BUILD"] = json.dumps(previous)
    files = {"index.html": "", name: ""}
    assert (run_job(files) is None) == is_refused
    if is_refused:
        assert run_job(files, **hinted_variables(capsys.readouterr().out))


@pytest.mark.parametrize(
    ("files", "found", "variables"),
    [
        ({"package.json": '{"scripts": {"dev": "", "prod": ""}}'}, "dev, prod", {"PROCFILE_WEB": "npm run prod"}),
        (
            {
                "package.json": '{"workspaces": ["apps/*"], "scripts": {"build": "turbo build"}}',
                "apps/docs/package.json": SERVER_PACKAGE,
                "apps/web/package.json": SERVER_PACKAGE,
                "a/package.json": "{}",
            },
            "root of a workspace",
            {"APP_BASE": "apps/web"},
        ),
        ({"requirements.txt": "a", "bot.py": "__main__"}, "no Django", {"PROCFILE_WEB": "python bot.py"}),
        ({"requirements.txt": "a", "index.html": ""}, "nothing to run", {"BUILDPACK_URL": "static"}),
        ({"Gemfile": "", "app.rb": ""}, "config.ru", {"PROCFILE_WEB": "bundle exec ruby app.rb"}),
        ({"it's; here/index.html": ""}, "has index.html", {"APP_BASE": "it's; here"}),
        ({"Dockerfile.dev": "", "Dockerfile.prod": ""}, "Dockerfile.dev", {"DOCKERFILE_PATH": "Dockerfile.prod"}),
        ({"go.mod": "", "Procfile": "web a b:c"}, "no colon", {"PROCFILE_WEB": "a b:c", "SLUGIGNORE": "/Procfile"}),
    ],
)
def test_app_that_cannot_run_is_refused_before_any_install(
    run_job: RunJob,
    tools: FakeBuildTools,
    capsys: pytest.CaptureFixture[str],
    files: dict[str, str],
    found: str,
    variables: dict[str, str],
) -> None:
    assert run_job(files | {"Aptfile": "curl"}) is None
    text = capsys.readouterr().out
    assert (found in text, hinted_variables(text), tools.take_commands()) == (True, variables, [])


def test_nx_repository_without_scripts_is_told_about_app_base(
    run_job: RunJob, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_job({"package.json": "{}", "nx.json": "{}", "apps/web/package.json": "{}"}) is None
    assert "set APP_BASE" in capsys.readouterr().out


def test_variables_stand_in_for_files(run_job: RunJob, tools: FakeBuildTools) -> None:
    files = {"index.html": "", "Procfile": "web: old\nworker: work", "Aptfile": "aa", "x": ""}
    result = run_job(files, PROCFILE_WEB="new", PROCFILE_RELEASE="migrate", APTFILE_PACKAGES="bb cc", SLUGIGNORE="/x")
    assert result
    assert result.processes == {"web": "new", "worker": "work", "release": "migrate"}
    assert tools.take_commands() == ["debian-install runtime aa bb cc"]
    assert not (tools.root / "build/x").exists()


@pytest.mark.usefixtures("disk")
@pytest.mark.parametrize(
    ("type", "had_web", "has_web"), [("worker", False, False), ("worker", True, True), ("release", False, True)]
)
def test_image_of_a_worker_gets_no_new_web(
    run_job: RunJob, job_environment: dict[str, str], type: str, had_web: bool, has_web: bool
) -> None:
    """As reported in dokku/dokku#5309."""
    job_environment["PREVIOUS_BUILD"] = json.dumps({"has_web": had_web})
    result = run_job({"Dockerfile": "FROM x", "Procfile": f"{type}: work"})
    assert result
    assert ("web" in result.processes) == has_web


@pytest.mark.parametrize(
    ("step", "error", "expected"),
    [
        ("COPY --chown=$U:g a b", 'looking up UID/GID for "u:g": user: unknown user', "COPY --chown=0:g a b\n"),
        ("ADD --chown=u:g a b", 'looking up UID/GID for "u:g": group: unknown group', "ADD --chown=u a b\n"),
        ("COPY .env* .", 'copier: stat: ["/.env*"]: no such file', ""),
        ("EXPOSE $PORT", "EXPOSE requires at least one argument", ""),
        ("COPY .env .", 'copier: stat: "/.env": no such file', None),
        ("RUN false", 'copier: stat: ["/.env*"]: no such file', None),
    ],
)
def test_only_the_failed_step_is_repaired(step: str, error: str, expected: str | None) -> None:
    start = f"ARG A\nFROM a\n{step}\n"
    log = f'STEP 3/3: {step}\nError: building at STEP "{step}": {error}\n'
    repair = leniency.repair(f"{start}{step}\n", log)
    assert (repair and repair.dockerfile) == (None if expected is None else start + expected)
    assert repair is None or "as Docker does" in repair.warning


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("new==1\nsource==1\nold", None),
        ("source==1\nOld==1 --hash=a\nolder==1 # why", ("3.10", "older==1")),
        ("old==1\nnew==1", None),
        ("-i https://a.test\nold==1", None),
        ("Django>=4,<4.2", ("3.11", "Django<4.2,>=4")),
        ("Django~=4.1", None),
    ],
)
def test_python_is_chosen_for_all_pins(
    tools: FakeBuildTools, monkeypatch: pytest.MonkeyPatch, text: str, expected: tuple[str, str] | None
) -> None:
    wheels = {"new": "3.13", "old": "3.12 3.11 3.10", "older": "3.10", "source": ""}

    def wheel_error(_: object, requirements: str, series: str) -> str:
        names = re.findall(r"(?m)^\w+", requirements.lower())
        return "".join(f"Wheels are required for `{name}` " for name in names if series not in wheels.get(name, series))

    monkeypatch.setattr(pythondeps, "wheel_error", wheel_error)
    ctx = new_build(tools, {"requirements/production.txt": "-r common.txt", "requirements/common.txt": text})
    assert pythonpins.older_series(ctx, ["3.13", "3.12", "3.11", "3.10"]) == expected


@pytest.mark.parametrize(
    ("text", "command"),
    [
        ("  File \"<frozen os>\", line 7, in __getitem__\nKeyError: 'API_URL'", "API_URL=VALUE"),
        ("The SECRET_KEY setting must not be empty.", "SECRET_KEY=$(openssl rand -hex 32)"),
        ("npm error code ERESOLVE", "NPM_CONFIG_LEGACY_PEER_DEPS=true"),
    ],
)
def test_common_failure_ends_with_a_command(text: str, command: str) -> None:
    assert diagnosis.recognize([text], BuildMemory()).endswith(f"flynn env set {command}")


def test_other_matching_languages_are_named(tools: FakeBuildTools) -> None:
    app = new_build(tools, {"Gemfile": "", "requirements.txt": "", "index.html": ""}).app
    (line,) = detect.other_languages(app, detect.Buildpack("ruby"))
    assert hinted_variables(f" ! {line}") == {"BUILDPACK_URL": "python"}


@pytest.mark.parametrize(("hook", "is_built"), [({}, True), ({"postdeploy": "gh-pages"}, False)])
def test_site_generator_needs_no_script_named_build(
    tools: FakeBuildTools, hook: dict[str, str], is_built: bool
) -> None:
    scripts = {"serve": "eleventy --serve", "deploy": "eleventy"} | hook
    assert nodejs.may_start(new_build(tools, {"package.json": json.dumps({"scripts": scripts})})) == is_built
