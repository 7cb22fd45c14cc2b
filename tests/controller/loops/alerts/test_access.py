"""Who sees which problems, and who may add nodes and alert channels."""

from __future__ import annotations

import pytest
from msgspec.json import encode

from controller.daemon import ControllerDaemon
from controller.model.alerts import NewAlertChannel, Problem
from controller.model.apps import App, NewApp
from controller.model.auth import RoleGrant
from discovery.wire.errors import Forbidden
from discovery.wire.http.client import HttpClient
from hostd.tables import PROBLEMS
from hostd.types import Condition
from tests.controller.loops.alerts.test_problems import wait_for_kinds
from tests.support.users import sign_in


async def test_app_viewer_sees_only_the_problems_of_that_app(api: HttpClient, controller: ControllerDaemon) -> None:
    own, _ = [await api.request("POST", "/apps", body=NewApp(name=name), into=App) for name in ("own", "other")]
    conditions = [Condition("blob", "Missing.", app=name) for name in ("own", "other", "")]
    await controller.store.raw.put(PROBLEMS.key("test"), encode(conditions))
    await wait_for_kinds(api, "blob", "blob", "blob")
    token = await sign_in(controller, "alice", RoleGrant(role="viewer", app_id=own.id))
    async with HttpClient(api.address, key=token) as http:
        for path in ("/problems", "/apps/own/problems"):
            assert [problem.app for problem in await http.request("GET", path, into=list[Problem])] == ["own"]
        with pytest.raises(Forbidden):
            await http.request("GET", "/nodes")


async def test_admin_without_secrets_adds_no_node_or_channel(api: HttpClient, controller: ControllerDaemon) -> None:
    async with HttpClient(api.address, key=await sign_in(controller, "alice", RoleGrant(role="admin"))) as http:
        with pytest.raises(Forbidden):
            await http.request("POST", "/join-tokens")
        with pytest.raises(Forbidden):
            await http.request("POST", "/alert-channels", body=NewAlertChannel(name="a", url="http://127.0.0.1:9"))
