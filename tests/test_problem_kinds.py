"""Every kind of problem is declared, has a hint, and has a test that follows that hint."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from controller.model.problem_kinds import PROBLEM_KINDS

ROOT = Path(__file__).parents[1]
UNTESTED_KINDS = {
    "acme-job": "its hint names a log, because the cause is unknown",
    "backup-test-blocked": "it ends by itself once a node has room",
    "cluster-version": "it needs two installed releases",
    "dashboard": "it needs a failed or interrupted installation",
    "leader": "its hint names a log, because the cause is unknown",
    "memory": "lab machines share the memory of the test machine",
    "mtu": "the remedy is in the operator's network",
    "service": "its hint names a log, because the cause is unknown",
    "starts": "its hint names a log, because the cause is unknown",
    "version": "it needs two installed releases",
    "volume": "it needs an I/O error in a mounted volume",
}
"""The known gaps. Do not add a new kind here."""


def calls(directories: str, text: str, names: str) -> Iterator[tuple[Path, ast.Call]]:
    """Yield the calls of the functions whose names match `names`, in the files that contain `text`."""
    for path in (path for directory in directories.split() for path in (ROOT / directory).rglob("*.py")):
        if text in (source := path.read_text()):
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and re.fullmatch(names, node.func.id):
                    yield path, node


def test_every_condition_has_a_declared_kind_and_a_hint() -> None:
    """The fixture `undeclared_problem_kinds` of the controller's tests checks the kinds that are not literals."""
    for path, call in calls("buildpack controller hostd router", "Condition(", "Condition|_condition|problem"):
        arguments = dict(zip(("kind", "message", "hint"), call.args, strict=False))
        arguments |= {str(keyword.arg): keyword.value for keyword in call.keywords}
        if isinstance(kind := arguments.get("kind"), ast.Constant):
            assert kind.value in PROBLEM_KINDS, f"{path}: add {kind.value!r} to PROBLEM_KINDS"
            assert "hint" in arguments, f"{path}:{call.lineno}"


def test_every_kind_has_a_test_that_follows_its_hint() -> None:
    tested = {ast.literal_eval(arg) for _, call in calls("tests", "@ends_problem", "ends_problem") for arg in call.args}
    assert tested <= PROBLEM_KINDS.keys()
    assert PROBLEM_KINDS.keys() - tested == UNTESTED_KINDS.keys(), "mark the kind's test with @ends_problem"
