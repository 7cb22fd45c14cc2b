"""The documents stay true: what they name exists, versions agree, nothing names a mirror."""

from __future__ import annotations

import importlib
import re
import subprocess
from pathlib import Path

import pytest

from discovery.wire.version import VERSION
from hostd.config import SETTINGS
from tests.e2e import readme

ROOT = Path(__file__).parent.parent


def text_of(name: str) -> str:
    return (ROOT / name).read_text()


@pytest.mark.parametrize("page", ["docs/reference/images.md", "docs/reference/heroku.md"])
def test_the_tables_of_contracts_name_tests_that_exist(page: str) -> None:
    rows = [line.split(" | ") for line in text_of(page).splitlines() if re.match(r"\| (?!---)", line)]
    assert not [row for row in rows if len(row) != 3 or not row[2].strip("| ")], "each line has its test or a reason"
    named = re.findall(r"`(\S+\.py)::(\w+)`", text_of(page))
    assert len(named) > 20
    missing = [f"{file}::{test}" for file, test in named if f"def {test}(" not in text_of(f"tests/{file}")]
    assert not missing


def test_the_changelog_names_the_version() -> None:
    assert f"## {VERSION}" in text_of("CHANGELOG.md")


def test_a_merge_left_nothing_twice_in_the_changelog() -> None:
    """git merges it by union, which can keep a text's old version beside the new one."""
    begins = [line[:50] for line in text_of("CHANGELOG.md").splitlines() if line.startswith("- ")]
    twice = {begin for begin in begins if begins.count(begin) > 1}
    assert not twice, f"take main's version (git checkout main -- CHANGELOG.md) and add your lines again: {twice}"


def test_decisions_are_short_and_keep_their_numbers() -> None:
    """What was tried and measured is in docs/measurements.md. Numbers may be missing, never change."""
    entries = re.split(r"^(?=\d+\. )", text_of("DECISIONS.md"), flags=re.MULTILINE)[1:]
    numbers = [int(entry.partition(".")[0]) for entry in entries]
    assert numbers == sorted(set(numbers))
    long = [entry.partition("\n")[0] for entry in entries if len(entry.strip().splitlines()) > 10]
    assert not long, f"at most ten lines each: context, choice, price: {long}"


def test_every_make_target_of_the_readme_exists() -> None:
    targets = set(re.findall(r"^([a-z-]+):.*##", text_of("Makefile"), re.MULTILINE))
    named = set(re.findall(r"\bmake ([a-z-]+)", text_of("README.md") + text_of("CONTRIBUTING.md")))
    assert named <= targets | {"git"}


def test_the_readme_shows_what_a_test_runs() -> None:
    page = text_of("README.md")
    shown = [command for block in readme.blocks(page) for command in block]
    for named in re.findall(r"`((?:make|flynn|hostd|git) [^`]+)`", page):
        assert named in shown or named.endswith("--help"), f"README.md: {named} is in none of its sh blocks"
    assert readme.shown_in_picture() == readme.blocks(page)[2], "python -m tests.e2e.readme records docs/walk.svg anew"


def test_a_wrong_command_of_the_readme_is_found() -> None:
    """tests/e2e/test_readme.py runs them all."""
    page = "```sh\nmake test\necho one    # a comment\nnosuch && true\necho two\n```\n"
    done = subprocess.run(["bash", "-c", readme.script(page)], capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert done.stdout.splitlines() == ["$ echo one", "one", "$ nosuch && true"]


def test_every_setting_is_on_its_page() -> None:
    rows = [f"| `{each.name}` | {each.default or '-'} | {each.help} |" for each in SETTINGS]
    assert "\n".join(rows) in text_of("docs/reference/settings.md"), "\n".join(
        ["docs/reference/settings.md has to say:", *rows]
    )


def test_every_function_that_the_architecture_names_exists() -> None:
    named = re.findall(
        r"`((?:netns|rootfs|discovery|hostd|router|controller|buildpack)(?:\.\w+)+)`", text_of("ARCHITECTURE.md")
    )
    assert len(named) > 20
    for name in named:
        resolve(name)


def resolve(name: str) -> object:
    parts = name.split(".")
    for cut in range(len(parts), 0, -1):
        try:
            found: object = importlib.import_module(".".join(parts[:cut]))
        except ModuleNotFoundError:
            continue
        for part in parts[cut:]:
            assert hasattr(found, part), f"ARCHITECTURE.md names {name}, which does not exist"
            found = getattr(found, part)
        return found
    raise AssertionError(f"ARCHITECTURE.md names {name}, which does not exist")


def test_nothing_names_a_mirror_or_registry_host() -> None:
    hosts = [
        "deb" + ".debian.org",
        "pypi" + ".org",
        "registry.npmjs" + ".org",
        "files.python" + "hosted",
        "security" + ".debian.org",
    ]
    files = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout.split("\0")
    for name in filter(None, files):
        try:
            content = text_of(name)
        except (UnicodeDecodeError, FileNotFoundError):
            continue
        assert not [host for host in hosts if host in content], name


def test_the_benchmarks_show_what_was_measured() -> None:
    """After a change to bench/results.json: bench/run --report."""
    from bench import measure, report

    rows = measure.load()
    assert report.page(rows) == text_of("docs/benchmarks.md")
    assert report.picture(rows) == text_of("docs/bench.svg")
    for row in rows:
        assert f"`{row.name}`" in text_of("bench/README.md"), f"bench/README.md does not say what {row.name} is"


def test_every_room_file_begins_with_what_it_is_for() -> None:
    for room in ("netns", "rootfs", "discovery", "hostd", "router", "controller", "buildpack"):
        for path in (ROOT / room).rglob("*.py"):
            content = path.read_text()
            assert path.name != "__init__.py" or content == "", f"{path}: __init__.py stays empty"
            assert not content or re.match(r'(#!.*\n)?(#.*\n)*r?"""', content), f"{path} has no docstring"
