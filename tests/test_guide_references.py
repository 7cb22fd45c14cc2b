"""Messages name a guide only through `guide_reference`, and each guide and section that they name exists."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.text import GUIDE_REFERENCE, guide_reference
from hostd.cli.main import main
from rootfs.build.guides import guide_files
from tests.support.checkout import PACKAGES, checkout_files

ROOT = Path(__file__).parent.parent
GUIDE_FILE = re.compile(r"\bdocs/[\w/-]+\.md")


def product_modules(text: str) -> Iterator[tuple[str, ast.Module]]:
    """Yield the product's modules that contain `text`."""
    for name in checkout_files(*(f"{package}/*.py" for package in PACKAGES)):
        if text in (source := (ROOT / name).read_text()):
            yield name, ast.parse(source)


def visible_texts(module: ast.Module) -> list[str]:
    """Return a module's strings, except docstrings. That of a decorated function counts, as it can be a help text."""
    hidden = {node.value for node in ast.walk(module) if isinstance(node, ast.Expr)}
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.decorator_list:
            hidden -= {statement.value for statement in node.body[:1] if isinstance(statement, ast.Expr)}
    constants = [node for node in ast.walk(module) if isinstance(node, ast.Constant) and node not in hidden]
    return [node.value for node in constants if isinstance(node.value, str)]


def test_no_message_or_help_names_a_file_in_docs() -> None:
    """Use `guide_reference`. In a command's help, pass its result as the `epilog`."""
    found = [name for name, module in product_modules("docs/") if any(map(GUIDE_FILE.search, visible_texts(module)))]
    assert found == ["controller/cli/reference.py"]  # It generates such a file.
    for name in checkout_files("controller/web/templates", "controller/web/static", "packaging/*.sh", "hostd/*.sh"):
        lines = [line for line in (ROOT / name).read_text().splitlines() if not line.startswith("#")]
        assert not any(map(GUIDE_FILE.search, lines)), name
    usage = subprocess.check_output([ROOT / "packaging/provision.sh", "--help"], text=True)
    assert not GUIDE_FILE.search(usage)


def test_check_tells_messages_and_help_from_other_docstrings() -> None:
    source = '"""a"""\ndef f():\n    """b"""\n    print(f"c{f}")\n@command\ndef g():\n    """d"""\n'
    assert sorted(visible_texts(ast.parse(source))) == ["c", "d"]


def test_every_named_guide_and_section_exists() -> None:
    references = [
        [ast.literal_eval(argument) for argument in node.args]
        for _, module in product_modules("guide_reference(")
        for node in ast.walk(module)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "guide_reference"
    ]
    assert len(references) > 10
    for name, *sections in references:
        headings = re.findall(r"^#+ (.*)", (ROOT / f"docs/{name}.md").read_text(), re.MULTILINE)
        assert set(sections) <= set(headings), name
        assert GUIDE_REFERENCE.fullmatch(guide_reference(name, *sections))


def test_command_in_a_reference_shows_the_guide_without_a_daemon(capsys: pytest.CaptureFixture[str]) -> None:
    command = guide_reference("troubleshooting", "Lost encryption key").split("`")[1]
    assert main(command.split()[1:]) == 0
    assert "## Lost encryption key" in capsys.readouterr().out
    assert main(["guide"]) == 0
    assert re.search(r"^reference/glossary +Glossary$", capsys.readouterr().out, re.MULTILINE)
    assert main(["guide", "../README"]) != 0


def test_release_and_image_have_the_guides() -> None:
    assert "docs" in subprocess.check_output([ROOT / "packaging/provision.sh", "release-sources"], text=True).split()
    shipped = {name.removeprefix("opt/hostd/guides/") for name, _, _ in guide_files(ROOT)}
    assert shipped >= {name.removeprefix("docs/") for name in checkout_files("docs")}
