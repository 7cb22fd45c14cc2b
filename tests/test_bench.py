"""Checks on the benchmarks that do not require running them."""

from __future__ import annotations

import ast
from pathlib import Path

from bench.main import BENCHMARKS, ROOT
from bench.report import SECTIONS


def imported_packages(path: Path) -> set[str]:
    modules: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            modules.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules.add(node.module)
    return {module.partition(".")[0] for module in modules}


def test_benchmarks_and_lab_do_not_import_tests() -> None:
    paths = [*(ROOT / "bench").rglob("*.py"), *(ROOT / "vagrant" / "lab").rglob("*.py")]
    assert paths
    assert not [path for path in paths if imported_packages(path) & {"tests", "pytest"}]


def test_report_describes_every_row() -> None:
    measured_rows = {name for benchmark in BENCHMARKS.values() for name in benchmark.rows}
    assert measured_rows == {name for section in SECTIONS.values() for name in section}
