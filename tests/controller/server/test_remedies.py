"""The remedy for a job's output. tests/lab/test_remedies.py runs such commands."""

from __future__ import annotations

import json
import runpy
import subprocess
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from controller.cli.compose.commands import _edit_remedy
from controller.model.compose import ResolvedProject
from controller.model.releases import NewRelease
from controller.model.survey import SURVEY_META_KEY, CodeSurvey, survey_of
from controller.server.diagnosis.pages import PageFindings
from controller.server.diagnosis.remedies import FailureEvidence, diagnose
from discovery.wire.errors import Invalid

DJANGO = FailureEvidence(
    app="a",
    output="",
    survey=CodeSurvey(migration="python manage.py migrate", hosts_file="a/settings.py"),
    host_names=("a.test",),
    status=500,
    is_running=True,
)


@pytest.mark.parametrize(
    ("output", "command"),
    [
        ("KeyError: 'DATABASE_URL'", "resource add postgres"),
        ("error: Environment variable not found: DATABASE_URL.", "resource add postgres"),
        ("KeyError: 'DB_PASS'", "resource add postgres && env set DB_PASS='${{DATABASE_URL.password}}'"),
        ("KeyError: 'REDIS_HOST'", "resource add redis && link add redis:6379 REDIS_URL && env set REDIS_HOST=redis"),
        ("KeyError: 'DB_HOST'", "resource add postgres && env set DB_HOST='${{DATABASE_URL.host}}'"),
        ("BROKER_URL\n  Field required", "resource add redis && env set BROKER_URL='${{REDIS_URL}}'"),
        ("Set the SECRET_KEY environment variable", "env set SECRET_KEY=$(openssl rand -hex 32)"),
        ("STRIPE_SECRET_KEY not found. Declare it as envvar", "env set STRIPE_SECRET_KEY=VALUE"),
        ("Error: connect ECONNREFUSED 127.0.0.1:3306", "resource add mysql"),
        ("Error 111 connecting to localhost:6379.", "resource add redis"),
        ("the connection was refused; the job listens on 0.0.0.0:81, [::]:81", "env set PORT=81"),
        ("the connection was refused; the job listens on 127.0.0.1:81", ""),
        ("> sirv public\nthe connection was refused; the job listens on [::1]:81", "env set HOST=0.0.0.0"),
        ("KeyError: 'name'", ""),
        ("KeyError: 'IS_SET'", ""),
    ],
)
def test_output_selects_the_command(output: str, command: str) -> None:
    diagnosis = diagnose(FailureEvidence(app="a", output=output, variables=frozenset({"IS_SET"})))
    assert diagnosis.command.replace("flynn -a a ", "") == command


def test_app_on_localhost_is_told_where_to_listen() -> None:
    output = "the connection was refused; the job listens on 127.0.0.1:81"
    assert "It must listen on 0.0.0.0" in diagnose(FailureEvidence(app="a", output=output)).hint


def test_external_database_and_compose_file_are_not_overridden() -> None:
    evidence = replace(DJANGO, output="connect ECONNREFUSED 192.0.2.1:5432")
    assert diagnose(evidence).command
    assert not diagnose(replace(evidence, variables=frozenset({"DATABASE_URL"}))).command
    assert not diagnose(replace(evidence, is_compose_app=True)).command


def test_compose_service_is_not_told_to_run_a_refused_command() -> None:
    for survey in (DJANGO.survey, CodeSurvey()):
        evidence = replace(DJANGO, output="no such table: users", survey=survey)
        assert "flynn volume keep" in diagnose(evidence).hint
        assert "flynn volume keep" not in diagnose(replace(evidence, is_compose_app=True)).hint


def test_sqlite_gets_no_release_line_and_another_error_no_migration() -> None:
    assert diagnose(DJANGO).command == "flynn -a a exec web -- python manage.py migrate"
    assert "release:" not in diagnose(DJANGO).hint
    assert not diagnose(replace(DJANGO, output="ZeroDivisionError: division by zero", is_first=False)).hint


def test_refused_health_check_does_not_explain_another_status() -> None:
    evidence = replace(DJANGO, output="Invalid HTTP_HOST header: 'localhost'")
    assert "ALLOWED_HOSTS in a/settings.py" in diagnose(replace(evidence, status=400)).hint
    assert not diagnose(replace(evidence, status=403)).hint


def test_survey_with_shell_syntax_is_ignored() -> None:
    assert survey_of(NewRelease(artifact_ids=(), meta={SURVEY_META_KEY: '{"migration": "a; b"}'})) == CodeSurvey()


def test_new_database_for_sqlalchemy_gets_another_variable_and_a_release_command() -> None:
    survey = CodeSurvey(postgres_scheme="postgresql", migration="alembic upgrade head")
    command = diagnose(FailureEvidence(app="a", output="KeyError: 'DATABASE_URL'", survey=survey)).command
    assert "add postgres --as POSTGRES && flynn -a a env set DATABASE_URL='postgresql://${{POSTGRES_URL." in command
    assert command.endswith("PROCFILE_RELEASE='alembic upgrade head'")


@pytest.mark.parametrize(
    ("output", "is_package"),
    [
        ("sh: 1: vite: not found\nnpm error Lifecycle script `build` failed", True),
        ("Error: Cannot find module 'dotenv'", True),
        ('Error: unable to determine transport target for "pino-pretty"', True),
        ("Error: Cannot find module './routes'", False),
        ("sh: 1: gunicorn: not found\nhostd: ended with exit status 127", False),
    ],
)
def test_dev_dependencies_are_kept_only_for_a_missing_node_package(output: str, is_package: bool) -> None:
    evidence = FailureEvidence(app="a", output=output, survey=CodeSurvey(omits_dev_dependencies=True))
    assert diagnose(evidence).command.endswith("NPM_CONFIG_PRODUCTION=false") == is_package
    assert not diagnose(replace(evidence, survey=CodeSurvey())).command


@pytest.mark.parametrize("file", ["a/settings.py", "../settings.py", "/a/settings.py", "a/settings/dev.py"])
def test_only_the_single_settings_file_of_a_pushed_repository_is_edited(file: str) -> None:
    evidence = replace(DJANGO, status=400, survey=CodeSurvey(hosts_file=file))
    assert not diagnose(evidence).command
    assert bool(diagnose(replace(evidence, pushed_branch="main")).command) == (file == "a/settings.py")


@pytest.mark.parametrize(
    ("output", "packages"),
    [
        ("libcairo.so.2: cannot open shared object file\nlibcairo-2.dll: cannot open shared object file", "libcairo2"),
        ("ImportError: libGL.so.1: cannot open shared object file", "libgl1 libglib2.0-0t64"),
        ("ImportError: failed to find libmagic.  Check your installation", "libmagic1t64"),
        ("ImportError: Unable to find zbar shared library", "libzbar0t64"),
    ],
)
def test_missing_library_extends_the_packages_of_a_slug(output: str, packages: str) -> None:
    evidence = FailureEvidence(app="a", output=output, debian_packages=("jq",))
    assert diagnose(evidence).command == f"flynn -a a env set APTFILE_PACKAGES='jq {packages}'"
    running = replace(evidence, is_running=True, pushed_branch="main")
    assert diagnose(running).command.endswith("-m Rebuild && git push flynn HEAD:main")
    assert not diagnose(replace(evidence, debian_packages=None)).command
    assert not diagnose(replace(evidence, debian_packages=tuple(packages.split()))).command


def test_server_that_ends_and_incompatible_packages_are_explained() -> None:
    assert "without starting a server" in diagnose(FailureEvidence(app="a", output="", has_finished=True)).hint
    output = """  File "/x/site-packages/environs/a.py"\n    ma.b\nAttributeError: module 'ma' has no attribute 'b'"""
    assert "do not fit together" in diagnose(FailureEvidence(app="a", output=output)).hint
    assert not diagnose(FailureEvidence(app="a", output=output.replace("site-packages", "app"))).hint


def test_compose_service_gets_an_edit_without_secrets() -> None:
    evidence = FailureEvidence(app="a", output="", is_compose_app=True, compose_service="s")
    survey = CodeSurvey(hosts_file="settings.py", hosts_variable="H")
    refused = replace(evidence, status=400, survey=survey, host_names=("a.test",), variables=frozenset("H"))
    assert diagnose(refused).hint.endswith('{"services": {"s": {"environment": {"H": "a.test"}}}}')
    assert "replaces that variable's current value" in diagnose(refused).hint
    assert "flynn.run-once" in diagnose(replace(evidence, has_finished=True, process_type="s")).hint
    check = "hostd: port 80: not up after 8 s: exit status 127: sh: curl: not found"
    assert '{"test": ["NONE"]}' in diagnose(replace(evidence, output=check)).hint
    assert diagnose(replace(evidence, output="KeyError: 'SECRET_KEY'")).hint.endswith("in the compose file.")


def test_compose_service_on_another_port_is_given_the_port_of_its_file() -> None:
    output = "hostd: port 3000: not up yet after 8 s: the connection was refused; the job listens on [::]:42031"
    evidence = FailureEvidence(app="a", output=output, is_compose_app=True, compose_service="web")
    assert diagnose(evidence).hint.endswith('{"services": {"web": {"environment": {"PORT": "3000"}}}}')


def test_schema_file_is_loaded_only_into_a_new_app() -> None:
    evidence = replace(DJANGO, output='relation "a" does not exist', survey=CodeSurvey(schema_file="a.sql"))
    evidence = replace(evidence, resource_variables=frozenset({"DATABASE_URL"}))
    assert diagnose(evidence).command == "flynn -a a pg psql < a.sql"
    assert not diagnose(replace(evidence, is_first=False)).command


def test_compose_service_with_fixed_hosts_gets_a_command_for_its_context(tmp_path: Path) -> None:
    file = tmp_path / "src/a/settings.py"
    file.parent.mkdir(parents=True)
    file.touch()
    evidence = replace(DJANGO, status=400, is_compose_app=True, compose_service="s", variables=frozenset({"DB_HOST"}))
    error = Invalid("refused", compose_fix=msgspec.to_builtins(diagnose(evidence).compose_fix))
    document = json.dumps({"services": {"s": {"build": {"context": str(tmp_path)}}}})
    project = ResolvedProject(name="p", directory="/", document=document)
    remedy = _edit_remedy(error, project, tmp_path)
    assert remedy
    migrate, append, _ = remedy.command.split(" && ")
    assert migrate == "flynn -a a exec web -- python manage.py migrate"
    subprocess.run(["sh", "-c", append], check=True)
    assert runpy.run_path(str(file))["ALLOWED_HOSTS"] == ["*"]


def test_missing_check_program_is_recognized_behind_another_status() -> None:
    output = "hostd: port 80: not up: exit status 1: /bin/sh: 1: curl: not found; the job listens on 0.0.0.0:80"
    assert "health check runs a program" in diagnose(FailureEvidence(app="a", output=output)).hint


def test_failing_check_command_is_blamed_only_if_nothing_else_explains_it() -> None:
    output = "hostd: port 80: not up yet after 94 s: exit status 2: sh: [: missing ]; the job listens on 0.0.0.0:80"
    assert diagnose(FailureEvidence(app="a", output=output)).command == "flynn -a a healthcheck set web --path /"
    assert "healthcheck" not in diagnose(FailureEvidence(app="a", output=f"KeyError: 'API_KEY'\n{output}")).command


def test_failed_first_start_offers_the_ignored_dockerfile() -> None:
    evidence = FailureEvidence(app="a", output="", has_finished=True, survey=CodeSurvey(has_unused_dockerfile=True))
    assert diagnose(evidence).command == "flynn -a a env set BUILDPACK_URL=dockerfile"
    assert not diagnose(replace(evidence, is_first=False)).command
    assert "BUILDPACK_URL" not in diagnose(replace(evidence, output="KeyError: 'SECRET_KEY'")).command


SERVING = FailureEvidence(app="a", output="", status=200, is_running=True)


def test_serving_app_without_findings_gets_no_advice() -> None:
    assert not diagnose(replace(SERVING, output="SECRET_KEY is not set, using a default")).advice()


def test_log_is_read_although_the_home_page_works() -> None:
    error = "Error: connect ECONNREFUSED 127.0.0.1:6379"
    diagnosis = diagnose(replace(SERVING, output=error, exception=error))
    assert f"> {error}" in diagnosis.hint
    assert diagnosis.command == "flynn -a a resource add redis"


def test_debug_mode_and_a_missing_asset_are_named() -> None:
    hint = diagnose(replace(SERVING, pages=PageFindings("Django's DEBUG", "/a.css"))).hint
    assert ("DEBUG is on" in hint, "/a.css" in hint) == (True, True)


def test_tables_of_a_new_app_are_created_unless_something_does_that() -> None:
    evidence = replace(SERVING, survey=CodeSurvey(schema_script="db:push", package_manager="pnpm"))
    assert diagnose(evidence).command == "flynn -a a exec web -- pnpm run db:push"
    assert diagnose(replace(evidence, status=500, output="Error: Failed query")).command.endswith("db:push")
    for changes in ({"has_schema": True}, {"has_release_command": True}):
        assert not diagnose(replace(evidence, **changes)).command  # type: ignore[arg-type]
    assert not diagnose(replace(evidence, is_first=False)).command


def test_data_moves_to_a_volume_before_any_command_replaces_its_job() -> None:
    keep = "flynn -a a volume keep /app/db.sqlite3"
    assert diagnose(replace(SERVING, local_data=("/app/db.sqlite3",))).command == keep
    survey = CodeSurvey(migration="migrate", hosts_file="a/settings.py", sqlite_file="/app/db.sqlite3")
    evidence = replace(DJANGO, survey=survey)
    assert diagnose(evidence).command == f"{keep} && flynn -a a exec web -- migrate"
    refused = replace(evidence, status=400, pushed_branch="main")
    assert diagnose(refused).command.startswith(f"{keep} && flynn -a a env set PROCFILE_RELEASE=migrate && printf")
    assert "keep" not in diagnose(replace(evidence, persistent_paths=("/app/db.sqlite3",))).command
