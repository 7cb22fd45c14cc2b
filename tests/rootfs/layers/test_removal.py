"""Tests for removing directory trees of any shape without touching anything outside them."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from rootfs.layers.removal import remove_tree


def create_nested_directories(root: Path, depth: int) -> None:
    """Create `depth` nested directories. The full path may exceed PATH_MAX."""
    fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    for _ in range(depth):
        os.mkdir("d", dir_fd=fd)
        os.close(os.open("file", os.O_WRONLY | os.O_CREAT, dir_fd=fd))
        child_fd = os.open("d", os.O_RDONLY | os.O_DIRECTORY, dir_fd=fd)
        os.close(fd)
        fd = child_fd
    os.close(fd)


def test_removes_tree_deeper_than_the_recursion_limit_and_path_max(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    create_nested_directories(tree, 5 * sys.getrecursionlimit())
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest_fd = max(int(name) for name in os.listdir("/proc/self/fd"))
    # Allow only a few more descriptors than are already open.
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest_fd + 16, hard_limit))
    try:
        remove_tree(tree)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("depth", "needs_rm"), [(5, False), (100, True)])
def test_only_a_large_tree_starts_a_subprocess(tmp_path: Path, depth: int, needs_rm: bool) -> None:
    (tree := tmp_path / "tree").mkdir()
    create_nested_directories(tree, depth)
    page_faults_before = resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt
    remove_tree(tree)
    assert (resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt > page_faults_before) == needs_rm
    assert not tree.exists()


def test_path_ending_in_dot_dot_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "job").mkdir()
    with pytest.raises(OSError, match="refusing"):
        remove_tree(tmp_path / "job/..")
    assert (tmp_path / "job").exists()


def test_links_are_removed_and_not_followed(tmp_path: Path) -> None:
    outside_dir, tree = tmp_path / "outside", tmp_path / "tree"
    (outside_dir / "inside").mkdir(parents=True)
    (outside_dir / "inside" / "file").write_text("content")
    (tree / "a" / "b").mkdir(parents=True)
    (tree / "to-directory").symlink_to(outside_dir)
    (tree / "a" / "b" / "up").symlink_to("../../../outside/inside")
    (tree / "a" / "dangling").symlink_to("/nonexistent")
    os.mkfifo(tree / "a" / "pipe")
    remove_tree(tree)
    assert not tree.exists()
    assert (outside_dir / "inside" / "file").read_text() == "content"


def test_root_may_be_a_symlink_a_file_or_missing(tmp_path: Path) -> None:
    outside_dir = tmp_path / "outside"
    outside_dir.mkdir()
    (tmp_path / "link").symlink_to(outside_dir)
    (tmp_path / "file").write_text("x")
    for name in ("link", "file", "missing"):
        remove_tree(tmp_path / name)
    assert [path.name for path in tmp_path.iterdir()] == ["outside"]


@pytest.mark.needs_root
def test_busy_entry_is_reported_and_the_rest_is_removed(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    (tree / "a" / "busy").mkdir(parents=True)
    (tree / "a" / "file").write_text("x")
    script = (
        "import sys; from pathlib import Path; from rootfs.layers.removal import remove_tree\n"
        "failed = []; tree = Path(sys.argv[1])\n"
        "remove_tree(tree, lambda path, error: failed.append(path))\n"
        "print(sorted(failed))\n"
        "try: remove_tree(tree)\n"
        "except OSError as error: print(error.errno)\n"
    )
    command = f"mount -t tmpfs none {tree}/a/busy && exec {sys.executable} -c '{script}' {tree}"
    result = subprocess.run(["unshare", "-m", "sh", "-c", command], capture_output=True, text=True, timeout=30)
    assert result.returncode == 0, result.stderr
    failed_paths, error_number = result.stdout.splitlines()
    assert "busy" in failed_paths
    assert error_number == "16"
    assert not (tree / "a" / "file").exists()
