"""The button of a remedy sends its request with the user's rights, and leads to the progress of its change."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import jinja2
from msgspec.json import encode

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.changes import LIST_CHANGES
from controller.model.endpoints.releases import ROLL_BACK_DATA
from controller.model.remedies import remedy_with_call
from controller.model.restore_points import NewDataRollback
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.controller.web.support import wait_for_text
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in

FORM = {"body": encode(ConfigPatch(env=EnvEdit(values={"COLOR": "red"}))).decode(), "request_id": "first"}


async def test_remedy_that_is_sent_twice_starts_one_change(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    path = f"/remedies/patch/apps/{app.name}/config"
    (location,) = {(await web.post(path, FORM)).headers["Location"] for _ in range(2)}
    await wait_for_text(web, location, "Done.")
    assert len(await client.send(LIST_CHANGES())) == 1


def test_remedy_that_loses_data_leads_to_its_plan(templates: jinja2.Environment) -> None:
    remedy = remedy_with_call("undo it", "flynn", ROLL_BACK_DATA("shop", body=NewDataRollback(before="point")))
    template = templates.from_string(
        '{% from "remedies.html" import remedy_buttons with context %}{{ remedy_buttons(all) }}'
    )
    text = template.render(all=[remedy], request=SimpleNamespace(runnable_remedies=lambda remedies, _: remedies))
    assert ('href="/apps/shop/rollback-with-data?before=point"' in text, "<form" in text) == (True, False)


async def test_remedy_needs_the_permission_of_its_endpoint_and_a_valid_body(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    path = f"/remedies/patch/apps/{app.name}/config"
    viewer = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="viewer")))
    assert (await viewer.post(path, FORM)).status == 403
    assert (await web.post(path, {"body": "[]"})).status == 400
    assert not await client.send(LIST_CHANGES())
