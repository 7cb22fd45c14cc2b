"""The resource manager in a real controller and store. The host is fake, so the tests write the members' reports."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.appliances import store_keys
from controller.daemon import ControllerDaemon
from controller.loops.databases import background, planner
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.errors import AppSuspended, LimitExceeded, ResourceNotReady
from controller.model.jobs import AppJob
from controller.model.quotas import Quota
from controller.model.resources import (
    JOB_UID,
    ApplianceResize,
    BackupHistory,
    CopySource,
    ImageStatus,
    Inventory,
    MemberReport,
    NewAttachment,
    NewResource,
    NewResourceJob,
    ResourceInfo,
    StoredBackup,
    TaskRequest,
    VolumeBackupPolicy,
    WriteFailure,
)
from controller.state.resources import inventory, records
from controller.tables import FORMATIONS, RELEASES
from discovery import clock
from discovery.types import Delete
from discovery.wire.errors import Conflict, Forbidden, Invalid
from discovery.wire.http.client import HttpClient
from hostd import cluster_version
from hostd.errors import ImageNotFound
from hostd.tables import (
    CLUSTER_VERSION,
    INTERNAL_ROUTES,
    PRIMARIES,
    PROBLEMS,
    REDUNDANT_VOLUMES,
    SUSPENSIONS,
    UPDATING_NODE,
)
from hostd.types.cluster import ClusterVersion
from hostd.types.images import LayerRef
from hostd.types.jobs import Suspension
from hostd.types.limits import MIB
from hostd.types.logs import LogLine
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app
from tests.controller.loops.databases.support import ManagedServers, finish_task, published_config
from tests.controller.loops.databases.support import servers as servers
from tests.controller.loops.volume_backups.support import BUCKET
from tests.controller.state.resources.inventories import add_resource, applied_status
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until


async def test_only_relevant_jobs_start_a_pass_which_does_not_read_the_inventory(
    servers: ManagedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    appliance = await servers.add("db")
    await servers.report(appliance, 1, role="primary")

    async def is_idle() -> bool:
        count_before = servers.pass_count
        await asyncio.sleep(1)  # No event marks the last of the passes that the new appliance causes.
        return servers.pass_count == count_before

    await running_app(servers.client, servers.host, name="first")
    await async_wait_until("the manager is idle", is_idle)
    count = servers.pass_count
    await running_app(servers.client, servers.host, name="second")
    await servers.store.raw.put(store_keys.config_key(appliance.id), encode(await published_config(servers, appliance)))
    assert await is_idle()
    assert servers.pass_count == count
    monkeypatch.delattr("controller.state.resources.inventory._decode")
    servers.host.end(servers.jobs(appliance)["member-1"].spec.id)
    await async_wait_until("the member's exit starts a pass", lambda: servers.pass_count > count)
    await async_wait_until("the manager is idle", is_idle)


async def test_add_responds_when_the_server_reports_the_database(servers: ManagedServers) -> None:
    async def is_recorded() -> bool:
        return "shop-postgres" in (await servers.inventory.read()).resources

    appliance = await servers.add("db")
    await servers.change(appliance, is_shared=True)
    await servers.report(appliance, 1, role="primary")
    await servers.client.create_app(NewApp(name="shop"))
    async with HttpClient(servers.client.address, key=KEY) as http, asyncio.TaskGroup() as group:
        new = NewResource(provider="postgres")
        response = group.create_task(http.request("POST", "/apps/shop/resources", into=ResourceInfo, body=new))
        await async_wait_until("the resource is recorded", is_recorded)
        await servers.finish_pass()
        assert not response.done()
        status = applied_status((await servers.inventory.read()).resources["shop-postgres"])
        await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + "databases", encode(status.databases))
        # Sooner than ADD_TIMEOUT_S, after which the request would be answered anyway.
        assert (await asyncio.wait_for(response, 0.5)).state == "ready"


async def test_image_is_rebuilt_only_for_a_new_failure_of_its_current_build(servers: ManagedServers) -> None:
    job = servers.jobs(await servers.add("db"))["member-1"]

    def fail(id: str, layers: tuple[LayerRef, ...]) -> None:
        spec, error = replace(job.spec, id=id, layers=layers), ImageNotFound("no layer").to_body()
        servers.host.emit("ended", replace(job, spec=spec, status="failed", error=error, ended_at=clock.now_s()))

    fail("former-build", (LayerRef(digest="sha256:" + "b" * 64, size_bytes=1),))
    await servers.finish_pass()
    assert await servers.inventory.image("postgres") == servers.image
    fail("current-build", job.spec.layers)
    await servers.finish_pass()
    await async_wait_until("the image is rebuilt", lambda: has_failed_build(servers))
    await servers.leader.aclose()
    await servers.inventory.set_image("postgres", servers.image)
    await servers.start_leader()
    await servers.finish_pass()
    assert await servers.inventory.image("postgres") == servers.image


async def test_hanging_test_restore_fails_and_the_next_one_starts(
    servers: ManagedServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "VERIFICATION_TIMEOUT_MIN_S", 0.3)
    for appliance in (await servers.add("first"), await servers.add("second")):
        backups = (StoredBackup(id="1", kind="full", finished_at=1),)
        history = BackupHistory(backups=backups, repository=appliance.repository)
        await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + "backups", encode(history))
        await servers.report(appliance, 1, role="primary")

    async def have_failed() -> bool:
        appliances = (await servers.inventory.read()).appliances.values()
        return all("did not finish" in appliance.verification.error for appliance in appliances)

    await async_wait_until("both test restores have failed", have_failed)
    task_ids = [spec.id for spec in servers.host.starts if "task" in spec.labels]
    assert (len(task_ids), task_ids) == (2, servers.host.stops)


async def test_tasks_that_cannot_start_are_reported_and_retried(servers: ManagedServers) -> None:
    async def start_errors() -> list[str]:
        await servers.finish_pass()
        current = await servers.inventory.read()
        return [current.appliances[appliance.name].verification.start_error, current.resources["copy"].copy_start_error]

    async def are_blocked() -> bool:
        return all("not built yet" in error for error in await start_errors())

    async def have_started() -> bool:
        return not any(await start_errors())

    appliance = await servers.add("db")
    await servers.change(appliance, is_shared=True, memory_bytes=2048 * MIB)
    await servers.inventory.set_image("postgres", ImageStatus())
    source, prefix = CopySource(resource="db"), store_keys.appliance_prefix(appliance.id)
    copy = await servers.inventory.update(lambda i: add_resource(i, appliance, "copy", attachments={}, source=source))
    history = BackupHistory(
        backups=(StoredBackup(id="1", kind="full", finished_at=1),), repository=appliance.repository
    )
    await servers.store.raw.put(prefix + "backups", encode(history))
    await servers.store.raw.put(prefix + "databases", encode(applied_status(copy).databases))
    await servers.report(appliance, 1, role="primary")
    await async_wait_until("both tasks report why they cannot start", are_blocked)
    await async_wait_until("the build has failed", lambda: has_failed_build(servers))
    await servers.inventory.set_image("postgres", servers.image)
    await async_wait_until("both tasks have started", have_started)
    assert [spec.resources.memory_bytes for spec in servers.host.starts if "task" in spec.labels] == [1024 * MIB] * 2


async def has_failed_build(servers: ManagedServers) -> str:
    return (await servers.inventory.image("postgres")).error  # The fake host cannot build images.


async def test_resize_names_the_member_that_it_waits_for_and_passes_a_stalled_one(servers: ManagedServers) -> None:
    appliance = await servers.add("db", member_count=2)
    size_bytes = appliance.volume_bytes + MIB

    def resized_members() -> set[str]:
        return {type for type, job in servers.jobs(appliance).items() if job.spec.volumes[0].size_bytes == size_bytes}

    async def waiting_reason() -> str:
        return (await servers.inventory.read()).appliances[appliance.name].waiting_reason

    await servers.report(appliance, 1, role="primary")
    await servers.report(appliance, 2, role="starting")
    await servers.change(appliance, volume_bytes=size_bytes)
    await async_wait_until("the unhealthy member is resized", resized_members)
    await servers.finish_pass()
    assert resized_members() == {"member-2"}
    assert "member-1 with new settings is waiting, because member-2 on node one is starting" in await waiting_reason()
    await asyncio.sleep(planner.STALLED_AFTER_S)
    await servers.finish_pass()
    await async_wait_until("the primary is resized", lambda: len(resized_members()) == 2)
    assert await waiting_reason() == ""


@pytest.mark.parametrize("other_role", ["standby", "starting"])
@pytest.mark.parametrize(
    ("provider", "failure", "is_restarted"),
    [
        ("postgres", WriteFailure("timeout"), True),
        ("postgres", WriteFailure("error"), True),
        ("postgres", WriteFailure("connections"), False),
        ("postgres", WriteFailure("connections", "one_tenant"), False),
        ("postgres", WriteFailure("no-standby"), False),
        ("redis", WriteFailure("connections"), True),
    ],
)
async def test_primary_that_stays_unresponsive_restarts_without_a_switchover(
    servers: ManagedServers, other_role: str, provider: str, failure: WriteFailure, is_restarted: bool
) -> None:
    await servers.inventory.set_image("valkey", servers.image)
    appliance = await servers.add("db", member_count=2, provider=provider)
    primary_id = servers.jobs(appliance)["member-1"].spec.id
    await servers.report(appliance, 1, role="primary", write_failures=(failure,))
    await servers.report(appliance, 2, role=other_role)
    await servers.change(appliance, restart_request="now")
    await asyncio.sleep(15)
    assert servers.jobs(appliance)["member-1"].spec.id == primary_id
    await asyncio.sleep(45)
    assert (servers.jobs(appliance)["member-1"].spec.id != primary_id) == is_restarted


async def test_resize_keeps_the_volume_if_its_size_is_omitted_or_equal(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    resources, app = controller.backend.resources, await client.create_app(NewApp(name="shop"))
    await resources.add(app, NewResource(provider="redis", name="shop-db", volume_bytes=2**30))
    for limits in (ApplianceResize(memory_bytes=2**31), ApplianceResize(volume_bytes=2**30)):
        info = await resources.resize("shop-db", limits)
        assert (info.memory_bytes, info.volume_bytes) == (2**31, 2**30)
    with pytest.raises(Invalid, match="cannot shrink"):
        await resources.resize("shop-db", ApplianceResize(volume_bytes=2**30 - 1))


async def test_requests_that_conflict_with_a_resource_are_refused(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    resources, app = controller.backend.resources, await client.create_app(NewApp(name="shop"))
    postgres, source = NewResource(provider="postgres"), CopySource(resource="shop-db")
    await resources.add(app, replace(postgres, name="shop-db"))
    await resources.add(app, replace(postgres, name="shop-second", variable="SHOP_DB_URL"))
    for new, error, message in (
        (replace(postgres, name="shop-db", variable="OTHER_URL"), Conflict, "shop-db exists"),
        (replace(postgres, is_dedicated=True), Conflict, "is set by resource shop-db"),
        (replace(postgres, volume_bytes=2**30), Invalid, "whole server"),
        (replace(postgres, source=replace(source, is_from_backup=True)), Conflict, "does not have its data yet"),
        (NewResource(provider="redis", source=source), Invalid, "cannot be copied"),
    ):
        with pytest.raises(error, match=message):
            await resources.add(app, new)
    with pytest.raises(Conflict, match="SHOP_DB_URL of shop is already set"):
        await resources.attach(app, "shop-second", NewAttachment(may_displace=True))
    with pytest.raises(Conflict, match="still attached"):
        await resources.purge("shop-db")


async def test_purge_of_an_app_keeps_only_its_shared_resources(
    controller: ControllerDaemon, client: FullControllerClient
) -> None:
    resources, app = controller.backend.resources, await client.create_app(NewApp(name="shop"))
    for name in ("own", "removed", "shared"):
        await resources.add(app, NewResource(provider="postgres", name=f"shop-{name}", variable=f"{name.upper()}_URL"))
    await resources.detach(app, "shop-removed")
    await resources.attach(await client.create_app(NewApp(name="other")), "shop-shared", NewAttachment())
    await resources.purge_unshared(app.id)
    assert [info.name for info in await resources.list_resources()] == ["shop-shared"]


async def test_only_volumes_of_standbys_are_redundant_and_only_those_of_retired_members_are_deleted(
    servers: ManagedServers,
) -> None:
    async def redundant_ids() -> list[str]:
        await asyncio.sleep(1)
        stored = await REDUNDANT_VOLUMES.get(servers.store.raw, appliance.name)
        assert stored is not None
        return stored

    appliance = await servers.add("db", member_count=2)
    first, second = (await servers.store.volumes(appliance.id)).values()
    await servers.report(appliance, 2, role="standby")
    assert await redundant_ids() == []
    await servers.report(appliance, 1, role="primary")
    assert await redundant_ids() == [second.id]
    servers.host.has_stuck_volumes = True
    await servers.change(appliance, members={1: "one"})
    assert await redundant_ids() == [second.id]
    servers.host.has_stuck_volumes = False
    await servers.finish_pass()
    assert (servers.host.volumes, list(servers.jobs(appliance))) == ({first.name_on_host}, ["member-1"])
    assert list((await servers.store.volumes(appliance.id)).values()) == [first]
    assert len(await servers.client.releases(appliance.id)) == 1


async def test_member_runs_with_its_own_keys_until_its_database_is_removed(servers: ManagedServers) -> None:
    appliance, store = await servers.add("db"), servers.store.raw
    spec = servers.jobs(appliance)["member-1"].spec
    assert spec.store_prefixes == (
        f"/appliances/{appliance.id}/",
        f"/patroni/{appliance.id}/",
        f"{PRIMARIES.prefix}{appliance.name}/",
    )
    assert (spec.env["MEMBER"], len(spec.ports), spec.volumes[0].is_exclusive) == ("1", 2, True)
    assert int(spec.env["MEMORY_BYTES"]) == spec.resources.memory_bytes == appliance.memory_bytes
    await store.put(store_keys.heartbeat_key(appliance.id, 1), encode(MemberReport(job_id=spec.id, role="primary")))
    assert (await published_config(servers, appliance)).leaving_members == ()
    await store.put(UPDATING_NODE.key(), b"one")
    assert (await published_config(servers, appliance)).leaving_members == (1,)
    assert (await servers.inventory.status(appliance.id)).has_primary
    assert await store.get(INTERNAL_ROUTES.key(str(appliance.port)))

    await servers.inventory.update(lambda i: i.resources.update(db=records.disabled(i.resources["db"])))
    await async_wait_until("the member has stopped", lambda: not servers.jobs(appliance))
    await servers.finish_pass()
    assert ((await servers.inventory.status(appliance.id)).members, len(servers.host.volumes)) == ({}, 1)
    await servers.inventory.update(lambda i: i.resources.update(db=records.deleted(i.resources["db"])))
    await servers.finish_pass()
    current = await servers.inventory.read()
    assert (current.appliances, "db" in current.resources) == ({}, False)
    for key in (
        tables.APPS.key(appliance.id),
        store_keys.config_key(appliance.id),
        INTERNAL_ROUTES.key(str(appliance.port)),
    ):
        assert await store.get(key) is None


async def test_failover_gets_a_grace_period_before_it_is_reported_or_members_restart(servers: ManagedServers) -> None:
    appliance = await servers.add("db", member_count=2)
    await servers.report(appliance, 1, volume_used_percent=90)
    await servers.change(appliance, restart_request="now")
    for delay_s, kinds, stop_count in ((1, ["database-volume"], 0), (30, ["database-down", "database-volume"], 2)):
        await asyncio.sleep(delay_s)
        await servers.finish_pass()
        stored = await PROBLEMS.get(servers.store.raw, f"resources/{appliance.name}")
        assert stored
        assert ([problem.kind for problem in stored], len(servers.host.stops)) == (kinds, stop_count)


async def test_only_a_successful_test_restore_counts_as_a_verification(servers: ManagedServers) -> None:
    appliance = await servers.add("db")
    backups = tuple(StoredBackup(id=id, kind="full", finished_at=1) for id in "12")
    await servers.store.raw.put(
        store_keys.appliance_prefix(appliance.id) + "backups",
        encode(BackupHistory(backups=backups, repository=appliance.repository)),
    )
    await asyncio.sleep(1)
    assert len(servers.host.starts) == 1
    await servers.report(appliance, 1, role="primary")
    assert (await finish_task(servers, 0)).operation == "verify"
    passed = (await servers.inventory.read()).appliances[appliance.name].verification
    assert (passed.backup_id, passed.error, passed.verified_at > 0) == ("2", "", True)
    await servers.change(appliance, verification_request="again")
    await finish_task(servers, 3)
    failed = (await servers.inventory.read()).appliances[appliance.name].verification
    assert (failed.request, "exited with 3" in failed.error, failed.verified_at) == ("again", True, passed.verified_at)


async def test_copy_starts_once_its_database_exists_and_is_finished_only_by_success(servers: ManagedServers) -> None:
    async def copy(name: str, source: CopySource, exit_status: int) -> tuple[TaskRequest, Inventory]:
        start_count = len(servers.host.starts)
        target = await servers.inventory.update(
            lambda i: add_resource(i, appliance, name, attachments={}, source=source)
        )
        await asyncio.sleep(1)
        assert len(servers.host.starts) == start_count
        await servers.store.raw.put(
            store_keys.appliance_prefix(appliance.id) + "databases", encode(applied_status(target).databases)
        )
        request, current = await finish_task(servers, exit_status), await servers.inventory.read()
        assert (request.url, request.is_initial_copy, request.replaces_data) == (
            inventory.resource_url(current, target),
            True,
            True,
        )
        target = current.resources[name]
        assert (target.source, bool(target.copy_error)) == ((source, True) if exit_status else (None, False))
        assert bool(current.appliances[appliance.name].backup_request) == (exit_status == 0)
        return request, current

    appliance = await servers.add("db")
    await servers.report(appliance, 1, role="primary")
    request, current = await copy("fork", CopySource(resource="db"), 1)
    assert (request.operation, request.source_url) == ("load", inventory.resource_url(current, current.resources["db"]))
    request, current = await copy("restored", CopySource(resource="db", is_from_backup=True, target_at=5), 0)
    assert (request.operation, request.database, request.target_at) == (
        "restore",
        current.resources["db"].database.name,
        5,
    )
    assert request.appliance
    assert (request.appliance.databases, request.appliance.secrets.private_key) == ((), "")


@pytest.mark.parametrize("refusal", [LimitExceeded, AppSuspended])
async def test_only_root_dumps_and_loads_despite_a_quota_or_suspension(
    servers: ManagedServers, refusal: type[Exception]
) -> None:
    app, store = await servers.client.create_app(NewApp(name="shop")), servers.store
    await servers.inventory.set_image("valkey", servers.image)
    key = await sign_in(servers.controller, "eve", RoleGrant(role="admin", app_id=app.id, can_read_secrets=True))
    address, path = servers.client.address, "/apps/shop/resources/shop-redis/jobs"
    async with HttpClient(address, key=KEY) as root, HttpClient(address, key=key) as owner:
        await root.request("POST", "/apps/shop/resources", body=NewResource(provider="redis"))
        current = await servers.inventory.read()
        (appliance,), status = current.appliances.values(), applied_status(current.resources["shop-redis"])
        await store.raw.put(store_keys.appliance_prefix(appliance.id) + "databases", encode(status.databases))
        await servers.report(appliance, 1, role="primary")
        with pytest.raises(Forbidden, match="under a lock of its own"):
            await owner.request("POST", path, body=NewResourceJob(operation="load", is_app_locked=True))
        if refusal is AppSuspended:
            await SUSPENSIONS.put(store.raw, app.id, Suspension(app_name="shop", stops_jobs=True))
        else:
            await store.change_app(app.id, lambda app: replace(app, team_id="red"))
            await tables.QUOTAS.put(store.raw, "red", Quota(job_count=0))
        for caller, operation in ((owner, "dump"), (root, "console")):
            with pytest.raises(refusal):
                await caller.request("POST", path, body={"operation": operation})
        transfers = NewResourceJob(operation="dump"), NewResourceJob(operation="load", is_app_locked=True)
        jobs = [await root.request("POST", path, into=AppJob, body=new) for new in transfers]
        with pytest.raises(Forbidden, match="dump or restore job"):
            await owner.request("GET", f"/apps/shop/jobs/{jobs[0].id}/attach")
    await asyncio.sleep(2)
    assert {job.id for job in await servers.client.jobs(app.id)} == {job.id for job in jobs}
    await servers.client.delete_app(app.id)
    await asyncio.sleep(2)
    assert all(servers.host.jobs[job.id].is_stop_requested for job in jobs)


async def test_client_job_gets_its_request_and_terminal_but_no_log_or_app_variables(servers: ManagedServers) -> None:
    app = await servers.client.create_app(NewApp(name="shop"))
    await servers.inventory.set_image("valkey", servers.image)
    new = NewResourceJob(operation="load", args=("-x",), source_url="redis://source", replaces_data=True)
    new = replace(new, has_tty=True, term="vt100", rows=11, columns=22)
    async with HttpClient(servers.client.address, key=KEY) as http:
        resource, path = NewResource(provider="redis", memory_bytes=2**31, volume_bytes=2**33), "/apps/shop/resources"
        await http.request("POST", path, body=resource)
        with pytest.raises(ResourceNotReady):
            await http.request("POST", f"{path}/shop-redis/jobs", body=new)
        current = await servers.inventory.read()
        (appliance,), status = current.appliances.values(), applied_status(current.resources["shop-redis"])
        await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + "databases", encode(status.databases))
        await servers.report(appliance, 1, role="primary")
        await http.request("POST", f"{path}/shop-redis/jobs", body=new)
    (spec,) = [spec for spec in servers.host.starts if spec.labels["app"] == app.id]
    url, (secret,) = (await servers.store.resource_env(app.id))["REDIS_URL"], spec.secrets
    assert msgspec.json.decode(secret.content, type=TaskRequest) == TaskRequest(
        provider="redis", operation="load", url=url, args=("-x",), source_url="redis://source", replaces_data=True
    )
    assert (secret.uid, spec.env["TERM"], "REDIS_URL" in spec.env, spec.has_log) == (JOB_UID, "vt100", False, False)
    assert (spec.has_tty, spec.rows, spec.columns) == (True, 11, 22)
    limits = spec.resources
    assert (limits.memory_bytes, limits.temp_disk_bytes, limits.is_batch) == (2**31, 2**34, False)


@pytest.mark.parametrize("has_task", [True, False])
async def test_new_leader_adopts_a_test_restore_and_reports_its_last_error_line(
    servers: ManagedServers, has_task: bool
) -> None:
    appliance = await servers.add("db")
    history = BackupHistory(
        backups=(StoredBackup(id="1", kind="full", finished_at=1),), repository=appliance.repository
    )
    await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + "backups", encode(history))
    await servers.report(appliance, 1, role="primary")
    await asyncio.sleep(1)
    await servers.leader.aclose()
    if not has_task:
        (name,) = (await tables.TASKS.list(servers.store.raw)).complete()
        await tables.TASKS.delete(servers.store.raw, name)
    await servers.start_leader()
    await servers.finish_pass()
    (spec,) = [spec for spec in servers.host.starts if "task" in spec.labels]
    servers.host.lines[spec.id] = [
        LogLine(job_id=spec.id, sequence=sequence, timestamp=1, stream=stream, text=text)
        for sequence, stream, text in ((1, 2, "warning"), (2, 2, "bad page"), (3, 1, "output"))
    ]
    await finish_task(servers, 1)
    verification = (await servers.inventory.read()).appliances[appliance.name].verification
    assert (verification.error, spec.resources.is_batch) == ("bad page", True)


async def test_no_task_runs_for_an_orphaned_or_removed_copy_or_tests_its_incomplete_server(
    servers: ManagedServers,
) -> None:
    def add_copies(current: Inventory) -> dict[str, object]:
        orphan = add_resource(current, appliance, "orphan", attachments={}, source=CopySource(resource="gone"))
        removed = add_resource(current, appliance, "removed", attachments={}, source=CopySource(resource="db"))
        current.resources["removed"] = removed = records.disabled(removed)
        return {**applied_status(orphan).databases, **applied_status(removed).databases}

    appliance = await servers.add("db")
    history = BackupHistory(
        backups=(StoredBackup(id="1", kind="full", finished_at=1),), repository=appliance.repository
    )
    for name, report in (("databases", await servers.inventory.update(add_copies)), ("backups", history)):
        await servers.store.raw.put(store_keys.appliance_prefix(appliance.id) + name, encode(report))
    await servers.report(appliance, 1, role="primary")
    await asyncio.sleep(1)
    assert (await servers.inventory.read()).resources["orphan"].copy_error == "its source no longer exists"
    assert len(servers.host.starts) == 1


async def test_image_is_built_on_request_and_for_the_first_volume_backup(servers: ManagedServers) -> None:
    appliance = await servers.add("db")
    await servers.inventory.set_image("postgres", replace(servers.image, is_update_requested=True))
    await async_wait_until("the update was attempted", lambda: has_failed_build(servers))
    assert await servers.inventory.image("restic") == ImageStatus()
    policy = VolumeBackupPolicy(app_id=appliance.id, name="data", interval_s=60)
    await servers.inventory.update(lambda current: current.volume_policies.update({f"{appliance.id}.data": policy}))
    await asyncio.sleep(1)
    assert "failed to build" in (await servers.inventory.image("restic")).error


async def test_image_of_an_older_recipe_is_rebuilt_once_every_node_is_updated(servers: ManagedServers) -> None:
    store = servers.store.raw
    await CLUSTER_VERSION.put(store, "", ClusterVersion(number=cluster_version.RELEASE_1_1))
    await servers.inventory.set_image("postgres", replace(servers.image, cluster_version=msgspec.UNSET))
    await servers.add("db")
    await asyncio.sleep(background.BUILD_RETRY_DELAY_S)
    assert not await has_failed_build(servers)

    await cluster_version.advance(store, cluster_version.RELEASE_1_2)
    await async_wait_until("the rebuild was attempted", lambda: has_failed_build(servers))
    assert (await servers.inventory.image("postgres")).artifact_id == servers.image.artifact_id


async def test_member_release_is_stored_again_although_the_leader_has_cached_it(servers: ManagedServers) -> None:
    appliance, store = await servers.add("db"), servers.store
    await store.raw.txn([], [Delete(table.key(appliance.id), is_prefix=True) for table in (RELEASES, FORMATIONS)])
    (formation,) = await async_wait_until("the member is scaled up", lambda: store.formations(appliance.id), 700)
    assert [release.id for release in await store.releases(appliance.id)] == [formation.release_id]


async def test_new_access_key_of_the_bucket_reaches_a_running_server(servers: ManagedServers) -> None:
    appliance = await servers.add("db")
    jobs, bucket = servers.jobs(appliance), replace(BUCKET, secret_access_key="replaced")
    await servers.store.raw.put(tables.BUCKET.key(), encode({"access": encode(bucket).decode()}))
    await asyncio.sleep(1)
    config = await tables.APPLIANCE_CONFIGS.get(servers.store.raw, f"{appliance.id}/config")
    assert config
    assert config.repository
    assert config.repository.bucket
    assert (config.repository.name, config.repository.bucket.secret_access_key) == (appliance.repository, "replaced")
    assert servers.jobs(appliance)["member-1"].spec.id == jobs["member-1"].spec.id
