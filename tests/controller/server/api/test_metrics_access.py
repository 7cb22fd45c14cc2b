"""Cluster-wide metrics reveal only what the caller can see."""

from __future__ import annotations

from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.endpoints.metrics import GET_USAGE, SCRAPE_METRICS
from hostd.types.stats import NODE_SERIES, UsageSums
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.support.users import sign_in


async def test_viewer_of_one_app_sees_no_other_app_and_no_node(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    own, other = await running_app(client, host, 1), await client.create_app(NewApp(name="hidden"))
    host.usage = dict.fromkeys((own.id, other.id, NODE_SERIES), UsageSums(duration_ms=1000))
    token = await sign_in(controller, "alice", RoleGrant(role="viewer", app_id=own.id))
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", key=token) as api:
        usage, text = await api.send(GET_USAGE()), await api.send(SCRAPE_METRICS())
    assert (list(usage.apps), usage.nodes) == ([own.id], {})
    assert b'app="example"' in text
    assert b"hidden" not in text
    assert b"flynn_node_" not in text
