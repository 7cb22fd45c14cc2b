from __future__ import annotations

import asyncio
import os
import random
import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest

from buildpack.errors import AppBuildFailed, PushRefused
from buildpack.receive.repositories import Repositories
from controller.blobstore.errors import InsufficientStorage
from discovery.wire.errors import Invalid
from tests.buildpack.conftest import Git
from tests.support.leaks import cancel_after, find_leaks
from tests.support.waiting import async_wait_until


def _repositories(directory: Path, reserve_bytes: int = 0) -> Repositories:
    repositories = Repositories(directory / "repos", directory / "hooks", reserve_bytes=reserve_bytes)
    repositories.open()
    return repositories


async def test_repository_is_created_once_and_survives_restart(tmp_path: Path) -> None:
    first_path = await _repositories(tmp_path).prepare("some-id")
    (first_path / "mark").touch()
    second_path = await _repositories(tmp_path).prepare("some-id")
    assert second_path == first_path
    assert (first_path / "mark").exists()
    assert (first_path / "HEAD").read_text() == "ref: refs/heads/master\n"
    assert not (first_path / "hooks").exists()


async def test_crash_leftovers_are_removed_at_startup(tmp_path: Path) -> None:
    repository = await _repositories(tmp_path).prepare("some-id")
    (repository / "objects" / "tmp_objdir-incoming-x").mkdir()
    (repository / "objects" / "tmp_objdir-incoming-x" / "pack").touch()
    (repository / "refs" / "heads" / "main.lock").touch()
    (tmp_path / "repos" / "new-0123").mkdir()
    (tmp_path / "repos" / "new-lfs-download").write_bytes(b"partial")
    repositories = _repositories(tmp_path)
    assert repositories.ids() == ["some-id"]
    assert not list(repository.rglob("*incoming*"))
    assert not list(repository.rglob("*.lock"))
    assert not list((tmp_path / "repos").glob("new-*"))


@pytest.mark.parametrize("id", ["", "..", "../x", "a/b", "-x", "x" * 64, "x\n"])
async def test_unsafe_app_id_is_refused(tmp_path: Path, id: str) -> None:
    with pytest.raises(Invalid):
        await _repositories(tmp_path).prepare(id)


async def test_remove_deletes_repository(tmp_path: Path) -> None:
    repositories = _repositories(tmp_path)
    await repositories.prepare("some-id")
    await repositories.remove("some-id")
    assert list((tmp_path / "repos").iterdir()) == []


def test_almost_full_disk_refuses_push(tmp_path: Path) -> None:
    with pytest.raises(InsufficientStorage, match="the disk of the git server is full"):
        _repositories(tmp_path, reserve_bytes=2**60).check_space()


def _commit_large_file(tree: Path) -> None:
    tree.mkdir()
    (tree / "noise").write_bytes(random.Random(1).randbytes(8_000_000))
    identity = ("-c", "user.name=a", "-c", "user.email=a@example.test")
    for arguments in (("init", "-q"), ("add", "."), (*identity, "commit", "-q", "-m", "all")):
        subprocess.run(["git", *arguments], cwd=tree, check=True)


async def test_closing_partly_read_archive_does_not_hang(tmp_path: Path) -> None:
    repositories = _repositories(tmp_path)
    _commit_large_file(tmp_path / "tree")
    archive = repositories.archive(tmp_path / "tree" / ".git", "HEAD", {})
    async with asyncio.timeout(60):
        assert await anext(archive)
        pipe = archive.ag_frame.f_locals["process"].stdout  # type: ignore[attr-defined]
        await async_wait_until("git has filled the read buffer", lambda: pipe._paused)
        await archive.aclose()  # type: ignore[attr-defined]


def test_cancelled_command_waits_for_git(tmp_path: Path) -> None:
    async def scenario(_: int) -> None:
        alias = "alias.slow=!touch started; sleep 0.2; touch finished"
        task = asyncio.ensure_future(_repositories(tmp_path)._git("-c", alias, "slow", cwd=tmp_path))
        await async_wait_until("git has started", (tmp_path / "started").exists)
        await cancel_after(task, 20)
        assert (tmp_path / "finished").exists()

    assert find_leaks(scenario, 0) == []


def test_restart_without_a_crash_keeps_the_locks_of_a_running_gc(tmp_path: Path) -> None:
    repositories = _repositories(tmp_path)
    repositories.path("a").mkdir()
    (lock := repositories.path("a") / "packed-refs.lock").touch()
    repositories.open(may_have_crashed=False)
    assert lock.exists()


@pytest.mark.parametrize(
    ("blocks", "inodes", "free_inodes", "error"),
    [(2, 10**6, 10_000, ""), (2, 0, 0, ""), (1, 0, 0, "full"), (2, 10**6, 9999, "inodes")],
)
def test_push_needs_the_reserve_of_space_and_inodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blocks: int, inodes: int, free_inodes: int, error: str
) -> None:
    status = os.statvfs_result((4096, 512, 99, 99, blocks, inodes, inodes, free_inodes, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: status)
    with pytest.raises(InsufficientStorage, match=error) if error else nullcontext():
        _repositories(tmp_path, reserve_bytes=1024).check_space()


async def test_commit_is_read_without_replacements_and_a_missing_one_never_matches(tmp_path: Path) -> None:
    repositories, git, missing = _repositories(tmp_path), Git(tmp_path / "work"), "a" * 40
    await git.commit({"Dockerfile/a": "1", "my.Dockerfile": "1"})
    await git.commit({"a/b/Dockerfile": "FROM a"})
    await git("replace", "HEAD~", "HEAD")
    path = git.directory / ".git"
    assert [await repositories.has_dockerfile(path, commit, {}) for commit in ("HEAD~", "HEAD")] == [False, True]
    assert await repositories.submodules(path, "HEAD", {}) == ""
    assert not await repositories.have_same_files(path, missing, "HEAD", [], {})
    assert not await repositories.has_same_lfs_pointers(path, missing, {})
    with pytest.raises(AppBuildFailed, match="cannot be read"):
        await anext(repositories.archive(path, missing, {}))


async def test_refs_may_not_grow_beyond_5000(tmp_path: Path) -> None:
    repositories, git, zero = _repositories(tmp_path), Git(tmp_path / "work"), "0" * 40
    await git.commit({})
    path, commit = git.directory / ".git", (await git("rev-parse", "HEAD")).text.strip()
    create, delete = f"{zero} {commit} refs/tags/new", f"{commit} {zero} refs/tags/1"
    for count, updates, is_allowed in ((4999, [create], True), (5000, [create], False), (5002, [create, delete], True)):
        (path / "packed-refs").write_text("".join(f"{commit} refs/tags/{number}\n" for number in range(1, count)))
        with nullcontext() if is_allowed else pytest.raises(PushRefused, match="would have 5001 branches"):
            refs = await repositories.refs_after(path, updates, {})
            assert (refs["refs/tags/new"], "refs/tags/1" in refs) == (commit, delete not in updates)
