"""A build job gets only the layers that it uploaded or that its app already has, within the limits of its ticket."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import msgspec
import pytest

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.layers import commit_layers
from buildpack.types import BuiltLayer
from controller.blobstore import daemon
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound, BlobTooLarge, TicketRefused
from controller.blobstore.types import part_name
from hostd.types.images import LayerRef
from hostd.types.limits import MIB
from tests.controller.blobstore.support import upload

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


async def commit(client: BlobClient, contents: list[bytes], reusable: Mapping[str, LayerRef]) -> tuple[LayerRef, ...]:
    digests = [f"sha256:{hashlib.sha256(content).hexdigest()}" for content in contents]
    layers = [BuiltLayer(digest=digest, size_bytes=1, media_type="", unpacked_max_bytes=MIB) for digest in digests]
    return await commit_layers(
        layers,
        reusable,
        lambda index: client.commit_temp(client.address, part_name(NAME, index)),
        client.layer_url,
        2 * MIB,
    )


async def test_stored_layer_cannot_be_obtained_by_its_digest(client: BlobClient) -> None:
    await upload_parts(client, (0, b"private"))
    layer, duplicate = await commit(client, [b"private", b"private"], {})
    assert await commit(client, [b"private"], {layer.digest: layer}) == (duplicate,)
    with pytest.raises(BlobNotFound):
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
