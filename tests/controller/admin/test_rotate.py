"""Replacing the platform's keys, with `hostd rotate` and with those of a backup."""

from __future__ import annotations

import asyncio
import itertools
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.admin import rootcommand, rotate
from controller.admin.backup import restore
from controller.admin.backup.selection import BackupRecord
from controller.admin.bootstrap import command
from controller.admin.bootstrap.steps import BootstrapManifest, LogStep, SecretStep
from controller.appliances import store_keys
from controller.cli import config
from controller.client.asynchronous import ControllerClient
from controller.model.cluster import ClusterInfo
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.deployments import GET_DEPLOYMENT, WATCH_DEPLOYMENT
from controller.model.resources import MemberReport, MemberRole
from controller.state.recovery_kit.records import ROTATION_KEY
from controller.state.resources.inventory import InventoryStore
from discovery.client import Store
from discovery.wire.errors import Conflict, Unauthorized, Unavailable
from discovery.wire.http import server
from hostd import cluster_lock
from hostd.tables import CLUSTER_LOCK
from hostd.types.cluster import NewCa, NodeStatus
from hostd.types.jobs import Job, JobSpec
from router.routes import Routes
from router.settings import read_settings
from tests.controller.admin.stand_ins import as_endpoints
from tests.controller.admin.support import InProcessControllerHost, add_resource, run_bootstrap
from tests.controller.admin.support import manifest as manifest
from tests.controller.appliances.support import in_background
from tests.controller.fake_host import LAYERS
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

SEND = ControllerClient.send
NODE = NodeStatus(id="one", uuid="1", address="127.0.0.1")


class RotatingHost(InProcessControllerHost):
    """A host that records the steps of a rotation, and its router, which accepts the `accepted_keys`."""

    def __init__(self, discovery: MemoryDiscovery, store: Store) -> None:
        super().__init__("one", discovery.directory, discovery.address, programs=["controller"])
        self.store = store
        self.nodes = [NODE]
        self.steps: list[tuple[str, NewCa | None]] = []
        self.on_step: dict[str, Callable[[], Awaitable[object]]] = {}
        self.accepted_keys: list[str] = []
        self.router_requests: list[str] = []
        self.router_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    def endpoints(self) -> list[server.Endpoint]:
        rows = [
            ("GET", "/nodes", self.list_nodes, None),
            ("POST", "/authority", self.generate_ca, None),
            ("POST", "/authority/{step}", self.change_ca, NewCa),
            ("POST", "/encryption-key", self.rotate_encryption_key, None),
            ("POST", "/cli-config", self.configure_cli, None),
        ]
        return [*as_endpoints(rows), *super().endpoints()]

    async def list_nodes(self, _: server.RequestContext) -> list[NodeStatus]:
        return self.nodes

    async def generate_ca(self, _: server.RequestContext) -> NewCa:
        return NewCa(certificate="ca", key="key", probe_certificate="probe")

    async def change_ca(self, request: server.RequestContext) -> None:
        self.steps.append((request.path["step"], request.body))
        if action := self.on_step.get(request.path["step"]):
            await action()

    async def rotate_encryption_key(self, _: server.RequestContext) -> None:
        self.steps.append(("encrypt", None))

    async def configure_cli(self, _: server.RequestContext) -> None:
        self.steps.append(("configure", None))
        certificate, path = await self.output("controller-cert"), self.run_dir / "router.pem"
        path.write_text(certificate["certificate"] + certificate["private_key"])
        self.router_context.load_cert_chain(path)

    async def route_request(self, request: server.RequestContext) -> ClusterInfo:
        """Accept the stored key, and each of `accepted_keys` once."""
        key = server.password_of(request.raw.headers["Authorization"]) or ""
        self.router_requests.append(key)
        if key in self.accepted_keys:
            self.accepted_keys.remove(key)
        elif key != (await self.output("controller-key"))["value"]:
            raise Unauthorized("wrong key")
        return ClusterInfo(version="", domain="", git_address="")

    async def output(self, step: str) -> dict[str, str]:
        item = await self.store.get(f"/bootstrap/{step}")
        assert item is not None
        return msgspec.json.decode(item.value, type=dict[str, str])

    def values_started_with(self, app: str, variable: str) -> list[str]:
        values = (spec.env.get(variable, "") for spec in self.starts if spec.labels["app_name"] == app)
        return [value for value, _ in itertools.groupby(values)]


def without_steps(manifest: BootstrapManifest, *ids: str) -> BootstrapManifest:
    return BootstrapManifest(steps=tuple(step for step in manifest.steps if step.id not in ids))


async def send_after_deployment(client: ControllerClient, call: JsonCall[Any], **options: Any) -> Any:
    """Answer a poll only at the end of the deployment, because each poll costs a TLS handshake."""
    if call.endpoint is GET_DEPLOYMENT:
        async for _ in client.stream(WATCH_DEPLOYMENT(call.path.rpartition("/")[2])):
            pass
    return await SEND(client, call, **options)


@pytest.fixture
async def host(
    discovery: MemoryDiscovery, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[RotatingHost]:
    host, connect = RotatingHost(discovery, raw_store), socket.create_connection
    router = server.application("router", "1", as_endpoints([("GET", "/cluster", host.route_request, None)]))
    async with (
        host.serve(),
        host.register(),
        server.listen_tcp(router, "127.0.0.1", 0, lambda: host.router_context) as port,
    ):

        def connect_to_router(address: tuple[str, int], *args: Any) -> socket.socket:
            assert address == (NODE.address, 443)
            return connect((NODE.address, port), *args)

        monkeypatch.setattr(socket, "create_connection", connect_to_router)
        monkeypatch.setattr(ControllerClient, "send", send_after_deployment)
        yield host


@pytest.fixture
async def without_apps(
    discovery: MemoryDiscovery, host: RotatingHost, manifest: BootstrapManifest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bootstrap a platform that consists only of its secrets."""
    secrets = BootstrapManifest(steps=tuple(step for step in manifest.steps if isinstance(step, SecretStep | LogStep)))
    monkeypatch.setattr(rotate, "load_manifest", lambda _: secrets)
    await run_bootstrap(discovery, secrets)


async def test_rotation_replaces_every_key_in_three_deployments(
    discovery: MemoryDiscovery, host: RotatingHost, manifest: BootstrapManifest, capsys: pytest.CaptureFixture[str]
) -> None:
    await run_bootstrap(discovery, without_steps(manifest, "router", "dashboard"))
    secret_ids = [step.id for step in manifest.steps if isinstance(step, SecretStep)]
    old = {id: await host.output(id) for id in secret_ids}
    await host.store.put(tables.PREVIOUS_SECRETS.key(), encode({"blobstore-key": ["interrupted"]}))
    await rotate.rotate(discovery.directory)

    new = {id: await host.output(id) for id in secret_ids}
    assert not [id for id in secret_ids if old[id] == new[id]]
    for app, variable, id, earlier in (
        ("controller", "CONTROLLER_KEY", "controller-key", ""),
        ("gitreceive", "CONTROLLER_KEY", "push-key", ""),
        ("controller", "DASHBOARD_KEY", "dashboard-key", ""),
        ("blobstore", "BLOBSTORE_KEY", "blobstore-key", ",interrupted"),
    ):
        a, b = old[id]["value"], new[id]["value"]
        assert host.values_started_with(app, variable) == [a, f"{a}{earlier},{b}", f"{b},{a}{earlier}", b]
    assert [bool(value) for value in host.values_started_with("gitreceive", "CA_ROTATION")] == [False, True, False]
    assert host.values_started_with("gitreceive", "SSH_PRIVATE_KEYS")[-1] == new["gitreceive-key"]["private_key"]
    routes = {route.service: route for route in await Routes(host.store).list()}
    assert routes["gitreceive"].proxy_token == new["gitreceive-token"]["value"]
    assert routes["controller"].certificate == new["controller-cert"]["certificate"]
    out = capsys.readouterr().out
    assert "Warning" not in out
    assert out.splitlines()[-1].startswith(
        f"flynn cluster add --force -g 127.0.0.1:2222 -p {new['controller-cert']['pin']}"
    )
    assert out.endswith(f" lab.test {new['controller-key']['value']}\n")


@pytest.mark.usefixtures("without_apps")
async def test_rotation_sends_the_ca_key_only_to_sign_and_waits_until_the_old_key_is_refused(
    host: RotatingHost,
) -> None:
    old_key = (await host.output("controller-key"))["value"]
    host.accepted_keys = [old_key]
    host.on_step["trust"] = lambda: asyncio.sleep(2 * cluster_lock.TTL_S)
    await host.store.put(tables.CLUSTER_CA.key(), b"old")
    await rotate.rotate(host.run_dir)
    assert host.steps == [
        ("trust", NewCa(certificate="ca")),
        ("issue", NewCa(certificate="ca", key="key")),
        ("switch", NewCa(certificate="ca", key="key")),
        ("drop", NewCa(certificate="ca")),
        ("verify", NewCa(certificate="ca", probe_certificate="probe")),
        ("configure", None),
        ("encrypt", None),
    ]
    assert host.router_requests == [(await host.output("controller-key"))["value"], old_key] * 2
    for key in (
        CLUSTER_LOCK.key(),
        tables.PREVIOUS_SECRETS.key(),
        ROTATION_KEY,
        tables.CLUSTER_CA.key(),
    ):
        assert await host.store.get(key) is None


@pytest.mark.usefixtures("without_apps")
@pytest.mark.parametrize(
    "message", ["lost the cluster's lock", "node one joined or was removed", "node one: old CA accepted"]
)
async def test_interrupted_rotation_is_reported_and_keeps_the_keys(host: RotatingHost, message: str) -> None:
    async def interfere() -> None:
        if "lock" in message:
            await host.store.put(CLUSTER_LOCK.key(), b"other")
        elif "joined" in message:
            host.nodes = [replace(NODE, uuid="2")]
        else:
            raise Conflict("old CA accepted")

    host.on_step["verify"], old_key = interfere, await host.output("controller-key")
    with pytest.raises(Conflict, match=message) as failure:
        await rotate.rotate(host.run_dir)
    assert "run `hostd rotate` again" in failure.value.hint
    assert await host.output("controller-key") == old_key
    assert await host.store.get(ROTATION_KEY) is not None


@pytest.mark.usefixtures("without_apps")
async def test_rotation_does_not_begin_while_a_node_is_down(host: RotatingHost) -> None:
    host.nodes.append(replace(NODE, id="two"))
    with pytest.raises(Unavailable, match="node two: "):
        await rotate.rotate(host.run_dir)
    assert (host.steps, await host.store.get(ROTATION_KEY)) == ([], None)


@pytest.mark.usefixtures("without_apps")
async def test_rotation_waits_until_a_database_has_restarted_and_has_a_primary(host: RotatingHost) -> None:
    inventory = InventoryStore(host.store)
    name = (await inventory.update(lambda records: add_resource(records, "orders", {}))).appliance

    async def restart_member(job_id: str) -> None:
        appliance = (await inventory.read()).appliances[name]
        env, labels = {"RESTART_REQUEST": appliance.restart_request}, {"app": appliance.id}
        spec = JobSpec(id=job_id, layers=LAYERS, args=("serve",), env=env, labels=labels, store_prefixes=("/db/",))
        host.jobs = {job_id: Job(spec=spec, host_id="one", status="running", host_ip="", created_at=0)}

    async def report_primary(job_id: str) -> None:
        appliance = (await inventory.read()).appliances[name]
        report = MemberReport(job_id=job_id, role="primary", secrets_revision=appliance.secrets.revision)
        await host.store.put(store_keys.heartbeat_key(appliance.id, 1), encode(report))

    await restart_member("first")
    await report_primary("first")
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(rotate.rotate(host.run_dir))
        credential_steps = [("configure", report_primary)] * 3  # Root's CLI works while these wait.
        for step, action in (("issue", restart_member), ("issue", report_primary), *credential_steps):
            await asyncio.sleep(10 * rotate.RELOAD_DELAY_S)  # on virtual time
            assert host.steps[-1][0] == step
            await action("second")


@pytest.mark.usefixtures("without_apps")
async def test_rotation_continues_if_a_server_is_deleted_while_it_restarts(host: RotatingHost) -> None:
    inventory = InventoryStore(host.store)
    name = (await inventory.update(lambda records: add_resource(records, "of-a-fork", {}))).appliance
    id = (await inventory.read()).appliances[name].id
    spec = JobSpec(id="first", layers=LAYERS, args=("serve",), labels={"app": id}, store_prefixes=("/db/",))
    host.jobs = {"first": Job(spec=spec, host_id="one", status="running", host_ip="", created_at=0)}
    await host.store.put(store_keys.heartbeat_key(id, 1), encode(MemberReport(job_id="first", role="primary")))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(rotate.rotate(host.run_dir))
        await asyncio.sleep(10 * rotate.RELOAD_DELAY_S)  # on virtual time
        assert host.steps[-1][0] == "issue"
        await tables.RESOURCES.delete(host.store, "of-a-fork")
        await tables.APPLIANCES.delete(host.store, name)
        host.jobs = {}
    assert ("configure", None) in host.steps


@pytest.mark.usefixtures("without_apps")
async def test_rotation_does_not_claim_to_have_restarted_a_server_that_is_down(
    host: RotatingHost, capsys: pytest.CaptureFixture[str]
) -> None:
    name = (await InventoryStore(host.store).update(lambda records: add_resource(records, "orders", {}))).appliance
    appliance_id = (await InventoryStore(host.store).read()).appliances[name].id
    stale_report = MemberReport(job_id="on-a-removed-node", role="primary")
    lease = await host.store.lease_grant(10)
    await tables.MEMBER_REPORTS.put(host.store, f"{appliance_id}/members/1", stale_report, lease=lease)
    await rotate.rotate(host.run_dir)
    lines = [line for line in capsys.readouterr().out.splitlines() if name in line]
    assert ["not serving" in line for line in lines] == [True, True]


@pytest.mark.parametrize(("with_new_keys", "is_drill"), [(False, False), (True, False), (False, True)])
async def test_restore_restarts_the_platform_with_the_domain_and_keys_of_the_backup(
    discovery: MemoryDiscovery,
    host: RotatingHost,
    manifest: BootstrapManifest,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    *,
    with_new_keys: bool,
    is_drill: bool,
) -> None:
    manifest = without_steps(manifest, "blobstore", "router", "gitreceive", "gitreceive-route", "dashboard")
    monkeypatch.setattr(restore, "load_manifest", lambda _: manifest)
    monkeypatch.setattr(command, "configure_cli", lambda *_: host.steps.append(("configure", None)))
    await run_bootstrap(discovery, manifest)
    own_key, saved_key = (await host.output("controller-key"))["value"], "5" * 32
    records = [
        BackupRecord("/bootstrap/controller-key", encode({"value": saved_key})),
        BackupRecord("/bootstrap/cluster", encode({"domain": "saved.test"})),
        BackupRecord("/bootstrap/artifact-old", encode({"id": "old"})),
    ]
    async with rootcommand.connect(discovery.directory) as clients:
        await restore.ClusterRestore(clients).restart_controller(records, with_new_keys=with_new_keys)
        await restore.ClusterRestore(clients).restart_platform(is_drill=is_drill)
    (job,) = host.up_jobs()
    assert (job.spec.env["CONTROLLER_KEY"] in capsys.readouterr().out) != is_drill
    assert job.spec.env["CONTROLLER_KEY"] != own_key
    assert (job.spec.env["CONTROLLER_KEY"] != saved_key) == with_new_keys
    assert [route.domain for route in await Routes(host.store).list()] == ["controller.saved.test"]
    assert (await read_settings(host.store)).domain == "saved.test"
    assert (await host.store.get("/bootstrap/artifact-old"), host.steps) == (None, [("configure", None)])


@pytest.mark.usefixtures("without_apps")
async def test_rotation_warns_about_certificates_that_it_cannot_replace(
    host: RotatingHost, capsys: pytest.CaptureFixture[str]
) -> None:
    host.nodes = [replace(NODE, raft_role="external")]
    await InventoryStore(host.store).update(lambda records: add_resource(records, "stopped", {}))
    for id, prefixes in (("store-client", ("/a/",)), ("plain-job", ())):
        spec = JobSpec(id=id, layers=LAYERS, args=("serve",), store_prefixes=prefixes)
        host.jobs[id] = Job(spec=spec, host_id="one", status="running", host_ip="", created_at=0)
    await rotate.rotate(host.run_dir)
    external, job = [line for line in capsys.readouterr().out.splitlines() if line.startswith("Warning")]
    assert ("external store" in external, "restart job store-client" in job) == (True, True)


@pytest.mark.usefixtures("without_apps")
async def test_old_keys_stay_recorded_if_the_rotation_is_interrupted_after_the_switch(host: RotatingHost) -> None:
    async def take_lock_after_switch() -> None:
        await async_wait_until("the old keys are recorded", lambda: host.store.get(tables.PREVIOUS_SECRETS.key()), 30)
        await host.store.put(CLUSTER_LOCK.key(), b"other")

    old_key = (await host.output("controller-key"))["value"]
    with pytest.raises(Conflict, match="lost the cluster's lock"):
        await asyncio.gather(rotate.rotate(host.run_dir), take_lock_after_switch())
    stored = await host.store.get(tables.PREVIOUS_SECRETS.key())
    assert stored
    assert msgspec.json.decode(stored.value)["controller-key"] == [old_key]


@pytest.mark.usefixtures("without_apps")
async def test_rotation_waits_for_every_member_and_a_primary_but_not_for_client_jobs(host: RotatingHost) -> None:
    inventory = InventoryStore(host.store)
    name = (await inventory.update(lambda records: add_resource(records, "orders", {}))).appliance

    async def run_job(number: int, role: MemberRole | None) -> None:
        appliance, id = (await inventory.read()).appliances[name], f"job-{number}"
        env, labels = {"RESTART_REQUEST": appliance.restart_request}, {"app": appliance.id}
        spec = JobSpec(id=id, layers=LAYERS, args=("serve",), env=env, labels=labels)
        if role:
            spec = replace(spec, store_prefixes=("/db/",))
            await host.store.put(
                store_keys.heartbeat_key(appliance.id, number), encode(MemberReport(job_id=id, role=role))
            )
        host.jobs[id] = Job(spec=spec, host_id="one", status="running", host_ip="", created_at=0)

    async def current_step() -> str:
        await asyncio.sleep(rotate.RELOAD_DELAY_S + 1)
        return host.steps[-1][0]

    await run_job(1, "primary")
    await run_job(2, "standby")
    await run_job(3, None)
    async with in_background(rotate.rotate(host.run_dir)):
        assert await current_step() == "issue"
        await run_job(1, "primary")
        assert await current_step() == "issue"
        await run_job(1, "standby")
        await run_job(2, "standby")
        assert await current_step() == "issue"
        await run_job(2, "primary")
        assert await current_step() == "drop"


@pytest.mark.usefixtures("without_apps")
async def test_configure_cli_replaces_the_default_cluster_with_the_stored_keys(
    host: RotatingHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refreshed: list[config.ClusterProfile] = []
    monkeypatch.setattr(command, "refresh_cluster_profile", lambda profile, _: refreshed.append(profile))
    monkeypatch.setenv("FLYNNRC", str(tmp_path / "flynnrc"))
    old, other = (config.ClusterProfile(name=name, url=f"https://{name}.test") for name in ("default", "other"))
    config.save(config.ClientConfig(default="other", clusters=(old, other)))
    printer, manifest = command.StepPrinter(is_json=False), BootstrapManifest(steps=())
    await command.bootstrap(
        host.run_dir, "", printer, manifest=manifest, should_configure_cli=True, should_run_steps=False
    )
    expected = config.ClusterProfile(
        name="default",
        url="https://controller.lab.test",
        key=(await host.output("controller-key"))["value"],
        pin=(await host.output("controller-cert"))["pin"],
        git_address="127.0.0.1:2222",
        address="127.0.0.1",
        host_socket=str(host.socket),
    )
    assert (config.load().find(""), config.load().find("other"), refreshed) == (expected, other, [expected])
