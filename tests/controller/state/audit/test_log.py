"""The audit log stays complete and bounded under floods, outages and concurrent writers."""

from __future__ import annotations

import asyncio
import secrets
import zlib
from contextlib import suppress
from typing import Any

import pytest

from controller import tables
from controller.admin.backup.selection import portable_records
from controller.model.audit import AuditEntry
from controller.state.audit import recorder as recorder_module
from controller.state.audit import storage
from controller.state.audit.draft import AuditDraft
from controller.state.audit.recorder import AuditRecorder
from discovery.client import Store
from tests.controller.conftest import running_controller
from tests.controller.state.audit.support import read_all
from tests.support.memory_store import MemoryDiscovery


def entry(timestamp: float, **fields: Any) -> AuditEntry:
    defaults: dict[str, Any] = {"actor": "alice", "action": "scale_app", "outcome": "ok"}
    return AuditEntry(timestamp=timestamp, **defaults | fields)


async def test_pages_have_every_entry_once_despite_skewed_clocks_and_concurrent_compaction(
    raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "SEGMENT_BATCHES_MAX", 7)
    entries = [entry(number * 7 % 20, actor=f"user{number}") for number in range(40)]
    for item in [*entries, entries[0]]:
        await storage.write_batch(raw_store, "history", [item])
    await asyncio.gather(*(storage.compact(raw_store, "history") for _ in range(3)))
    assert len((await raw_store.range(tables.AUDIT_SEGMENTS.prefix)).items) == 5
    for limit in (1, 3, 40):
        found = await read_all(raw_store, limit)
        assert sorted(item.actor for item in found) == sorted(item.actor for item in entries)
        assert found == sorted(found, key=lambda item: -item.timestamp)


@pytest.mark.parametrize(("actor", "outcome"), [("anonymous", "refused"), ("eve", "refused"), ("eve", "ok")])
async def test_flood_keeps_the_history_and_causes_few_writes(
    raw_store: Store, monkeypatch: pytest.MonkeyPatch, actor: str, outcome: str
) -> None:
    monkeypatch.setattr(storage, "PARTITION_MAX_BYTES", dict.fromkeys(storage.PARTITION_MAX_BYTES, 60_000))
    monkeypatch.setattr(storage, "SEGMENT_INPUT_BYTES", 100)
    monkeypatch.setattr(recorder_module, "ACTION_QUOTA_BYTES", 2000)
    recorder = AuditRecorder(raw_store)
    history = [entry(1), entry(2, outcome="refused"), entry(3, actor="eve", action="delete_app")]
    for item in history:
        await recorder.record(item)
    for number in range(10, 15_001):
        await recorder.record(entry(number, actor=actor, outcome=outcome, details={"job": secrets.token_hex(90)}))
        if number % 1000 == 0:
            await recorder.flush()
            for partition in storage.PARTITION_MAX_BYTES:
                await storage.compact(raw_store, partition)
    stored, found = await raw_store.range("/controller/audit/"), await read_all(raw_store)
    assert found[-3:] == history[::-1]
    assert found[0].action == "omitted"
    assert sum(item.count for item in found if item.timestamp > 14_000) == 1000
    assert stored.revision < 100
    assert sum(len(item.value) for item in stored.items) < 70_000


async def test_entry_is_written_after_an_outage_and_is_part_of_backups(
    discovery: MemoryDiscovery, raw_store: Store
) -> None:
    recorder = AuditRecorder(raw_store)
    await raw_store.put(tables.TOMBSTONES.key("history"), b"0")  # This ID is part of the entry's key.
    await discovery.stop()
    await recorder.record(entry(1))
    await discovery.start()
    await raw_store.get("/ready")
    await recorder.flush()
    assert await read_all(raw_store) == [entry(1)]
    records = portable_records((await raw_store.range("")).items)
    assert any(record.key.startswith("/controller/audit/") for record in records)


async def test_client_cannot_avoid_the_entry_by_disconnecting(raw_store: Store) -> None:
    recorder = AuditRecorder(raw_store)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0), AuditDraft(actor="eve", action="delete_app").recorded(recorder):
            await asyncio.Event().wait()
    await recorder.flush()
    assert [item.outcome for item in await read_all(raw_store)] == ["interrupted"]


async def test_webhooks_of_a_team_share_a_quota(raw_store: Store) -> None:
    recorder = AuditRecorder(raw_store)
    partitions = [recorder.add(entry(1, actor=f"webhook:app{number}", team_id="a")) for number in range(1000)]
    assert (partitions[0], partitions[-1]) == ("history", "excess")
    assert recorder.add(entry(1, actor="webhook:shop", team_id="b")) == "history"


async def test_buffered_entries_are_written_compacted_and_flushed_at_exit(
    discovery: MemoryDiscovery, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "SEGMENT_BATCHES_MAX", 1)
    async with running_controller(discovery) as controller:
        recorder = controller.backend.audit
        assert recorder.add(entry(1, outcome="failed")) == "unsuccessful"
        await asyncio.sleep(3 * recorder_module.FLUSH_INTERVAL_S)
        assert (await raw_store.range(tables.AUDIT_SEGMENTS.prefix)).items
        recorder.add(entry(2, actor="\x1b", credential="\n", error="é"))
    page = await storage.read_page(raw_store, lambda _: True, 2, since=1)
    assert (page.entries, page.next_cursor) == (
        [entry(2, actor="?", credential="?", error="?"), entry(1, outcome="failed")],
        "",
    )


async def test_identical_reads_are_recorded_once_per_period(raw_store: Store) -> None:
    recorder = AuditRecorder(raw_store)
    for timestamp in range(3):
        await recorder.record(entry(timestamp), is_read=True)
        await asyncio.sleep(0.6 * recorder_module.READ_PERIOD_S)
    assert await read_all(raw_store) == [entry(2), entry(0)]


async def test_draft_is_recorded_by_its_kind_actor_and_outcome(raw_store: Store) -> None:
    recorder = AuditRecorder(raw_store)
    for draft, error in (
        (AuditDraft(action="anonymous"), None),
        (AuditDraft(action="reported", outcome="refused"), None),
        (AuditDraft(action="left", kind="read"), ConnectionError),
        (AuditDraft(action="finished", outcome="ok"), ConnectionError),
        (AuditDraft(action="bug"), KeyError),
    ):
        with suppress(ConnectionError, KeyError):
            async with draft.recorded(recorder):
                if error:
                    raise error
    await recorder.flush()
    assert {item.action: item.outcome for item in await read_all(raw_store)} == {
        "reported": "refused",
        "finished": "ok",
        "bug": "failed",
    }


@pytest.mark.parametrize(("decoy_count", "app_id"), [(1, "shop"), (500, "")])
async def test_user_cannot_hide_an_action_between_two_floods(
    raw_store: Store, monkeypatch: pytest.MonkeyPatch, decoy_count: int, app_id: str
) -> None:
    monkeypatch.setitem(storage.PARTITION_MAX_BYTES, "excess", 50_000)
    recorder = AuditRecorder(raw_store)

    async def flood(start_at: int) -> None:
        for number in range(start_at, start_at + 1500):
            decoy = entry(number, app_id=str(number % decoy_count), details={"name": secrets.token_hex(200)})
            await recorder.record(decoy)
            if number % 300 == 0:
                await recorder.flush()
                await storage.compact(raw_store, "excess")

    await flood(1)
    await recorder.record(entry(2000, app_id="shop", team_id="blue", details={"scale": "0"}))
    await flood(3001)
    found = await read_all(raw_store)
    marker = entry(2000, app_id=app_id, team_id="blue", details={"quota": "exceeded"})
    assert [item for item in found if item.team_id] == [marker]
    assert sum("quota" in item.details for item in found) <= recorder_module.APP_MARKERS_MAX + 2


async def test_flood_of_changes_does_not_hide_whose_secrets_were_read(raw_store: Store) -> None:
    recorder = recorder_module.AuditRecorder(raw_store)
    for number in range(400):
        await recorder.record(entry(number, app_id=str(number), details={"name": "x" * 400}))
    await recorder.record(entry(2000, app_id="shop"), is_read=True)
    assert entry(2000, app_id="shop", details={"quota": "exceeded"}) in await read_all(raw_store)


async def test_compaction_keeps_unknown_fields_and_unreadable_batches(
    raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "SEGMENT_BATCHES_MAX", 1)
    newer = b'[{"timestamp":1,"actor":"alice","action":"scale_app","outcome":"ok","future":1}]'
    await tables.AUDIT_BATCHES.put(raw_store, "history/a", b"damaged")
    await tables.AUDIT_BATCHES.put(raw_store, "history/b", zlib.compress(newer))
    await storage.compact(raw_store, "history")
    (segment,) = (await tables.AUDIT_SEGMENTS.list(raw_store)).readable.values()
    gap, kept = await read_all(raw_store)
    assert (zlib.decompress(segment), kept) == (newer, entry(1))
    assert (gap.action, gap.details) == ("unreadable", {"key": tables.AUDIT_BATCHES.key("history/a")})
