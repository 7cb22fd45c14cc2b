"""The production test's checks accept what the platform promises, and report each way of breaking it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import pytest

from tests.production import checks
from tests.production.history import (
    STORES,
    BrokenPromise,
    Interruption,
    OperatorCommand,
    ProductionHistory,
    ReceivedAlert,
    Rewind,
    ShopState,
    StatusReading,
    StepRecord,
    Visit,
)
from tests.production.known_faults import KNOWN_FAULTS, KnownFault
from tests.production.operations import OPERATIONS
from tests.production.runner import installed_releases, parse_step, random_steps

OLD_PAGE, NEW_PAGE = {"version": "1"}, {"version": "2"}


@pytest.fixture
def history() -> ProductionHistory:
    """A step in which the orders 1 to 6 were placed at the times 10 to 60."""
    return ProductionHistory(
        steps=[StepRecord("push", 0)],
        states=[ShopState(0, OLD_PAGE, dict.fromkeys(STORES, frozenset()))],
        visits=[Visit("shop", "orders", 10 * number, 10 * number + 1, item=str(number)) for number in range(1, 7)],
        pages=[(1, OLD_PAGE), (30, NEW_PAGE)],
    )


def names(violations: Iterable[BrokenPromise]) -> list[str]:
    return [violation.check for violation in violations]


@pytest.mark.parametrize(
    ("rewind", "valid", "invalid"),
    [
        pytest.param(Rewind(70, 70), ["123456"], ["12345", "23456", "123456x"], id="no-restore"),
        pytest.param(Rewind(35, 35), ["123"], ["", "12", "1234"], id="point-in-time"),
        pytest.param(Rewind(30.5, 30.5), ["12", "123"], ["1", "1234"], id="during-a-write"),
        pytest.param(Rewind(15, 45), ["1", "12", "1234"], ["", "13", "124", "12345"], id="bounded-loss"),
        pytest.param(Rewind(25, 25, 45, 55), ["126", "1256"], ["12", "16", "123456"], id="while-serving"),
    ],
)
def test_data_must_be_one_moment_within_the_bound(
    history: ProductionHistory, rewind: Rewind, valid: list[str], invalid: list[str]
) -> None:
    for items in (*valid, *invalid):
        assert any(checks.check_items(history, "orders", frozenset(items), rewind)) == (items in invalid), items


@pytest.mark.parametrize("items", ["123456", "12456"])
def test_unacknowledged_write_may_or_may_not_exist(history: ProductionHistory, items: str) -> None:
    history.visits[2] = replace(history.visits[2], error="timed out")
    assert not names(checks.check_items(history, "orders", frozenset(items), Rewind(70, 70)))


def test_write_after_the_data_was_read_is_not_lost(history: ProductionHistory) -> None:
    rewind, items = Rewind(15, 15, 32, 35), frozenset("145")
    assert not names(checks.check_items(history, "orders", items, rewind, read_at=55))
    assert names(checks.check_items(history, "orders", items, rewind, read_at=65)) == ["data"]


def test_data_that_a_restore_removed_must_not_return(history: ProductionHistory) -> None:
    history.states.append(ShopState(45, OLD_PAGE, {"orders": frozenset("1")}))
    assert not names(checks.check_items(history, "orders", frozenset("156"), Rewind(70, 70)))
    assert names(checks.check_items(history, "orders", frozenset("123456"), Rewind(70, 70))) == ["data"]


def test_second_restore_may_return_to_just_after_the_first(history: ProductionHistory) -> None:
    history.steps.append(StepRecord("lose_cluster", 0, rewinds={"orders": Rewind(15, 15, 32, 35)}))
    history.states.append(ShopState(55, OLD_PAGE, {"orders": frozenset("145")}))
    assert not names(checks.check_items(history, "orders", frozenset("14"), Rewind(45, 45)))
    assert not names(checks.check_items(history, "orders", frozenset("1"), Rewind(33, 34)))
    for items in ("1", "1234", "145"):
        assert names(checks.check_items(history, "orders", frozenset(items), Rewind(45, 45))) == ["data"]


def test_restore_must_run_the_code_of_its_time(history: ProductionHistory) -> None:
    assert not names(checks.check_restored_page(history, OLD_PAGE, Rewind(20, 40)))
    assert names(checks.check_restored_page(history, OLD_PAGE, Rewind(40, 40))) == ["restore"]
    assert names(checks.check_restored_page(history, NEW_PAGE, Rewind(20, 20))) == ["restore"]


@pytest.mark.parametrize("status", [0, 1])
def test_exit_status_must_agree_with_the_page(history: ProductionHistory, status: int) -> None:
    history.steps[-1].deploys.append((OperatorCommand("git push", 5, 30, status, ""), NEW_PAGE))
    assert any(checks.check_deploys(history, OLD_PAGE)) == (status == 0)
    assert any(checks.check_deploys(history, NEW_PAGE)) == (status != 0)


def test_inventory_may_grow_but_not_shrink(history: ProductionHistory) -> None:
    history.states[0] = state = replace(history.states[0], inventory=frozenset("ab"))
    assert not names(checks.check_inventory(history, replace(state, at=70, inventory=frozenset("abc"))))
    assert names(checks.check_inventory(history, replace(state, at=70, inventory=frozenset("bc")))) == ["inventory"]


def test_restore_may_omit_only_the_deleted_apps_that_it_names(history: ProductionHistory) -> None:
    kept, deleted = "database shop-postgres (1)", "database moved-1-postgres (1)"
    history.states[0] = replace(history.states[0], inventory=frozenset({kept, deleted}))
    state = replace(history.states[0], at=70, inventory=frozenset({kept}))
    assert names(checks.check_inventory(history, state)) == ["inventory"]
    history.commands.append(OperatorCommand("hostd restore", 5, 30, 0, "apps in the trash: LEFT OUT: blog, moved-1\n"))
    assert not names(checks.check_inventory(history, state))
    assert names(checks.check_inventory(history, replace(state, inventory=frozenset()))) == ["inventory"]


@pytest.mark.parametrize(("count", "may_expire"), [(23, False), (24, True)])
def test_backup_may_expire_only_beyond_the_retention(history: ProductionHistory, count: int, may_expire: bool) -> None:
    history.states[0] = replace(history.states[0], backup_ids=frozenset({"oldest"}))
    state = replace(history.states[0], at=70, backup_ids=frozenset(map(str, range(count))))
    assert any(checks.check_inventory(history, state)) != may_expire


def test_announcement_excuses_only_the_shop_and_only_for_its_duration(history: ProductionHistory) -> None:
    history.interruptions.append(Interruption("announced", False, 70, 80))
    history.visits += [Visit("shop", "page", 68, 69), Visit("shop", "page", 75, 76, "status 503")]
    assert not names(checks.check_errors(history))
    history.visits += [Visit("blog", "page", 75, 76, "status 503"), Visit("shop", "page", 85, 86, "status 503")]
    assert names(checks.check_errors(history)) == ["errors", "errors"]


@pytest.mark.parametrize("is_fault", [False, True])
def test_announced_outage_must_be_brief(history: ProductionHistory, is_fault: bool) -> None:
    history.interruptions.append(Interruption("", is_fault, 70, 200))
    history.visits += [Visit("shop", "page", 68, 69), Visit("shop", "page", 140, 141, "status 503")]
    assert any(checks.check_errors(history)) != is_fault


def test_fault_of_the_control_plane_excuses_no_error_or_lost_task(history: ProductionHistory) -> None:
    history.interruptions.append(Interruption("hostd is killed", True, 20, 80, apps=()))
    history.visits.append(Visit("shop", "page", 75, 76, "status 503"))
    assert names(checks.check_errors(history)) == ["errors"]
    state = replace(history.states[0], at=80, overtaken={"3": "printing"})
    assert names(checks.check_background_work(history, state)) == ["tasks"]


def test_tasks_and_schedules_must_run_unless_interrupted(history: ProductionHistory) -> None:
    state = replace(history.states[0], at=160, overtaken={"3": "printing"})
    assert names(checks.check_background_work(history, state)) == ["tasks", "schedule"]
    history.interruptions.append(Interruption("power cut", True, 33, 50))
    assert not names(checks.check_background_work(history, state))


def test_outage_must_be_reported(history: ProductionHistory) -> None:
    history.visits += [Visit("shop", "page", 65, 66), Visit("shop", "page", 201, 202, "status 500")]
    history.readings = [StatusReading(200, {"shop": "up"}, [])]
    assert names(checks.check_status(history)) == ["apps", "doctor", "alerts"]
    history.readings = [StatusReading(200, {"shop": "down"}, [{"kind": "app-failing"}])]
    history.alerts.append(ReceivedAlert(100, "id", "started", "app-failing", 70, "The shop fails."))
    assert not names(checks.check_status(history))


def test_alert_needs_a_cause_and_an_end(history: ProductionHistory) -> None:
    history.alerts.append(ReceivedAlert(50, "id", "started", "node-down", 20, "Node a is down."))
    assert names(checks.check_alerts(history, 70)) == ["alerts"]
    history.interruptions.append(Interruption("power cut", True, 10, 60))
    assert not names(checks.check_alerts(history, 70))
    assert names(checks.check_alerts(history, 400)) == ["alerts"]
    history.alerts.append(replace(history.alerts[0], at=130, event="ended"))
    assert not names(checks.check_alerts(history, 400))


def test_restored_cluster_reports_an_earlier_failed_deploy_again(history: ProductionHistory) -> None:
    history.alerts.append(ReceivedAlert(700, "id", "started", "deploy-failed", 600, "The last deploy failed."))
    history.restored_at = 610
    assert names(checks.check_alerts(history, 710)) == ["alerts"]
    history.commands.append(push := OperatorCommand("git push", 5, 30, 1, ""))
    history.steps[-1].deploys.append((push, NEW_PAGE))
    assert not names(checks.check_alerts(history, 710))
    history.restored_at = 0
    assert names(checks.check_alerts(history, 710)) == ["alerts"]


def test_known_fault_excuses_only_its_symptom_in_its_operations() -> None:
    fault = KnownFault(name="", issue=0, reproduction="", during="push", symptom="recovery", consequences="errors")
    symptom, consequence, other = (BrokenPromise(check, "") for check in ("recovery", "errors", "data"))
    assert fault.explains([StepRecord("push:1", 0, violations=[symptom, consequence, other])]) == [symptom, consequence]
    assert not fault.explains([StepRecord("push", 0, violations=[consequence])])
    assert not fault.explains([StepRecord("scale", 0, violations=[symptom])])


def test_known_faults_name_existing_operations() -> None:
    for fault in KNOWN_FAULTS:
        assert {*fault.during.split(), *fault.after.split()} <= OPERATIONS.keys()
        assert all(map(parse_step, fault.reproduction.split()))


def test_seed_determines_the_steps() -> None:
    steps = random_steps(1, 200)
    assert random_steps(1, 30) == steps[:30] != random_steps(2, 30)
    assert {name for step in steps for name, _ in parse_step(step)} == {
        name for name, operation in OPERATIONS.items() if operation.weight
    }


@pytest.mark.parametrize(
    "step", ["", "jump", "push:6", "push:-1", "push+", "push+push+push", "push+fork", "scale+push"]
)
def test_invalid_step_is_refused(step: str) -> None:
    with pytest.raises(ValueError, match="invalid step"):
        parse_step(step)


def test_release_is_installed_only_by_the_setup_or_an_update() -> None:
    assert installed_releases(["1.0.0", "checkout"], ["push"]) == ["1.0.0"]
    assert installed_releases(["0.3.0", "1.0.0", "checkout"], ["update:3"]) == ["0.3.0", "1.0.0", "checkout"]
