"""Collect the facts about an app's code from which the controller explains a failed deploy.

The result is a `controller.model.survey.CodeSurvey` as JSON. It holds names, and no content of a file.
"""

from __future__ import annotations

import ast
import json
import os
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

from buildpack.builder import context

ENTRIES_MAX, READ_FILES_MAX, READ_BYTES_MAX, DEPTH_MAX = 5000, 300, 64 * 1024, 4
NAMES_MAX = 30
"""With the lengths that the patterns allow, two such lists fit into a value of a release's metadata."""
_SKIPPED_DIRECTORIES = frozenset({"node_modules", "vendor", "venv", "site-packages", "test", "tests", "docs"})
_CODE_SUFFIXES = (".py", ".js", ".mjs", ".cjs", ".ts", ".rb", ".php", ".prisma")
_PLAIN_PATH = re.compile(r"\w[\w./-]{0,47}", re.ASCII)
_VARIABLE_READ = re.compile(
    r"""(?:env\.|(?:env(?:iron)?(?:\.\w{1,12})?|ENV(?:\.fetch)?|config)[(\[]\s{0,40}["'])([A-Z][A-Z0-9_]{1,47})\b"""
)
_RELEVANT_VARIABLE = re.compile(r"DB|DATABASE|SQL|POSTGRES|REDIS|BROKER|SECRET|^HOST$")
_READS_DATABASE_URL = re.compile(r"dj_database_url\.config\(|env\.db(?:_url)?\(\s*(?:\)|default)")
_HOSTS_SETTING = re.compile(r"^[ \t]*ALLOWED_HOSTS\b.*=", re.MULTILINE)
_HARMLESS_STATEMENT = re.compile(r"""["']|print\(|click\.s?echo\(|db\.session\.commit\(""")
_MIGRATION_SCRIPTS = (
    "migrate:deploy",
    "db:deploy",
    "db:migrate",
    "migration:run",
    "migrate:latest",
    "migrate:up",
    "migrate",
)
_SCHEMA_SCRIPTS = ("db:push", "db:init", "db:setup", "db:schema", "init-db", "initdb", "setup-db", "populate")
_POSTGRES_CLIENT = re.compile(r"""psycopg|asyncpg|pg8000|["'](?:pg|pg-promise|postgres)["']""")
_DJANGO_SQLITE_FILE = re.compile(r"""\bBASE_DIR(?: /|,) ?["']([\w-]{1,30}\.(?:sqlite3?|db))["']""", re.ASCII)
_SETTINGS_MODULE = re.compile(r"""DJANGO_SETTINGS_MODULE["'],\s*["']([\w.]+)["']""")
_MIGRATIONS_BY_FILE = {
    "migrations/alembic.ini": "flask db upgrade",
    "alembic.ini": "alembic upgrade head",
    "prisma/migrations/migration_lock.toml": "npx prisma migrate deploy",
    "prisma/schema.prisma": "npx prisma db push",
    "knexfile.js": "npx knex migrate:latest",
    ".sequelizerc": "npx sequelize-cli db:migrate",
    "bin/rails": "bin/rails db:migrate",
    "artisan": "php artisan migrate --force",
}


def survey_slug(app_dir: Path, subdirectory: str, package_manager: str = "npm") -> str:
    """Survey the source of an app that runs in `subdirectory` of /app, and whose scripts `package_manager` runs."""
    return _survey(_list_files([app_dir]), posixpath.normpath(f"/app/{subdirectory}"), package_manager, is_slug=True)


def can_create_tables(app_dir: Path) -> bool:
    """Return whether a survey would name a command for that."""
    files = _list_files([app_dir])
    return bool(_migration_command(files, "npm") or _safe_script(files, _SCHEMA_SCRIPTS))


def survey_image(layer_dirs: Iterable[Path], working_dir: str, context_dir: Path) -> str:
    """Survey an image's working directory. It counts as the app's code if it has a program file of the context."""
    relative_dir = posixpath.normpath(f"/{working_dir}").strip("/")
    if not _PLAIN_PATH.fullmatch(relative_dir):
        return ""
    files = _list_files(layer_dir / relative_dir for layer_dir in layer_dirs)
    programs = (name for name in files if name.endswith((*_CODE_SUFFIXES, "package.json")))
    has_code = not _list_files([context_dir]).keys().isdisjoint(programs)
    return _survey(files, f"/{relative_dir}" if has_code else "")


def _list_files(roots: Iterable[Path]) -> dict[str, Path]:
    """Return the regular files by relative path, shallow ones first. A later root overrides an earlier one."""
    files = {
        name: Path(entry.path)
        for root in roots
        for name, entry in islice(_walk(root), ENTRIES_MAX)
        if entry.is_file(follow_symlinks=False)
    }
    return {name: files[name] for name in sorted(files, key=lambda name: (name.count("/"), name))}


def _walk(root: Path) -> Iterator[tuple[str, os.DirEntry[str]]]:
    prefixes = [""]
    for prefix in prefixes:  # The list grows, which makes the walk breadth-first.
        with suppress(OSError), os.scandir(root / prefix) as entries:
            for entry in entries:
                yield prefix + entry.name, entry
                is_skipped = entry.name.startswith(".") or entry.name in _SKIPPED_DIRECTORIES
                if entry.is_dir(follow_symlinks=False) and not is_skipped and prefix.count("/") < DEPTH_MAX:
                    prefixes.append(f"{prefix}{entry.name}/")


def _read(path: Path) -> str:
    with suppress(OSError), path.open("rb") as file:
        return context.decode_text(file.read(READ_BYTES_MAX))
    return ""


def _survey(files: Mapping[str, Path], code_dir: str, package_manager: str = "npm", *, is_slug: bool = False) -> str:
    programs = [name for name in files if name.endswith(_CODE_SUFFIXES) and _PLAIN_PATH.fullmatch(name)]
    programs.sort(key=lambda name: "settings" not in name and "config" not in name)
    variables: set[str] = set()
    hosts_file = hosts_variable = ""
    texts = {name: _read(files[name]) for name in programs[:READ_FILES_MAX]}
    for name, text in texts.items():
        names = _VARIABLE_READ.findall(text)
        variables.update(filter(_RELEVANT_VARIABLE.search, names))
        if name.endswith(".py") and _READS_DATABASE_URL.search(text):
            variables.add("DATABASE_URL")
        if not hosts_variable and "ALLOWED_HOSTS" in text and _HOSTS_SETTING.search(text):
            hosts_file, hosts_variable = name, _hosts_variable(text, names)
    directories = {name.partition("/")[0] for name in programs if "/" in name}
    manifests = [path for path in files.values() if path.name == "package.json"][:READ_FILES_MAX]
    schema_script = _safe_script(files, _SCHEMA_SCRIPTS)
    if schema_script == "db:push" and "drizzle-kit push" in _read(files["package.json"]):  # It would ask for consent.
        schema_script += " -- --force" if package_manager == "npm" else " --force"
    return json.dumps(
        {
            "code_dir": code_dir if _PLAIN_PATH.fullmatch(code_dir[1:]) else "",
            "directories": sorted(directories)[:NAMES_MAX],
            "variables": sorted(variables)[:NAMES_MAX],
            "migration": _migration_command(files, package_manager) or _flask_schema_command(texts.values()),
            "postgres_scheme": _postgres_scheme("".join(text for name, text in texts.items() if name.endswith(".py"))),
            "omits_dev_dependencies": is_slug and any('"devDependencies"' in _read(path) for path in manifests),
            "has_unused_dockerfile": is_slug and ("Dockerfile" in files or "dockerfile" in files),
            "hosts_file": hosts_file,
            "hosts_variable": hosts_variable,
            "settings_file": _settings_file(texts),
            "schema_file": _schema_file(files, texts.values(), code_dir) if is_slug else "",
            "schema_script": schema_script,
            "package_manager": package_manager,
            "sqlite_file": _sqlite_file(files, texts, code_dir),
        }
    )


def _settings_file(texts: Mapping[str, str]) -> str:
    """Return the file of the settings module on which manage.py, wsgi.py and asgi.py agree, or an empty string."""
    entries = (text for name, text in texts.items() if name.endswith(("manage.py", "wsgi.py", "asgi.py")))
    paths = {module.replace(".", "/") for text in entries for module in _SETTINGS_MODULE.findall(text)}
    suffixes = tuple(f"/{path}{end}" for path in paths for end in (".py", "/__init__.py"))
    names = [name for name in texts if f"/{name}".endswith(suffixes)]
    return names[0] if len(paths) == len(names) == 1 else ""


def _schema_file(files: Mapping[str, Path], sources: Iterable[str], code_dir: str) -> str:
    """Return the repository's path of the only SQL file that creates tables, if the app uses PostgreSQL."""
    scripts = [name for name in files if name.endswith(".sql")][:READ_FILES_MAX]
    names = [name for name in scripts if re.search(r"(?i)\bcreate\s+table\b", _read(files[name]))]
    if len(names) != 1 or not any(map(_POSTGRES_CLIENT.search, sources)):
        return ""
    path = posixpath.relpath(f"{code_dir}/{names[0]}", "/app")
    return path if _PLAIN_PATH.fullmatch(path) else ""


def _safe_script(files: Mapping[str, Path], names: Iterable[str]) -> str:
    """Return the first of these scripts that package.json has, except for those like `prisma migrate dev`."""
    with suppress(KeyError, TypeError, ValueError):
        scripts = json.loads(_read(files["package.json"]))["scripts"]
        for name in names:
            if name in scripts and not re.search(r"\b(?:dev|reset|fresh|drop|force|rollback|undo)\b", scripts[name]):
                return name
    return ""


def _postgres_scheme(python_code: str) -> str:
    """Return the URL scheme that SQLAlchemy needs, or an empty string if it is unused or the app converts the URL."""
    if "postgres://" in python_code or not ("sqlalchemy" in python_code or "sqlmodel" in python_code):
        return ""
    if match := re.search(r"postgresql\+[a-z0-9]{1,12}", python_code):
        return match[0]
    return "postgresql+asyncpg" if "create_async_engine" in python_code else "postgresql"


def _hosts_variable(settings: str, variables: list[str]) -> str:
    """Return the variable from which Django's settings take ALLOWED_HOSTS, or an empty string."""
    lines = "\n".join(re.findall(r"(?m)^[ \t]*ALLOWED_HOSTS\b.*", settings))
    candidates = [name for name in variables if "ALLOWED_HOST" in name] + [name for name in variables if name in lines]
    return next((name for name in candidates if "HOST" in name or "DOMAIN" in name), "")


def _manage_file(files: Mapping[str, Path]) -> str:
    names = (name for name, path in files.items() if path.name == "manage.py" and _PLAIN_PATH.fullmatch(name))
    return next((name for name in names if "django" in _read(files[name]).lower()), "")


def _sqlite_file(files: Mapping[str, Path], texts: Mapping[str, str], code_dir: str) -> str:
    """Return the path of the database in the settings that Django generates. It exists only after the first query."""
    matches = (_DJANGO_SQLITE_FILE.search(text) for name, text in texts.items() if "settings" in name)
    manage, match = _manage_file(files), next(filter(None, matches), None)
    return posixpath.join(code_dir, posixpath.dirname(manage), match[1]) if manage and match and code_dir else ""


def _migration_command(files: Mapping[str, Path], package_manager: str) -> str:
    if manage := _manage_file(files):
        return f"python {manage} migrate"
    # Without generated files, a migration succeeds and does nothing. Such a project pushes its schema instead.
    pushes_schema = _safe_script(files, ["db:push"]) and not any("migrat" in n or n.endswith(".sql") for n in files)
    if (script := _safe_script(files, _MIGRATION_SCRIPTS)) and not pushes_schema:
        return f"{package_manager} run {script}"
    command = next((command for name, command in _MIGRATIONS_BY_FILE.items() if name in files), "")
    if not command and any(name.endswith("/script.py.mako") for name in files):  # The app has chosen the directory.
        manifests = (_read(files[name]) for name in ("requirements.txt", "pyproject.toml") if name in files)
        command = "flask db upgrade" if re.search(r"(?i)flask.(?:alembic|migrate)", "".join(manifests)) else ""
    return command if package_manager == "npm" else command.removeprefix("npx ")  # A slug has them on its PATH.


def _flask_schema_command(sources: Iterable[str]) -> str:
    """Return the app's own command that only creates the missing tables, or an empty string."""
    for text in sources:
        if ".create_all(" in text and "@app.cli.command(" in text:
            with suppress(SyntaxError, ValueError, RecursionError):
                functions = (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.FunctionDef))
                if name := next(filter(None, map(_schema_command_name, functions)), ""):
                    return f"flask {name}"
    return ""


def _schema_command_name(function: ast.FunctionDef) -> str:
    """The command may run at each deploy, so it must do nothing else unless it is given a flag, such as `--drop`."""
    decorators = "\n".join(map(ast.unparse, function.decorator_list))
    command = re.match(r"app\.cli\.command\((?:'([a-z][a-z_-]{0,40})')?\)", decorators)
    flags = [] if "default=" in decorators else re.findall(r"'--(\w+)', is_flag=True", decorators)
    statements = [node for node in function.body if not (isinstance(node, ast.If) and ast.unparse(node.test) in flags)]
    statements += [other for node in function.body if isinstance(node, ast.If) for other in node.orelse]
    actions = [line for line in map(ast.unparse, statements) if not _HARMLESS_STATEMENT.match(line)]
    if not command or actions != ["db.create_all()"]:
        return ""
    return command[1] or function.name.removesuffix("_command").replace("_", "-")
