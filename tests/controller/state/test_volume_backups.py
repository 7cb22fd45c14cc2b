"""What `flynn volume` and `hostd doctor` report about volume backups."""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.volume_backups import VolumeBackupReport
from controller.state import volume_backups
from tests.controller.loops.volume_backups.planning_support import (
    BACKUP,
    DATA,
    FAILOVER,
    LOGS,
    NOW_S,
    POLICY,
    RESTORE_REQUEST,
    backup_state,
    run_of,
)

ERRORS = {"backup_error": "b", "verification_error": "v", "restore_error": "r", "failover_error": "f"}


def test_report_has_the_policy_requests_and_errors_of_its_own_volume() -> None:
    state = backup_state(**ERRORS, verified_at=5, is_verification_requested=True, pending_restore=RESTORE_REQUEST)
    run = replace(run_of("failover"), items=run_of("failover").items + run_of("failover", name="logs").items)
    state = replace(state, run=run)
    assert volume_backups.build_report("data", POLICY, state, NOW_S) == VolumeBackupReport(
        name="data",
        interval_s=3600,
        has_failover=True,
        failover_grace_s=300,
        backups=(BACKUP,),
        verified_at=5,
        pending=("verify", "restore", "failover"),
        errors={"backup": "b", "verify": "v", "restore": "r", "failover": "f"},
    )
    assert volume_backups.build_report("other", None, state, NOW_S) == VolumeBackupReport(name="other")
    assert not volume_backups.build_report("data", replace(POLICY, has_failover=False), state, NOW_S).has_failover


def test_restore_is_noted_for_a_day_or_while_a_replaced_copy_exists() -> None:
    for age_s, copies, count in ((86399, {}, 1), (86400, {}, 0), (86400, {"old": "one"}, 2)):
        state = backup_state(last_restore=FAILOVER, replaced_copies=copies)
        assert len(volume_backups.build_report("data", None, state, NOW_S + age_s).notes) == count


def test_restore_is_described_with_its_nodes_and_the_age_of_the_backup() -> None:
    assert "failed over from node one to node two at 2001-09-09T01:46:40Z" in volume_backups.describe_restore(
        "a", FAILOVER
    )
    for age_s, age in {-5: "0 seconds", 1: "1 second", 119: "119 seconds", 7200: "2 hours", 172800: "2 days"}.items():
        text = volume_backups.describe_restore(
            "a", replace(FAILOVER, is_failover=False, restored_at=BACKUP.finished_at + age_s)
        )
        assert text.startswith("a was restored on node two")
        assert text.endswith(f"backup aa, which was {age} old.")


def test_doctor_reports_each_failure_with_its_reason() -> None:
    state = replace(backup_state(**ERRORS, backups=(replace(BACKUP, finished_at=1), BACKUP)), waiting_reason="w")
    problems = volume_backups.find_conditions("shop", state, is_stuck=True)
    assert [(item.kind, item.app, item.subject, item.message.partition(": ")[2]) for item in problems] == [
        ("volume-backup-waiting", "shop", "", "w."),
        ("volume-backup-failed", "shop", "data", "b. The newest backup is from 2001-09-09T01:45:00Z."),
        ("volume-backup-unverified", "shop", "data", "v."),
        ("volume-failover-failed", "shop", "data", "f."),
    ]


def test_doctor_reports_only_the_copy_that_a_failover_replaced() -> None:
    for is_failover, copy, count in ((True, DATA, 1), (False, DATA, 0), (True, LOGS, 0)):
        state = backup_state(
            last_restore=replace(FAILOVER, is_failover=is_failover), replaced_copies={copy.name_on_host: "one"}
        )
        assert len(volume_backups.find_conditions("shop", state, is_stuck=False)) == count
