"""The files of this checkout."""

from __future__ import annotations

import ast
import functools
import hashlib
import re
import stat
import tempfile
from pathlib import Path

from vagrant.lab.sandbox import ROOT, sh

PACKAGES = ("buildpack", "controller", "discovery", "hostd", "netns", "rootfs", "router")


def checkout_files(*pathspecs: str, root: Path = ROOT) -> list[str]:
    """Return the files that match git pathspecs, in which `*` also matches `/`, except those that .gitignore names.

    An empty repository lists them as untracked, so a clone and an unpacked archive give the same result.
    """
    with tempfile.TemporaryDirectory() as git_dir:
        git = ("git", "-C", str(root), f"--git-dir={git_dir}", "--work-tree=.")
        sh(*git, "init")
        listing = sh(*git, "ls-files", "-z", "--others", "--exclude-standard", "--", *pathspecs)
    return sorted(name for name in listing.split("\0") if (root / name).is_file())


def content_digest(*pathspecs: str, root: Path = ROOT) -> str:
    """Return a short digest of the files that match git pathspecs, including uncommitted changes and new files.

    Like git, it covers whether a file is executable.
    """
    digest = hashlib.sha256()
    for name in checkout_files(*pathspecs, root=root):
        is_executable = bool((root / name).stat().st_mode & stat.S_IXUSR)
        digest.update(f"{name}\0{is_executable}".encode() + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()[:12]


def sources_used_by(root: Path, name: str) -> dict[str, bytes]:
    """Return the content of a file in `root` and of every module in tests/ that it imports, directly or not.

    The documents and the test files that these modules name are included too. Some tests run a document's commands,
    and others start a virtual machine that runs test files, or whole directories of them. Only a whole path from the
    root in double quotes is found.
    """
    sources: dict[str, bytes] = {}
    pending_names = [name]
    while pending_names:
        name = pending_names.pop()
        if name not in sources and (root / name).is_file():
            sources[name] = (root / name).read_bytes()
            modules = imported_modules(sources[name])
            pending_names += [f"{module.replace('.', '/')}.py" for module in modules if module.startswith("tests.")]
    text = b"".join(sources.values()).decode()
    named_files = [root / name for name in re.findall(r'"(\w[\w/-]*\.md|tests/[\w/]+\.py)"', text)]
    for directory_name in re.findall(r'"(tests/[\w/]+)"', text):
        named_files += (root / directory_name).rglob("test_*.py")
    for file in named_files:
        if file.is_file():
            sources[str(file.relative_to(root))] = file.read_bytes()
    return sources


@functools.cache
def imported_modules(source: bytes) -> list[str]:
    """Return every name that may be an imported module. In `from a import b`, both `a` and `a.b` may be."""
    modules = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules += [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    return modules
