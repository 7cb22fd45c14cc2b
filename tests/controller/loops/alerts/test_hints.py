"""Cause a problem, run the command that its hint names, and see it end. The tests play the part of the jobs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.admin import acme
from controller.model.apps import App
from controller.model.deployments import NewDeployment
from controller.model.endpoints.cron import RUN_SCHEDULE
from controller.model.formations import Scale
from controller.model.logs import NewLogDrain
from controller.model.releases import ProcessType
from controller.model.resources import BackupHistory, StoredBackup
from controller.model.routes import NewRoute
from controller.state.fleet import ports
from controller.state.log_drains import add_drain
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Store
from discovery.types import Delete, Put
from discovery.wire.http.server import Endpoint, RequestContext
from hostd.client import HostClient, NodeRecords
from hostd.types.cluster import Node
from hostd.types.logs import LogDrainProgress
from router.certificates import Certificates
from router.routes import Routes
from router.settings import read_acme_settings
from router.tables import ACME_RESULTS, ACME_SETTINGS, ACME_TASKS
from router.types import AcmeResult
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.support import add_server, lose_node_two
from tests.controller.loops.alerts.support import run_hostd as run_hostd
from tests.controller.loops.certificates.support import new_certificate
from tests.controller.loops.databases.support import ManagedServers, finish_task
from tests.controller.loops.databases.support import servers as servers
from tests.controller.loops.volume_backups.support import BackedUpShop, shorten_grace_period
from tests.controller.loops.volume_backups.support import shop as shop
from tests.controller.state.certificates.acme.support import PUBLIC, failed, record
from tests.controller.state.fleet.volume_support import FakeCluster
from tests.controller.state.fleet.volume_support import cluster as cluster
from tests.router.helpers import route
from tests.support.alert_receivers import HookReceiver
from tests.support.hints import ends_problem, hint_command
from tests.support.memory_store import MemoryDiscovery
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
async def app(client: FullControllerClient, host: FakeHost, operator: Operator) -> App:
    await operator.connect(client.address)
    return await running_app(client, host, 1)


@ends_problem("deploy-failed")
async def test_restart_ends_a_failed_deploy(app: App, client: FullControllerClient, operator: Operator) -> None:
    await client.create_deployment(app.id, NewDeployment(release_id=(await new_release(client, app, "crash", "7")).id))
    await operator.follow_hint("deploy-failed", "restart")


@ends_problem("route-target")
@pytest.mark.parametrize(("process_type", "word"), [("api-web", "update"), ("worker", "remove")])
async def test_changing_a_route_ends_the_problem_of_its_lost_target(
    app: App, client: FullControllerClient, operator: Operator, process_type: str, word: str
) -> None:
    if word == "remove":  # The default route of an app without a web process is not reported.
        await client.add_route(app.id, NewRoute(domain="site.test"))
    release = await new_release(client, app, processes={process_type: ProcessType(args=("serve",))})
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await operator.follow_hint("route-target", word)


@ends_problem("limit")
async def test_extending_the_ports_ends_the_warning_about_them(
    app: App,
    operator: Operator,
    run_hostd: Callable[[list[str]], Awaitable[None]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ports, "APP_PORTS", range(57000, 57000 + ports.PORTS_PER_BLOCK))
    (problem,) = await operator.wait_for("limit")
    assert problem.message == "The cluster uses 2 of 2 ports for apps (100 %)."
    await run_hostd(hint_command(problem.hint, "extend-ports"))
    await operator.wait_for("limit", is_present=False)


@ends_problem("app-down", "app-degraded")
@pytest.mark.parametrize(
    ("kind", "count", "is_up"), [("app-down", 1, True), ("app-down", 1, False), ("app-degraded", 2, False)]
)
async def test_restart_ends_the_problem_of_a_failing_job(
    app: App, client: FullControllerClient, host: FakeHost, operator: Operator, kind: str, count: int, is_up: bool
) -> None:
    await client.scale(app.id, Scale(processes={"web": count}))
    await async_wait_until("the jobs are up", lambda: len(host.up_jobs()) == count)
    job_id = host.up_jobs()[0].spec.id
    host.fail_check(job_id, is_up=is_up)
    (problem,) = await operator.wait_for(kind)
    assert (problem.severity == "critical") == (kind == "app-down")
    assert f" {kind.removeprefix('app-')} " in await operator.flynn("apps")
    jobs = await operator.flynn("-a", app.name, "ps")
    assert (" unhealthy " in jobs, f"{job_id} fails: GET /" in jobs) == (not is_up, True)
    assert (" unhealthy " in await operator.flynn("node", "ps", host.id)) == (not is_up)
    await operator.follow_hint(kind, "restart")


@ends_problem("app-failing", "app-degraded")
@pytest.mark.parametrize(("kind", "args"), [("app-failing", ("crash", "7")), ("app-degraded", ("never-up",))])
async def test_rollback_ends_the_problem_of_a_bad_release(
    app: App, client: FullControllerClient, operator: Operator, kind: str, args: tuple[str, ...]
) -> None:
    await client.set_release(app.id, (await new_release(client, app, *args)).id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await operator.follow_hint(kind, "rollback", "-y")


@ends_problem("app-waiting")
async def test_scaling_down_or_undraining_ends_the_wait_for_a_node(
    app: App,
    client: FullControllerClient,
    raw_store: Store,
    operator: Operator,
    run_hostd: Callable[[list[str]], Awaitable[None]],
) -> None:
    await operator.flynn("-a", app.name, "scale", "web=0")
    await NodeRecords(raw_store).add(Node(id="one", address="127.0.0.1", is_draining=True))
    await asyncio.sleep(1)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await operator.follow_hint("app-waiting", "scale")
    await client.scale(app.id, Scale(processes={"web": 1}))
    (problem,) = await operator.wait_for("app-waiting")
    await run_hostd(hint_command(problem.hint, "undrain"))
    await operator.wait_for("app-waiting", is_present=False)


@ends_problem("cron-failed")
async def test_manual_run_ends_a_failed_run(
    app: App, client: FullControllerClient, host: FakeHost, operator: Operator
) -> None:
    async def end_run(exit_status: int) -> None:
        (job,) = await async_wait_until("it runs", lambda: [j for j in host.up_jobs() if "nightly" in j.spec.args], 90)
        host.end(job.spec.id, status="crashed" if exit_status else "done", exit_status=exit_status)

    await operator.flynn("-a", app.name, "cron", "add", "nightly", "0 0 1 1 *", "--", "serve", "nightly")
    await asyncio.gather(client.send(RUN_SCHEDULE(app.name, "nightly")), end_run(1))
    await asyncio.gather(operator.follow_hint("cron-failed", "cron run", "--detached"), end_run(0))


@ends_problem("alert-channel")
async def test_test_message_ends_a_failed_delivery(app: App, hook: HookReceiver, operator: Operator) -> None:
    hook.status = 500
    await operator.flynn("alert", "test", "hook", code=75)
    hook.status = 200
    await operator.follow_hint("alert-channel", "alert test")


@ends_problem("certificate")
async def test_removal_ends_an_expiring_certificate(app: App, client: FullControllerClient, operator: Operator) -> None:
    await client.add_route(app.name, NewRoute(domain="a.test"))
    await client.add_certificate(app.name, new_certificate("a.test", days=6))
    await operator.follow_hint("certificate", "remove")


@ends_problem("log_drain")
async def test_removal_ends_a_failing_log_drain(
    app: App, discovery: MemoryDiscovery, raw_store: Store, operator: Operator
) -> None:
    class RefusedHost(FakeHost):
        def endpoints(self) -> list[Endpoint]:
            return [*super().endpoints(), Endpoint("GET", "/log-drains", self.drains, "")]

        async def drains(self, _: RequestContext) -> dict[str, LogDrainProgress]:
            return {drain.id: LogDrainProgress(error="refused")}

    drain = await add_drain(ControllerStore(raw_store), app.id, NewLogDrain(url="https://logs.test/"))
    host = RefusedHost("two", discovery.directory / "two", discovery.address)
    async with host.serve(), host.register():
        await operator.follow_hint("log_drain", "remove")


@ends_problem("record")
async def test_put_repairs_a_record(
    app: App, tmp_path: Path, raw_store: Store, operator: Operator, run_hostd: Callable[[list[str]], Awaitable[None]]
) -> None:
    stored = await raw_store.get(tables.APPS.key(app.id))
    assert stored
    await raw_store.put(stored.key, b"{")
    (problem,) = await operator.wait_for("record")
    (tmp_path / "record").write_bytes(stored.value)
    await run_hostd(hint_command(problem.hint, "put", FILE=str(tmp_path / "record")))
    await operator.wait_for("record", is_present=False)


@ends_problem("volume-backup-failed", "volume-backup-unverified")
@pytest.mark.parametrize(("kind", "job"), [("volume-backup-failed", "backup"), ("volume-backup-unverified", "verify")])
async def test_retry_ends_a_failed_volume_job(shop: BackedUpShop, operator: Operator, kind: str, job: Any) -> None:
    await operator.connect(shop.url)
    await shop.service.request(shop.app, "data", job)
    await shop.finish(job, "S3 is unreachable")
    await asyncio.gather(operator.follow_hint(kind, "backups"), shop.finish(job))


@ends_problem("volume-failover-failed", "volume-failed-over")
async def test_failover_problems_end_with_the_node_and_the_old_copy(
    shop: BackedUpShop,
    operator: Operator,
    run_hostd: Callable[[list[str]], Awaitable[None]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await shorten_grace_period(shop)
    await shop.cluster.stop_node_two()
    await shop.finish("failover", "damaged")
    assert (await operator.wait_for("volume-failover-failed"))[0].hint.startswith("Start its node")
    await shop.cluster.start_node_two()
    await operator.wait_for("volume-failover-failed", is_present=False)

    await asyncio.sleep(600)  # the delay between attempts
    await shop.cluster.stop_node_two()
    await shop.finish("failover")
    await shop.cluster.start_node_two()
    await shop.finish("backup")
    (problem,) = await operator.wait_for("volume-failed-over")
    monkeypatch.setenv("HOSTD_RUN_DIR", str(shop.cluster.two.run_dir))
    await run_hostd(hint_command(problem.hint, "volume remove"))
    await operator.wait_for("volume-failed-over", is_present=False)


@ends_problem("volume-backup-waiting")
async def test_disabling_ends_backups_that_cannot_start(shop: BackedUpShop, operator: Operator) -> None:
    await operator.connect(shop.url)
    shop.cluster.one.is_disk_full = shop.cluster.two.is_disk_full = True
    shop.cluster.two.placeholders |= shop.cluster.two.volumes
    await shop.service.request(shop.app, "data", "backup")
    await asyncio.sleep(600)
    await operator.follow_hint("volume-backup-waiting", "disable", "-y", NAME="data")


@ends_problem("volume-missing")
async def test_reset_ends_a_missing_volume(shop: BackedUpShop, operator: Operator) -> None:
    await operator.connect(shop.url)
    await shop.client.scale("shop", Scale(processes={"web": 0}))
    await async_wait_until("the app has stopped", lambda: not shop.cluster.two.up_jobs())
    await shop.cluster.stop_node_two()
    shop.cluster.two.volumes.clear()
    await shop.cluster.start_node_two()
    await operator.follow_hint("volume-missing", "reset", "-y")


@ends_problem("database-change-failed", "task")
@pytest.mark.parametrize("kind", ["database-change-failed", "task"])
async def test_restart_replaces_a_failing_member(servers: ManagedServers, operator: Operator, kind: str) -> None:
    async def report_from_the_new_job() -> None:
        await async_wait_until("the member restarts", lambda: len(servers.host.starts) > 1, 120)
        await servers.report(appliance, 1, role="primary")
        await tables.DATABASE_STATUSES.put(servers.store.raw, f"{appliance.id}/databases", healthy)

    await operator.connect(servers.client.address)
    appliance = await add_server(servers, "shop")
    healthy = (await servers.inventory.status(appliance.id)).databases
    failed = {name: replace(status, error="locked") for name, status in healthy.items()}
    await tables.DATABASE_STATUSES.put(servers.store.raw, f"{appliance.id}/databases", failed)
    await servers.report(appliance, 1, role="primary", failing_tasks=("databases",))
    servers.host.write_log(servers.jobs(appliance)["member-1"].spec.id, "the reason")
    (problem,) = await operator.wait_for(kind)
    assert "the reason" in await operator.flynn(*hint_command(problem.hint, "log")[1:])
    await asyncio.gather(operator.follow_hint(kind, "restart"), report_from_the_new_job())


@ends_problem("database-image")
async def test_another_update_ends_a_failed_rebuild_of_an_image(
    servers: ManagedServers, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def build(*_: object, **__: object) -> AsyncIterator[str]:
        yield "installing"

    await operator.connect(servers.client.address)
    await add_server(servers, "shop")
    await servers.inventory.set_image("valkey", replace(servers.image, is_update_requested=True))
    await operator.wait_for("database-image")  # The fake host cannot build.
    monkeypatch.setattr(HostClient, "build_image", build)
    servers.host.images["valkey"] = replace(servers.host.images["stack"], name="valkey")
    await operator.follow_hint("database-image", "resource update")


@ends_problem("backup-failed", "backup-unverified")
@pytest.mark.parametrize("kind", ["backup-failed", "backup-unverified"])
async def test_new_backup_ends_a_failed_one(servers: ManagedServers, operator: Operator, kind: str) -> None:
    async def report(id: str, request: str, error: str = "") -> None:
        backups = (StoredBackup(id=id, kind="full", finished_at=int(id)),)
        history = BackupHistory(backups=backups, repository=appliance.repository, request=request, error=error)
        await tables.BACKUP_HISTORIES.put(servers.store.raw, f"{appliance.id}/backups", history)

    async def requested() -> str:
        return (await servers.inventory.read()).appliances[appliance.name].backup_request

    async def back_up_on_request() -> None:
        await report("2", await async_wait_until("a backup is requested", requested, 120))
        await finish_task(servers, 0)

    await operator.connect(servers.client.address)
    appliance = await add_server(servers, "shop")
    await report("1", "", "no space" if kind == "backup-failed" else "")
    await finish_task(servers, int(kind == "backup-unverified"))
    await asyncio.gather(operator.follow_hint(kind, "backups create"), back_up_on_request())


@ends_problem("certificate-missing", "certificate-overdue")
@pytest.mark.parametrize("kind", ["certificate-missing", "certificate-overdue"])
async def test_retry_orders_a_certificate_again(
    app: App, raw_store: Store, operator: Operator, short_dir: Path, kind: str
) -> None:
    async def answer(result: AcmeResult) -> None:
        await async_wait_until("there is an order", lambda: ACME_TASKS.get(raw_store, name), 10)
        settings = await read_acme_settings(raw_store)
        put = Put(ACME_RESULTS.key(name), encode(replace(result, settings_serial=settings.serial)))
        await raw_store.txn([], [Delete(ACME_TASKS.key(name)), put])

    name, now_s = "shop.org", clock.now_s()
    issued = replace(record(name), issued_at=now_s, expires_at=now_s + 90 * 86400)
    await Routes(raw_store).add(route("web", name, owner="" if kind == "certificate-missing" else app.id))
    if kind == "certificate-overdue":
        await Certificates(raw_store).put(replace(issued, issued_at=now_s - 80 * 86400, expires_at=now_s + 86400))
    await ACME_SETTINGS.put(raw_store, "", replace(PUBLIC, thumbprint="print"))
    await answer(failed("refused"))
    await asyncio.sleep(5)
    (problem,) = await operator.wait_for(kind)
    assert not await ACME_TASKS.get(raw_store, name)
    args = hint_command(problem.hint, "hostd acme retry")[2:]
    with real_time():
        assert await asyncio.to_thread(acme.main, ["--run-dir", str(short_dir), *args]) == 0
    await answer(AcmeResult(settings_serial=0, record=issued, renew_at=now_s + 86400, wait_s=3600))
    await operator.wait_for(kind, is_present=False)


@ends_problem("database-lost")
async def test_removal_ends_a_lost_database(cluster: FakeCluster, servers: ManagedServers, operator: Operator) -> None:
    await operator.connect(servers.client.address)
    await lose_node_two(servers, cluster, await add_server(servers, "shop", hosts=("two",)))
    await cluster.nodes.remove("two")
    await operator.follow_hint("database-lost", "resource remove", "-y")
