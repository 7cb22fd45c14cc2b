"""The planner changes members one at a time, and deletes data only when it is redundant or has expired."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from msgspec.structs import replace

from controller.loops.databases.planning import PlanningInput, plan, plan_members, plan_restarts, should_run
from controller.model.resources import (
    RETENTION_S,
    ApplianceStatus,
    BackupHistory,
    CopySet,
    CopySource,
    Inventory,
    StoredBackup,
    Verification,
    VolumeBackupPolicy,
)
from controller.state.resources import records
from controller.state.resources.observed import ObservedMember
from controller.state.resources.records import retire_lost_members
from controller.state.resources.restore_plan import plan_database
from controller.state.resources.windows import database_backups
from discovery.wire.errors import Conflict
from tests.controller.state.resources.inventories import add_appliance, add_resource, applied_status, member

PRIMARY = member(1, "primary")
THIRD_DOWN = member(3, "down", node_state="down")


def planned_members(members: list[ObservedMember], provider: str = "postgres", **observed: Any) -> dict[int, str]:
    appliance = add_appliance(Inventory(), *members, provider=provider)
    return plan_members(appliance, members, PlanningInput(**observed)).members


def test_forced_promotion_needs_exactly_one_member_with_data() -> None:
    lost, waiting = member(1, "down", node_state="removed"), member(2, "starting", is_promotable=True)
    appliance = add_appliance(Inventory(), lost, waiting, THIRD_DOWN)
    assert retire_lost_members(appliance, [lost, waiting]).members == {2: "b"}
    for members in ([lost], [lost, waiting, THIRD_DOWN], [lost, member(2, "primary")]):
        with pytest.raises(Conflict):
            retire_lost_members(appliance, members)
    corrupt = member(3, "down", is_volume_corrupt=True)
    assert retire_lost_members(appliance, [lost, waiting, corrupt]).members == {2: "b"}


@pytest.mark.parametrize("last", [member(3, "starting"), THIRD_DOWN, member(3, "down", is_volume_corrupt=True)])
def test_last_member_that_is_not_a_running_replica_is_not_promoted(last: ObservedMember) -> None:
    members = [member(1, "down", node_state="removed"), last]
    with pytest.raises(Conflict) as refusal:
        retire_lost_members(add_appliance(Inventory(), *members), members)
    assert "restore --at latest" in refusal.value.hint


def test_members_are_added_one_at_a_time_up_to_three() -> None:
    assert planned_members([]) == {}
    assert planned_members([], usable_hosts="ba") == {1: "b"}
    assert planned_members([PRIMARY], usable_hosts="abcd") == {1: "a", 2: "b"}
    assert len(planned_members([PRIMARY, member(2), member(3)], usable_hosts="abcd")) == 3


def test_no_member_is_added_without_a_primary_to_copy() -> None:
    assert planned_members([member(1, "starting")], usable_hosts="abc") == {1: "a"}


@pytest.mark.parametrize("provider", ["postgres", "redis"])
def test_lost_only_member_is_not_replaced_by_an_empty_one(provider: str) -> None:
    for lost in (member(1, "down", node_state="removed"), member(1, "down", is_volume_missing=True)):
        assert planned_members([lost], provider, usable_hosts="bc", abandoned_hosts="a") == {1: "a"}


def test_member_with_a_corrupt_volume_is_retired_only_if_another_one_is_the_primary() -> None:
    corrupt = member(3, "down", is_volume_corrupt=True)
    assert list(planned_members([PRIMARY, member(2), corrupt], usable_hosts="ab")) == [1, 2]
    assert list(planned_members([member(1, "starting"), member(2, "starting"), corrupt])) == [1, 2, 3]


def test_lost_member_is_replaced_in_one_step_so_that_commits_keep_waiting_for_a_standby() -> None:
    members = [PRIMARY, member(2, "down", node_state="down"), member(3, "down", is_volume_corrupt=True)]
    assert planned_members(members, usable_hosts="ac") == {1: "a", 2: "b", 4: "c"}


def test_member_whose_node_failed_before_it_had_a_volume_is_retired() -> None:
    assert planned_members([member(1, "down", node_state="down", has_volume=False)], usable_hosts="b") == {}


def test_abandoned_member_is_retired_only_once_its_replacement_streams() -> None:
    members, observed = [PRIMARY, member(2), THIRD_DOWN], {"usable_hosts": "abd", "abandoned_hosts": "c"}
    assert list(planned_members(members, usable_hosts="abd")) == [1, 2, 3]
    assert list(planned_members(members, "postgres", **observed)) == [1, 2, 3, 4]
    assert list(planned_members([*members, member(4, "starting")], "postgres", **observed)) == [1, 2, 3, 4]
    assert list(planned_members([*members, member(4)], "postgres", **observed)) == [1, 2, 4]


def test_number_of_a_retired_member_is_not_reused() -> None:
    members = [PRIMARY, member(2, "down", is_volume_missing=True)]
    appliance, observed = add_appliance(Inventory(), *members), PlanningInput(usable_hosts="ab")
    appliance = plan_members(appliance, members, PlanningInput())
    assert plan_members(appliance, [PRIMARY], observed).members == {1: "a", 3: "b"}


def test_member_with_a_volume_is_retired_only_while_another_intact_member_is_the_primary() -> None:
    conditions: list[dict[str, Any]] = [
        {},
        {"is_draining": True},
        {"is_volume_missing": True},
        {"node_state": "down"},
        {"node_state": "removed"},
    ]
    states = list(itertools.product(("primary", "standby", "down"), conditions))
    appliance = add_appliance(Inventory(), member(1), member(2), member(3))
    for combination in itertools.product(states, repeat=3):
        members = [member(number, role, **fields) for number, (role, fields) in enumerate(combination, 1)]
        down_hosts = [item.host_id for item in members if item.node_state == "down"]
        kept = plan_members(appliance, members, PlanningInput(usable_hosts="d", abandoned_hosts=down_hosts)).members
        if retired := [item for item in members if item.number not in kept]:
            assert [item.is_lost for item in retired] == [True], members
            assert any(item.role == "primary" and not item.is_lost and item.number in kept for item in members), members


@pytest.mark.parametrize(
    ("members", "outdated", "restarts", "leaving"),
    [
        pytest.param([PRIMARY], {1}, {1}, set(), id="only-member"),
        pytest.param([PRIMARY, member(2), member(3)], {1, 2, 3}, {2}, set(), id="standby-first"),
        pytest.param([PRIMARY, member(2), member(3)], {1}, set(), {1}, id="primary-switchover"),
        pytest.param([PRIMARY, member(2), member(3, "starting")], {1, 2}, set(), set(), id="wait-while-degraded"),
        pytest.param([PRIMARY, member(2), THIRD_DOWN], {1, 2, 3}, {3}, set(), id="unhealthy-at-once"),
        pytest.param([member(1, "primary", is_draining=True), member(2)], set(), set(), {1}, id="draining-primary"),
        pytest.param([PRIMARY, member(2, is_draining=True)], {1}, set(), {1}, id="switchover-to-draining"),
    ],
)
def test_outdated_members_restart_one_at_a_time_with_the_primary_last(
    members: list[ObservedMember], outdated: set[int], restarts: set[int], leaving: set[int]
) -> None:
    assert plan_restarts(members, outdated) == (restarts, leaving)


def test_failover_during_a_rolling_restart_stops_no_member() -> None:
    members = [member(1, "down"), member(2, "starting"), member(3, "starting")]
    assert plan_restarts(members, {1, 2, 3}, is_failing_over=True) == (set(), set())
    assert plan_restarts(members, {1, 2, 3}) == ({1, 2, 3}, set())


FULL_PRIMARY = member(1, "primary", volume_used_percent=90)
SECOND_DOWN = member(2, "down", node_state="down")


@pytest.mark.parametrize(
    ("members", "growing", "restarts", "leaving"),
    [
        pytest.param([FULL_PRIMARY, member(2), THIRD_DOWN], {1, 2}, {2}, set(), id="nearly-full"),
        pytest.param([FULL_PRIMARY, member(2), THIRD_DOWN], {1}, set(), {1}, id="primary-hands-over"),
        pytest.param([FULL_PRIMARY, member(2), member(3, "down", is_stalled=True)], {1, 2}, {2}, set(), id="stalled"),
        pytest.param([PRIMARY, SECOND_DOWN], {1}, {1}, set(), id="no-quorum-to-lose"),
        pytest.param([PRIMARY, member(2), THIRD_DOWN, member(4)], {1, 2, 4}, {2}, set(), id="quorum-stays"),
        pytest.param([PRIMARY, member(2), THIRD_DOWN], {1, 2}, set(), set(), id="not-worth-the-quorum"),
        pytest.param([FULL_PRIMARY, member(2, "starting"), member(3)], {1, 3}, set(), set(), id="rolling-restart"),
        pytest.param([FULL_PRIMARY, member(2, "down"), THIRD_DOWN], {1}, set(), set(), id="standby-is-restarting"),
    ],
)
def test_resize_while_a_member_is_unhealthy(
    members: list[ObservedMember], growing: set[int], restarts: set[int], leaving: set[int]
) -> None:
    assert plan_restarts(members, growing, growing) == (restarts, leaving)


def test_update_does_not_interrupt_a_degraded_server_even_if_it_is_nearly_full() -> None:
    assert plan_restarts([FULL_PRIMARY, member(2), THIRD_DOWN], {1, 2}) == (set(), set())
    assert plan_restarts([FULL_PRIMARY, SECOND_DOWN], {1}) == (set(), set())


def test_resource_of_a_deleted_app_is_kept_for_the_retention_time() -> None:
    inventory = Inventory()
    appliance = add_appliance(inventory)
    add_resource(inventory, appliance)
    plan(inventory, PlanningInput(deleted_app_ids=["shop"]))
    assert not should_run(inventory, appliance)
    plan(inventory, PlanningInput(elapsed_s=RETENTION_S - 1))
    assert inventory.resources["db"].database.state == "disabled"
    plan(inventory, PlanningInput(elapsed_s=1))
    assert records.is_obsolete(inventory, appliance)


@pytest.mark.parametrize(("purged_ids", "state"), [([], "active"), (["shop"], "deleted")])
def test_resource_of_a_deleted_app_is_stopped_until_its_restore_or_expiry(purged_ids: list[str], state: str) -> None:
    inventory = Inventory()
    appliance = add_appliance(inventory)
    add_resource(inventory, appliance)
    plan(inventory, PlanningInput(trashed_app_ids=["shop"], elapsed_s=2 * RETENTION_S))
    assert not should_run(inventory, appliance)
    plan(inventory, PlanningInput(deleted_app_ids=purged_ids))
    assert inventory.resources["db"].database.state == state


def test_attached_resource_never_expires() -> None:
    inventory = Inventory()
    add_resource(inventory, add_appliance(inventory), attachments={"shop": "A_URL", "blog": "B_URL"})
    plan(inventory, PlanningInput(deleted_app_ids=["shop"], elapsed_s=2 * RETENTION_S))
    resource = inventory.resources["db"]
    assert (resource.database.state, resource.attachments) == ("active", {"blog": "B_URL"})


@pytest.mark.parametrize(
    ("deletions", "state"),
    [
        pytest.param([["review"]], "deleted", id="used-by-no-other-app"),
        pytest.param([["review"], ["shop"]], "disabled", id="review-app-first"),
        pytest.param([["shop"], ["review"]], "disabled", id="review-app-last"),
        pytest.param([["shop", "review"]], "disabled", id="both-at-once"),
    ],
)
def test_resource_of_a_review_app_is_deleted_at_once_unless_shared(deletions: list[list[str]], state: str) -> None:
    inventory, attachments = Inventory(), {id: "DATABASE_URL" for ids in deletions for id in ids}
    add_resource(inventory, add_appliance(inventory), attachments=attachments, review_app_id="review")
    for app_ids in deletions:
        plan(inventory, PlanningInput(deleted_app_ids=app_ids))
    assert inventory.resources["db"].database.state == state


def test_record_is_dropped_only_after_the_server_has_dropped_the_database() -> None:
    inventory = Inventory()
    appliance = add_appliance(inventory, is_shared=True)
    active = add_resource(inventory, appliance)
    neighbor = add_resource(inventory, appliance, "neighbor")
    deleted = inventory.resources["db"] = records.deleted(active)
    plan(inventory, PlanningInput(statuses={appliance.name: applied_status(active)}))
    assert "db" in inventory.resources
    plan(inventory, PlanningInput(statuses={appliance.name: applied_status(deleted)}))
    assert "db" not in inventory.resources
    last = inventory.resources["neighbor"] = records.deleted(neighbor)
    plan(inventory, PlanningInput(statuses={appliance.name: applied_status(last)}))
    assert not records.is_orphaned(inventory, appliance)


def planned_destination(inventory: Inventory, members: list[ObservedMember], **observed: Any) -> tuple[str, str]:
    """Plan for the server of resource `db`, with running backup stores. Return its repository and location."""
    name = inventory.resources["db"].appliance
    all_members = {
        key: [ObservedMember(number=1, host_id=item.preferred_host_id)]
        for key, item in inventory.appliances.items()
        if item.members
    }
    plan(inventory, PlanningInput(members=all_members | {name: members}, **observed))
    repository = inventory.resources[inventory.appliances[name].repository]
    if not repository.appliance:
        return repository.name, "bucket"
    backup_store = inventory.appliances[repository.appliance]
    backup_store.members[1] = backup_store.preferred_host_id
    return repository.name, backup_store.preferred_host_id


@pytest.fixture
def inventory() -> Inventory:
    """Return records with the resource `db`, whose only member is on node `a`."""
    inventory = Inventory()
    add_resource(inventory, add_appliance(inventory, PRIMARY, provider="redis"))
    return inventory


def test_repository_stays_when_nodes_join_and_is_replaced_once_no_copy_is_reachable(inventory: Inventory) -> None:
    first = planned_destination(inventory, [PRIMARY], usable_hosts="a")
    assert planned_destination(inventory, [PRIMARY], usable_hosts="cab") == first
    assert planned_destination(inventory, [PRIMARY], usable_hosts="b", abandoned_hosts="a")[1] == "b"
    assert inventory.resources[first[0]].database.state == "active"  # It serves restores until it has been replaced.
    assert first[0] in {appliance.former_repository for appliance in inventory.appliances.values()}


def test_backup_store_gets_a_second_member_once_it_has_a_copy_set() -> None:
    store, copies = add_appliance(Inventory(), PRIMARY, provider="backups"), CopySet(primary=1, in_sync=(1,))
    for record, hosts in ((None, "a"), (copies, "ab")):
        statuses = {store.name: ApplianceStatus(copies=record)}
        observed = PlanningInput(usable_hosts="abc", statuses=statuses)
        assert "".join(plan_members(store, [PRIMARY], observed).members.values()) == hosts


def test_backups_move_to_a_bucket_once(inventory: Inventory) -> None:
    planned_destination(inventory, [PRIMARY], usable_hosts="ab")
    name, destination = planned_destination(inventory, [PRIMARY], usable_hosts="ab", has_bucket=True)
    assert destination == "bucket"
    assert planned_destination(inventory, [PRIMARY], usable_hosts="ab", has_bucket=True) == (name, "bucket")


def test_repository_is_kept_while_the_data_is_unavailable(inventory: Inventory) -> None:
    name, _ = planned_destination(inventory, [PRIMARY], usable_hosts="ab")
    lost = [member(1, "down", node_state="removed")]
    for _ in range(2):
        after = planned_destination(inventory, lost, abandoned_hosts="b", has_bucket=True, elapsed_s=RETENTION_S)
        assert after == (name, "b")
    assert inventory.resources[name].database.state == "active"


def test_first_member_prefers_its_node_and_a_draining_one_is_replaced() -> None:
    appliance = add_appliance(Inventory(), preferred_host_id="b")
    for hosts, host_id in (("ab", "b"), ("ac", "a")):
        assert plan_members(appliance, [], PlanningInput(usable_hosts=hosts)).members == {1: host_id}
    members = [PRIMARY, member(2), member(3, is_draining=True)]
    assert list(planned_members(members, usable_hosts="d")) == [1, 2, 3, 4]
    assert list(planned_members([*members, member(4)])) == [1, 2, 4]
    draining = member(1, "primary", is_draining=True)
    assert list(planned_members([draining, member(2), member(3), member(4)])) == [1, 2, 3, 4]
    assert list(planned_members([draining], "redis", usable_hosts="b")) == [1]


def test_shared_resource_runs_while_one_of_its_apps_is_not_in_the_trash() -> None:
    inventory = Inventory()
    appliance = add_appliance(inventory, is_shared=True)
    resource = add_resource(inventory, appliance, attachments={"a": "A_URL", "b": "B_URL"})
    plan(inventory, PlanningInput(trashed_app_ids=["a", "b"]))
    assert should_run(inventory, appliance)
    plan(inventory, PlanningInput(trashed_app_ids=["a"]))
    assert inventory.resources["db"] == resource


@pytest.mark.parametrize(
    ("days", "error", "is_moving", "kept"),
    [
        ([], "", False, "former"),
        ([1, 6.9], "", False, "former"),
        ([1, 7], "damaged", False, "former"),
        ([1, 7], "", False, ""),
        ([], "", True, "former"),
        ([1], "", True, "current"),
    ],
)
def test_last_repository_with_backups_is_kept_until_its_successor_covers_a_week(
    inventory: Inventory, days: list[float], error: str, is_moving: bool, kept: str
) -> None:
    (name,), names = inventory.appliances, {key: records.add_repository(inventory, "") for key in ("current", "former")}
    inventory.appliances[name] = replace(
        inventory.appliances[name],
        repository=names["current"],
        former_repository=names["former"],
        verification=Verification(error=error),
    )
    backups = tuple(StoredBackup(id="1", kind="full", finished_at=day * 86400) for day in days)
    status = ApplianceStatus(history=BackupHistory(backups=backups, repository=names["current"]))
    planned_destination(inventory, [PRIMARY], statuses={name: status}, usable_hosts="a", has_bucket=not is_moving)
    assert inventory.appliances[name].former_repository == names.get(kept, "")
    assert inventory.resources[names["former"]].database.state == ("active" if kept else "disabled")


def test_volume_backups_use_an_intact_store_and_keep_their_last_repository() -> None:
    inventory = Inventory(volume_policies={"shop.data": VolumeBackupPolicy(app_id="shop", name="data", interval_s=60)})
    stores = [member(1, is_in_sync=False), member(2, is_volume_missing=True), member(3), member(4), member(5)]
    members = {add_appliance(inventory, item, provider="backups").name: [item] for item in stores}
    repositories = [records.add_repository(inventory, name) for name in members]
    inventory.resources[repositories[3]] = records.deleted(inventory.resources[repositories[3]])
    plan(
        inventory,
        PlanningInput(
            members=members,
            usable_hosts="abcde",
            abandoned_hosts="c",
            volume_hosts={"shop.data": "a"},
            retained_repositories=repositories[:1],
        ),
    )
    chosen = inventory.resources[inventory.volume_policies["shop.data"].repository]
    assert members[chosen.appliance] == [member(5)]
    assert {name for name, item in inventory.resources.items() if item.database.state == "active"} == {
        repositories[0],
        chosen.name,
    }
    assert not any(appliance.repository for appliance in inventory.appliances.values())
    plan(inventory, PlanningInput(deleted_app_ids=["shop"]))
    assert inventory.volume_policies == {}


def test_each_change_of_destination_keeps_the_earlier_windows(inventory: Inventory) -> None:
    (name,), repositories = inventory.appliances, []
    status = ApplianceStatus()
    for now_s, has_bucket in ((1000, False), (2000, True), (3000, False)):
        observed = {"statuses": {name: status}, "now_s": now_s, "has_bucket": has_bucket}
        repositories.append(planned_destination(inventory, [PRIMARY], usable_hosts="a", **observed)[0])
        backups = (StoredBackup(id="1", kind="full", finished_at=now_s + 10),)
        status.history = BackupHistory(backups=backups, restorable_until_at=now_s + 900, repository=repositories[-1])
    assert {inventory.resources[item].database.state for item in repositories} == {"active"}
    appliance = inventory.appliances[name]
    stored = database_backups(inventory.resources_in(appliance)[0], appliance, status, 9000)
    for target_at, index in {1010: None, 1011: 0, 2000: 0, 2005: None, 2500: 1, 3900: 2, 0: 2, 5000: None}.items():
        part = plan_database(stored, target_at)
        assert (None if part.problem else repositories.index(part.repository)) == index, target_at


def planned_valkey(members: list[ObservedMember], resource_fields: dict[str, Any], **observed: Any) -> dict[int, str]:
    inventory = Inventory()
    appliance = add_appliance(inventory, *members, provider="redis")
    resource = add_resource(inventory, appliance, **resource_fields)
    statuses = {appliance.name: ApplianceStatus(copies=CopySet(primary=1, in_sync=(1,)))}
    fields: dict[str, Any] = {"statuses": statuses, "usable_hosts": "bc", "node_count": 3}
    return plan_members(appliance, members, PlanningInput(**fields | observed), [resource]).members


def test_valkey_gets_one_replica_on_three_updated_nodes_once_it_has_its_data() -> None:
    assert planned_valkey([PRIMARY], {}) == planned_valkey([PRIMARY, member(2)], {}) == {1: "a", 2: "b"}
    assert planned_valkey([PRIMARY], {}, node_count=2) == {1: "a"}
    assert planned_valkey([PRIMARY], {}, can_replicate_valkey=False) == {1: "a"}
    assert planned_valkey([PRIMARY], {"source": CopySource(resource="other")}) == {1: "a"}
    assert planned_valkey([PRIMARY], {"is_cache": True}) == {1: "a"}


@pytest.mark.parametrize("is_cache", [False, True])
def test_single_valkey_leaves_a_draining_node_through_a_temporary_replica(is_cache: bool) -> None:
    def planned(*members: ObservedMember) -> dict[int, str]:
        return planned_valkey(list(members), {"is_cache": is_cache}, node_count=2, usable_hosts="b")

    assert planned(member(1, "primary", is_draining=True)) == {1: "a", 2: "b"}
    assert planned(member(1, "primary", is_draining=True), member(2)) == {1: "a", 2: "b"}
    assert planned(member(1, "starting", is_draining=True), member(2, "primary")) == {2: "b"}


def test_only_a_cache_restarts_empty_when_its_node_is_down() -> None:
    down = [member(1, "down", node_state="down")]
    assert planned_valkey(down, {"is_cache": True}) == {2: "b"}
    assert planned_valkey([member(1, "primary", node_state="down")], {"is_cache": True}) == {1: "a"}, "hostd restarts"
    assert planned_valkey(down, {"is_cache": True}, usable_hosts="") == planned_valkey(down, {}) == {1: "a"}
