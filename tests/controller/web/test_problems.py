"""Cause a problem, press the button that the dashboard shows for it, and see it end."""

from __future__ import annotations

import asyncio
import html
import re
from dataclasses import dataclass
from dataclasses import replace as replace_fields

import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.auth import RoleGrant
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.cron import NewSchedule
from controller.model.deployments import NewDeployment
from controller.model.endpoints.alerts import LIST_PROBLEMS
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.cron import ADD_SCHEDULE, RUN_SCHEDULE
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.formations import Scale
from controller.model.grants import GrantEdit
from controller.model.problem_kinds import PROBLEM_KINDS
from controller.model.releases import ProcessType
from controller.model.remedies import remedy_with_call, restart_remedy, without_remedies
from controller.model.resources import Appliance, ApplianceStatus, BackupHistory, DatabaseStatus, Inventory
from controller.model.restore_points import KeptMigration
from controller.server.cluster_status import problems_of_apps
from controller.state import shared_variables
from controller.state.alerts.problems import from_condition
from controller.state.resources import reports
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from controller.web.problems import PROBLEM_PAGES
from discovery.client import Store
from discovery.wire.errors import Remedy
from hostd.client import NodeRecords
from hostd.problems import publish_problems
from hostd.types.cluster import Node
from hostd.types.conditions import Condition
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.state.resources.inventories import add_appliance, add_resource
from tests.controller.web.support import postgres_image as postgres_image
from tests.controller.web.support import report_ready
from tests.support.dashboard_client import PageClient, PageReply
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.usefixtures("short_min_uptime")


@dataclass
class RemedyForm:
    action: str
    fields: dict[str, str]
    markup: str

    async def submit(self, web: PageClient) -> PageReply:
        return await web.post(self.action, self.fields)


async def buttons(web: PageClient, path: str = "/") -> dict[str, RemedyForm]:
    """Return the forms of the remedies on a page, by their labels."""
    forms = {}
    pattern = r'<form method="post" action="([^"]*/remedies/[^"]*)".*?<button[^>]*>(.*?)</button>'
    for form in re.finditer(pattern, (await web.get(path)).text, re.DOTALL):
        fields = {name: html.unescape(value) for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', form[0])}
        forms[html.unescape(form[2])] = RemedyForm(html.unescape(form[1]), fields, form[0])
    return forms


class ProblemPage:
    """The overview of a user who has all rights."""

    def __init__(self, web: PageClient, client: FullControllerClient) -> None:
        self._web = web
        self._client = client

    async def wait_for(self, kind: str, *, is_present: bool = True) -> None:
        for _ in range(200):
            if any(problem.kind == kind for problem in await self._client.send(LIST_PROBLEMS())) == is_present:
                return
            await asyncio.sleep(2)
        raise AssertionError(f"{kind}: {await self._client.send(LIST_PROBLEMS())}")

    async def end(self, kind: str, label: str) -> None:
        """Wait for a problem, press a button, and wait until the problem has ended."""
        await self.wait_for(kind)
        reply = await (await buttons(self._web))[label].submit(self._web)
        assert reply.status == 303, reply.text
        await self.wait_for(kind, is_present=False)


@pytest.fixture
def problems(web: PageClient, client: FullControllerClient) -> ProblemPage:
    return ProblemPage(web, client)


@pytest.fixture
async def app(client: FullControllerClient, host: FakeHost) -> App:
    return await running_app(client, host, 1)


async def test_restart_ends_an_outage_and_is_offered_only_to_those_who_may(
    app: App, problems: ProblemPage, web: PageClient, controller: ControllerDaemon, host: FakeHost
) -> None:
    team = await controller.backend.directory.add_team("red")
    await controller.backend.directory.move_app(app, team)
    host.fail_check(host.up_jobs()[0].spec.id, is_up=False)
    await problems.wait_for("app-down")
    for role in ("viewer", "deployer"):
        user = replace_fields(web, token=await sign_in(controller, role, RoleGrant(role=role, team_id=team.id)))
        for path in ("/", f"/apps/{app.name}"):
            assert list(await buttons(user, path)) == ["Restart web"] * (role == "deployer"), (role, path)
            text = (await user.get(path)).text
            assert text.count(f"<code>flynn -a {app.name} restart web</code>") == 1
            assert f'href="/apps/{app.name}/logs">View logs' in text
    await problems.end("app-down", "Restart web")


async def test_rollback_ends_a_crash_loop_but_never_undoes_a_later_release(
    app: App, problems: ProblemPage, web: PageClient, client: FullControllerClient
) -> None:
    async def make_current(*args: str) -> None:
        await client.set_release(app.id, (await new_release(client, app, *args)).id)
        await client.scale(app.id, Scale(processes={"web": 1}))

    await make_current("crash", "7")
    await problems.wait_for("app-failing")
    stale = (await buttons(web))["Roll back to v1"]
    await problems.end("app-failing", "Roll back to v1")
    current_id = (await client.app(app.id)).release_id
    stale.fields["request_id"] = "another"
    assert (await stale.submit(web)).status == 412
    assert (await client.app(app.id)).release_id == current_id


async def test_doubled_memory_limit_is_deployed(
    app: App, problems: ProblemPage, web: PageClient, host: FakeHost
) -> None:
    limit_bytes = host.up_jobs()[0].spec.resources.memory_bytes
    for _ in range(3):
        (job,) = await async_wait_until("a job is up", host.up_jobs, 60)
        host.end(job.spec.id)
        host.emit("ended", replace(host.jobs[job.spec.id], end_reason="oom"))
    await problems.end("app-failing", f"Double its memory limit to {2 * limit_bytes // MIB}M")

    def limits() -> list[int]:
        return [job.spec.resources.memory_bytes for job in host.up_jobs()]

    await async_wait_until("the job has the new limit", lambda: limits() == [2 * limit_bytes], 120)


@pytest.mark.parametrize("label", ["Use node one again", "Scale web to 0, without the waiting jobs"])
async def test_buttons_end_the_wait_for_a_node(
    app: App, problems: ProblemPage, client: FullControllerClient, host: FakeHost, raw_store: Store, label: str
) -> None:
    await client.scale(app.id, Scale(processes={"web": 0}))
    await async_wait_until("the app has stopped", lambda: not host.up_jobs())
    await NodeRecords(raw_store).add(Node(id="one", address="127.0.0.1", is_draining=True))
    await asyncio.sleep(1)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await problems.end("app-waiting", label)


async def test_buttons_end_a_failed_deploy_and_its_kept_migration(
    app: App, problems: ProblemPage, client: FullControllerClient, raw_store: Store
) -> None:
    await client.create_deployment(app.id, NewDeployment(release_id=(await new_release(client, app, "crash", "7")).id))
    await problems.end("deploy-failed", "Keep the current release instead")
    await tables.KEPT_MIGRATIONS.put(raw_store, app.id, KeptMigration(app_ids=(app.id,)))
    await problems.end("migration-kept", "Keep the data, if the app works as it is")


async def test_repeated_run_ends_a_failed_one(
    app: App, problems: ProblemPage, client: FullControllerClient, host: FakeHost
) -> None:
    async def end_run(exit_status: int) -> None:
        (job,) = await async_wait_until("it runs", lambda: [j for j in host.up_jobs() if "nightly" in j.spec.args], 90)
        host.end(job.spec.id, status="crashed" if exit_status else "done", exit_status=exit_status)

    schedule = NewSchedule(name="nightly", cron_expression="0 0 1 1 *", args=("serve", "nightly"))
    await client.send(ADD_SCHEDULE(app.id, body=schedule))
    await asyncio.gather(client.send(RUN_SCHEDULE(app.id, "nightly")), end_run(1))
    await asyncio.gather(problems.end("cron-failed", "Repeat the run now"), end_run(0))


async def test_larger_volume_ends_the_warning_about_it(
    problems: ProblemPage, client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    process = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data", size_bytes=64 * MIB),))
    await client.set_release(app.id, (await new_release(client, app, processes={"web": process})).id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await async_wait_until("a job is up", host.up_jobs)
    host.used_volume_bytes = dict.fromkeys(host.volumes, 60 * MIB)
    await problems.end("app-volume", "Enlarge it to 128M")


async def test_restart_applies_a_pending_variable(app: App, web: PageClient, host: FakeHost, raw_store: Store) -> None:
    await tables.RESOURCE_ENV.put(raw_store, app.id, {"DATABASE_URL": "postgres://new"})
    assert (await (await buttons(web, f"/apps/{app.name}"))["Restart the app"].submit(web)).status == 303
    await async_wait_until("a job has it", lambda: any("DATABASE_URL" in job.spec.env for job in host.up_jobs()), 60)


async def test_deployer_of_a_team_applies_its_outdated_shared_values(
    app: App, web: PageClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    def has_value(value: str) -> bool:
        return [job.spec.env.get("KEY") for job in host.up_jobs()] == [value]

    team = await controller.backend.directory.add_team("red")
    await controller.backend.directory.move_app(app, team)
    record_name = shared_variables.record_name(team.id)
    await tables.SHARED_VARIABLES.put(controller.store.raw, record_name, {"KEY": "old"})
    await client.send(EDIT_GRANTS(app.id, body=GrantEdit(add=("KEY",))))
    await client.send(PATCH_CONFIG(app.id, body=ConfigPatch(env=EnvEdit(values={"KEY": "${{shared.KEY}}"}))))
    await async_wait_until("the job has the value", lambda: has_value("old"), 120)
    await asyncio.sleep(30)
    await tables.SHARED_VARIABLES.put(controller.store.raw, record_name, {"KEY": "new"})
    grant = RoleGrant(role="deployer", can_read_secrets=True, team_id=team.id)
    user = replace_fields(web, token=await sign_in(controller, "alice", grant))
    form = (await buttons(user, f"/apps/{app.name}"))["Deploy all apps with outdated shared values"]
    assert (await form.submit(user)).status == 303
    await async_wait_until("the job has the new value", lambda: has_value("new"), 120)


@pytest.mark.usefixtures("postgres_image")
async def test_admin_of_an_app_backs_up_its_database_but_cannot_restart_a_shared_server(
    app: App, problems: ProblemPage, web: PageClient, controller: ControllerDaemon, raw_store: Store
) -> None:
    def add_database(inventory: Inventory) -> None:
        appliance = add_appliance(inventory, is_shared=True)
        add_resource(inventory, appliance, "example-postgres", attachments={app.id: "DATABASE_URL"})

    inventories = InventoryStore(raw_store)
    await inventories.update(add_database)
    inventory = await inventories.read()
    appliance = inventory.appliances[inventory.resources["example-postgres"].appliance]
    history = BackupHistory(error="no space", repository=appliance.repository)
    status = ApplianceStatus(history=history, databases={"db": DatabaseStatus(error="locked")})
    conditions = reports.appliance_problems(
        appliance, [], status, [reports.NamedResource("example-postgres", (app.name,))]
    )
    await publish_problems(raw_store, "test", list(conditions))
    await problems.wait_for("backup-failed")
    assert {"Back it up now", "Restart the shared server"} <= (await buttons(web)).keys()

    admin = replace_fields(web, token=await sign_in(controller, "alice", RoleGrant(role="admin", app_id=app.id)))
    forms = await buttons(admin)
    assert list(forms) == ["Back it up now"]
    await report_ready(controller.store)
    reply = await forms["Back it up now"].submit(admin)
    assert reply.status == 303, reply.text
    assert (await inventories.read()).appliances[appliance.name].backup_request != appliance.backup_request


async def test_tenant_of_a_shared_server_gets_no_remedy_that_names_another_database(
    app: App, store: ControllerStore
) -> None:
    def add_database(inventory: Inventory) -> Appliance:
        appliance = add_appliance(inventory, is_shared=True)
        add_resource(inventory, appliance, attachments={app.id: "DATABASE_URL"})
        return appliance

    appliance = await InventoryStore(store.raw).update(add_database)
    resources = [reports.NamedResource("other-db", ("other",)), reports.NamedResource("db", (app.name,))]
    (outage,) = map(from_condition, reports.appliance_problems(appliance, [], ApplianceStatus(), resources))
    assert "other-db" in repr(outage.remedies)
    (problem,) = await problems_of_apps(store, [outage], [app])
    assert "other-db" not in repr(problem)


async def test_job_cannot_offer_a_button_and_losing_data_needs_the_name_of_the_app(
    app: App, problems: ProblemPage, web: PageClient, raw_store: Store
) -> None:
    call = PATCH_CONFIG(app.id, body=ConfigPatch(env=EnvEdit(values={"LD_PRELOAD": "evil"})))
    forged = Condition("task", "A task fails.", app=app.name).offering(remedy_with_call("fix it", "flynn ps", call))
    await publish_problems(raw_store, "tasks/gitreceive/1", [forged])
    await problems.wait_for("task")
    assert await buttons(web) == {}

    remedies = (remedy_with_call("wipe it", "flynn ps", call, loses_data=True), restart_remedy("restart it", app))
    await publish_problems(raw_store, "test", [Condition("blob", "It is gone.", app=app.name).offering(*remedies)])
    await problems.wait_for("blob")
    forms = await buttons(web)
    assert f'data-confirm-text="{app.name}"' in forms["Wipe it"].markup
    assert "data-confirm-text" not in forms["Restart it"].markup


def test_hint_loses_only_the_exact_sentences_of_its_remedies() -> None:
    first, second = Remedy(purpose="do a", command="a"), Remedy(purpose="do b", command="b")
    assert (
        without_remedies(Condition("task", "", "See `a`.").offering(first, second).hint, [first, second]) == "See `a`."
    )
    extended = f"{second.sentence()} && git push"
    assert without_remedies(f"note\n{first.sentence()}\n{extended}", [first, second]) == f"note\n{extended}"


def test_pages_are_listed_only_for_declared_kinds() -> None:
    assert PROBLEM_PAGES.keys() <= PROBLEM_KINDS.keys()
