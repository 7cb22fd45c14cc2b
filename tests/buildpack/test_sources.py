"""Pushes with tags, shallow histories, submodules and Git LFS, using the real git clients."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import AsyncIterator

import msgspec
import pytest

from controller.model.releases import Release
from tests.buildpack.conftest import TIMEOUT_S, Git, GitTestServer
from tests.buildpack.receive.support import STATIC_SITE_FILES
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

FILE_CONTENT = random.Random(1).randbytes(3000).hex()
LFS_FILTER = "git-lfs filter-process"


async def _slug_file(server: GitTestServer, name: str) -> str:
    """Return the text of a file in the latest slug."""
    layer = server.controller.artifacts[server.controller.releases[-1].artifact_ids[-1]].layers[-1]
    blob = server.blobs_dir / "sha256" / layer.digest[7:9] / layer.digest[7:]
    tar = await asyncio.create_subprocess_exec(
        "tar", "--zstd", "-xOf", str(blob), f"app/{name}", stdout=asyncio.subprocess.PIPE
    )
    return (await tar.communicate())[0].decode()


async def test_annotated_tag_is_refused_but_its_commit_is_accepted(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    await git("tag", "-a", "v2", "-m", "two")
    result = await git("push", server.url("example"), "v2:refs/heads/main")
    assert result.status != 0
    assert server.controller.jobs == {}
    refspec = "v2^{commit}:refs/heads/main"
    assert f"git push flynn '{refspec}'" in result.text
    result = await git("push", server.url("example"), refspec)
    assert result.status == 0, result.text


async def test_shallow_push_is_refused_unless_server_has_history(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    for number in range(3):
        await git.commit(STATIC_SITE_FILES | {"number": str(number)})
    shallow = server.git("shallow")
    assert (await shallow("clone", "--quiet", "--depth", "1", git.directory.as_uri(), ".")).status == 0
    await git("push", server.url("example"), "master~1:refs/heads/master")  # having only the parent does not help
    job_count = len(server.controller.jobs)
    result = await shallow("push", "--force", server.url("example"), "master")
    assert result.status != 0
    assert len(server.controller.jobs) == job_count == 1
    assert "git fetch --unshallow" in result.text
    await git("push", server.url("example"), "master")
    await shallow.commit({"number": "4"})
    result = await shallow("push", server.url("example"), "master")  # extends the history that the server has
    assert result.status == 0, result.text
    assert (await shallow("fetch", "--unshallow")).status == 0
    result = await shallow("push", server.url("example"), "master:refs/heads/other", "master:refs/heads/main")
    assert result.status == 0, result.text


@pytest.fixture
async def library_repository(server: GitTestServer) -> AsyncIterator[tuple[Git, str]]:
    """A repository, and its public git:// URL."""
    port = free_port()
    git = server.git("library")
    await git.commit({"brand.txt": FILE_CONTENT})
    options = (
        "--reuseaddr",
        "--listen=127.0.0.1",
        f"--port={port}",
        "--export-all",
        f"--base-path={git.directory.parent}",
    )
    daemon = await git.start("daemon", *options)
    url = f"git://127.0.0.1:{port}/library"

    async def is_serving() -> bool:
        return (await git("ls-remote", url)).status == 0

    await async_wait_until("git daemon is serving", is_serving, TIMEOUT_S)
    yield git, url
    os.killpg(daemon.pid, 15)
    await daemon.communicate()


async def test_submodules_are_fetched_at_their_commits(
    server: GitTestServer, library_repository: tuple[Git, str]
) -> None:
    library_git, url = library_repository
    app = server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    result = await git("submodule", "add", "--quiet", url, "brand")
    assert result.status == 0, result.text
    await git.commit({})
    await library_git.commit({"brand.txt": "newer"})
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text
    assert await _slug_file(server, "brand/brand.txt") == FILE_CONTENT
    assert await _slug_file(server, "brand/.git") == ""
    await git.commit({".gitmodules": (git.directory / ".gitmodules").read_text().replace("/library", "/nosuch")})
    result = await git("push", server.url("example"), "master")
    assert result.status != 0
    assert "Failed to fetch a submodule" in result.text
    config = {"COUNT": "1", "KEY_0": f"url.{url}.insteadOf", "VALUE_0": url.replace("/library", "/nosuch")}
    before = server.controller.releases[-1]
    environment = {f"GIT_CONFIG_{name}": text for name, text in config.items()}
    server.controller.current_releases[app.id] = msgspec.structs.replace(before, env=environment)
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text
    assert await _slug_file(server, "brand/brand.txt") == FILE_CONTENT
    await git("rm", "--quiet", "-f", ".gitmodules")
    await git.commit({})
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text
    assert "Nested repositories that are not submodules will be empty: brand" in result.text


@pytest.fixture
async def lfs_repository(server: GitTestServer) -> Git:
    """A repository with a file in Git LFS."""
    server.controller.add_app("example")
    git = server.git()
    await git.commit({})
    assert (await git("lfs", "install", "--local")).status == 0
    assert (await git("lfs", "track", "*.bin")).status == 0
    await git.commit(STATIC_SITE_FILES | {"brand.bin": FILE_CONTENT})
    assert "oid sha256:" in (await git("show", "master:brand.bin")).text
    return git


async def _check_clone(server: GitTestServer, name: str, content: str) -> None:
    clone = server.git("clone")
    clone.environment |= {
        "GIT_CONFIG_COUNT": "1",
        "GIT_CONFIG_KEY_0": "filter.lfs.process",
        "GIT_CONFIG_VALUE_0": LFS_FILTER,
    }
    result = await clone("clone", server.url("example"), ".")
    assert result.status == 0, result.text
    assert (clone.directory / name).read_text() == content


@pytest.mark.usefixtures("_frequent_cleanup")
async def test_lfs_files_are_deployed_and_cloned(server: GitTestServer, lfs_repository: Git) -> None:
    result = await lfs_repository("push", server.url("example"), "master")
    assert result.status == 0, result.text
    assert await _slug_file(server, "brand.bin") == FILE_CONTENT
    for blob in (server.blobs_dir / "sha256").glob("*/*"):
        os.utime(blob, (0, 0))  # old enough to be cleaned up
    await asyncio.sleep(0.5)  # several cleanups run, and must not delete the blobs
    await lfs_repository.commit({"index.html": "newer"})
    result = await lfs_repository("push", server.url("example"), "master")
    assert result.status == 0, result.text
    assert await _slug_file(server, "brand.bin") == FILE_CONTENT
    await _check_clone(server, "brand.bin", FILE_CONTENT)


async def test_lfs_files_outside_app_directory_are_cloned(server: GitTestServer, lfs_repository: Git) -> None:
    app = server.controller.add_app("example")
    environment = {"APP_BASE": "site"}
    server.controller.current_releases[app.id] = Release(
        id="r", app_id=app.id, number=1, artifact_ids=(), env=environment
    )
    for files in ({"site/index.html": "1"}, {"design/logo.bin": FILE_CONTENT[1:]}):
        await lfs_repository.commit(files)
        result = await lfs_repository("push", server.url("example"), "master")
        assert result.status == 0, result.text
    await _check_clone(server, "design/logo.bin", FILE_CONTENT[1:])


async def test_pointer_to_another_apps_lfs_object_does_not_expose_its_content(
    server: GitTestServer, lfs_repository: Git
) -> None:
    assert (await lfs_repository("push", server.url("example"), "master")).status == 0
    server.controller.add_app("thief")
    result = await lfs_repository("push", "--no-verify", server.url("thief"), "master")
    assert result.status != 0
    assert "Git LFS objects are missing for brand.bin" in result.text


async def test_lfs_pointers_are_never_deployed(server: GitTestServer, lfs_repository: Git) -> None:
    await lfs_repository.commit({".slugignore": "*.bin"})
    result = await lfs_repository("push", "--no-verify", server.url("example"), "master")
    assert result.status == 0, result.text
    await lfs_repository.commit({".slugignore": ""})
    result = await lfs_repository("push", "--no-verify", server.url("example"), "master")
    assert result.status != 0
    assert len(server.controller.releases) == 1
    assert "Git LFS objects are missing for brand.bin" in result.text
    assert "git lfs push --all flynn main" in result.text
    await lfs_repository("remote", "add", "flynn", server.url("example"))
    result = await lfs_repository("lfs", "push", "--all", "flynn", "master")
    assert result.status == 0, result.text
    result = await lfs_repository("push", "--no-verify", "flynn", "master")
    assert result.status == 0, result.text
