"""Structure checks that ruff and mypy do not cover."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from pathlib import Path

from tests.support.checkout import PACKAGES, checkout_files, imported_modules

ROOT = Path(__file__).parent.parent


def type_names(path: Path) -> list[str]:
    """Return the names of a module's classes and type aliases, without leading underscores."""
    statements = ast.parse(path.read_text()).body
    targets = [target for node in statements if isinstance(node, ast.Assign) for target in node.targets]
    aliases = [target.id for target in targets if isinstance(target, ast.Name) and re.match("[A-Z][a-z]", target.id)]
    return [node.name.lstrip("_") for node in statements if isinstance(node, ast.ClassDef)] + aliases


def test_class_names_are_unique() -> None:
    modules_by_name = defaultdict(list)
    for package in (*PACKAGES, "bench", "packaging", "tests", "vagrant"):
        for path in (ROOT / package).rglob("*.py"):
            if not any(path.is_relative_to(ROOT / samples) for samples in ("tests/apps", "tests/scaffolds/forms")):
                for name in type_names(path):
                    modules_by_name[name].append(str(path.relative_to(ROOT)))
    assert not {name: modules for name, modules in modules_by_name.items() if len(modules) > 1}


def test_no_module_imports_a_test_file() -> None:
    """Put shared helpers in the directory's support.py, or in tests/support/."""
    modules = [
        (name, module)
        for name in checkout_files("*.py", ":!examples", ":!tests/apps", ":!tests/scaffolds/forms")
        for module in imported_modules((ROOT / name).read_bytes())
    ]
    assert not [(name, module) for name, module in modules if re.fullmatch(r"tests(\.\w+)*\.test_\w+", module)]


TEXT_FIELDS = {"message", "hint", "error", "reason", "problem", "summary", "dump_error", "wait_reason"}
PARSING_METHODS = {
    *("startswith", "endswith", "removeprefix", "removesuffix", "replace", "find", "index"),
    *("split", "rsplit", "splitlines", "partition", "rpartition"),
}
REGEX_METHODS = {"search", "match", "fullmatch", "findall", "finditer", "sub"}
MAY_PARSE_ERRORS = {
    # These read the messages of other programs, which have no codes.
    "controller/appliances/providers/mariadb.py",
    "controller/appliances/providers/mariadb_replay.py",
    "controller/appliances/providers/restic.py",
    "controller/appliances/providers/valkey.py",
    "controller/appliances/volume_backup.py",
    "controller/cli/config_file.py",
    "discovery/proxy/upstream.py",
    # This one only avoids repeating a message.
    "controller/state/alerts/problems.py",
}


def inspected_values(node: ast.AST) -> list[ast.expr]:
    """Return the expressions whose text a node searches or splits."""
    match node:
        case ast.Call(func=ast.Attribute(attr=method), args=arguments) if method in REGEX_METHODS:
            return arguments
        case ast.Call(func=ast.Attribute(attr="split"), args=[]):
            return []  # This only normalizes white space.
        case ast.Call(func=ast.Attribute(value=value, attr=method)) if method in PARSING_METHODS:
            return [value]
        case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=containers):
            return containers
    return []


def parses_error_text(source: str) -> bool:
    values = (value for node in ast.walk(ast.parse(source)) for value in inspected_values(node))
    parts = (part for value in values if isinstance(value, ast.Attribute | ast.BoolOp) for part in ast.walk(value))
    return any(isinstance(part, ast.Attribute) and part.attr in TEXT_FIELDS for part in parts)


def test_no_module_parses_the_text_of_an_error() -> None:
    """Give the error or the record a field instead. `controller/model/legacy_text.py` decodes older records."""
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    assert {str(path.relative_to(ROOT)) for path in paths if parses_error_text(path.read_text())} == MAY_PARSE_ERRORS


def test_no_template_parses_the_text_of_an_error() -> None:
    pattern = re.compile(rf"\.({'|'.join(TEXT_FIELDS)})[.|]({'|'.join(PARSING_METHODS)})\(")
    assert not [name for name in checkout_files("controller/web/*.html") if pattern.search((ROOT / name).read_text())]
