"""Planning of volume backups: scheduling, failover and retention."""

from __future__ import annotations

import dataclasses
from datetime import UTC, datetime
from typing import Any

import pytest
from msgspec.structs import replace

from controller.appliances.providers.restic import ResticSnapshot
from controller.appliances.volume_backup import surplus_snapshots
from controller.loops.volume_backups import planning
from controller.model.errors import VolumeUnavailable
from controller.model.releases import ProcessType
from controller.model.volume_backups import (
    VolumeBackupState,
    VolumeBackupStatus,
    VolumeJobResult,
    VolumeRun,
    VolumeRunKind,
)
from controller.state.volume_backups import unsupported_reason
from hostd.types.volumes import VolumeMount, VolumeMove
from tests.controller.loops.volume_backups.planning_support import (
    BACKUP,
    DATA,
    FAILOVER,
    ITEM,
    LOGS,
    MOVING,
    NOW_S,
    POLICY,
    RESTORE_REQUEST,
    backup_state,
    run_of,
)

MOUNTS = (VolumeMount(name="id.data", path="/data"), VolumeMount(name="id.logs", path="/logs"))
LOST: dict[str, Any] = {"node_states": {"one": "down", "two": "up"}, "lost_for_s": {"one": 300}}


def planning_input(**changes: Any) -> planning.VolumePlanningInput:
    healthy = planning.VolumePlanningInput(
        policies={"data": POLICY},
        volumes={"data": DATA},
        processes=[ProcessType(volumes=MOUNTS)],
        node_states={"one": "up"},
        lost_for_s={},
        now_s=NOW_S,
    )
    return dataclasses.replace(healthy, **changes)


@pytest.mark.parametrize(
    ("observed", "recorded", "kind"),
    [
        pytest.param({}, {}, None, id="recent"),
        pytest.param({}, {"backups": ()}, "backup", id="first"),
        pytest.param({"now_s": NOW_S + 3500}, {}, "backup", id="interval"),
        pytest.param({}, {"backup_attempted_at": NOW_S + 1e7}, "backup", id="clock was ahead"),
        pytest.param({}, {"backup_attempted_at": NOW_S + 5}, None, id="skew between leaders"),
        pytest.param({}, {"verification_attempted_at": NOW_S + 1e7}, "verify", id="clock was ahead, test restore"),
        pytest.param({}, {"volume_id": "other"}, "backup", id="replaced"),
        pytest.param({}, {"repository": "other"}, "backup", id="new destination"),
        pytest.param({}, {"backups": (), "backup_error": "x"}, None, id="retry delay"),
        pytest.param({"now_s": NOW_S + 30}, {"backup_error": "x"}, "backup", id="retry"),
        pytest.param(
            {"volumes": {"data": replace(DATA, move=VolumeMove(host_id="two", id="3" * 16))}},
            {"is_backup_requested": True},
            None,
            id="moving",
        ),
        pytest.param(LOST, {}, "failover", id="lost"),
        pytest.param(LOST | {"lost_for_s": {"one": 299}}, {}, None, id="grace period"),
        pytest.param(LOST | {"lost_for_s": {}, "now_s": NOW_S + 900}, {}, None, id="wall clock is ignored"),
        pytest.param({"node_states": {"one": "removed"}}, {}, "failover", id="removed"),
        pytest.param(LOST | {"policies": {"data": replace(POLICY, has_failover=False)}}, {}, None, id="no failover"),
    ],
)
def test_backup_verification_or_failover_is_planned_only_when_due(
    observed: dict[str, Any], recorded: dict[str, Any], kind: str | None
) -> None:
    assert planning.due_runs(planning_input(**observed), backup_state(**recorded))[:1] == (
        [(kind, "data")] if kind else []
    )


def test_volumes_of_one_process_type_fail_over_together_or_not_at_all() -> None:
    lost = planning_input(**LOST, volumes={"data": DATA, "logs": LOGS})
    with pytest.raises(VolumeUnavailable, match="logs is mounted with it"):
        planning.failover_group(lost, backup_state(), "data")
    lost = dataclasses.replace(lost, policies={"data": POLICY, "logs": replace(POLICY, name="logs")})
    with pytest.raises(VolumeUnavailable, match="logs has no successful backup"):
        planning.failover_group(lost, backup_state(), "data")
    assert planning.failover_group(lost, backup_state().with_status("logs", backups=(BACKUP,)), "data") == [DATA, LOGS]


def test_volume_is_restored_on_the_node_of_a_volume_that_is_mounted_with_it() -> None:
    lost = planning_input(**LOST, volumes={"data": DATA, "logs": replace(LOGS, host_id="two")})
    assert (planning.required_host(lost, "data"), planning.failover_group(lost, backup_state(), "data")) == (
        "two",
        [DATA],
    )


def test_per_node_volumes_are_refused_and_exclusive_ones_are_not() -> None:
    exclusive = ProcessType(volumes=(replace(MOUNTS[0], is_exclusive=True),))
    assert not planning.backup_blocked_reason(planning_input(processes=[exclusive]), "data")
    assert "global" in unsupported_reason("id", "data", [ProcessType(volumes=MOUNTS, is_global=True)])


def test_only_accepted_backups_are_listed_whatever_their_times() -> None:
    running = replace(backup_state(), run=VolumeRun(kind="backup", job_id="job", host_id="one", items=(ITEM,)))
    new = replace(BACKUP, id="bb", finished_at=1)
    result = VolumeJobResult(new_backup=new, remaining_ids=("aa", "bb", "from a lost node"))
    after, swaps = planning.with_result(running, result, {"data": DATA}, NOW_S)
    assert (after.status("data").backups, after.garbage, swaps) == ((BACKUP, new), {}, [])


def test_failover_keeps_the_obsolete_copies_of_an_earlier_move() -> None:
    running = replace(backup_state(), run=VolumeRun(kind="failover", job_id="job", host_id="two", items=(ITEM,)))
    old = replace(DATA, obsolete_copies={"moved": "three"})
    after, ((_, new),) = planning.with_result(running, VolumeJobResult(), {"data": old}, NOW_S)
    assert (new.name_on_host, new.host_id, new.obsolete_copies) == (ITEM.name_on_host, "two", {})
    assert after.status("data").replaced_copies == {"moved": "three", DATA.name_on_host: "one"}


def test_frequent_backups_are_thinned_to_one_per_hour() -> None:
    snapshots = [ResticSnapshot(str(minute), datetime.fromtimestamp(minute * 60, UTC)) for minute in range(144)]
    surplus = surplus_snapshots(snapshots, {snapshot.id for snapshot in snapshots})
    assert [int(snapshot.id) for snapshot in snapshots if snapshot not in surplus] == [59, *range(119, 144)]


@pytest.mark.parametrize(
    ("interval_s", "listed", "kept"),
    [
        pytest.param(60, range(0, 144, 2), [58, 59, *range(94, 119, 2), *range(119, 144)], id="every other run fails"),
        pytest.param(60, range(10), [*range(10), 59, *range(119, 144)], id="runs fail for hours"),
        pytest.param(86400, range(3), [*range(3), *range(134, 144)], id="runs fail for months"),
    ],
)
def test_snapshots_of_failed_runs_do_not_displace_listed_backups(
    interval_s: int, listed: range, kept: list[int]
) -> None:
    snapshots = [ResticSnapshot(str(run), datetime.fromtimestamp(run * interval_s, UTC)) for run in range(144)]
    surplus = surplus_snapshots(snapshots, set(map(str, listed)))
    assert [int(snapshot.id) for snapshot in snapshots if snapshot not in surplus] == kept


UNCREATED = replace(DATA, state="new")
NO_FAILOVER: dict[str, Any] = {"policies": {"data": replace(POLICY, has_failover=False)}}


@pytest.mark.parametrize(
    ("observed", "recorded", "kinds"),
    [
        (LOST | {"now_s": NOW_S + 86400}, {"pending_restore": RESTORE_REQUEST}, "restore failover verify backup"),
        (LOST | {"volumes": {}, "now_s": NOW_S + 86400}, {}, ""),
        (LOST | {"volumes": {"data": UNCREATED}, "now_s": NOW_S + 86400}, {"backups": ()}, ""),
        (LOST, {"failover_attempted_at": NOW_S}, "failover"),
        (LOST, {"failover_attempted_at": NOW_S - 29, "failover_error": "x"}, ""),
        (LOST, {"failover_attempted_at": NOW_S - 30, "failover_error": "x"}, "failover"),
        ({}, {"is_verification_requested": True}, "verify"),
        ({}, {"verification_attempted_at": NOW_S - 86399}, ""),
        ({}, {"verification_attempted_at": NOW_S - 4 * 3600, "verification_error": "x"}, "verify"),
        ({"policies": {"data": replace(POLICY, interval_s=60)}}, {"backup_error": "x"}, "backup"),
    ],
)
def test_due_runs_are_ordered_by_urgency(observed: dict[str, Any], recorded: dict[str, Any], kinds: str) -> None:
    assert [
        kind for kind, _ in planning.due_runs(planning_input(**observed), backup_state(**recorded))
    ] == kinds.split()


def test_volume_with_the_oldest_attempt_is_backed_up_first() -> None:
    observed = planning_input(policies={"data": POLICY, "logs": POLICY}, volumes={"data": DATA, "logs": LOGS})
    assert planning.due_runs(observed, backup_state(backups=())) == [("backup", "logs"), ("backup", "data")]


def test_only_a_reachable_volume_with_data_is_backed_up() -> None:
    for observed, reason in (
        (planning_input(volumes={}), "no data yet"),
        (planning_input(volumes={"data": UNCREATED}), "no data yet"),
        (planning_input(**LOST), "on node one, which is down"),
        (planning_input(volumes={"data": replace(DATA, state="missing")}), "missing from node one"),
    ):
        assert reason in planning.backup_blocked_reason(observed, "data")
    assert "is a cache" in unsupported_reason("id", "build-cache", [])
    assert not unsupported_reason("id", "data", [ProcessType(volumes=MOUNTS[1:], is_global=True)])


def test_restored_copy_gets_the_larger_of_its_own_and_its_configured_size() -> None:
    mounts = (replace(MOUNTS[0], size_bytes=20), replace(MOUNTS[1], size_bytes=99))
    observed = planning_input(processes=[ProcessType(volumes=mounts)])
    assert [observed.size_bytes("data", VolumeBackupStatus(size_bytes=size)) for size in (10, 30)] == [20, 30]


def test_failover_waits_only_for_volumes_with_data_that_are_mounted_together() -> None:
    volumes = {"data": DATA, "logs": replace(LOGS, state="new"), "other": replace(LOGS, name="other")}
    assert planning.failover_group(planning_input(**LOST, volumes=volumes), backup_state(), "data") == [DATA]
    assert planning.required_host(planning_input(volumes={"data": UNCREATED}), "data") == ""
    for observed, reason in (
        (LOST | NO_FAILOVER, "--failover"),
        (LOST | {"lost_for_s": {"one": 299}}, "grace period"),
        (LOST | {"volumes": {"data": MOVING}}, "being moved"),
    ):
        with pytest.raises(VolumeUnavailable, match=reason):
            planning.failover_group(planning_input(**observed), backup_state(), "data")


@pytest.mark.parametrize(
    ("observed", "kinds"),
    [
        ({}, "failover"),
        (LOST, ""),
        (LOST | NO_FAILOVER, "failover"),
        (LOST | {"policies": {}}, "backup verify restore failover"),
        (LOST | {"volumes": {}}, "backup restore failover"),
        (LOST | {"volumes": {"data": MOVING}}, "backup restore failover"),
        (LOST | {"volumes": {"data": replace(DATA, id=LOGS.id)}}, "backup restore failover"),
    ],
)
def test_run_is_aborted_if_its_policy_or_volume_changes(observed: dict[str, Any], kinds: str) -> None:
    runs = [run_of("backup"), run_of("verify"), run_of("restore"), run_of("failover")]
    assert [run.kind for run in runs if planning.abort_reason(planning_input(**observed), run)] == kinds.split()


@pytest.mark.parametrize(
    ("observed", "recorded", "is_urgent"),
    [
        ({}, {}, False),
        ({}, {"is_backup_requested": True}, False),
        ({}, {"pending_restore": RESTORE_REQUEST}, True),
        (LOST, {}, True),
        (LOST, {"failover_error": "x"}, False),
    ],
)
def test_only_a_test_restore_yields_to_a_real_one(
    observed: dict[str, Any], recorded: dict[str, Any], is_urgent: bool
) -> None:
    states = [replace(backup_state(**recorded), run=run) for run in (run_of("verify"), run_of("backup"), None)]
    assert [planning.should_preempt(planning_input(**observed), state) for state in states] == [is_urgent, False, False]


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("backup", {"is_backup_requested": False, "backup_attempted_at": NOW_S}),
        ("verify", {"is_verification_requested": False, "verification_attempted_at": NOW_S}),
        ("restore", {"pending_restore": None}),
        ("failover", {"failover_attempted_at": NOW_S}),
    ],
)
def test_attempt_consumes_only_its_own_request(kind: VolumeRunKind, changes: dict[str, Any]) -> None:
    state = backup_state(is_backup_requested=True, is_verification_requested=True, pending_restore=RESTORE_REQUEST)
    after = planning.with_attempt(replace(state, waiting_reason="no image"), kind, "data", NOW_S)
    assert after == state.with_status("data", **changes)


@pytest.mark.parametrize(
    ("kind", "aborted", "failed"),
    [
        ("backup", {"is_backup_requested": True}, {"backup_error": "x", "backup_attempted_at": NOW_S}),
        ("verify", {"is_verification_requested": True}, {"verification_error": "x", "needs_repair": True}),
        ("restore", {"restore_error": "x"}, {"restore_error": "x"}),
        ("failover", {}, {"failover_error": "x", "failover_attempted_at": NOW_S}),
    ],
)
def test_unsuccessful_run_discards_only_the_volumes_that_it_created(
    kind: VolumeRunKind, aborted: dict[str, Any], failed: dict[str, Any]
) -> None:
    state = replace(backup_state(), run=run_of(kind), garbage={"earlier": "one"})
    garbage = state.garbage | ({} if kind == "backup" else {ITEM.name_on_host: "two"})
    assert planning.with_abort(state, "x", NOW_S) == replace(backup_state(**aborted), garbage=garbage)
    outcome = planning.with_result(state, VolumeJobResult(error="x"), {"data": DATA}, NOW_S)
    assert outcome == (replace(backup_state(**failed), garbage=garbage), [])


def test_verification_applies_only_to_the_repository_that_was_tested() -> None:
    state = replace(backup_state(verification_error="x", needs_repair=True), run=run_of("verify"))
    assert (
        planning.with_result(state, VolumeJobResult(), {}, NOW_S)[0].volumes == backup_state(verified_at=NOW_S).volumes
    )
    new, tested = replace(BACKUP, id="bb"), {"verified_at": 5, "verification_error": "x"}
    kept: dict[str, Any]
    moved = {"verification_attempted_at": 0, "backups": (BACKUP, new), "former_repositories": {BACKUP.id: "repo"}}
    for repository, kept in (("repo", tested | {"backups": (new,)}), ("other", moved)):
        run = run_of("backup", repository=repository, volume_id="new", size_bytes=7)
        state = replace(backup_state(**tested, needs_repair=True, backup_error="x"), run=run)
        result = VolumeJobResult(new_backup=new, remaining_ids=("bb",))
        after, _ = planning.with_result(state, result, {}, NOW_S)
        assert after == backup_state(**kept, repository=repository, volume_id="new", size_bytes=7)


def test_restore_clears_errors_and_keeps_earlier_copies() -> None:
    copies, old = {"earlier": "one"}, replace(UNCREATED, error="x")
    state = replace(backup_state(backup_error="x", failover_error="x", replaced_copies=copies), run=run_of("restore"))
    after, swaps = planning.with_result(state, VolumeJobResult(), {"data": old}, NOW_S)
    assert after == backup_state(replaced_copies=copies, last_restore=replace(FAILOVER, is_failover=False))
    assert swaps == [(old, replace(DATA, id="f" * 16, host_id="two"))]


def test_outdated_errors_and_history_are_dropped_but_replaced_copies_are_not() -> None:
    state, disabled = backup_state(failover_error="x"), planning_input(policies={})
    assert planning.without_outdated(planning_input(**LOST), state) == state
    observed: dict[str, Any]
    for observed in ({}, LOST | NO_FAILOVER, LOST | {"volumes": {}}, LOST | {"volumes": {"data": UNCREATED}}):
        assert planning.without_outdated(planning_input(**observed), state) == backup_state()
    assert planning.without_outdated(disabled, state) == VolumeBackupState()
    kept = {"last_restore": FAILOVER, "replaced_copies": {"old": "one"}}
    assert planning.without_outdated(disabled, backup_state(**kept)) == VolumeBackupState().with_status("data", **kept)


def test_expired_backup_is_deleted_even_if_there_are_few() -> None:
    snapshots = [ResticSnapshot(str(day), datetime.fromtimestamp(day * 86400, UTC)) for day in range(20)]
    surplus = surplus_snapshots(snapshots, {snapshot.id for snapshot in snapshots})
    assert snapshots[0] in surplus
    assert not set(snapshots[-7:]) & set(surplus)


def test_backups_in_former_repositories_stay_restorable_until_they_expire() -> None:
    state, repositories = backup_state(), []
    for day, repository in ((1, "second"), (2, "third"), (20, "third"), (21, "third"), (22, "third")):
        new = replace(BACKUP, id=str(day), finished_at=BACKUP.finished_at + day * 86400)
        result = VolumeJobResult(new_backup=new, remaining_ids=("2", "20", "21"))
        state, _ = planning.with_result(replace(state, run=run_of("backup", repository=repository)), result, {}, NOW_S)
        repositories.append(list(map(state.status("data").repository_of, state.status("data").backups)))
    assert repositories[2] == ["repo", "second", "third", "third"]
    assert state.status("data").repositories == {"third"}
