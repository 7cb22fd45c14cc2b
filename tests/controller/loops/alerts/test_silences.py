"""Silences of users and of planned work."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

import pytest

from controller.client.asynchronous import ControllerClient
from controller.loops.alerts.debounce import START_DELAY_S, ProblemDebouncer
from controller.model.apps import NewApp
from controller.model.endpoints.apps import CREATE_APP
from controller.state.alerts.problems import from_condition
from controller.state.alerts.silences import silenced_until
from discovery.client import Store
from hostd import silences
from hostd.problems import publish_problems
from hostd.tables import SILENCES
from hostd.types.conditions import Condition, Silence
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.support import events_after
from tests.support.alert_receivers import HookReceiver
from tests.support.virtual_time import step_wall_clock

CONDITIONS = {
    "a-down": Condition("node-down", "", node="a"),
    "a-disk": Condition("disk", "", node="a"),
    "b-down": Condition("node-down", "", node="b"),
    "waiting": Condition("app-waiting", "", app="shop", causes=("node/a",)),
    "stayed": Condition("database-down", "", app="shop", causes=("node/a", "server/1")),
    "restarting": Condition("database-down", "", app="shop", causes=("restart/1", "server/1")),
    "crashing": Condition("app-failing", "", app="blog"),
    "router": Condition("app-degraded", "", app="router"),
    "rotation": Condition("rotation", ""),
    "version": Condition("version", "", node="b"),
    "record": Condition("record", ""),
}


@pytest.mark.parametrize(
    ("fields", "covered"),
    [
        ({"work": "drain", "cause": "node/a"}, "a-down waiting"),
        ({"work": "join", "cause": "node/a"}, "a-down router"),
        ({"work": "restart", "cause": "restart/1"}, "restarting"),
        ({"work": "rotate"}, "router rotation"),
        ({"work": "update"}, "router version"),
        ({"work": "restore"}, "waiting stayed restarting crashing router rotation"),
        ({"work": "restore", "app": "blog"}, "crashing"),
        ({"work": "of a newer version"}, ""),
        ({"cause": "node/a"}, "a-down a-disk waiting stayed"),
        ({"app": "shop", "kind": "database-down"}, "stayed restarting"),
        ({}, " ".join(CONDITIONS)),
    ],
)
def test_silence_covers_only_related_problems_until_it_expires(fields: dict[str, str], covered: str) -> None:
    silence = Silence(id="1", reason="", expires_at=10, **fields)
    for now_s, names in ((9, covered.split()), (10, [])):
        assert [
            key for key, item in CONDITIONS.items() if silenced_until([silence], from_condition(item), now_s)
        ] == names


@pytest.mark.parametrize(
    ("kind", "appears_s", "is_reported"),
    [("app-waiting", 60, False), ("app-waiting", 3600, True), ("blob", 3600, True), ("backup-failed", 3600, False)],
)
def test_node_that_stays_down_does_not_hide_a_later_outage(kind: str, appears_s: float, is_reported: bool) -> None:
    node, later = from_condition(CONDITIONS["a-down"]), from_condition(Condition(kind, "", causes=("node/a",)))
    debouncer = ProblemDebouncer()
    for now_s in (0, START_DELAY_S):
        debouncer.observe({node.id: node}, now_s)
    for now_s in (appears_s, appears_s + 86400):
        debouncer.observe({later.id: later}, now_s, "shop")
    assert (later.id in debouncer.started) == is_reported


async def test_silence_is_listed_and_audited_and_postpones_only_its_problems(
    api: ControllerClient, operator: Operator, raw_store: Store, hook: HookReceiver
) -> None:
    await operator.connect(api.address)
    await api.send(CREATE_APP(body=NewApp(name="shop")))
    add = ("alert", "silence", "add", "Migrating")
    for options, code in (("", 64), ("--all --for 8d", 64), ("--kind typo", 64), ("--node typo", 66), ("-a typo", 66)):
        await operator.flynn(*add, *options.split(), code=code)
    id = json.loads(await operator.flynn(*add, "-a", "shop", "--json"))["id"]
    await publish_problems(raw_store, "test", [Condition("blob", "A.", app="shop"), Condition("disk", "B.")])
    assert await events_after(hook, 40) == [("started", "disk")]
    assert (await operator.flynn("problems", code=1)).count("silenced until") == 1
    assert "app shop" in await operator.flynn("alert", "silence")
    await operator.flynn("alert", "silence", "remove", id)
    assert "No silences." in await operator.flynn("alert", "silence")
    assert await events_after(hook, 45) == [("started", "disk"), ("started", "blob")]
    assert (await operator.flynn("audit")).count(id) == 2


@pytest.mark.parametrize(
    ("outcome", "remaining_s"),
    [
        ("finished", silences.SETTLE_S),
        ("failed", 0),
        ("killed", silences.COMMAND_TTL_S),
        ("hung", silences.COMMAND_DURATIONS_S["rotate"]),
    ],
)
async def test_command_leaves_no_lasting_silence(raw_store: Store, outcome: str, remaining_s: float) -> None:
    async def command() -> None:
        with suppress(ValueError):
            async with silences.planned_work(raw_store, "rotate"):
                await asyncio.sleep(200 if outcome in ("finished", "failed") else 9999)
                if outcome == "failed":
                    raise ValueError

    async with asyncio.TaskGroup() as group:
        task = group.create_task(command())
        await asyncio.sleep(199)
        assert await SILENCES.get(raw_store, "rotate")
        step_wall_clock(-86400)
        if outcome == "killed":
            task.cancel()  # Like a kill, this writes nothing.
        await asyncio.sleep(remaining_s + 3)
        assert not await SILENCES.get(raw_store, "rotate")
        task.cancel()
