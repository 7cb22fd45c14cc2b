"""A build job gets only the layers that it uploaded or that its app already has, within the limits of its ticket."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from pathlib import Path

import msgspec
import pytest

from buildpack.builder.image import UPLOAD_NOTICE
from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.layers import LayerCollector
from buildpack.types import LAYERS_MAX, BuiltLayer
from controller.blobstore import daemon
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobTooLarge, TicketRefused
from controller.blobstore.types import part_name
from discovery.wire.errors import Unavailable
from hostd.types.images import LayerRef
from hostd.types.limits import MIB
from tests.controller.blobstore.support import upload
from tests.support.waiting import async_wait_until

NAME = "some-slug"


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[BlobClient]:
    environment = {"BLOBSTORE_KEY": "key", "BLOBSTORE_DATA": str(tmp_path), "BLOBSTORE_RESERVE_MIB": "0"}
    async with daemon.running(environment, "127.0.0.1") as port:
        yield BlobClient(f"http://127.0.0.1:{port}", "key")


async def upload_parts(client: BlobClient, *parts: tuple[int, bytes]) -> None:
    url = await client.create_ticket(client.address, "PUT", NAME, ttl_s=600, max_bytes=10, part_count=3)
    for index, content in parts:
        await upload(url.replace(NAME, part_name(NAME, index)), content)


def described(content: bytes, unpacked_max_bytes: int = MIB) -> BuiltLayer:
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    return BuiltLayer(digest=digest, size_bytes=1, media_type="", unpacked_max_bytes=unpacked_max_bytes)


def notice(index: int, layer: BuiltLayer) -> str:
    return f"       {UPLOAD_NOTICE}" + json.dumps({"index": index, "layer": msgspec.to_builtins(layer)})


def new_collector(
    client: BlobClient, known: Mapping[str, LayerRef], unpacked: list[LayerRef]
) -> aclosing[LayerCollector]:
    return aclosing(
        LayerCollector(
            client, client.address, NAME, app_id="", known=known, unpacked_max_bytes=2 * MIB, unpack=unpacked.append
        )
    )


async def commit(client: BlobClient, contents: list[bytes], reusable: Mapping[str, LayerRef]) -> tuple[LayerRef, ...]:
    async with new_collector(client, reusable, []) as collector:
        return await collector.collect([described(content) for content in contents])


async def test_stored_layer_cannot_be_obtained_by_its_digest(client: BlobClient) -> None:
    await upload_parts(client, (0, b"private"))
    layer, duplicate = await commit(client, [b"private", b"private"], {})
    assert await commit(client, [b"private"], {layer.digest: layer}) == (duplicate,)
    with pytest.raises(AppBuildFailed, match="ended without"):
        await commit(client, [b"private"], {})
    await upload_parts(client, (0, b"guess"))
    with pytest.raises(AppBuildFailed, match="does not match"):
        await commit(client, [b"private"], {})


async def test_unpacked_limit_applies_to_the_whole_image(client: BlobClient) -> None:
    with pytest.raises(AppBuildFailed, match="needs 3 MiB unpacked"):
        await commit(client, [b"a", b"b", b"c"], {})


@pytest.mark.parametrize(("index", "error"), [(0, TicketRefused), (3, TicketRefused), (1, BlobTooLarge)])
async def test_ticket_limits_its_parts(client: BlobClient, tmp_path: Path, index: int, error: type[Exception]) -> None:
    with pytest.raises(error):
        await upload_parts(client, (0, b"sixsix"), (index, b"sixsix"))
    assert len(list(tmp_path.glob("temp/*"))) == 1
    await client.delete_temp(client.address, NAME)
    assert not list(tmp_path.glob("temp/*"))


async def test_repeated_layer_counts_once_and_a_reused_one_with_its_stored_size(client: BlobClient) -> None:
    await upload_parts(client, (0, b"a"), (2, b"bb"))
    first, _, last = await commit(client, [b"a", b"a", b"bb"], {})
    assert (last.size_bytes, last.unpacked_max_bytes, last.url) == (2, MIB, client.layer_url(last.digest))
    with pytest.raises(AppBuildFailed, match="needs 3 MiB"):
        await commit(client, [b"a"], {first.digest: msgspec.structs.replace(first, unpacked_max_bytes=3 * MIB)})


@pytest.mark.parametrize("is_copied", [True, False])
async def test_layer_is_unpacked_at_once_but_returned_only_with_a_second_copy(
    client: BlobClient, monkeypatch: pytest.MonkeyPatch, is_copied: bool
) -> None:
    async def replicate(*_: object) -> None:
        await may_finish.wait()
        if not is_copied:
            raise Unavailable("the other node is unreachable")

    may_finish = asyncio.Event()
    unpacked: list[LayerRef] = []
    monkeypatch.setattr(client, "replicate", replicate)
    await upload_parts(client, (0, b"a"))
    async with new_collector(client, {}, unpacked) as collector:
        assert collector.observe(notice(0, described(b"a")))
        await async_wait_until("the nodes are told about the layer", lambda: unpacked)
        collecting = asyncio.ensure_future(collector.collect([described(b"a")]))
        assert not (await asyncio.wait([collecting], timeout=0.05))[0]
        may_finish.set()
        if is_copied:
            assert list(await collecting) == unpacked
        else:
            with pytest.raises(Unavailable):
                await collecting


async def test_forged_notice_gives_no_access_to_a_stored_layer(client: BlobClient) -> None:
    await upload_parts(client, (0, b"private"))
    await commit(client, [b"private"], {})
    await upload_parts(client, (0, b"guess"))
    unpacked: list[LayerRef] = []
    async with new_collector(client, {}, unpacked) as collector:
        collector.observe(notice(0, described(b"private")))
        with pytest.raises(AppBuildFailed, match="does not match"):
            await collector.collect([described(b"private")])
    assert unpacked == []


@pytest.mark.parametrize(
    ("unpacked_max_bytes", "task_count"), [(1, LAYERS_MAX), (MIB, 2), (3 * MIB, 0), (-MIB, 0), (0, 0)]
)
async def test_forged_notices_start_a_bounded_amount_of_work(
    client: BlobClient, unpacked_max_bytes: int, task_count: int
) -> None:
    async with new_collector(client, {}, []) as collector:
        other_tasks = asyncio.all_tasks()
        assert not collector.observe("       Another line")
        malformed = [f"       {UPLOAD_NOTICE}{text}" for text in ("", "{}", '{"a":' + "[" * 10**5)]
        malformed += [notice(index, described(b"a")) for index in (-1, LAYERS_MAX)]
        forged = [notice(0, described(bytes(number), unpacked_max_bytes)) for number in range(2 * LAYERS_MAX)]
        assert all(map(collector.observe, malformed + forged))
        assert len(asyncio.all_tasks() - other_tasks) == task_count
