"""Import a snapshot through etcd's API. `test_etcd.py` does the same with a real etcd."""

from __future__ import annotations

from pathlib import Path

import pytest

from discovery.client import Store
from discovery.proxy.migrate import import_snapshot
from discovery.proxy.upstream import Upstream
from discovery.raft.storage import snapshot
from discovery.store import codec
from discovery.store.operations import LeaseGrant, PutRequest
from discovery.store.state import KeyValueState
from discovery.wire.errors import Conflict
from tests.support.memory_store import memory_discovery


async def test_keys_without_a_lease_are_imported_in_batches_into_an_empty_store(tmp_path: Path) -> None:
    values = {f"a{number:03}": b"v" for number in range(150)} | {f"b{number}": bytes(600_000) for number in range(3)}
    state, file = KeyValueState(), tmp_path / "snapshot"
    state.apply(LeaseGrant(id=1, ttl_s=60))
    state.apply(PutRequest(key=b"leased", value=b"v", lease=1))
    for key, value in values.items():
        state.apply(PutRequest(key=key.encode(), value=value))
    file.write_bytes(b"".join(snapshot.encode_file(1, 1, codec.encode_state(state.snapshot()))))
    async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store:
        upstream = Upstream([discovery.address])
        assert await import_snapshot(file, upstream) == {"revision": 155, "keys": 153}
        with pytest.raises(Conflict):
            await import_snapshot(file, upstream)
        await upstream.close()
        items = (await store.range("")).items
    assert {item.key: item.value for item in items} == values
    assert [item.key for item in items if item.mod_revision == 3] == [*values][100:151]
    assert [item.mod_revision for item in items[-2:]] == [4, 5]
