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
