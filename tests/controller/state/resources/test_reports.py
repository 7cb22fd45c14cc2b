"""Resource reports reflect the actual state of members and backups."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from controller.cli.options import parse_restore_time
from controller.model.resources import (
    BACKUP_PROVIDER,
    ApplianceSeed,
    ApplianceStatus,
    BackupHistory,
    CopySource,
    DatabaseStatus,
    ImageStatus,
    Inventory,
    MemberReport,
    SeedReport,
    StoredBackup,
    Verification,
    WriteFailure,
    format_time,
)
from controller.model.volumes import NodeState
from controller.state.fleet.volumes import problem_of
from controller.state.resources import records, reports
from controller.state.resources.observed import ObservedMember, member_name
from hostd.types.volumes import VolumeRecord
from tests.controller.state.resources.inventories import add_appliance, add_resource, applied_status, member

PRIMARY = member(1, "primary")
REPLICA = member(2, "starting", is_promotable=True)
REMOVED = member(1, "down", node_state="removed")
BUILT = ImageStatus(artifact_id="image")


@pytest.mark.parametrize(
    ("roles", "members_max", "start"),
    [
        ("primary", 1, "One instance."),
        ("primary starting starting", 3, "One member, without failover."),
        ("primary standby", 3, "Two members."),
        ("primary standby down", 3, "Two of three"),
        ("primary standby standby", 3, "Three members."),
    ],
)
def test_guarantee_counts_only_healthy_members(roles: str, members_max: int, start: str) -> None:
    members = [member(number, role) for number, role in enumerate(roles.split(), 1)]
    assert reports.guarantee_of(members, members_max).startswith(start)


def test_new_resource_is_ready_only_after_the_primary_has_created_it() -> None:
    inventory, empty = Inventory(), ApplianceStatus()
    resource = add_resource(inventory, add_appliance(inventory))
    assert reports.resource_state(resource, [], empty, ImageStatus(error="no space")) == ("failed", "no space")
    assert reports.resource_state(resource, [], empty, ImageStatus()) == ("provisioning", "building the image")
    assert reports.resource_state(resource, [], empty, BUILT) == ("provisioning", "waiting for a healthy node")
    assert reports.resource_state(resource, [PRIMARY], empty, BUILT) == ("provisioning", "creating the database")
    assert reports.resource_state(resource, [PRIMARY], applied_status(resource), BUILT) == ("ready", "")


def test_unfinished_removed_or_unreachable_resource_is_not_ready() -> None:
    inventory = Inventory()
    copy = add_resource(inventory, add_appliance(inventory), source=CopySource(resource="other"))
    status = applied_status(copy)
    assert reports.resource_state(copy, [PRIMARY], status, BUILT)[0] == "copying"
    assert reports.resource_state(replace(copy, copy_error="no space"), [PRIMARY], status, BUILT)[0] == "failed"
    assert reports.resource_state(records.disabled(copy), [PRIMARY], status, BUILT)[0] == "removed"
    state = reports.resource_state(copy, [member(1, "down", node_state="down")], status, BUILT)
    assert state == ("unavailable", "no member accepts writes: node a of member-1 is down")


def test_resource_info_has_app_names_and_no_password() -> None:
    inventory = Inventory()
    appliance = add_appliance(inventory, PRIMARY)
    resource = add_resource(inventory, appliance, attachments={"id": "A_URL", "deleted": "B_URL"})
    info = reports.resource_info(resource, appliance, [PRIMARY], ("ready", ""), app_names={"id": "shop"}, members_max=3)
    assert info.attachments == {"shop": "A_URL"}
    assert resource.database.logins[0].password not in msgspec.json.encode(info).decode()


def test_backups_share_the_disk_until_a_standby_has_the_data() -> None:
    assert reports.shares_disk([PRIMARY, member(2, "starting")], "a")
    assert reports.shares_disk([member(1, "down")], "a")
    assert not reports.shares_disk([PRIMARY, member(2)], "a")
    assert not reports.shares_disk([PRIMARY, member(2, "starting")], "b")


def test_waiting_restart_is_shown_in_the_status_and_by_doctor() -> None:
    inventory, members = Inventory(), [PRIMARY, member(2, "down", node_state="down")]
    appliance = replace(add_appliance(inventory), waiting_reason=reports.describe_waiting_restart({1}, members[1:]))
    resource = add_resource(inventory, appliance)
    info = reports.resource_info(resource, appliance, members, ("ready", ""), app_names={}, members_max=3)
    (problem,) = reports.appliance_problems(appliance, members, ApplianceStatus(), [reports.NamedResource("db")])
    for text in (info.message, problem.hint):
        assert "is waiting, because node b of member-2 is down" in text


def test_backups_of_a_former_repository_are_not_reported() -> None:
    appliance = replace(add_appliance(Inventory()), repository="new")
    history = BackupHistory(backups=(StoredBackup(id="1", kind="full", finished_at=1),), repository="old")
    assert not reports.current_history(appliance, ApplianceStatus(history=history)).backups
    assert reports.current_history(appliance, ApplianceStatus(history=replace(history, repository="new"))).backups


def test_each_new_backup_and_each_request_is_verified_once() -> None:
    appliance = replace(add_appliance(Inventory()), verification=Verification(backup_id="1"))
    first, second = (StoredBackup(id=id, kind="full", finished_at=1) for id in "12")
    assert not reports.is_verification_due(appliance, BackupHistory())
    assert not reports.is_verification_due(appliance, BackupHistory(backups=(first,)))
    assert reports.is_verification_due(appliance, BackupHistory(backups=(first, second)))
    assert reports.is_verification_due(replace(appliance, verification_request="x"), BackupHistory(backups=(first,)))


@pytest.mark.parametrize(
    ("members", "kinds"),
    [
        ([PRIMARY, member(2, volume_used_percent=79)], []),
        ([PRIMARY, member(2, volume_used_percent=80)], ["database-volume"]),
        ([PRIMARY, member(2, "starting")], ["database-degraded"]),
        ([member(1, "down", node_state="removed"), member(2, "down", node_state="down")], ["database-down"]),
        ([member(1, "down", node_state="removed"), member(2, "down", is_volume_missing=True)], ["database-lost"]),
    ],
)
def test_full_volumes_and_unhealthy_members_are_reported(members: list[ObservedMember], kinds: list[str]) -> None:
    problems = reports.appliance_problems(
        add_appliance(Inventory(), *members), members, ApplianceStatus(), [reports.NamedResource("db")]
    )
    assert [problem.kind for problem in problems] == kinds


@pytest.mark.parametrize(
    ("members", "commands"),
    [
        ([member(1, "starting")], ["log"]),
        ([member(1, "starting", volume_used_percent=97)], ["resize db"]),
        ([member(1, "down", node_state="down"), member(2, "starting"), member(3, "starting")], ["hostd remove"]),
        ([member(1, "down", node_state="down"), REPLICA], ["hostd remove", "promote -r db"]),
        ([REMOVED, REPLICA], ["promote -r db"]),
        ([REMOVED, REPLICA, member(3, "down", is_volume_corrupt=True)], ["promote -r db"]),
        ([REMOVED, member(2, "starting")], ["--at latest"]),
        ([REMOVED, member(2, "down", node_state="down")], ["--at latest"]),
    ],
)
def test_server_without_a_primary_names_the_next_command(members: list[ObservedMember], commands: list[str]) -> None:
    problem, *_ = reports.appliance_problems(
        add_appliance(Inventory(), *members), members, ApplianceStatus(), [reports.NamedResource("db")]
    )
    known_commands = ("log", "resize db", "hostd remove", "promote -r db", "--at latest")
    assert [text for text in known_commands if text in problem.hint] == commands
    assert ("may lack the newest commits" in problem.hint) == ("promote -r db" in commands)


@pytest.mark.parametrize(("first", "role"), [(PRIMARY, "lagging"), (REMOVED, "starting")])
def test_running_replica_behind_a_primary_is_shown_as_lagging(first: ObservedMember, role: str) -> None:
    inventory, members = Inventory(), [first, REPLICA, member(3, "starting")]
    appliance = add_appliance(inventory, *members)
    resource = add_resource(inventory, appliance)
    info = reports.resource_info(resource, appliance, members, ("ready", ""), app_names={}, members_max=3)
    assert [item.role for item in info.members] == [first.role, role, "starting"]
    (problem,) = reports.appliance_problems(appliance, members, ApplianceStatus(), [reports.NamedResource("db")])
    assert f"member-2 on node b is {role}, member-3 on node c is starting" in problem.message


def test_corrupt_only_member_is_reported_with_the_restore_command() -> None:
    inventory, members = Inventory(), [member(1, "down", is_volume_corrupt=True)]
    appliance = add_appliance(inventory, *members)
    resource = add_resource(inventory, appliance)
    (problem,) = reports.appliance_problems(appliance, members, ApplianceStatus(), [reports.NamedResource("db")])
    for text in (reports.resource_state(resource, members, applied_status(resource), BUILT)[1], repr(problem)):
        assert "the volume of member-1 on node a is corrupt" in text
        assert "restore --at latest" in text


@pytest.mark.parametrize(("requires_standby", "text"), [(True, "Writes wait"), (False, "on one disk only")])
def test_guarantee_of_a_lone_primary_follows_its_reported_mode(requires_standby: bool, text: str) -> None:
    primary = member(1, "primary", requires_standby=requires_standby)
    assert text in reports.guarantee_of([primary, member(2, "down", node_state="down"), member(3, "starting")], 3)


def test_guarantee_of_two_members_depends_on_both_nodes() -> None:
    guarantee = reports.guarantee_of([member(1, "primary"), member(2, "standby")], 3)
    assert "Commits are on both nodes while both are up, and on one otherwise" in guarantee


def test_failed_backup_and_failed_test_restore_are_problems() -> None:
    appliance = replace(add_appliance(Inventory(), PRIMARY), verification=Verification(error="damaged"))
    status = ApplianceStatus(history=BackupHistory(error="no space"))
    problems = reports.appliance_problems(appliance, [PRIMARY], status, [reports.NamedResource("db")])
    assert [problem.kind for problem in problems] == ["backup-failed", "backup-unverified"]


def test_reported_time_is_accepted_by_restore() -> None:
    text = format_time(1_800_000_000.5)
    assert (text, parse_restore_time(text, 0)) == ("2027-01-15T08:00:00Z", (1_800_000_000, False))


@pytest.mark.parametrize("node_state", ["up", "down", "removed"])
def test_advice_for_a_lost_member_is_not_to_reset_its_volume(node_state: NodeState) -> None:
    volume = VolumeRecord(app_id="a", app_name="postgres-1", name=member_name(2), id="0", host_id="two", state="ready")
    volume = replace(volume, state="missing") if node_state == "up" else volume
    advice = problem_of(volume, node_state)
    assert ("volume reset" in advice, "hostd restore" in advice) == (False, False)
    assert all(text in advice for text in ("automatically", "flynn pg promote", "restore --at latest"))
    assert ("hostd remove --force two" in advice) == (node_state == "down")
    assert "volume reset member-photos" in problem_of(replace(volume, name="member-photos"), node_state)


def test_tasks_that_cannot_start_are_reported() -> None:
    inventory = Inventory()
    appliance = replace(add_appliance(inventory), verification=Verification(start_error="no node has room"))
    copy = add_resource(inventory, appliance, source=CopySource(resource="db"), copy_start_error="no node has room")
    state, message = reports.resource_state(copy, [PRIMARY], applied_status(copy), BUILT)
    assert (state, message.endswith("no node has room")) == ("copying", True)
    (problem,) = reports.appliance_problems(appliance, [PRIMARY], applied_status(copy), [reports.NamedResource("db")])
    assert (problem.kind, "no node has room" in problem.message) == ("backup-test-blocked", True)


def test_test_restore_waits_for_a_requested_backup() -> None:
    appliance = replace(add_appliance(Inventory()), repository="new", former_repository="old")
    history = BackupHistory(backups=tuple(StoredBackup(id="1", kind="full", finished_at=at) for at in (10, 20)))
    assert not reports.is_verification_due(replace(appliance, backup_request="pending"), history)


def test_state_tells_a_new_server_from_a_broken_one() -> None:
    inventory, empty, starting = Inventory(), ApplianceStatus(), member(2, "starting")
    resource = add_resource(inventory, add_appliance(inventory))
    applied, refused = (
        applied_status(resource),
        ApplianceStatus(databases={resource.database.name: DatabaseStatus(error="locked")}),
    )
    for members, status, image, start in (
        ([PRIMARY, starting], applied, BUILT, "ready"),
        ([PRIMARY], refused, BUILT, "unavailable locked"),
        ([starting], empty, replace(BUILT, error="update failed"), "provisioning starting the server"),
        ([starting], applied, ImageStatus(progress="2/3"), "provisioning building the image 2/3"),
        ([starting], applied, ImageStatus(), "unavailable"),
        ([REMOVED, starting], empty, BUILT, "unavailable"),
    ):
        assert " ".join(reports.resource_state(resource, members, status, image)).startswith(start)


def test_problems_name_the_apps_of_up_to_three_resources() -> None:
    appliance, status = (
        add_appliance(Inventory()),
        ApplianceStatus(databases={"a": DatabaseStatus(), "b": DatabaseStatus(error="locked.")}),
    )
    for names, listed in (("abc", "c of app shop"), ("abcd", "c of app shop and 1 more")):
        resources = [reports.NamedResource(name, ("shop",)) for name in names]
        down, refused = reports.appliance_problems(appliance, [], status, resources)
        assert down.message.endswith(f"a of app shop, b of app shop, {listed} accepts no writes: it has no member.")
        assert "flynn -a shop resource log a" in down.hint
        assert appliance.name not in down.message + down.hint
        assert (refused.kind, refused.app, refused.message[-9:]) == ("database-change-failed", "shop", ": locked.")
    for provider, command in (("postgres", "resource resize"), (BACKUP_PROVIDER, "blobstore s3")):
        *outages, full = reports.appliance_problems(
            replace(appliance, provider=provider),
            [member(1, "down", volume_used_percent=95), REPLICA],
            ApplianceStatus(),
            [],
        )
        assert command in full.hint
        assert ["volume is full" in item.hint for item in outages] == [True] * (provider == "postgres")


def test_descriptions_distinguish_a_down_node_from_a_lagging_member() -> None:
    down = member(3, "down", node_state="down", requires_standby=True)
    for others, text in (
        ([], "as nodes join"),
        ([REPLICA], "or lagging"),
        ([down], "One of two"),
        ([REPLICA, down], "Only one member is healthy. New"),
    ):
        assert text in reports.guarantee_of([PRIMARY, *others], 3)
    assert reports.describe_waiting_restart([], [down]) == reports.describe_waiting_restart([1], []) == ""
    assert reports.describe_waiting_restart([1], [REPLICA]).endswith("is lagging.")
    assert "hostd remove" in reports.describe_waiting_restart([1], [REPLICA, down])


@pytest.mark.parametrize(("apps", "kinds"), [(("shop",), ["database-down"]), ((), [])])
def test_read_only_database_is_no_outage_once_it_is_removed(apps: tuple[str, ...], kinds: list[str]) -> None:
    primary = member(1, "primary", write_failures=(WriteFailure("read-only", "db_1"),))
    resources = [reports.NamedResource("shop-db", apps, "db_1")]
    problems = reports.appliance_problems(add_appliance(Inventory()), [primary], ApplianceStatus(), resources)
    assert [problem.kind for problem in problems] == kinds


def test_progress_of_a_restore_never_returns_to_its_first_message() -> None:
    status, seed = ApplianceStatus(members={1: MemberReport(job_id="j")}), ApplianceSeed(repository="r")
    messages = [
        reports.seeding_state(("provisioning", ""), seed, replace(status, seed=report))[1]
        for report in (None, SeedReport(progress="replaying the WAL"), SeedReport(is_done=True))
    ]
    assert messages == ["restoring the backups", "replaying the WAL", "starting the server"]
