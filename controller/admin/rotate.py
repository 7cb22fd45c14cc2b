"""`hostd rotate`: replace the cluster's CA and every secret that the bootstrap generated, while apps keep serving.

The CA is replaced first (`hostd.node.rotation`). Its key is sent from node to node and is never written to the store.
The other secrets are in the store, so they are generated only after the old CA has lost access to it. They are replaced
in three deployments of the platform's apps, which accept every key of a comma-separated list and send the first:
`old,new`, then `new,old`, then `new`.

A job receives its store certificate and the trusted CAs only at startup. Jobs with access to the store, which include
the members of databases, therefore restart once, when they trust both CAs and get a certificate from the new one.

The cluster works in every intermediate state, and a rotation can begin in any of them. An interrupted rotation is
therefore completed by a new one with new secrets. This also locks out a node that was removed in the meantime.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from secrets import token_hex
from typing import TypeVar

import click
import msgspec

from controller import tables
from controller.admin import rootcommand
from controller.admin.bootstrap import secrets
from controller.admin.bootstrap.actions import Bootstrapper
from controller.admin.bootstrap.command import MANIFEST_PATH, cluster_outputs, load_manifest
from controller.admin.bootstrap.steps import (
    AddRoute,
    AppPlan,
    BootstrapManifest,
    DeployApp,
    GenRandom,
    LogStep,
    RunApp,
    SecretStep,
    StepOutputs,
    references,
    substitute,
)
from controller.admin.rootcommand import RootClients, print_line
from controller.admin.rotate_databases import print_remaining_steps, replace_database_credentials
from controller.client.blocking import SyncControllerClient
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.resources import Appliance, Inventory
from controller.state.dashboard import dashboard_app
from controller.state.recovery_kit.records import ROTATION_KEY
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery import clock
from discovery.kit.cli import CliCommand
from discovery.types import Put
from discovery.wire.errors import Conflict, ServiceError, Unauthorized, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.client import HostClient
from hostd.cluster_lock import ClusterLock
from hostd.silences import planned_work
from hostd.tables import PROBLEMS
from hostd.types.cluster import DATABASE_RESTART_NOTICE, NewCa, NodeStatus
from hostd.types.conditions import Condition
from hostd.types.jobs import JobSpec

T = TypeVar("T")

RELOAD_DELAY_S = 3.0
"""The time within which every daemon reloads a changed `ca.pem`. The slowest, the router, reloads HAProxy."""
PROPAGATION_TIMEOUT_S = 120.0
DATABASE_RESTART_TIMEOUT_S = 900.0
_POLL_INTERVAL_S = 0.5
_RESTART_VARIABLE = "CA_ROTATION"
"""The variable that is changed to restart an app's jobs. The first deployment in `replace_keys` removes it."""
_RETRY_HINT = "the cluster keeps working; run `hostd rotate` again to finish"
_NOT_REPLACED_NOTICE = """
The previous cluster key, pin and SSH host key are no longer valid. Certificates from `hostd tls client` and open join
tokens are revoked. The cluster CA for apps is new: remove the old one from browsers, and see `flynn cert ca`.
Not replaced: app variables, certificates from ACME or `flynn cert add`, S3 and registry credentials, apps' database
passwords, and users' SSH keys (review them with `flynn key`). Files from `hostd backup` hold the old keys:
restore them with --new-keys. The ACME account key and DNS credentials are not replaced either: run
`hostd acme disable --forget-account`, and set up ACME again. The key of the blobs in an S3 bucket also stays.
If you keep a copy of a node's encryption/keys for store snapshots, copy it again."""
_EXTERNAL_STORE_WARNING = """\
Warning: this command cannot replace the client certificate of an external store (`store_cert`).
A removed node that still has a valid one can read the new keys. Revoke it at the store, and then rotate."""


def secret_variables(manifest: BootstrapManifest, outputs: StepOutputs) -> dict[str, dict[str, str]]:
    """Return, for each platform app, the variables that refer to a generated secret, filled from `outputs`."""
    ids = {step.id for step in manifest.steps if isinstance(step, SecretStep)}
    variables = {}
    for plan in _app_plans(manifest):
        if env := {name: text for name, text in plan.env.items() if references(text) & ids}:
            step = substitute(
                DeployApp(id=plan.name, app=msgspec.structs.replace(plan, env=env, processes={})), outputs
            )
            assert isinstance(step, DeployApp)
            variables[plan.name] = step.app.env
    return variables


def _app_plans(manifest: BootstrapManifest) -> list[AppPlan]:
    return [step.app for step in manifest.steps if isinstance(step, RunApp | DeployApp)]


class KeyRotation:
    """One run of `hostd rotate`."""

    def __init__(
        self, clients: RootClients, bootstrapper: Bootstrapper, manifest: BootstrapManifest, lock: ClusterLock
    ) -> None:
        self._clients = clients
        self._store = clients.store
        self._bootstrapper = bootstrapper
        self._outputs = bootstrapper.outputs
        self._manifest = manifest
        self._secret_steps = [step for step in manifest.steps if isinstance(step, SecretStep)]
        self._lock = lock
        self._nodes: list[NodeStatus] = []

    async def prepare(self) -> None:
        """Read the current secrets and check that every node responds. Changes nothing. Raises `ServiceError`."""
        for step in self._secret_steps:
            self._outputs[step.id] = await self._bootstrapper.stored_output(step.id)
        self._outputs["cluster"] = await cluster_outputs(self._bootstrapper)
        self._nodes = await self._clients.host.nodes()
        await self._on_nodes(lambda host: host.status())
        (await InventoryStore(self._store).read()).complete()

    async def run(self) -> None:
        """Replace and verify everything. Raises `ServiceError`."""
        if any(node.raft_role == "external" for node in self._nodes):
            print_line(_EXTERNAL_STORE_WARNING)
        print_line(DATABASE_RESTART_NOTICE)
        message = "A key rotation is running or was interrupted, so old keys may still be valid."
        condition = Condition("rotation", message, "If `hostd rotate` is not running, run it again.")
        await self._lock.write(Put(ROTATION_KEY, PROBLEMS.encode([condition])))
        old_key = self._outputs["controller-key"]["value"]
        await self.replace_ca()
        await self.replace_keys()
        await configure_clis(self._clients)  # Root needs `flynn` to repair a database that fails the next step.
        print_line("      Updated root's flynn configuration")
        await replace_database_credentials(self._store)
        await self._on_nodes(lambda host: host.rotate_encryption_key())
        print_line("      Encrypted each node's store and job database with a new key")
        await self._begin_phase("[7/7] Verifying the keys through every router")
        for node in self._nodes:
            await self._verify_router(node, old_key)
        await self._store.delete(ROTATION_KEY)
        await self._print_summary()

    async def replace_ca(self) -> None:
        """Replace the CA on all nodes."""
        new_ca = await self._clients.host.generate_ca()
        public_ca = NewCa(certificate=new_ca.certificate)
        signing_ca = NewCa(certificate=new_ca.certificate, key=new_ca.key)
        await self._begin_phase("[1/7] Trusting the new CA alongside the old one")
        await self._change_ca("trust", public_ca)
        await self._on_nodes(lambda host: host.change_ca("issue", signing_ca))
        await self._restart_store_clients()
        await self._begin_phase("[2/7] Reissuing all certificates from the new CA")
        await self._change_ca("switch", signing_ca)
        await self._begin_phase("[3/7] Dropping the old CA, and verifying that every node refuses it")
        await self._change_ca("drop", public_ca)
        await self._on_nodes(
            lambda host: host.change_ca(
                "verify", msgspec.structs.replace(public_ca, probe_certificate=new_ca.probe_certificate)
            )
        )

    async def _change_ca(self, step: str, new_ca: NewCa) -> None:
        await self._on_nodes(lambda host: host.change_ca(step, new_ca))
        await asyncio.sleep(RELOAD_DELAY_S)

    async def _restart_store_clients(self) -> None:
        """Restart the apps that have a store certificate, because a job receives it and `ca.pem` only at startup."""
        plans = [plan for plan in _app_plans(self._manifest) if any(p.store_prefixes for p in plan.processes.values())]
        await self._deploy({plan.name: {_RESTART_VARIABLE: token_hex(4)} for plan in plans})
        await self._restart_appliances()

    async def _restart_appliances(self) -> None:
        """Request a rolling restart of all appliances, and wait for it. Raises `Unavailable`."""
        records, token = InventoryStore(self._store), token_hex(8)

        def request_restart(inventory: Inventory) -> list[Appliance]:
            for name, appliance in inventory.appliances.items():
                inventory.appliances[name] = msgspec.structs.replace(appliance, restart_request=token)
            return list(inventory.appliances.values())

        serving_ids = {item.id for item in (await records.read()).appliances.values() if await self._is_serving(item)}
        appliances = await records.update(request_restart)
        deadline_s = clock.monotonic_s() + DATABASE_RESTART_TIMEOUT_S
        for appliance in appliances:
            while not await self._has_restarted(appliance, must_serve=appliance.id in serving_ids):
                resources = (await records.read()).complete().resources_in(appliance)
                if all(item.database.state != "active" for item in resources):  # For example, its fork has expired.
                    serving_ids.discard(appliance.id)
                if clock.monotonic_s() > deadline_s:
                    message = f"the members of {appliance.name} did not restart within {DATABASE_RESTART_TIMEOUT_S:g} s"
                    raise Unavailable(message, hint="see `hostd doctor`")
                await asyncio.sleep(_POLL_INTERVAL_S)
            if appliance.id in serving_ids:
                print_line(f"      Restarted {appliance.name}")
            else:
                print_line(f"      {appliance.name} was not serving, so the rotation does not wait for it")

    async def _has_restarted(self, appliance: Appliance, *, must_serve: bool) -> bool:
        """Return whether all members' jobs have the appliance's restart token and, if required, one is the primary."""
        specs = await self._member_specs(appliance)
        if any(spec.env.get("RESTART_REQUEST") != appliance.restart_request for spec in specs.values()):
            return False
        return not must_serve or await self._is_serving(appliance)

    async def _is_serving(self, appliance: Appliance) -> bool:
        """Return whether a running job is the primary. A report alone can outlive its node."""
        specs, status = await self._member_specs(appliance), await InventoryStore(self._store).status(appliance.id)
        return any(member.role == "primary" and member.job_id in specs for member in status.members.values())

    async def _member_specs(self, appliance: Appliance) -> dict[str, JobSpec]:
        jobs_by_node = await self._on_nodes(lambda host: host.jobs({"app": appliance.id}, active_only=True))
        return {job.spec.id: job.spec for jobs in jobs_by_node for job in jobs if job.spec.store_prefixes}

    async def replace_keys(self) -> None:
        """Replace the output of every step that generates a secret."""
        new_outputs = {step.id: secrets.generate(substitute(step, self._outputs)) for step in self._secret_steps}  # type: ignore[arg-type]
        previous_keys = await tables.PREVIOUS_SECRETS.get(self._store) or {}
        old_keys = {
            step.id: [self._outputs[step.id]["value"], *previous_keys.get(step.id, [])]
            for step in self._secret_steps
            if isinstance(step, GenRandom)
        }
        await self._begin_phase("[4/7] Accepting the new keys alongside the old ones")
        await self._deploy_keys({id: [*keys, new_outputs[id]["value"]] for id, keys in old_keys.items()})

        await self._begin_phase("[5/7] Switching to the new keys, SSH host key and controller certificate")
        outputs = tables.BOOTSTRAP_OUTPUTS  # No field of a replaced secret may survive.
        records = [Put(outputs.key(id), outputs.encode(output)) for id, output in new_outputs.items()]
        await self._lock.write(Put(tables.PREVIOUS_SECRETS.key(), tables.PREVIOUS_SECRETS.encode(old_keys)), *records)
        self._outputs.update(new_outputs)
        await self._deploy_keys({id: [new_outputs[id]["value"], *keys] for id, keys in old_keys.items()})
        for step in self._manifest.steps:
            if isinstance(step, AddRoute):
                await self._bootstrapper.run_step(substitute(step, self._outputs), print_line)
        await asyncio.sleep(RELOAD_DELAY_S)

        await self._begin_phase("[6/7] Dropping the old keys, and replacing the credentials of databases and backups")
        await tables.PREVIOUS_SECRETS.delete(self._store)
        await tables.CLUSTER_CA.delete(self._store)  # The leader creates a new CA and reissues its certificates.
        await self._deploy_keys({})

    async def _deploy_keys(self, keys_by_step: Mapping[str, Sequence[str]]) -> None:
        outputs = self._outputs | {id: {"value": ",".join(keys)} for id, keys in keys_by_step.items()}
        await self._deploy(secret_variables(self._manifest, outputs), unset=_RESTART_VARIABLE)

    async def _deploy(self, variables: Mapping[str, dict[str, str]], *, unset: str = "") -> None:
        """Deploy apps with these variables, and wait until none of their jobs runs with the old values."""
        for name, env in variables.items():
            await self._bootstrapper.change_environment(name, env, unset=unset)
            deadline_s = clock.monotonic_s() + PROPAGATION_TIMEOUT_S
            while stale_ids := await self._stale_jobs(name, env):
                if clock.monotonic_s() > deadline_s:
                    raise Unavailable(
                        f"{', '.join(stale_ids)} still run with old keys", hint="stop them with `hostd stop`"
                    )
                await asyncio.sleep(_POLL_INTERVAL_S)
            print_line(f"      Redeployed {name}")

    async def _stale_jobs(self, name: str, env: dict[str, str]) -> list[str]:
        labels = {"app": (await self._bootstrapper.app(name)).id}
        jobs_by_node = await self._on_nodes(lambda host: host.jobs(labels, active_only=True))
        return [job.spec.id for jobs in jobs_by_node for job in jobs if not env.items() <= job.spec.env.items()]

    async def _verify_router(self, node: NodeStatus, old_key: str) -> None:
        """Check that a node presents the new pinned certificate, accepts the new cluster key and refuses the old."""
        url, pin = f"https://controller.{self._outputs['cluster']['domain']}", self._outputs["controller-cert"]["pin"]

        async def request_with(key: str) -> None:
            http = SyncHttpClient(url, key=key, pin=pin, connect_to=node.address, timeout_s=10.0)
            await asyncio.to_thread(SyncControllerClient(http).send, GET_CLUSTER())

        deadline_s = clock.monotonic_s() + PROPAGATION_TIMEOUT_S
        while True:
            try:
                await request_with(self._outputs["controller-key"]["value"])
                with contextlib.suppress(Unauthorized):
                    await request_with(old_key)
                    raise Conflict("the old cluster key is still accepted")
                return
            except ServiceError as error:
                if clock.monotonic_s() > deadline_s:
                    raise Unavailable(f"the router on node {node.id}: {error.message}") from error
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _print_summary(self) -> None:
        platform_app_ids = {(await self._bootstrapper.app(plan.name)).id for plan in _app_plans(self._manifest)}
        platform_app_ids |= {
            appliance.id for appliance in (await InventoryStore(self._store).read()).complete().appliances.values()
        }
        for jobs in await self._on_nodes(lambda host: host.jobs(active_only=True)):
            for job in jobs:
                if job.spec.store_prefixes and job.spec.labels.get("app") not in platform_app_ids:
                    print_line(f"Warning: restart job {job.spec.id}; its certificate for the store is from the old CA.")
        node_ids = ", ".join(node.id for node in self._nodes)
        print_line(f"Replaced the CA and all platform keys on {node_ids}.{_NOT_REPLACED_NOTICE}")
        await print_remaining_steps(self._store)
        print_line("\nOn every other computer that uses this cluster, run:")
        for step in self._manifest.steps:
            if isinstance(step, LogStep):
                await self._bootstrapper.run_step(
                    substitute(step, self._outputs), lambda text: print_line(_cluster_add_line(text))
                )

    async def _begin_phase(self, phase: str) -> None:
        """Print a phase, after checking that this run still holds the lock and that the membership is unchanged."""
        await self._lock.write()
        initial_nodes = {(node.id, node.uuid) for node in self._nodes}
        if changed_nodes := initial_nodes ^ {(node.id, node.uuid) for node in await self._clients.host.nodes()}:
            raise Conflict(f"node {min(changed_nodes)[0]} joined or was removed during the rotation")
        print_line(phase)

    async def _on_nodes(self, action: Callable[[HostClient], Awaitable[T]]) -> list[T]:
        return await _on_nodes(self._clients, self._nodes, action)


def _cluster_add_line(text: str) -> str:
    """Return the bootstrap's last line, changed to replace an existing entry."""
    return text.splitlines()[-1].replace("flynn cluster add", "flynn cluster add --force")


async def _on_nodes(
    clients: RootClients, nodes: Iterable[NodeStatus], action: Callable[[HostClient], Awaitable[T]]
) -> list[T]:
    """Call the nodes sequentially. Raises the first `ServiceError`, with the node's name."""
    results = []
    for node in nodes:
        async with clients.node(node.id) as host:
            try:
                results.append(await action(host))
            except Conflict as error:
                raise Conflict(f"node {node.id}: {error.message}") from error
            except ServiceError as error:
                hint = f"every node must be up: start {node.id}, or `hostd remove {node.id}` if it is lost"
                raise Unavailable(f"node {node.id}: {error.message}", hint=hint) from error
    return results


async def configure_clis(clients: RootClients) -> None:
    """Write the current cluster key to root's `flynn` configuration on every node. Raises `Unavailable`."""
    await _on_nodes(clients, await clients.host.nodes(), lambda host: host.configure_cli())


async def rotate(run_dir: Path) -> None:
    """Rotate the keys of the cluster of the host whose sockets are in `run_dir`. Raises `ServiceError`."""
    async with rootcommand.connect(run_dir, store_timeout_s=30.0) as clients, clients.cluster_lock("rotate") as lock:
        manifest, dashboard = load_manifest(MANIFEST_PATH), await dashboard_app(ControllerStore(clients.store))
        if dashboard is None or not dashboard.release_id:
            manifest = manifest.without_dashboard()
        rotation = KeyRotation(clients, await Bootstrapper.open(clients), manifest, lock)
        await rotation.prepare()
        try:
            async with planned_work(clients.store, "rotate"):
                await rotation.run()
        except ServiceError as error:
            error.hint = f"{error.hint}; {_RETRY_HINT}" if error.hint else _RETRY_HINT
            raise


@click.command(
    "hostd rotate",
    cls=CliCommand,
    example="hostd rotate",
    epilog="Exits with 69 if a node is unreachable, with 70 if a deployment fails, and with 75 if another operation "
    "has the cluster's lock or a check fails.",
)
@rootcommand.run_dir_option
def rotate_command(run_dir: Path) -> None:
    """Replace the cluster's keys and certificates.

    Replaces the cluster key, the platform's internal keys, the SSH host key, the controller's certificate and both
    certificate authorities, the administrator passwords and certificates of database servers, and the keys of backups.
    Each node encrypts its store and job database with a new key.

    Apps keep running, but their database sessions are closed. Each database server restarts once. PostgreSQL hands over
    to a standby if it has one. Other servers are unavailable while they restart. Every node must be up.
    After an interruption, run the command again on any node.
    """
    asyncio.run(rotate(run_dir))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(rotate_command, argv, interrupt_hint=_RETRY_HINT)


if __name__ == "__main__":
    sys.exit(main())
