"""Pushes from a custom client, which sends what the real git never would."""

from __future__ import annotations

import asyncio
import subprocess

import asyncssh

from tests.buildpack.conftest import DEADLINE_S, Git, Server

ZERO = "0" * 40


def packet(text: str) -> bytes:
    return b"%04x" % (len(text.encode()) + 4) + text.encode()


def pack_of(git: Git) -> bytes:
    return subprocess.check_output(["git", "pack-objects", "--revs", "--stdout", "-q"], input=b"HEAD\n", cwd=git.folder)


async def send(server: Server, command: str, data: bytes) -> str:
    """Run an SSH command with `data` as its input, and return both of its output streams."""
    async with (
        asyncio.timeout(DEADLINE_S),
        asyncssh.connect(
            "127.0.0.1", server.port, username="git", client_keys=[server.key()], known_hosts=None, config=None
        ) as connection,
    ):
        result = await connection.run(command, input=data, encoding=None)
    assert isinstance(result.stdout, bytes)
    assert isinstance(result.stderr, bytes)
    return (result.stdout + result.stderr).decode(errors="replace")


async def test_object_id_that_starts_with_a_dash_never_reaches_git(server: Server) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit({"index.html": "hello"})
    commit = (await git("rev-parse", "HEAD")).text.strip()
    pack = pack_of(git)
    marker = server.scratch / "marker"
    ref = f"refs/heads/main\n{ZERO} --output={marker} refs/tags/x"
    commands = packet(f"shallow {commit}") + packet(f"{ZERO} {commit} {ref}\0report-status") + b"0000"
    answer = await send(server, "git-receive-pack example", commands + pack)
    assert not marker.exists()
    assert "invalid ref" in answer
    assert not server.controller.releases


async def test_limited_key_cannot_tell_which_apps_exist(server: Server) -> None:
    server.hold("key", server.controller.add_app("own").id)
    before = await send(server, "git-upload-pack other", b"0000")
    server.controller.add_app("other")
    assert await send(server, "git-upload-pack other", b"0000") == before
    assert "may not use the app other" in before
