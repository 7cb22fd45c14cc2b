"""The facts that a build collects about an app's code."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from buildpack.builder.context import write
from buildpack.builder.survey import survey_image, survey_slug
from controller.model.survey import CodeSurvey

DRIZZLE = '{"scripts": {"db:push": "drizzle-kit push", "db:migrate": "drizzle-kit migrate"}}'
FLASK_COMMAND = "@app.cli.command()\n@click.option('--drop', is_flag=True)\ndef init_db(drop):\n {}\n db.create_all()"


@pytest.mark.parametrize(
    ("files", "field", "value"),
    [
        ({"src/manage.py": "import django"}, "migration", "python src/manage.py migrate"),
        ({"manage.py": "import flask", "migrations/alembic.ini": ""}, "migration", "flask db upgrade"),
        ({"requirements.txt": "Flask-Alembic", "a/db/script.py.mako": ""}, "migration", "flask db upgrade"),
        ({"package.json": '{"scripts": {"migrate": "knex migrate:latest"}}'}, "migration", "npm run migrate"),
        ({"package.json": '{"scripts": {"migrate": "prisma migrate dev"}}'}, "migration", ""),
        ({"a.py": FLASK_COMMAND.format("if drop: db.drop_all()")}, "migration", "flask init-db"),
        ({"a.py": FLASK_COMMAND.format("db.drop_all()")}, "migration", ""),
        ({"a.py": FLASK_COMMAND.format("if app.debug: db.drop_all()")}, "migration", ""),
        ({"a.py": FLASK_COMMAND.format("add_sample_rows()")}, "migration", ""),
        ({"web/package.json": '{"devDependencies": {}}'}, "omits_dev_dependencies", True),
        ({"Dockerfile": ""}, "has_unused_dockerfile", True),
        ({"db/a.sql": "CREATE TABLE a ()", "a.py": "import psycopg2"}, "schema_file", "db/a.sql"),
        ({"a.sql": "CREATE TABLE a ()", "a.py": "import sqlite3"}, "schema_file", ""),
        ({"package.json": '{"scripts": {"db:init": "node a.js"}}'}, "schema_script", "db:init"),
        ({"manage.py": "f('DJANGO_SETTINGS_MODULE', 'a.s.dev')", "a/s/dev.py": ""}, "settings_file", "a/s/dev.py"),
        ({"package.json": DRIZZLE}, "schema_script", "db:push -- --force"),
        ({"package.json": DRIZZLE}, "migration", ""),
        ({"package.json": DRIZZLE, "drizzle/0000.sql": ""}, "migration", "npm run db:migrate"),
        ({"a/manage.py": "django", "a/b/settings.py": "BASE_DIR / 'db.sqlite3'"}, "sqlite_file", "/app/a/db.sqlite3"),
        ({"package.json": "[1]"}, "migration", ""),
        ({"a.js": "process.env.DB_HOST", "node_modules/a.js": "process.env.DB_X"}, "variables", ("DB_HOST",)),
        ({"a/settings.py": 'ALLOWED_HOSTS = env.list("HOSTS")'}, "hosts_variable", "HOSTS"),
        ({"a/b.py": "", "a b/c.py": "", "data/x.csv": ""}, "directories", ("a",)),
    ],
)
def test_survey_of_source(tmp_path: Path, files: dict[str, str], field: str, value: object) -> None:
    for name, text in files.items():
        write(tmp_path / name, text)
    assert getattr(msgspec.json.decode(survey_slug(tmp_path, ""), type=CodeSurvey), field) == value


@pytest.mark.parametrize(("working_dir", "code_dir"), [("/srv", "/srv"), ("/data", "")])
def test_working_directory_is_code_only_if_it_has_the_source(tmp_path: Path, working_dir: str, code_dir: str) -> None:
    for name in ("context/app.py", "layer/srv/app.py", "layer/data/other.py"):
        write(tmp_path / name, "")
    text = survey_image([tmp_path / "layer"], working_dir, tmp_path / "context")
    assert msgspec.json.decode(text, type=CodeSurvey).code_dir == code_dir
