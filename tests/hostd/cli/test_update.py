"""`hostd update` on virtual time, with a real store API and simulated nodes."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest

from discovery.wire.errors import Internal, NotFound, Unavailable
from discovery.wire.http.server import Endpoint, RequestContext, application, listen_unix
from hostd.cli import background
from hostd.cli.update import ClusterUpdate
from hostd.config import load
from hostd.node import self_update, state_format, updates
from hostd.node.cluster import roster as rosters
from hostd.node.identity import node_uuid
from hostd.node.updates import UpdateAttempt, UpdateOutcome, UpdateRequest, UpdateStatus
from hostd.tables import PENDING_UPDATES, UPDATE_VERSION
from hostd.types.cluster import Node, Roster
from tests.hostd.node.support import process_of
from tests.hostd.stand_in import NEW, OLD, StandInNode, write_script
from tests.support.memory_store import memory_discovery
from tests.support.virtual_time import VirtualTimeLoop


@dataclass
class UpdatableNode:
    """The update API of one node. A switch succeeds unless `outcomes` has an entry for the version."""

    version: str
    is_up: bool = True
    outcomes: dict[str, UpdateOutcome] = field(default_factory=dict)
    attempt: UpdateAttempt = field(default_factory=UpdateAttempt)

    async def status(self, _: RequestContext) -> UpdateStatus:
        return UpdateStatus(running_version=self.version, boot_version=self.version, last_attempt=self.attempt)

    async def switch(self, request: RequestContext) -> None:
        version = request.body.version_id
        outcome = self.outcomes.get(version, "updated")
        self.attempt = UpdateAttempt(id=request.body.id, version_id=version, outcome=outcome, error="a check failed")
        if outcome in ("updated", "postponed"):
            self.version = version

    def endpoints(self) -> list[Endpoint]:
        return [
            Endpoint("GET", "/update", self.status, "Get the status", UpdateStatus),
            Endpoint("POST", "/update", self.switch, "Switch versions", request=UpdateRequest),
        ]


class UpdateRig:
    """A cluster at version `OLD`, after `make up` has switched the local node `a` to `NEW`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        settings = {"host_id": "a", "state_dir": str(directory / "state"), "run_dir": str(directory)}
        self._config = load(settings, file=directory / "none")
        self.nodes = {"a": UpdatableNode(NEW), "b": UpdatableNode(OLD), "c": UpdatableNode(OLD)}
        self._uuids = {"a": node_uuid(self._config), "b": "uuid-b", "c": "uuid-c"}
        members = {id: Node(id=id, uuid=uuid, address="192.0.2.1") for id, uuid in self._uuids.items()}
        rosters.write(self._config, Roster(nodes=members))
        self._platform_file = directory / "platform"
        self._platform_file.write_text(OLD)
        self._stored_values: dict[str, str] = {}
        for version in (OLD, NEW):
            self.install(version)

    def install(self, version: str, *, deploy_status: int = 0) -> None:
        """Install a version whose script changes the platform's apps, and then exits with `deploy_status`."""
        script = self_update.version_dir(version) / "source/packaging/provision.sh"
        script.parent.mkdir(parents=True, exist_ok=True)
        script.write_text(f"printf {version} >{self._platform_file}; exit {deploy_status}")

    def update(self, *node_ids: str) -> None:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(self._update(node_ids))

    async def _update(self, node_ids: tuple[str, ...]) -> None:
        api_dir = self._config.api_socket.parent
        (api_dir / "nodes").mkdir(parents=True, exist_ok=True)
        async with (
            memory_discovery(self._directory),
            updates.open_store(self._config) as store,
            AsyncExitStack() as stack,
        ):
            for id, node in self.nodes.items():
                if node.is_up:
                    path = self._config.api_socket if id == "a" else api_dir / f"nodes/{id}.sock"
                    await stack.enter_async_context(listen_unix(application("fake", "0", node.endpoints()), path))
            await store.put(UPDATE_VERSION.key(), OLD.encode())
            # The store's task group would wrap an error in an exception group.
            (error,) = await asyncio.gather(
                ClusterUpdate(self._config, store).update_cluster(node_ids), return_exceptions=True
            )
            self._stored_values = {item.key: item.value.decode() for item in (await store.range("/")).items}
        if error:
            raise error

    def versions(self) -> dict[str, str]:
        """Return the versions of the nodes and of the platform's apps, and the one recorded for the cluster."""
        return {id: node.version for id, node in self.nodes.items()} | {
            "platform": self._platform_file.read_text(),
            "cluster": self._stored_values[UPDATE_VERSION.key()],
        }

    def pending_versions(self) -> dict[str, str]:
        keys = {id: PENDING_UPDATES.key(uuid) for id, uuid in self._uuids.items()}
        return {id: self._stored_values[key] for id, key in keys.items() if key in self._stored_values}


def everywhere(version: str) -> dict[str, str]:
    return dict.fromkeys(("a", "b", "c", "platform", "cluster"), version)


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Iterator[UpdateRig]:
    with tempfile.TemporaryDirectory(prefix="up-", dir="/tmp") as name:  # a socket's path is limited to 107 bytes
        monkeypatch.setattr(self_update, "INSTALL_PREFIX", Path(name))
        yield UpdateRig(Path(name))


def test_update_reaches_every_node_and_the_platform(rig: UpdateRig) -> None:
    rig.update()
    assert (rig.versions(), rig.pending_versions()) == (everywhere(NEW), {})


def test_failed_platform_deployment_rolls_back_the_nodes_and_the_platform(rig: UpdateRig) -> None:
    rig.install(NEW, deploy_status=1)
    with pytest.raises(Internal, match=f"(?s)failed to deploy the platform.*was rolled back to version {OLD}"):
        rig.update()
    assert rig.versions() == everywhere(OLD)


def test_failed_node_rolls_back_the_other_nodes_without_deploying_the_platform(rig: UpdateRig) -> None:
    rig.nodes["c"].outcomes[NEW] = "rolled-back"
    rig.install(OLD, deploy_status=1)  # a deployment would make the rollback incomplete
    with pytest.raises(Internal, match=f"(?s)update of c .* a check failed.*was rolled back to version {OLD}"):
        rig.update()
    assert rig.versions() == everywhere(OLD)


def test_incomplete_rollback_continues_and_reports_each_failure(rig: UpdateRig) -> None:
    rig.nodes["c"].outcomes[OLD] = "failed"
    for version in (OLD, NEW):
        rig.install(version, deploy_status=1)
    with pytest.raises(Internal, match=f"is incomplete: the update of c .*; failed to deploy .* version {OLD}"):
        rig.update()
    assert rig.versions() == everywhere(OLD) | {"c": NEW}


def test_nodes_that_are_down_or_postponed_switch_later(rig: UpdateRig, capsys: pytest.CaptureFixture[str]) -> None:
    rig.nodes["b"].outcomes[NEW] = "postponed"
    rig.nodes["c"].is_up = False
    rig.update()
    assert (rig.versions(), rig.pending_versions()) == (everywhere(NEW) | {"c": OLD}, {"b": NEW, "c": NEW})
    assert "c is down and was skipped" in capsys.readouterr().out


def test_node_that_is_down_does_not_switch_to_a_version_that_was_rolled_back(rig: UpdateRig) -> None:
    rig.nodes["c"].is_up = False
    rig.install(NEW, deploy_status=1)
    with pytest.raises(Internal):
        rig.update()
    assert rig.pending_versions() == {"c": OLD}


def test_platform_is_not_deployed_while_a_reachable_node_has_the_old_version(rig: UpdateRig) -> None:
    rig.update("b")
    assert rig.versions() == everywhere(OLD) | {"a": NEW, "b": NEW}


def test_unknown_node_is_refused_before_any_node_is_updated(rig: UpdateRig) -> None:
    with pytest.raises(NotFound, match="'d'"):
        rig.update("b", "d")
    assert rig.versions() == everywhere(OLD) | {"a": NEW}


@pytest.mark.parametrize(
    ("outcome", "pending_count", "result"),
    [("updated", 0, "a is updated"), ("postponed", 1, "a is updated, except for its store")],
)
async def test_local_update_of_the_only_node_deploys_the_platform(
    stand_in: StandInNode, capsys: pytest.CaptureFixture[str], outcome: str, pending_count: int, result: str
) -> None:
    store = stand_in.store
    stand_in.install(running=NEW, boot=OLD)
    stand_in.end_updates_with(outcome)
    write_script(self_update.SOURCE_DIR / "packaging/provision.sh", f"touch {stand_in.directory}/$1")
    await ClusterUpdate(stand_in.config, store).update_local_node(NEW)
    assert capsys.readouterr().out.splitlines() == [result, f"The cluster runs version {NEW}."]
    assert (stand_in.directory / "platform").exists()
    assert len((await store.range(PENDING_UPDATES.prefix)).items) == pending_count


@pytest.mark.parametrize(
    ("has_rebooted", "error"), [(True, "the node rebooted during the update"), (False, "no status for 75 s: down")]
)
async def test_node_that_loses_power_fails_its_update(
    stand_in: StandInNode, capsys: pytest.CaptureFixture[str], has_rebooted: bool, error: str
) -> None:
    def status(version: str, attempt: UpdateAttempt) -> UpdateStatus:
        return UpdateStatus(running_version=version, boot_version=version, last_attempt=attempt)

    def peer_statuses() -> Iterator[UpdateStatus]:
        yield status(OLD, UpdateAttempt())
        request = msgspec.json.decode(peer.changes()[0].removeprefix("POST /update "), type=UpdateRequest)
        for steps in (("one",), ("one",), ("one", "two")):
            yield status(OLD, UpdateAttempt(id=request.id, outcome="running", steps=steps))
        if has_rebooted:
            yield status(OLD, UpdateAttempt())

    statuses = peer_statuses()
    peer = await stand_in.add_peer("b", {"GET /update": lambda: next(statuses, Unavailable("down"))})
    stand_in.api.responses["GET /update"] = status(NEW, UpdateAttempt())
    rosters.write(stand_in.config, Roster(nodes={"b": Node(id="b", address="192.0.2.2")}))
    await stand_in.store.put(UPDATE_VERSION.key(), NEW.encode())
    await stand_in.register("b", ttl_s=10)
    with pytest.raises(Internal, match=f"^the update of b to version {NEW} failed: {error}$"):
        await ClusterUpdate(stand_in.config, stand_in.store).update_cluster([])
    assert capsys.readouterr().out.splitlines() == [f"a already runs version {NEW}", "b: one", "b: two"]
    assert bool(await updates.host_lease(stand_in.store, "b")) == has_rebooted


def test_unnamed_node_that_is_down_switches_later(rig: UpdateRig) -> None:
    rig.nodes["c"].is_up = False
    rig.update("b")
    assert (rig.versions(), rig.pending_versions()) == (everywhere(NEW) | {"c": OLD}, {"c": NEW})


def test_node_with_an_update_in_progress_is_not_considered_updated(rig: UpdateRig) -> None:
    rig.nodes["b"] = UpdatableNode(NEW, attempt=UpdateAttempt(version_id=OLD, outcome="running"))
    rig.update()
    assert (rig.nodes["a"].attempt.version_id, rig.nodes["b"].attempt.version_id) == ("", NEW)


def test_local_node_is_rolled_back_last(rig: UpdateRig, capsys: pytest.CaptureFixture[str]) -> None:
    rig.install(NEW, deploy_status=1)
    with pytest.raises(Internal):
        rig.update()
    assert capsys.readouterr().out.endswith(f"back to version {OLD}.\nc is updated\nb is updated\na is updated\n")


async def test_update_to_the_clusters_version_only_withdraws_pending_updates(stand_in: StandInNode) -> None:
    stand_in.install(running=NEW, boot=NEW)  # A deployment would fail, because there is no script.
    stand_in.api.responses["GET /update"] = UpdateStatus(
        running_version=NEW, boot_version=NEW, last_attempt=UpdateAttempt()
    )
    key = PENDING_UPDATES.key(node_uuid(stand_in.config))
    await stand_in.store.put(key, OLD.encode())
    await ClusterUpdate(stand_in.config, stand_in.store).update_cluster(["a"])
    assert (await stand_in.store.get(key), stand_in.api.changes()) == (None, [])
    stand_in.set_quorum(False)
    with pytest.raises(Unavailable, match="the store is down"):
        await ClusterUpdate(stand_in.config, stand_in.store).update_cluster([])


@pytest.mark.parametrize(("running", "boot", "start_count"), [(NEW, NEW, 0), (OLD, NEW, 1), (NEW, OLD, 1)])
async def test_local_rerun_switches_only_if_needed_and_deploys_despite_an_outdated_peer(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch, running: str, boot: str, start_count: int
) -> None:
    stand_in.install(running=NEW, boot=boot)
    starts_file = stand_in.end_updates_with("updated")
    write_script(self_update.SOURCE_DIR / "packaging/provision.sh", f"touch {stand_in.directory}/$1")
    rosters.write(stand_in.config, Roster(nodes={"b": Node(id="b", address="192.0.2.2")}))
    outdated = UpdateStatus(running_version=OLD, boot_version=OLD, last_attempt=UpdateAttempt())
    await stand_in.add_peer("b", {"GET /update": outdated})
    await stand_in.store.put(UPDATE_VERSION.key(), NEW.encode())
    with process_of(running) as pid:
        monkeypatch.setattr(background, "daemon_pid", lambda _: pid)
        await ClusterUpdate(stand_in.config, stand_in.store).update_local_node(NEW)
    assert (len(starts_file.read_text()), (stand_in.directory / "platform").exists()) == (start_count, True)


async def test_local_update_announces_database_restarts_unless_it_is_rolled_back(
    stand_in: StandInNode, capsys: pytest.CaptureFixture[str]
) -> None:
    stand_in.install(running=NEW, boot=OLD)
    stand_in.end_updates_with("updated")
    await stand_in.add_database("a")
    stand_in.api.responses["GET /update"] = Unavailable("down")
    write_script(self_update.version_dir(OLD) / "source/packaging/provision.sh", "")
    with pytest.raises(Internal, match=f"was rolled back to version {OLD}"):
        await ClusterUpdate(stand_in.config, stand_in.store).update_local_node(NEW)
    write_script(self_update.SOURCE_DIR / "packaging/provision.sh", "")
    await ClusterUpdate(stand_in.config, stand_in.store).update_local_node(NEW)
    assert capsys.readouterr().out.count("Databases now restart") == 1


@pytest.mark.needs_root
async def test_update_command_checks_the_installation_and_its_arguments(stand_in: StandInNode) -> None:
    state_format.initialize(stand_in.config.state_dir)
    assert "not installed" in (await stand_in.hostd("update b")).stderr
    stand_in.install(running=NEW, boot=NEW)
    for arguments, message in (
        ("--local x b", "only this node"),
        ("--local x", "not a version ID"),
        ("b", "'b' not found"),
    ):
        assert message in (await stand_in.hostd(f"update {arguments}")).stderr


async def test_rollout_whose_completion_may_have_been_stored_is_not_rolled_back(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in.install(running=NEW, boot=OLD)
    stand_in.end_updates_with("updated")
    deployed_versions = []

    async def deploy_and_lose_quorum(_: ClusterUpdate, version_id: str) -> None:
        deployed_versions.append(version_id)
        stand_in.set_quorum(False)

    monkeypatch.setattr(ClusterUpdate, "_deploy_platform", deploy_and_lose_quorum)
    with pytest.raises(Internal, match="cannot write to the store"):
        await ClusterUpdate(stand_in.config, stand_in.store).update_local_node(NEW)
    assert (deployed_versions, stand_in.api.requests) == ([NEW], [])
