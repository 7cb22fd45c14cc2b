"""Pushes from a custom client that sends malformed or abusive requests."""

from __future__ import annotations

import asyncio
import hashlib
import re
import subprocess

import asyncssh
import msgspec
import pytest

from buildpack.receive import lfs_quota, repositories
from controller import tables
from controller.model.apps import BundleChain
from discovery.client import Store
from tests.buildpack.conftest import TIMEOUT_S, Git, GitTestCluster, GitTestServer

ZERO_ID = "0" * 40


def packet(text: str) -> bytes:
    return b"%04x" % (len(text.encode()) + 4) + text.encode()


def pack_of(git: Git) -> bytes:
    return subprocess.check_output(
        ["git", "pack-objects", "--revs", "--stdout", "-q"], input=b"HEAD\n", cwd=git.directory
    )


async def run_ssh_command(server: GitTestServer, command: str, data: bytes) -> str:
    """Run an SSH command with `data` as its input, and return both of its output streams."""
    async with (
        asyncio.timeout(TIMEOUT_S),
        asyncssh.connect(
            "127.0.0.1", server.port, username="git", client_keys=[server.key()], known_hosts=None, config=None
        ) as connection,
    ):
        result = await connection.run(command, input=data, encoding=None)
    assert isinstance(result.stdout, bytes)
    assert isinstance(result.stderr, bytes)
    return (result.stdout + result.stderr).decode(errors="replace")


async def test_object_id_that_starts_with_a_dash_never_reaches_git(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit({"index.html": "hello"})
    commit = (await git("rev-parse", "HEAD")).text.strip()
    pack = pack_of(git)
    marker = server.scratch_dir / "marker"
    ref = f"refs/heads/main\n{ZERO_ID} --output={marker} refs/tags/x"
    commands = packet(f"shallow {commit}") + packet(f"{ZERO_ID} {commit} {ref}\0report-status") + b"0000"
    response = await run_ssh_command(server, "git-receive-pack example", commands + pack)
    assert not marker.exists()
    assert "invalid ref" in response
    assert not server.controller.releases


async def test_restricted_key_cannot_discover_which_apps_exist(server: GitTestServer) -> None:
    server.restrict_key("key", server.controller.add_app("allowed").id)
    before = await run_ssh_command(server, "git-upload-pack other", b"0000")
    server.controller.add_app("other")
    assert await run_ssh_command(server, "git-upload-pack other", b"0000") == before
    assert "may not use the app other" in before


def commit_repeated_file(git: Git, content: bytes, depth: int) -> str:
    """Return a tiny commit that has 10**depth copies of one file."""

    def run(*arguments: str, stdin: bytes = b"") -> str:
        return (
            subprocess.check_output(["git", *arguments], input=stdin, cwd=git.directory, env=git.environment)
            .decode()
            .strip()
        )

    entry = "100644 blob " + run("hash-object", "-w", "--stdin", stdin=content)
    for _ in range(depth):
        entry = "040000 tree " + run("mktree", stdin="".join(f"{entry}\t{n}\n" for n in range(10)).encode())
    return run("commit-tree", "-m", "many", entry.split()[-1])


@pytest.mark.parametrize(("size_bytes", "depth", "reason"), [(1, 9, "files and directories"), (10**6, 4, "exceed")])
async def test_tiny_push_of_a_huge_tree_is_refused(
    server: GitTestServer, size_bytes: int, depth: int, reason: str
) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit({})
    result = await git(
        "push", server.url("example"), f"{commit_repeated_file(git, bytes(size_bytes), depth)}:refs/heads/main"
    )
    assert result.status != 0
    assert reason in result.text
    assert not server.controller.jobs


async def test_repository_size_is_limited(server: GitTestServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repositories, "REPOSITORY_MAX_BYTES", 100)
    server.controller.add_app("example")
    git = server.git()
    await git.commit({"index.html": "hello"})
    assert "the repository would take" in (await git("push", server.url("example"), "master")).text
    assert not server.controller.jobs


def put_object(content: str, suffix: str = "", size_bytes: int | None = None) -> bytes:
    id = hashlib.sha256(content.encode()).hexdigest() + suffix
    size = packet(f"size={len(content) if size_bytes is None else size_bytes}\n")
    return packet(f"put-object {id}\n") + size + b"0001" + packet(content) + b"0000"


@pytest.mark.parametrize(
    ("operation", "data", "reason"),
    [
        ("download", put_object("marker"), "cannot upload"),
        ("upload", put_object("marker", "?stored_at=4000000000"), "64 lowercase hex digits"),
        ("upload", put_object("marker", size_bytes=1), "larger than"),
        ("upload", packet("batch\n") + b"0001" + packet(f"{'a' * 64} 1\n") * 1001 + b"0000", "more than 1000"),
    ],
    ids=["download", "query", "size", "batch"],
)
async def test_invalid_lfs_request_stores_nothing(
    server: GitTestServer, operation: str, data: bytes, reason: str
) -> None:
    server.controller.add_app("example")
    assert reason in await run_ssh_command(server, f"git-lfs-transfer example {operation}", data)
    assert not list((server.blobs_dir / "sha256").glob("*/*"))


async def test_lfs_quota_is_per_app_and_persists_across_sessions(
    server: GitTestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lfs_quota, "APP_MAX_BYTES", 10)
    for name in ("example", "other"):
        server.controller.add_app(name)
        assert "status 200" in await run_ssh_command(server, f"git-lfs-transfer {name} upload", put_object("marker"))
    assert "quota" in await run_ssh_command(server, "git-lfs-transfer example upload", put_object("second"))
    assert len(list((server.blobs_dir / "sha256").glob("*/*"))) == 1


async def test_lfs_transfers_follow_the_last_push_and_continue_after_an_error(
    server: GitTestServer, cluster: GitTestCluster
) -> None:
    def batch(size_bytes: int) -> bytes:
        return packet("batch\n") + b"0001" + b"".join(packet(f"{id} {size_bytes}\n") for id in ids) + b"0000"

    async def answers(operation: str, *requests: bytes) -> str:
        response = await run_ssh_command(server, f"git-lfs-transfer example {operation}", b"".join(requests))
        return " ".join(re.findall(r"(?<=status )\d+|(?<=\d )(?:noop|upload|download)|size=\d+|pushed|other", response))

    pushed, lost, other = ids = [hashlib.sha256(text).hexdigest() for text in (b"pushed", b"lost", b"other")]
    chain = BundleChain(bundles=(), head="", lfs_digests=(f"sha256:{pushed}", f"sha256:{lost}"))
    async with Store(cluster.store_url) as store:
        await store.put(
            tables.REPOSITORIES.prefix + server.controller.add_app("example").id, msgspec.json.encode(chain)
        )
    refused = [put_object("x", size_bytes=2**30 + 1), put_object("", size_bytes=-1), batch(2**30 + 1)]
    accepted = [put_object(""), put_object("pushed"), put_object("other", size_bytes=2**30)]
    assert await answers("upload", *refused, packet("lock\n") + b"0000", *accepted) == "413 413 413 400 200 200 200"
    assert await answers("upload", batch(2**30)) == "200 noop upload upload"
    downloads = [packet(f"get-object {id}\n") + b"0000" for id in (other, pushed)]
    assert await answers("download", batch(1), *downloads) == "200 download download noop 404 200 size=6 pushed"
