"""Who sees which problems, and who may add nodes and alert channels."""

from __future__ import annotations

import pytest
from msgspec.json import encode

from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.alerts import NewAlertChannel, NewSilence
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.endpoints.alerts import (
    ADD_ALERT_CHANNEL,
    ADD_SILENCE,
    LIST_APP_PROBLEMS,
    LIST_PROBLEMS,
    LIST_SILENCES,
    REMOVE_SILENCE,
)
from controller.model.endpoints.apps import CREATE_APP
from controller.model.endpoints.nodes import CREATE_JOIN_TOKEN, LIST_NODES
from discovery.wire.errors import Forbidden
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition
from tests.controller.loops.alerts.support import wait_for_kinds
from tests.support.users import sign_in


async def test_app_viewer_sees_only_the_problems_of_that_app(
    api: ControllerClient, controller: ControllerDaemon
) -> None:
    own, _ = [await api.send(CREATE_APP(body=NewApp(name=name))) for name in ("own", "other")]
    conditions = [Condition("blob", "Missing.", app=name) for name in ("own", "other", "")]
    await controller.store.raw.put(PROBLEMS.key("test"), encode(conditions))
    await wait_for_kinds(api, "blob", "blob", "blob")
    token = await sign_in(controller, "alice", RoleGrant(role="viewer", app_id=own.id))
    async with ControllerClient(api.address, key=token) as http:
        for call in (LIST_PROBLEMS(), LIST_APP_PROBLEMS("own")):
            assert [problem.app for problem in await http.send(call)] == ["own"]
        with pytest.raises(Forbidden):
            await http.send(LIST_NODES())


async def test_admin_without_secrets_adds_no_node_or_channel(
    api: ControllerClient, controller: ControllerDaemon
) -> None:
    async with ControllerClient(api.address, key=await sign_in(controller, "alice", RoleGrant(role="admin"))) as http:
        with pytest.raises(Forbidden):
            await http.send(CREATE_JOIN_TOKEN())
        with pytest.raises(Forbidden):
            await http.send(ADD_ALERT_CHANNEL(body=NewAlertChannel(name="a", url="http://127.0.0.1:9")))


async def test_app_admin_neither_sees_nor_changes_silences(api: ControllerClient, controller: ControllerDaemon) -> None:
    own = await api.send(CREATE_APP(body=NewApp(name="own")))
    token = await sign_in(controller, "alice", RoleGrant(role="admin", app_id=own.id))
    async with ControllerClient(api.address, key=token) as http:
        with pytest.raises(Forbidden):
            await http.send(LIST_SILENCES())
        with pytest.raises(Forbidden):
            await http.send(ADD_SILENCE(body=NewSilence(reason="Migrating", duration_s=60, app="own")))
        with pytest.raises(Forbidden):
            await http.send(REMOVE_SILENCE("rotate"))
