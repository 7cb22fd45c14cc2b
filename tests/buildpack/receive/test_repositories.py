from __future__ import annotations

import asyncio
import random
import subprocess
from pathlib import Path

import pytest

from buildpack.receive.repositories import Repositories
from controller.blobstore.errors import InsufficientStorage
from discovery.wire.errors import Invalid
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
