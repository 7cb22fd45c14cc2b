"""IDs stay within their segment of a URL path."""

from __future__ import annotations

import pytest

from controller.blobstore.client import Shelf
from controller.errors import AppNotFound
from controller.types import NewApp
from discovery.wire.errors import Invalid
from tests.controller.client import ControllerClient


async def test_app_id_cannot_select_another_endpoint(client: ControllerClient) -> None:
    await client.create_app(NewApp(name="example"))
    with pytest.raises(AppNotFound):
        await client.stop_job("example?", "job")  # unquoted, this is DELETE /apps/example
    assert (await client.app("example")).name == "example"


async def test_digest_cannot_add_a_query() -> None:
    with pytest.raises(Invalid, match="invalid blob digest"):
        await Shelf("http://127.0.0.1:1", "key").drop_kept("http://127.0.0.1:1", "sha256:0?a=b", min_age_s=0)
