"""Find the test files that a change can affect.

The answer saves time during development. It can miss a file that a test reads without naming it, so a release
does not rely on it.
"""

from __future__ import annotations

import subprocess
from collections.abc import Collection
from fnmatch import fnmatch
from pathlib import Path

from tests.support.checkout import imported_modules, sources_used_by

LAYER_BY_PACKAGE = {"netns": 0, "discovery": 1, "rootfs": 1, "hostd": 2, "router": 3, "controller": 4, "buildpack": 5}
"""A package imports only from lower layers (ARCHITECTURE.md)."""
TOP_LAYER = max(LAYER_BY_PACKAGE.values())


class UnknownRevision(Exception):
    """git cannot compare the checkout with a revision."""


def changed_files(root: Path, revision: str) -> list[str]:
    """Return the files that differ from a git revision, including uncommitted and new ones.

    Raises:
        UnknownRevision: The revision does not exist, or `root` is not a git repository.
    """
    commands = (
        ["git", "diff", "-z", "--name-only", "--no-renames", "--end-of-options", revision, "--"],
        ["git", "ls-files", "-z", "--others", "--exclude-standard"],
    )
    names = []
    for command in commands:
        result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise UnknownRevision(f"cannot list the changes since {revision}: {result.stderr.strip()}")
        names += result.stdout.split("\0")
    return [name for name in names if name]


def is_affected(root: Path, test_file: str, changed_names: Collection[str]) -> bool:
    """Return whether a change to these files can change the result of `test_file`. All are relative to `root`."""
    sources = sources_used_by(root, test_file)
    highest_layer = _highest_layer(test_file, [source for name, source in sources.items() if name.endswith(".py")])
    # The files directly in tests/ check the whole tree, such as its types and its documents.
    checks_whole_tree = Path(test_file).parent == Path("tests")
    for name in changed_names:
        package = name.partition("/")[0]
        if name in sources or checks_whole_tree:
            return True
        if package in LAYER_BY_PACKAGE:
            if LAYER_BY_PACKAGE[package] <= highest_layer:
                return True
        elif not _is_used_only_by_name(name):
            # A fixture, a sample app or the installer is used without an import, so any test may depend on it.
            return True
    return False


def _is_used_only_by_name(name: str) -> bool:
    """Return whether a file affects only the tests that name it, as a test file or a document does."""
    is_test_file = name.startswith("tests/") and fnmatch(Path(name).name, "test_*.py")
    return is_test_file or name.endswith(".md") or name.startswith("tests/durations/")


def _highest_layer(test_file: str, sources: Collection[bytes]) -> int:
    """Return the highest layer that a test runs: that of its directory, or that of a package that it imports.

    tests/ mirrors the packages. Its other directories, such as tests/lab, run the whole product.
    """
    directory = test_file.split("/")[1]
    layers = [LAYER_BY_PACKAGE.get(directory, TOP_LAYER)]
    for source in sources:
        layers += [LAYER_BY_PACKAGE.get(module.partition(".")[0], 0) for module in imported_modules(source)]
    return max(layers)
