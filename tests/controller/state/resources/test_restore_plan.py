"""The history's entries, their inference from the records of release 1.0.0, and the plans that follow from them."""

from __future__ import annotations

import dataclasses
import random

import pytest
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.deployments import Deployment
from controller.model.history import EntryKind, HistoryEntry, StoredHistory, TimeSpan
from controller.model.releases import ProcessType, Release
from controller.model.resources import Inventory, RecoveryWindow, StoredBackup
from controller.state import history_records
from controller.state.resources import history_inference
from controller.state.resources.restore_plan import (
    AppBackups,
    DatabaseBackups,
    entries_until,
    plan_database,
    plan_restore,
    plan_volume,
    serving,
)
from discovery.wire.errors import Invalid
from hostd.types.volumes import VolumeMount

WEB = ProcessType(volumes=(VolumeMount(name="app.files", path="/data"),))
RELEASES = {
    f"r{n}": Release(
        id=f"r{n}", app_id="app", number=n, artifact_ids=("a",), processes={"web": WEB}, created_at=100 * n
    )
    for n in (1, 2, 3)
}


def snapshots(*times_at: float) -> list[StoredBackup]:
    return [StoredBackup(id=f"at-{at}", kind="snapshot", finished_at=at) for at in times_at]


SHOP = AppBackups(
    name="shop",
    now_at=1000,
    history=StoredHistory(
        entries=(
            HistoryEntry(50, EntryKind.DATABASE, "DATABASE_URL", "old"),
            HistoryEntry(60, EntryKind.DATABASE, "REDIS_URL", "cache"),
            HistoryEntry(100, EntryKind.RELEASE, value="r1"),
            HistoryEntry(200.5, EntryKind.MIGRATION_START, value="r2"),
            HistoryEntry(220, EntryKind.RELEASE, value="r2"),
            HistoryEntry(300.5, EntryKind.DATABASE, "DATABASE_URL", "new"),
            HistoryEntry(300.5, EntryKind.RELEASE, value="r3"),
            HistoryEntry(600, EntryKind.VOLUME, "files", "at-120"),
        )
    ),
    releases=RELEASES,
    databases={
        "old": DatabaseBackups(name="replaced", provider="postgres", windows=[RecoveryWindow("a", 70, 400)]),
        "new": DatabaseBackups(
            name="db",
            provider="postgres",
            ready_at=280,
            windows=[RecoveryWindow("a", 70, 400), RecoveryWindow("b", 450, 900)],
            unconfirmed_until_at=950,
        ),
        "cache": DatabaseBackups(
            name="cache", provider="redis", windows=[RecoveryWindow("c", 80)], snapshots=snapshots(80, 500)
        ),
    },
    volumes={"app.files": snapshots(120, 550, 700), "app.unmounted": []},
)


@pytest.mark.parametrize(
    ("target_at", "parts"),
    [
        (210, [("v1", 210), ("replaced", 210), ("cache", 80), ("files", 120)]),
        (290, [("v2", 290), ("replaced", 290), ("cache", 80), ("files", 120)]),
        (599, [("v3", 599), ("db", 599), ("cache", 500), ("files", 550)]),
        (600, [("v3", 600), ("db", 600), ("cache", 500), ("files", 120)]),
        (0, [("v3", 0), ("db", 900), ("cache", 500), ("files", 700)]),
    ],
)
def test_each_part_is_the_one_that_served(target_at: float, parts: list[tuple[str, float]]) -> None:
    plan = plan_restore(SHOP, target_at)
    plan.check()
    assert [(part.name, part.at) for part in plan.parts] == parts
    assert ["v2 had started" in note and "00:03:20Z" in note for note in plan.notes] == [True] * (target_at == 210)


def test_refused_time_gets_the_nearest_spans() -> None:
    assert plan_restore(SHOP, 0).spans == (TimeSpan(120, 400), TimeSpan(451, 900))
    assert plan_restore(SHOP, 0, "new").spans == (TimeSpan(71, 400), TimeSpan(451, 900))
    with pytest.raises(Invalid, match="database db: it has no backup of that time") as refusal:
        plan_restore(SHOP, 420).check()
    assert "to 1970-01-01T00:06:40Z, or from 1970-01-01T00:07:31Z" in refusal.value.hint
    assert not plan_restore(SHOP, 940, "new").parts[0].is_confirmed
    for app, target_at, problem in (
        (SHOP, 1001, "in the future"),
        (SHOP, 90, "was not deployed"),
        (dataclasses.replace(SHOP, releases={}), 210, "has been removed"),
        (dataclasses.replace(SHOP, databases={}), 210, "has been deleted"),
        (dataclasses.replace(SHOP, history=replace(SHOP.history, since_at=250)), 210, "does not reach back"),
    ):
        assert problem in str(plan_restore(app, target_at).lines())


@pytest.mark.parametrize("seed", range(20))
def test_spans_are_exactly_the_seconds_that_work(seed: int) -> None:
    rng = random.Random(seed)

    def times_at(count: int) -> list[float]:
        return sorted(round(rng.uniform(1, 100), rng.randrange(2)) for _ in range(count))

    def database(name: str) -> DatabaseBackups:
        edges = times_at(4)
        windows = [RecoveryWindow("a", *edges[:2]), RecoveryWindow("b", *edges[2:])]
        return DatabaseBackups(name=name, provider="postgres", ready_at=min(times_at(3)), windows=windows)

    choices = [(EntryKind.RELEASE, "", id) for id in (*RELEASES, "removed")]
    choices += [(EntryKind.DATABASE, "DATABASE_URL", id) for id in ("x", "y", "")] + [(EntryKind.VOLUME, "files", "")]
    entries = tuple(HistoryEntry(at, *rng.choice(choices)) for at in times_at(10))
    app = dataclasses.replace(
        SHOP,
        now_at=100.5,
        history=StoredHistory(entries=entries),
        databases={id: database(id) for id in "xy"},
        volumes={"app.files": snapshots(*times_at(3))},
    )
    for database_id in ("", "x"):
        plans = {at: plan_restore(app, at, database_id) for at in range(1, 103, 1)}
        working = {at for at, plan in plans.items() if not any(part.problem for part in plan.parts)}
        assert {at for span in plans[1].spans for at in range(span.first_at, span.last_at + 1)} == working


def test_history_is_bounded_and_keeps_what_is_in_effect() -> None:
    history = history_records.extended(StoredHistory(), SHOP.history.entries)
    assert history_records.extended(history, [HistoryEntry(700, EntryKind.RELEASE, value="r3")]) == history
    wrong_clock = history_records.extended(history, [HistoryEntry(10**10, EntryKind.RESTORE)])
    assert wrong_clock.entries[:-1] == history.entries
    for step_s, count in ((1, history_records.ENTRIES_MAX), (history_records.HISTORY_S / 10, 20)):
        grown = history
        for index in range(history_records.ENTRIES_MAX + 50):
            grown = history_records.extended(
                grown, [HistoryEntry(1000 + index * step_s, EntryKind.RELEASE, value=str(index))]
            )
        assert len(grown.entries) <= count + 4
        release_id, database_ids = serving(entries_until(grown, grown.since_at))
        assert (1000 + int(release_id) * step_s, database_ids) == (grown.since_at, serving(history.entries)[1])


def test_releases_from_before_the_history_are_inferred_unless_one_is_missing() -> None:
    first, failed, last = (replace(release, outcome="served") for release in RELEASES.values())
    failed, app = replace(failed, outcome="failed"), App(id="app", name="shop", release_id="r3")
    rollout = Deployment(
        id="d", app_id="app", old_release_id="r1", new_release_id="r3", status="complete", timeout_s=1, finished_at=350
    )

    def served(stored: StoredHistory, *releases: Release) -> list[str]:
        history = history_inference.completed(stored, app, releases, [rollout], Inventory(), 1000)
        return [serving(entries_until(history, at))[0] for at in (50, 250, 340, 360)]

    assert served(StoredHistory(), first, failed, last) == ["", "r1", "r1", "r3"]
    assert served(StoredHistory(), first, last) == ["", "unknown", "unknown", "r3"]
    recorded = StoredHistory(entries=(HistoryEntry(330, EntryKind.RELEASE, value="r3", previous="r1"),))
    assert served(recorded, first, failed, last) == ["", "r1", "r3", "r3"]


def test_snapshot_is_shown_with_its_start_and_selected_by_its_end() -> None:
    backups = [StoredBackup(id="slow", kind="snapshot", started_at=60, finished_at=3600)]
    database = DatabaseBackups(name="db", provider="redis", windows=[RecoveryWindow("a", 3600)], snapshots=backups)
    for part in (plan_volume("files", backups, (), 4000), plan_database(database, 4000)):
        assert str(part).endswith(": 1970-01-01T00:01:00Z (a snapshot)")
        assert part.job_target_at(4000) == 3600
