"""Vocabulary and structure checks that ruff and mypy do not cover."""

from __future__ import annotations

import ast
import re
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.checkout import PACKAGES

ROOT = Path(__file__).parent.parent
FUNCTION_LINES_MAX = 50

DISCOURAGED_WORDS = {
    r"somebody|anybody|everybody|whoever|him|his|himself": "name the actor: the caller, a client, the operator",
    r"nobody (?:has|is|can|may|else|knows|listens|answers|reads|needs)": "no client, no process, no node",
    r"strangers?": "unauthenticated client",
    r"newcomers?": "joining node",
    r"for ever|for good": "forever, indefinitely, permanently",
    r"anew": "again",
    r"mend(?:s|ed)?": "fix, repair",
    r"of ours": "name the owner",
    r"(?:front )?doors?|doorkeeper": "listener, public API, authenticator",
    r"patience": "timeout",
    r"tid(?:y|ies|ied)": "clean up",
    r"folders?": "directory",
    r"l(?:ies|ying) (?:in|on|at)": "is stored in",
    r"go(?:es)? on with": "continue, resume",
    r"the article": "state the behaviour itself",
}
"""Patterns of words that this project used in place of the standard terms, each with its replacement."""
ANY_DISCOURAGED_WORD = re.compile(rf"\b(?:{'|'.join(DISCOURAGED_WORDS)})\b")
EXTERNAL_TERMS = ("synced_folder", "flake8-tidy-imports", "YARN_CACHE_FOLDER", "YARN_GLOBAL_FOLDER", "--cache-folder")
UNCHECKED_PATHS = ("tests/apps/", "tests/fuzz/corpus/", "tests/test_style.py", "LICENSE")


def discouraged_words(line: str) -> list[str]:
    """Return advice for each discouraged word in a line of prose or code. Identifiers are split into words."""
    for term in EXTERNAL_TERMS:
        line = line.replace(term, "")
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|_", " ", line).lower()
    if not ANY_DISCOURAGED_WORD.search(words):  # one search instead of fifteen, for almost every line
        return []
    return [
        f"{match[0]!r}: {advice}"
        for pattern, advice in DISCOURAGED_WORDS.items()
        if (match := re.search(rf"\b(?:{pattern})\b", words))
    ]


def product_modules() -> list[Path]:
    return [path for package in PACKAGES for path in (ROOT / package).rglob("*.py") if path.name != "__init__.py"]


@pytest.mark.parametrize("line", ["PATIENCE_S = 5", "class StrangerLimit:", "# start it anew", "build_folder"])
def test_vocabulary_check_finds_words_in_prose_and_identifiers(line: str) -> None:
    assert discouraged_words(line)


def test_tree_uses_standard_vocabulary() -> None:
    listing = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    findings = []
    for name in listing.split("\0"):
        if (
            (ROOT / name).is_file()
            and not name.startswith(UNCHECKED_PATHS)
            and not name.endswith((".lock", "-lock.json", ".png"))
        ):
            for number, line in enumerate([name, *(ROOT / name).read_text(errors="replace").split("\n")]):
                findings += [f"{name}:{number}: {advice}" for advice in discouraged_words(line)]
    assert not findings, "\n".join(findings)


def type_names(path: Path) -> list[str]:
    """Return the names of a module's classes and type aliases, without leading underscores."""
    statements = ast.parse(path.read_text()).body
    targets = [target for node in statements if isinstance(node, ast.Assign) for target in node.targets]
    aliases = [target.id for target in targets if isinstance(target, ast.Name) and re.match("[A-Z][a-z]", target.id)]
    return [node.name.lstrip("_") for node in statements if isinstance(node, ast.ClassDef)] + aliases


def test_class_names_are_unique() -> None:
    modules_by_name = defaultdict(list)
    for package in (*PACKAGES, "bench", "tests", "vagrant"):
        for path in (ROOT / package).rglob("*.py"):
            if not path.is_relative_to(ROOT / "tests/apps"):
                for name in type_names(path):
                    modules_by_name[name].append(str(path.relative_to(ROOT)))
    assert not {name: modules for name, modules in modules_by_name.items() if len(modules) > 1}


def test_long_functions_are_rare() -> None:
    lengths = [
        (f"{path.name}: {node.name}", (node.end_lineno or 0) - node.lineno + 1)
        for path in [*product_modules(), *(ROOT / "bench").glob("*.py")]
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    long_functions = [name for name, lines in lengths if lines > FUNCTION_LINES_MAX]
    assert len(long_functions) < 0.003 * len(lengths), long_functions
