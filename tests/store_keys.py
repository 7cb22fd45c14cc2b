"""Generate the reference of the store's keys: `python -m tests.store_keys > docs/reference/store-keys.md`."""

from __future__ import annotations

import ast
import inspect
import itertools
import re
from types import ModuleType
from typing import Any

import controller.tables
import discovery.tables
import hostd.tables
import router.tables
from discovery.kit.table import Table

INTRODUCTION = """# Store keys

<!-- Generated: python -m tests.store_keys > docs/reference/store-keys.md -->

`hostd discovery get KEY` shows a record. To find the code that reads or writes a table, search for the table's name.

- **Key:** `*` is the record's name. Unless the owner is the cluster, it starts with the owner's ID.
- **Value:** the type of the JSON value. A *raw* value is stored without encoding.
- **Backup:** whether a cluster backup holds the records. *Custom* records are converted first.
- **Derived** records can be computed again, so their writer may replace an unreadable one.
"""
HEADER = "| Key | Table | Value | Owner | Backup | Notes |\n|---|---|---|---|---|---|"


def docstrings(module: ModuleType) -> dict[str, str]:
    """Return the docstrings of a module's constants by name, each as one line."""
    found = {}
    for pair in itertools.pairwise(ast.parse(inspect.getsource(module)).body):
        match pair:
            case ast.Assign(targets=[ast.Name(id=name)]), ast.Expr(value=ast.Constant(value=str(text))):
                found[name] = " ".join(text.split())
    return found


def render_row(name: str, table: Table[Any], docstring: str) -> str:
    key = table.key("*" if table.prefix.endswith(("/", "-")) else "")
    type_name = re.sub(r"\w+\.", "", inspect.formatannotation(table.record_type))
    value = f"`{type_name}`" if table.is_json else f"raw `{type_name}`"
    notes = [f"Names match `{table.name_pattern}`."] if table.name_pattern else []
    notes += [docstring, "Derived." if table.is_derived else ""]
    cells = (f"`{key}`", f"`{name}`", value, table.owner.value, table.backup.value, " ".join(filter(None, notes)))
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def render_page() -> str:
    lines, unlisted = [INTRODUCTION.rstrip()], set(controller.tables.CATALOG)
    for module in (discovery.tables, hostd.tables, router.tables, controller.tables):
        notes = docstrings(module)
        tables = {name: item for name, item in vars(module).items() if isinstance(item, Table) and item in unlisted}
        unlisted -= set(tables.values())
        lines += ["", f"## `{module.__name__}`", "", HEADER]
        lines += sorted(render_row(name, table, notes.get(name, "")) for name, table in tables.items())
    assert not unlisted, "every table must be a constant of a tables.py"
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    print(render_page(), end="")
