"""`hostd update`: roll this node's version out to the cluster, one node at a time, or roll the cluster back.

The nodes are updated first and the platform's apps last, so a version that fails on a node never reaches the apps.
Each node checks and rolls back its own update (`hostd.cli.switch`).
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import signal
from collections.abc import Awaitable, Callable, Sequence

import click

from discovery import clock
from discovery.client import Store
from discovery.kit.cli import CliCommand
from discovery.wire.errors import Internal, Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd import cluster_lock, cluster_version
from hostd.cli import background, release_file, switch
from hostd.cli.target import DaemonTarget
from hostd.client import NodeRecords
from hostd.config import HostdConfig
from hostd.node import compatibility, discovery_process, self_update, state_format, updates
from hostd.node.cluster.roster import read_nodes
from hostd.node.identity import node_uuid, retirement
from hostd.node.updates import UpdateAttempt, UpdateRequest, UpdateStatus
from hostd.silences import planned_work
from hostd.tables import PENDING_UPDATES, UPDATE_VERSION
from hostd.types.cluster import DATABASE_RESTART_NOTICE

STORE_TIMEOUT_S = 30.0
_UNREACHABLE_TIMEOUT_S = 75.0
"""The time for which a node may be unreachable during its update. It covers a start that times out and the rollback."""
_LEASE_GRACE_S = 10.0
"""The time for which an unreachable node's lease is renewed. The node may have lost power, so its jobs must move."""
_CLUSTER_VERSION_TIMEOUT_S = 5.0
_POLL_INTERVAL_S = 0.3


def _print_progress(text: str) -> None:
    print(text, flush=True)


class ClusterUpdate:
    """One run of `hostd update`."""

    def __init__(self, config: HostdConfig, store: Store) -> None:
        self._config, self._store = config, store
        self._local_id = config.host_id
        self._uuids = {node_id: node.uuid for node_id, node in read_nodes(config).items()} | {
            self._local_id: node_uuid(config)
        }
        self._peer_ids = sorted(self._uuids.keys() - {self._local_id})
        self._is_platform_changed = False
        self._is_committed = False

    def check_names(self, node_ids: Sequence[str]) -> None:
        """Raise `NotFound` unless all of these are nodes of the cluster."""
        if unknown_ids := set(node_ids) - {self._local_id, *self._peer_ids}:
            raise NotFound(f"node {sorted(unknown_ids)[0][:80]!r} not found", hint="`hostd nodes` lists the nodes")

    async def update_cluster(self, node_ids: Sequence[str], version_id: str = "") -> None:
        """Update the named nodes (default: all) to a version on this node (default: the running one).

        Raises `ServiceError`.
        """
        self.check_names(node_ids)
        await self._wait_for_store()
        local_status = await self._get_status(self._local_id)
        target_version, old_version = version_id or local_status.running_version, await self._rolled_out_version()
        if target_version != old_version:
            await compatibility.check_cluster_can_update(self._store)
            _print_progress(DATABASE_RESTART_NOTICE)
        try:
            for node_id in (self._local_id, *(peer for peer in self._peer_ids if peer in (node_ids or self._peer_ids))):
                await self._update_node(node_id, target_version)
            if target_version != old_version:
                await self._finish_rollout(target_version)
        except ServiceError as error:
            raise await self._roll_back(error, target_version, old_version) from error

    async def update_local_node(self, target_version: str) -> None:
        """Switch this node to an installed version, even if hostd or the store is down. Raises `ServiceError`."""
        config, attempt = self._config, None
        if (
            self_update.version_of_process(background.daemon_pid(config)) != target_version
            or self_update.boot_version() != target_version
        ):
            request = UpdateRequest(id=secrets.token_hex(8), version_id=target_version)
            await updates.start(config, request)
            attempt = await self._follow_update(
                self._local_id, request, lambda: asyncio.to_thread(updates.last_attempt, config)
            )
        await self._wait_for_store()
        await self._set_pending(self._local_id, target_version if attempt and attempt.outcome == "postponed" else "")
        old_version = await self._rolled_out_version()
        if target_version != old_version:
            await compatibility.check_cluster_can_update(self._store)
        try:
            await self._finish_rollout(target_version, is_rerun=target_version == old_version)
        except ServiceError as error:
            raise await self._roll_back(error, target_version, old_version) from error

    async def print_cluster_version(self) -> None:
        """Give the cluster version a moment to rise, and print it or what it waits for."""
        with contextlib.suppress(ServiceError):  # the update has succeeded
            deadline_s = clock.monotonic_s() + _CLUSTER_VERSION_TIMEOUT_S
            while (number := await cluster_version.current(self._store)) < MAX_CLUSTER_VERSION:
                if clock.monotonic_s() > deadline_s:
                    _print_progress(f"The cluster version is still {number}. New features wait for these nodes:")
                    for node_id, report in (await compatibility.member_versions(self._store)).items():
                        if report.waiting_for:
                            _print_progress(f"  {node_id}: {report.waiting_for}")
                    return
                await asyncio.sleep(_POLL_INTERVAL_S)
            _print_progress(f"The cluster version is {number}.")

    async def _wait_for_store(self) -> None:
        if condition := retirement(self._config):
            raise Unavailable(condition.message, hint=condition.hint)
        try:
            await switch.retry_check("the store is down", lambda: updates.check_store(self._config), STORE_TIMEOUT_S)
        except Internal as error:
            hint = f"run `hostd doctor`, and see {discovery_process.log_path(self._config)}"
            raise Unavailable(error.message, hint=hint) from error

    async def _rolled_out_version(self) -> str:
        return await UPDATE_VERSION.get(self._store) or self_update.boot_version()

    async def _get_status(self, node_id: str) -> UpdateStatus:
        async with HttpClient(self._api_address(node_id), timeout_s=10) as client:
            return await client.request("GET", "/update", into=UpdateStatus)

    def _api_address(self, node_id: str) -> str:
        is_local = node_id == self._local_id
        return f"unix://{self._config.api_socket}" if is_local else updates.node_address(self._config, node_id)

    async def _try_get_status(self, node_id: str) -> UpdateStatus | None:
        try:
            return await self._get_status(node_id)
        except Unavailable:
            return None

    async def _set_pending(self, node_id: str, target_version: str) -> None:
        """Record the version that a node must switch to later. An empty version clears the record."""
        uuid = self._uuids[node_id]  # node names can be reused
        await switch.retry_check(
            "cannot write to the store",
            lambda: (
                PENDING_UPDATES.put(self._store, uuid, target_version)
                if target_version
                else PENDING_UPDATES.delete(self._store, uuid)
            ),
            STORE_TIMEOUT_S,
        )

    async def _update_node(self, node_id: str, target_version: str) -> None:
        """Switch one node, or record that it must do so later. Raises `ServiceError` if its update fails."""
        status = await self._try_get_status(node_id)
        if status is None:
            await self._set_pending(node_id, target_version)
            _print_progress(
                f"{node_id} is down and was skipped; it switches to version {target_version} when it returns"
            )
            return
        await self._set_pending(node_id, "")
        if status.running_version == status.boot_version == target_version and status.last_attempt.outcome != "running":
            _print_progress(f"{node_id} already runs version {target_version}")
            return
        request = UpdateRequest(id=secrets.token_hex(8), version_id=target_version)

        async def start() -> None:
            async with HttpClient(self._api_address(node_id), timeout_s=10) as client:
                await client.request("POST", "/update", body=request)

        async def poll() -> UpdateAttempt:
            return (await self._get_status(node_id)).last_attempt

        # The node may be busy with a pending update. The request's ID makes it safe to retry.
        await switch.retry_check(f"the update of {node_id} has not started", start, _UNREACHABLE_TIMEOUT_S)
        async with switch.background_task(updates.keep_registered(self._store, node_id)) as renewal_task:
            attempt = await self._follow_update(node_id, request, poll, on_unreachable=renewal_task.cancel)
        if attempt.outcome == "postponed":
            await self._set_pending(node_id, target_version)

    async def _follow_update(
        self,
        node_id: str,
        request: UpdateRequest,
        poll: Callable[[], Awaitable[UpdateAttempt]],
        on_unreachable: Callable[[], object] = lambda: None,
    ) -> UpdateAttempt:
        """Print the steps of an update until it ends. Raises `Internal` if it fails."""
        printed_step_count, last_response_s, failure_prefix = (
            0,
            clock.monotonic_s(),
            f"the update of {node_id} to version {request.version_id} failed",
        )
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            try:
                attempt = await poll()
            except ServiceError as error:  # after any error from the new hostd, the node may still roll back
                unreachable_s = clock.monotonic_s() - last_response_s
                if unreachable_s > _LEASE_GRACE_S:
                    on_unreachable()
                if unreachable_s > _UNREACHABLE_TIMEOUT_S:
                    raise Internal(
                        f"{failure_prefix}: no status for {_UNREACHABLE_TIMEOUT_S:g} s: {error.message}"
                    ) from error
                continue
            last_response_s = clock.monotonic_s()
            if attempt.id != request.id:
                raise Internal(f"{failure_prefix}: the node rebooted during the update")
            for step in attempt.steps[printed_step_count:]:
                _print_progress(f"{node_id}: {step}")
            printed_step_count = len(attempt.steps)
            if attempt.outcome in ("updated", "postponed"):
                _print_progress(
                    f"{node_id} is updated" + (", except for its store" if attempt.outcome == "postponed" else "")
                )
                return attempt
            if attempt.outcome != "running":
                hint = f"the full log is {updates.log_path(self._config)} on {node_id}"
                reason = f"{failure_prefix}: {attempt.reason or attempt.error}"
                raise Internal(f"{failure_prefix}: {attempt.error}", hint=hint, reason=reason)

    async def _finish_rollout(self, target_version: str, *, is_rerun: bool = False) -> None:
        """Deploy the platform's apps, once every reachable node runs the target version."""
        if is_rerun:
            await self._deploy_platform(target_version)
            return
        statuses = dict(
            zip(self._peer_ids, await asyncio.gather(*map(self._try_get_status, self._peer_ids)), strict=True)
        )
        if outdated_ids := [
            node_id for node_id, status in statuses.items() if status and status.running_version != target_version
        ]:
            _print_progress(
                f"Not updated yet: {', '.join(outdated_ids)} and the platform's apps. Run `hostd update` on this node."
            )
            return
        for node_id, status in statuses.items():
            if status is None:
                await self._set_pending(node_id, target_version)
        await self._deploy_platform(target_version)
        self._is_committed = True
        await switch.retry_check(
            "cannot write to the store", lambda: UPDATE_VERSION.put(self._store, "", target_version), STORE_TIMEOUT_S
        )
        _print_progress(f"The cluster runs version {target_version}.")
        with contextlib.suppress(ServiceError):  # the update is complete, and must not be rolled back for this
            volumes = await NodeRecords(self._store).all_volumes()
            if any(volume.is_database_member for volume in volumes):
                _print_progress(
                    "Databases now restart with this version in the background, one member at a time. "
                    "Run `hostd doctor` before you stop a node."
                )

    async def _deploy_platform(self, version_id: str) -> None:
        self._is_platform_changed = True
        script = self_update.provision_script(self_update.version_dir(version_id) / "source")
        process = await asyncio.create_subprocess_exec("bash", script, "platform")
        if await process.wait():
            raise Internal(
                f"failed to deploy the platform's apps for version {version_id}", hint="the reason is printed above"
            )

    async def _roll_back(self, error: ServiceError, target_version: str, old_version: str) -> ServiceError:
        """Return every node to the last fully deployed version, and return the error to report."""
        if target_version == old_version:
            # A node that was catching up failed. The rest of the cluster already runs this version.
            return error
        if self._is_committed:
            # The write that completes the rollout may have been applied, so the cluster version may be rising.
            return Internal(error.message, hint="run `hostd doctor`, and then `hostd update` again")
        _print_progress(f"{error.reason}\nRolling the cluster back to version {old_version}.")
        problems = []
        if self._is_platform_changed:
            # The new apps may need the new nodes, so the apps return first.
            with contextlib.suppress(ServiceError):  # If the new nodes are the cause, the second attempt succeeds.
                await self._deploy_platform(old_version)
                self._is_platform_changed = False
        for node_id in (*reversed(self._peer_ids), self._local_id):
            try:
                await self._update_node(node_id, old_version)
            except ServiceError as rollback_error:
                problems.append(rollback_error.message)
        if self._is_platform_changed:
            try:
                await self._deploy_platform(old_version)
            except ServiceError as rollback_error:
                problems.append(rollback_error.message)
        result = f"The cluster was rolled back to version {old_version}."
        if problems:
            result = f"The rollback to version {old_version} is incomplete: {'; '.join(problems)}. Run `hostd doctor`."
        return Internal(f"{error.message}\n{result}", hint=error.hint)


async def run_update(
    config: HostdConfig,
    node_ids: Sequence[str] = (),
    *,
    location: str | None = None,
    allows_downgrade: bool = False,
    version_id: str | None = None,
) -> None:
    """Roll out the release file at `location` or the running version, or switch only this node to `version_id`."""
    async with (
        updates.open_store(config) as store,
        cluster_lock.hold(store, "update", config.host_id, _print_progress, needs_store=False),
    ):
        rollout, installed_id = ClusterUpdate(config, store), ""
        if location is not None:
            rollout.check_names(node_ids)
            installed_id = await asyncio.to_thread(
                release_file.install, location, config.state_dir, allows_downgrade=allows_downgrade
            )
        async with planned_work(store, "update"):
            if version_id:
                await rollout.update_local_node(version_id)
            else:
                await rollout.update_cluster(node_ids, installed_id)
                await rollout.print_cluster_version()


@click.command("update", cls=CliCommand, example="hostd update --to hostd-1.1.0-x86_64.run")
@click.argument("node_ids", nargs=-1, metavar="[NODE]...")
@click.option(
    "--to", "location", metavar="FILE|URL", help="Verify this release file with the pinned key, and roll it out."
)
@click.option("--allow-downgrade", is_flag=True, help="Accept an older release, if it can read the cluster's data.")
@click.option(
    "--local",
    "version_id",
    metavar="ID",
    help="Switch this node to the installed version with this ID. The installer does this.",
)
@click.pass_obj
def update(
    target: DaemonTarget, node_ids: Sequence[str], location: str | None, allow_downgrade: bool, version_id: str | None
) -> None:
    """Roll a release, or this node's version, out to the cluster.

    The command updates this node and then the named nodes (by default, all), one at a time. Jobs keep
    running. If a node fails its checks, every node returns to the previous version. A node that is down is skipped, and
    updates itself when it returns.
    """
    config = target.local_config()
    background.require_root()
    state_format.check(config.state_dir)
    self_update.require_installed()
    if version_id and node_ids:
        raise Invalid("--local updates only this node", hint="leave out the node names")
    if version_id and location is not None:
        raise Invalid("--local and --to both name a version", hint="leave out --local")
    if location is not None and signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        # A lost terminal must not leave the unpacked release behind.
        signal.signal(signal.SIGHUP, lambda *_: signal.raise_signal(signal.SIGINT))

    asyncio.run(
        run_update(config, node_ids, location=location, allows_downgrade=allow_downgrade, version_id=version_id)
    )
