"""The list of statuses that all callers share."""

from __future__ import annotations

from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.endpoints.apps import LIST_APP_STATUSES
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY
from tests.support.users import sign_in


async def test_cached_statuses_are_current_and_filtered_for_each_caller(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    async def names(secret: str) -> list[str]:
        async with ControllerClient(f"http://127.0.0.1:{controller.port}", key=secret) as api:
            return [status.name for status in await api.send(LIST_APP_STATUSES())]

    shop = await client.create_app(NewApp(name="shop"))
    viewer = await sign_in(controller, "alice", RoleGrant(role="viewer", app_id=shop.id))
    assert await names(KEY) == ["shop"]
    await client.create_app(NewApp(name="blog"))
    for _ in range(3):
        assert (await names(KEY), await names(viewer)) == (["blog", "shop"], ["shop"])
