"""A restore that switches one app of a shared database names the apps that stay behind."""

from __future__ import annotations

import re
import shlex

import pytest

from controller.admin.backup.dumps import completion_entry
from controller.admin.backup.restore_resources import AppResourceRestore
from controller.admin.rootcommand import RootClients
from controller.model.auth import RoleGrant
from controller.model.endpoints.resources import ATTACH_RESOURCE, DETACH_RESOURCE
from controller.model.resources import NewAttachment
from discovery import clock
from discovery.client import Services
from hostd.client import HostClient
from tests.controller.cli.conftest import home as home
from tests.controller.client import FullControllerClient
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.conftest import operator as operator
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.rollback_support import Project
from tests.controller.server.changes.rollback_support import project as project
from tests.controller.server.changes.rollback_support import shop as shop
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in


def attach_commands(output: str) -> list[list[str]]:
    """Return the arguments of each command in the output that switches an app."""
    return [shlex.split(command) for command in re.findall(r"flynn (-a .* --force)", output)]


async def test_restore_and_each_switch_name_the_apps_that_remain(project: Project, operator: Operator) -> None:
    await operator.connect(project.shop.client.address)
    await project.add_app("reports", variable="SHOP_URL")
    commands = attach_commands(await operator.flynn("-a", "worker", "pg", "restore", "--at", "latest"))
    assert sorted(args[1] for args in commands) == ["migrate", "reports", "shop", "worker"]
    while commands:
        output = await operator.flynn(*commands.pop(0))
        assert sorted(attach_commands(output)) == sorted(commands)
    urls = [await project.store.resource_env((await project.store.app(name)).id) for name in ("shop", "reports")]
    assert urls[0]["DATABASE_URL"] == urls[1]["SHOP_URL"]


async def test_switch_mentions_a_hidden_app_without_its_name(project: Project) -> None:
    shop = project.shop
    copy = await shop.restore(clock.now_s() - 1)
    secret = await sign_in(shop.servers.controller, "ann", RoleGrant(role="admin", app_id=shop.app.id))
    async with FullControllerClient(shop.client.address, secret) as client:
        info = await client.send(ATTACH_RESOURCE("shop", copy.name, body=NewAttachment(may_displace=True)))
    (remedy,) = info.remedies or ()
    assert remedy.purpose == "switch an app to which you have no access, which still uses shop-postgres"
    assert not re.search("worker|migrate", remedy.command)


@pytest.mark.parametrize("is_still_attached", [True, False])
async def test_restore_of_one_app_from_a_backup_file_names_the_others(
    project: Project, discovery: MemoryDiscovery, capsys: pytest.CaptureFixture[str], is_still_attached: bool
) -> None:
    shop = project.shop
    saved = await shop.servers.inventory.read()
    copy = await shop.restore(clock.now_s() - 1)
    if not is_still_attached:
        await shop.client.send(DETACH_RESOURCE("shop", "shop-postgres"))
    async with HostClient(f"unix://{shop.host.socket}") as hostd, Services(discovery.address) as services:
        clients = RootClients(discovery.directory, hostd, shop.store.raw, services)
        restore = AppResourceRestore(clients, shop.app, saved, "backup", [completion_entry("shop-postgres")])
        await restore.attach({copy.name: "DATABASE_URL"})
    assert sorted(args[1] for args in attach_commands(capsys.readouterr().out)) == ["migrate", "worker"]
