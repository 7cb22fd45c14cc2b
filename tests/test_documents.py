"""Check the documentation against the code: links, commands, test names, settings and generated files."""

from __future__ import annotations

import pkgutil
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from bench import measure, report
from controller.cli.main import flynn
from discovery.kit.cli import HELP_OPTIONS, CliGroup
from discovery.wire.errors import ServiceError
from discovery.wire.version import VERSION
from hostd.cli.node import run_daemon
from hostd.config import SETTINGS
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests import store_keys
from tests.e2e import readme
from tests.hostd.cli.reference import command_tree
from tests.support.checkout import checkout_files

ROOT = Path(__file__).parent.parent
PACKAGES = ("netns", "rootfs", "discovery", "hostd", "router", "controller", "buildpack")
GUIDE_PATTERNS = ("README.md", "examples/README.md", "examples/shop/README.md", "docs/*.md")
NON_GUIDE_PAGES = ("docs/benchmarks.md", "docs/reference/flynn.md", "docs/reference/hostd.md")
CODE_BLOCK = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"`([^`]+)`")
DESIGN_PAGES = sorted(checkout_files("docs/design/*.md"))
CONTRIBUTOR_PAGES = ("ARCHITECTURE.md", "CONTRIBUTING.md", "SECURITY.md", *DESIGN_PAGES)


def read_tracked_file(name: str) -> str:
    return (ROOT / name).read_text()


def guides() -> list[str]:
    return [name for name in checkout_files(*GUIDE_PATTERNS) if name not in NON_GUIDE_PAGES]


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a Markdown page."""
    headings = re.findall(r"^#+ (.*)", CODE_BLOCK.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def relative_links(page: Path) -> list[str]:
    prose = CODE_SPAN.sub("", CODE_BLOCK.sub("", page.read_text()))
    return [link for link in re.findall(r"\]\(([^)\s]+)\)", prose) if not re.match(r"\w+:", link)]


def broken_links(page: Path) -> Iterator[str]:
    for link in relative_links(page):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and target.suffix == ".md" and anchor not in anchors(target)):
            yield link


def documented_commands(text: str) -> Iterator[list[str]]:
    """Yield the `flynn` and `hostd` command lines in the `sh` blocks and code spans of a Markdown page."""
    lines = [line for block in readme.command_blocks(text) for line in block]
    for line in [*lines, *CODE_SPAN.findall(CODE_BLOCK.sub("", text))]:
        for match in re.finditer(r"(?:^|&& |sudo )((?:flynn|hostd) [^&|>]*)", line):
            # A match that starts inside quotes, as in ssh -c 'sudo hostd token', ends with the closing quote.
            yield shlex.split(match[1].removesuffix("'") if match[1].count("'") % 2 else match[1])


def usage_error(argv: list[str]) -> str | None:
    """Describe an unknown command, unknown option or extra argument in `argv`, without running anything.

    Missing arguments are accepted, because prose often names a command or an option without them.
    """
    hostd = command_tree()
    hostd.add_command(run_daemon)  # The reference omits this command's options.
    ctx = click.Context({"flynn": flynn, "hostd": hostd}[argv[0]], None, argv[0], help_option_names=list(HELP_OPTIONS))
    args = argv[1:]
    try:
        while args:
            command = ctx.command
            if isinstance(command, CliGroup) and command.default_command and args[0].startswith("-"):
                args = [command.default_command, *args]
            _, args, _ = command.make_parser(ctx).parse_args(args)
            if not args:
                break
            if not isinstance(command, click.Group):
                return f"extra arguments: {shlex.join(args)}"
            name, subcommand, args = command.resolve_command(ctx, args)
            assert subcommand is not None
            ctx = click.Context(subcommand, ctx, name, **subcommand.context_settings)
    except click.BadOptionUsage:  # The option exists, but has no value.
        return None
    except (click.UsageError, ServiceError) as error:
        return error.message
    return None


def test_relative_links_and_anchors_resolve() -> None:
    assert not [f"{name}: {link}" for name in checkout_files("*.md") for link in broken_links(ROOT / name)]


def test_link_check_finds_missing_files_and_anchors(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# Use `flynn`, Node.js\n```sh\n# comment\n```\n"
        "[a](#use-flynn-nodejs) [b](page.md) [c](https://example.test/) [d](missing.md) [e](page.md#comment)\n"
    )
    assert list(broken_links(page)) == ["missing.md", "page.md#comment"]


def test_index_links_to_every_guide() -> None:
    linked_pages = {f"docs/{link}" for link in relative_links(ROOT / "docs/README.md")}
    assert {name for name in guides() if not name.endswith("README.md")} <= linked_pages | set(DESIGN_PAGES)


def test_pages_mentioned_in_the_code_exist() -> None:
    sources = checkout_files(*PACKAGES, "packaging", "vagrant", "bench", "Makefile", "*.md")
    mentions = {
        (name, page)
        for name in sources
        for page in re.findall(r"\bdocs/(?:design/|reference/|reports/)?[\w-]+\.md", read_tracked_file(name))
    }
    assert not [f"{name}: {page}" for name, page in sorted(mentions) if not (ROOT / page).exists()]


def test_guides_use_existing_commands_and_options() -> None:
    commands = [(name, argv) for name in guides() for argv in documented_commands(read_tracked_file(name))]
    assert len(commands) > 100
    assert not [f"{name}: {shlex.join(argv)}: {error}" for name, argv in commands if (error := usage_error(argv))]


@pytest.mark.parametrize(
    "line",
    ["flynn nosuch", "flynn route-add-nosuch", "flynn ps --nosuch", "hostd restore --app a --nosuch", "hostd nodes a"],
)
def test_command_check_finds_invalid_commands(line: str) -> None:
    commands = list(documented_commands(f"Run `{line}`.\n\n```sh\ncd app && {line}   # comment\n```\n"))
    assert commands == [line.split(), line.split()]
    assert usage_error(commands[0])


@pytest.mark.parametrize("page", ["docs/reference/images.md", "docs/reference/heroku.md"])
def test_compatibility_tables_have_a_test_or_a_note_in_each_row(page: str) -> None:
    rows = [line.split(" | ") for line in read_tracked_file(page).splitlines() if re.match(r"\| (?!---)", line)]
    assert not [row for row in rows if len(row) != 3 or not row[2].strip("| ")], "each row needs a test or a note"


@pytest.mark.parametrize(
    ("page", "count_min"),
    [("reference/images.md", 21), ("reference/heroku.md", 21), ("comparison.md", 14), ("libraries.md", 8)],
)
def test_tables_name_existing_tests(page: str, count_min: int) -> None:
    tests = re.findall(r"`(\S+\.py)::(\w+)`", read_tracked_file(f"docs/{page}"))
    assert len(tests) >= count_min
    assert not [f"{file}::{test}" for file, test in tests if f"def {test}(" not in read_tracked_file(f"tests/{file}")]


def test_changelog_has_the_current_version() -> None:
    assert re.search(rf"^## {re.escape(VERSION)} - \d{{4}}-\d\d-\d\d$", read_tracked_file("CHANGELOG.md"), re.MULTILINE)


def test_changelog_has_no_duplicate_entries() -> None:
    """A badly resolved merge can keep both the old and the new version of an entry."""
    prefixes = [line[:50] for line in read_tracked_file("CHANGELOG.md").splitlines() if line.startswith("- ")]
    duplicates = {prefix for prefix in prefixes if prefixes.count(prefix) > 1}
    assert not duplicates, f"run `git checkout main -- CHANGELOG.md` and add your entries again: {duplicates}"


def test_root_documents_are_short() -> None:
    """Words are counted as by `wc -w`. To make room, delete text instead of compressing it."""
    word_counts = {name: len(read_tracked_file(name).split()) for name in checkout_files(":(glob)*.md")}
    assert sum(word_counts.values()) <= 15_000, word_counts


@pytest.mark.parametrize("page", DESIGN_PAGES)
def test_decisions_are_short_and_give_context_decision_and_cost(page: str) -> None:
    entries = read_tracked_file(page).split("\n## ")[1:]
    assert entries
    for entry in entries:
        assert len(entry.strip().splitlines()) <= 10, entry
        assert re.findall(r"^- \*\*(\w+):", entry, re.MULTILINE) == ["Context", "Decision", "Cost"], entry


def test_index_lists_every_decision() -> None:
    listed = re.findall(r"^- \[(.*)\]\((.*)#", read_tracked_file("DECISIONS.md"), re.MULTILINE)
    titles = [(title, page) for page in DESIGN_PAGES for title in re.findall(r"\n## (.*)", read_tracked_file(page))]
    assert len(titles) > 20
    assert sorted(listed) == sorted(titles), "update DECISIONS.md"


def test_documented_make_targets_exist() -> None:
    rules = read_tracked_file("Makefile") + read_tracked_file("tests/campaigns.mk")
    targets = set(re.findall(r"^([a-z-]+):", rules, re.MULTILINE))
    text = "".join(read_tracked_file(name) for name in [*guides(), "CONTRIBUTING.md"])
    assert set(re.findall(r"(?:^ *|`|&& |=\S+ )make ([a-z-]+)", text, re.MULTILINE)) <= targets


def test_readme_mentions_only_commands_that_are_tested() -> None:
    page = read_tracked_file("README.md")
    tested_commands = [command for block in readme.command_blocks(page) for command in block]
    for command in re.findall(r"`((?:make|flynn|hostd|git) [^`]+)`", page):
        assert command in tested_commands or command.endswith("--help"), f"README.md: {command} is not in any sh block"


def test_readme_picture_shows_the_first_deployment() -> None:
    commands = readme.command_blocks(read_tracked_file("README.md"))[2]
    assert readme.commands_in_picture() == commands, "regenerate docs/terminal-session.svg: python -m tests.e2e.readme"


def test_readme_script_stops_at_the_first_failure() -> None:
    """tests/e2e/test_readme.py relies on this to detect a broken command."""
    page = "```sh\nmake test\necho one    # a comment\nnosuch && true\necho two\n```\n"
    result = subprocess.run(["bash", "-c", readme.shell_script(page)], capture_output=True, text=True, check=False)
    assert result.returncode != 0
    assert result.stdout.splitlines() == ["$ echo one", "one", "$ nosuch && true"]


def test_store_keys_match_the_tables() -> None:
    page = "docs/reference/store-keys.md"
    assert read_tracked_file(page) == store_keys.render_page(), f"run `python -m tests.store_keys > {page}`"


def test_every_setting_is_documented() -> None:
    table = "\n".join(f"| `{setting.name}` | {setting.default or '-'} | {setting.help} |" for setting in SETTINGS)
    assert table in read_tracked_file("docs/reference/settings.md"), (
        f"docs/reference/settings.md must contain:\n{table}"
    )


def test_names_in_the_contributor_documents_exist() -> None:
    text = "".join(read_tracked_file(page) for page in CONTRIBUTOR_PAGES)
    names = set(re.findall(rf"`((?:{'|'.join(PACKAGES)})(?:\.\w+)+)`", text)) - {INTERNAL_ROUTER_HOST}
    assert len(names) > 20
    assert not [name for name in names if not is_importable(name)]


@pytest.mark.parametrize("page", CONTRIBUTOR_PAGES)
def test_paths_in_the_contributor_documents_exist(page: str) -> None:
    directories = "|".join(["packaging", "tests", "vagrant", *PACKAGES])
    paths = re.findall(rf"[` ]((?:{directories})/[\w/.]+)[`\s]", read_tracked_file(page))
    assert not [path for path in paths if not (ROOT / path).exists()]


def is_importable(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def test_benchmark_page_matches_the_results() -> None:
    """Run `bench/run --report` after bench/results.json changes."""
    rows = measure.load_results()
    assert report.render_page(rows) == read_tracked_file("docs/benchmarks.md")
    assert report.plot_svg(rows) == read_tracked_file("docs/bench.svg")
    for row in rows:
        assert f"`{row.name}`" in read_tracked_file("bench/README.md"), f"bench/README.md does not describe {row.name}"


def test_modules_have_docstrings_and_init_files_are_empty() -> None:
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            content = path.read_text()
            assert path.name != "__init__.py" or content == "", f"{path} must be empty"
            assert not content or re.match(r'(#!.*\n)?(#.*\n)*r?"""', content), f"{path} has no docstring"
