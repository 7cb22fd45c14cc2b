"""`hostd update`: roll this node's program out to the cluster, one node at a time, or roll the cluster back.

The nodes are updated first and the platform's apps last, so a program that fails on a node never reaches the apps.
Each node checks and rolls back its own update (`hostd.cli.switch`).
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from discovery.client import Store
from discovery.wire import clock
from discovery.wire.errors import Internal, Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient
from hostd.cli import background, switch
from hostd.cli.command import add
from hostd.cli.connect import local_config
from hostd.config import Config
from hostd.node import discovery_process, self_update, updates
from hostd.node.cluster.roster import read_nodes
from hostd.node.identity import node_uuid, retirement
from hostd.node.updates import Attempt, UpdateRequest, UpdateStatus

STORE_WAIT_S = 30.0
_UNREACHABLE_S = 75.0
"""How long a node may be silent during its update: enough for a start that times out, and the rollback."""
_RENEW_SILENT_S = 10.0
"""How long the lease of a silent node is renewed. The node may have lost power, and then its jobs must move."""
_POLL_S = 0.3


def _say(text: str) -> None:
    print(text, flush=True)


class Rollout:
    """One run of the command."""

    def __init__(self, config: Config, store: Store) -> None:
        self._config, self._store = config, store
        self._own = config.host_id
        self._uuids = {id: node.uuid for id, node in read_nodes(config).items()} | {self._own: node_uuid(config)}
        self._others = sorted(self._uuids.keys() - {self._own})
        self._has_touched_platform = False

    async def update_cluster(self, node_ids: Sequence[str]) -> None:
        """Update the named nodes (default: all) to this node's program. Raises `ServiceError`."""
        if unknown := set(node_ids) - {self._own, *self._others}:
            raise NotFound(f"no node {sorted(unknown)[0][:80]!r}", hint="`hostd nodes` lists them")
        await self._wait_for_store()
        target, old = (await self._ask(self._own)).running, await self._cluster_program()
        try:
            for node_id in (self._own, *(each for each in self._others if each in (node_ids or self._others))):
                await self._update_node(node_id, target)
            if target != old:
                await self._finish(target)
        except ServiceError as error:
            raise await self._undo(error, target, old) from error

    async def update_own_node(self, target: str) -> None:
        """Switch this node to an installed program, also while hostd or the store is down. Raises `ServiceError`."""
        config, attempt = self._config, None
        if self_update.of_process(background.daemon_pid(config)) != target or self_update.boot_program() != target:
            request = UpdateRequest(id=secrets.token_hex(8), program=target)
            await updates.start(config, request)
            attempt = await self._follow(self._own, request, lambda: asyncio.to_thread(updates.last_attempt, config))
        await self._wait_for_store()
        await self._set_pending(self._own, target if attempt and attempt.outcome == "postponed" else "")
        old = await self._cluster_program()
        try:
            await self._finish(target, is_rerun=target == old)
        except ServiceError as error:
            raise await self._undo(error, target, old) from error

    async def _wait_for_store(self) -> None:
        if retired := retirement(self._config):
            raise Unavailable(retired.message, hint=retired.hint)
        try:
            await switch.until_passes("the store is down", lambda: updates.check_store(self._config), STORE_WAIT_S)
        except Internal as error:
            hint = f"run `hostd doctor`, and see {discovery_process.log_path(self._config)}"
            raise Unavailable(error.message, hint=hint) from error

    async def _cluster_program(self) -> str:
        stored = await self._store.get(updates.CLUSTER_PROGRAM)
        return stored.value.decode() if stored else self_update.boot_program()

    async def _ask(self, node_id: str) -> UpdateStatus:
        async with HttpClient(self._address(node_id), timeout_s=10) as node:
            return await node.request("GET", "/update", into=UpdateStatus)

    def _address(self, node_id: str) -> str:
        is_own = node_id == self._own
        return f"unix://{self._config.api_socket}" if is_own else updates.node_address(self._config, node_id)

    async def _try_ask(self, node_id: str) -> UpdateStatus | None:
        try:
            return await self._ask(node_id)
        except Unavailable:
            return None

    async def _set_pending(self, node_id: str, target: str) -> None:
        """Record the program that a node switches to by itself; empty: none."""
        key = updates.PENDING + self._uuids[node_id]  # a new machine may get the name of a removed node
        await switch.until_passes(
            "cannot write to the store",
            lambda: self._store.put(key, target.encode()) if target else self._store.delete(key),
            STORE_WAIT_S,
        )

    async def _update_node(self, node_id: str, target: str) -> None:
        """Switch one node, or record that it must do so later. Raises `ServiceError` if its update fails."""
        status = await self._try_ask(node_id)
        if status is None:
            await self._set_pending(node_id, target)
            _say(f"{node_id} is down and was skipped; it switches to program {target} when it returns")
            return
        await self._set_pending(node_id, "")
        if status.running == status.boot == target and status.last.outcome != "running":
            _say(f"{node_id} has program {target}")
            return
        request = UpdateRequest(id=secrets.token_hex(8), program=target)

        async def start() -> None:
            async with HttpClient(self._address(node_id), timeout_s=10) as node:
                await node.request("POST", "/update", body=request)

        async def poll() -> Attempt:
            return (await self._ask(node_id)).last

        # The node may be busy with a pending update. The request's ID makes it safe to repeat.
        await switch.until_passes(f"the update of {node_id} has not started", start, _UNREACHABLE_S)
        async with switch.alongside(updates.keep_registered(self._store, node_id)) as renewing:
            attempt = await self._follow(node_id, request, poll, on_silence=renewing.cancel)
        if attempt.outcome == "postponed":
            await self._set_pending(node_id, target)

    async def _follow(
        self,
        node_id: str,
        request: UpdateRequest,
        poll: Callable[[], Awaitable[Attempt]],
        on_silence: Callable[[], object] = lambda: None,
    ) -> Attempt:
        """Print the steps of an update until it ends. Raises `Internal` if it fails."""
        shown, heard_s, failure = 0, clock.monotonic_s(), f"the update of {node_id} to program {request.program} failed"
        while True:
            await asyncio.sleep(_POLL_S)
            try:
                attempt = await poll()
            except ServiceError as error:  # whatever the new hostd says, the node may still roll back
                silent_s = clock.monotonic_s() - heard_s
                if silent_s > _RENEW_SILENT_S:
                    on_silence()
                if silent_s > _UNREACHABLE_S:
                    raise Internal(f"{failure}: no status for {_UNREACHABLE_S:g} s: {error.message}") from error
                continue
            heard_s = clock.monotonic_s()
            if attempt.id != request.id:
                raise Internal(f"{failure}: the node rebooted during the update")
            for step in attempt.steps[shown:]:
                _say(f"{node_id}: {step}")
            shown = len(attempt.steps)
            if attempt.outcome in ("updated", "postponed"):
                _say(f"{node_id} is updated" + (", except for its store" if attempt.outcome == "postponed" else ""))
                return attempt
            if attempt.outcome != "running":
                hint = f"the full log is {updates.log_path(self._config)} on {node_id}"
                raise Internal(f"{failure}: {attempt.error}", hint=hint)

    async def _finish(self, target: str, *, is_rerun: bool = False) -> None:
        """Deploy the platform's apps, once every reachable node runs the program."""
        if is_rerun:
            return await self._deploy_platform(target)
        statuses = dict(zip(self._others, await asyncio.gather(*map(self._try_ask, self._others)), strict=True))
        if behind := [node_id for node_id, status in statuses.items() if status and status.running != target]:
            _say(f"Not updated yet: {', '.join(behind)} and the platform's apps. Run `hostd update` on this node.")
            return None
        for node_id, status in statuses.items():
            if status is None:
                await self._set_pending(node_id, target)
        await self._deploy_platform(target)
        await switch.until_passes(
            "cannot write to the store", lambda: self._store.put(updates.CLUSTER_PROGRAM, target.encode()), STORE_WAIT_S
        )
        return _say(f"The cluster runs program {target}.")

    async def _deploy_platform(self, id: str) -> None:
        self._has_touched_platform = True
        script = self_update.directory(id) / "source/vagrant/provision.sh"
        process = await asyncio.create_subprocess_exec("bash", script, "platform")
        if await process.wait():
            raise Internal(f"the platform's apps of program {id} were not deployed", hint="the reason is printed above")

    async def _undo(self, error: ServiceError, target: str, old: str) -> ServiceError:
        """Return every node to the cluster's last complete program, and return the error to report."""
        if target == old:  # a late node failed; the rest of the cluster has run this program since its rollout
            return error
        _say(f"{error.message.splitlines()[0]}\nRolling the cluster back to program {old}.")
        problems = []
        for node_id in (*reversed(self._others), self._own):
            try:
                await self._update_node(node_id, old)
            except ServiceError as second:
                problems.append(second.message)
        if self._has_touched_platform:
            try:
                await self._deploy_platform(old)
            except ServiceError as second:
                problems.append(second.message)
        result = f"The cluster was rolled back to program {old}."
        if problems:
            result = f"The rollback to program {old} is incomplete; run `hostd doctor`: {'; '.join(problems)}"
        return Internal(f"{error.message}\n{result}", hint=error.hint)


def update(arguments: argparse.Namespace) -> None:
    config = local_config(arguments)
    background.require_root()
    self_update.check()
    if arguments.local and arguments.node_ids:
        raise Invalid("--local updates only this node", hint="leave out the node names")

    async def run() -> None:
        async with updates.open_store(config) as store:
            rollout = Rollout(config, store)
            if arguments.local:
                await rollout.update_own_node(arguments.local)
            else:
                await rollout.update_cluster(arguments.node_ids)

    asyncio.run(run())


def declare(commands: Any) -> None:
    """Add the command."""
    parser = add(
        commands, "update", update, "roll this node's program out to the cluster, one node at a time", "hostd update",
        details="Run it after `make up` with another checkout. Jobs keep running. If a node fails its checks, every\n"
        "node returns to the previous program. A node that is down is skipped, and updates itself when it returns.",
    )  # fmt: skip
    parser.add_argument("node_ids", metavar="NODE", nargs="*", help="only these (default: all others)")
    parser.add_argument("--local", metavar="ID", help="switch this node to an installed program; `make up` does this")
