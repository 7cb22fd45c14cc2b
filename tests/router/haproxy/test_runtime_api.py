"""The runtime API client against an admin socket with scripted responses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from discovery.wire.errors import Internal
from router.haproxy.config import HaproxySettings
from router.haproxy.maps import MapChange
from router.haproxy.runtime_api import BATCH_MAX_BYTES, RuntimeApi
from router.table import BackendServer, ServerChange
from tests.support.virtual_time import VirtualTimeLoop


@asynccontextmanager
async def admin_socket(settings: HaproxySettings, *responses: bytes) -> AsyncIterator[list[str]]:
    """Answer with `responses`, and then with empty lines. Yield a live list of the received lines."""
    lines, remaining = list[str](), iter(responses)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        lines.append((await reader.readline()).decode().strip())
        writer.write(next(remaining, b"\n"))
        writer.close()

    async with await asyncio.start_unix_server(answer, settings.socket):
        yield lines


def test_map_changes_are_batched_in_order_and_cannot_inject_commands(settings: HaproxySettings) -> None:
    async def scenario() -> None:
        api = RuntimeApi(settings)
        async with admin_socket(settings) as lines:
            for key, value in (("a\nb", "v"), ("k", "a b")):
                with pytest.raises(Internal):
                    await api.change_maps([MapChange("add", "routes", key, value)])
            await api.change_maps([])
            await api.change_maps(MapChange("add", "routes", f"k;{n}", "v") for n in range(300))
        assert ";".join(lines) == ";".join(rf"add map {settings.map_file('routes')} k\;{n} v" for n in range(300))
        assert BATCH_MAX_BYTES / 2 < max(map(len, lines)) <= BATCH_MAX_BYTES + 1

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_unexpected_response_is_an_error_without_the_arguments(settings: HaproxySettings) -> None:
    async def scenario() -> None:
        async with admin_socket(settings, b"Unknown map"):
            for expected in ("", "done"):
                with pytest.raises(Internal) as caught:
                    await RuntimeApi(settings).expect("add map users secret", expected)
                assert "secret" not in caught.value.message

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_server_drains_until_it_is_deleted_or_added_again(settings: HaproxySettings) -> None:
    async def scenario() -> None:
        api, server, names = RuntimeApi(settings), BackendServer("s", "::1", 1), {name: name.upper() for name in "abcd"}
        async with admin_socket(settings) as lines:
            for name in names:
                await api.change_server(ServerChange("remove", name, server), names)
            await api.change_server(ServerChange("add", "d", server), names)
        assert lines[-2:] == ["set server D/s state maint", "set server D/s state ready"]
        async with admin_socket(settings, b"Server deleted.", b"No such server.", b"Server still has connections"):
            await api.delete_drained_servers()
        assert api.draining_backends == {"C"}
        api.reset()
        assert not api.draining_backends

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
