"""Each reader of a party outside the cluster stops at its bound. `test_largest_inputs.py` covers sandboxes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from functools import partial

import pytest

from controller.blobstore.s3 import Bucket
from controller.loops.release_feed.loop import read_feed
from controller.model.alerts import Alert, AlertChannel, Problem, SendRequest
from controller.model.apps import App
from controller.model.builds import GitBranch
from controller.model.cluster import BucketAccess
from controller.model.errors import ForgeError
from controller.model.signin import OidcProvider
from controller.server.auth.signin import worker
from controller.state.alerts.send import send
from controller.state.webhooks import transport
from controller.state.webhooks.forge_client import ForgeClient
from discovery.client import Store
from discovery.wire.errors import Unavailable
from hostd.types.limits import MIB
from tests.support.large_replies import outside as outside
from vagrant.lab.large_replies import LargeReplyServer, serve_large_replies

pytestmark = pytest.mark.real_time


@pytest.fixture
def server() -> Iterator[LargeReplyServer]:
    """Fail the test if more was sent than the largest bound and the sockets' buffers."""
    with serve_large_replies("127.0.0.2", has_tls=False) as server:
        yield server
    assert server.sent_bytes < 48 * MIB


async def test_forge(server: LargeReplyServer, raw_store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "REFUSED_NETWORKS", ())
    monkeypatch.setattr(transport, "APP_PORTS", ())
    send = partial(transport.ForgeTransport(raw_store).send, App(id="a", name="a"))
    forge = ForgeClient(send, GitBranch(url=f"{server.url}/a/b", branch="main"), "github")
    for request in (forge.refs("tags", "v"), forge.checks("a"), forge.set_status("a", "a", "success", "", "")):
        with pytest.raises(ForgeError, match="larger than 4 MiB"):
            await request


async def test_forge_cannot_fill_each_page_with_long_names() -> None:
    page = json.dumps({"statuses": [{"context": "a" * 2000}]}).encode()
    forge = ForgeClient(lambda *_: asyncio.sleep(0, page), GitBranch(url="https://a/b/c", branch="main"), "gitea")
    with pytest.raises(ForgeError, match="does not match the API"):
        await forge.checks("a")


async def test_release_feed(server: LargeReplyServer) -> None:
    with pytest.raises(Unavailable, match="larger than 256 KiB"):
        await read_feed(server.url)


def test_alert_receiver(server: LargeReplyServer) -> None:
    problem = Problem(id="a", kind="a", severity="warning", message="a")
    alert = Alert(id="a", event="test", problem=problem, created_at=1)
    assert send(
        SendRequest(channel=AlertChannel(id="a", name="a", url=server.url), alert=alert, cluster="a")
    ).is_delivered


async def test_identity_provider(outside: LargeReplyServer) -> None:
    issuer = f"{outside.url}/large"
    provider = OidcProvider(name="a", issuer=issuer, client_id="a", client_secret="a", ca_pem=outside.ca_pem)
    with pytest.raises(Unavailable, match="a request to"):
        await worker.SigninWorkers().in_process("oidc:start", dict[str, str], provider=provider, redirect_uri="a")
    assert MIB < outside.sent_bytes < worker.DATA_MAX_BYTES


async def test_bucket(server: LargeReplyServer) -> None:
    access = BucketAccess(url=f"{server.url}/a", prefix="", region="a", access_key_id="a", secret_access_key="a")
    bucket = Bucket(access, listed_max=5000)
    assert await bucket.get_object("a", expected_max_bytes=MIB) is None
    with pytest.raises(Unavailable, match="more than 5000 objects"):
        await bucket.list_objects()
