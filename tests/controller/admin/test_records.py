"""`hostd discovery get`, `put` and `delete`, and the guide that uses them."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from controller import tables
from controller.admin import records
from controller.daemon import ControllerDaemon
from controller.model.apps import App
from discovery.client import Store
from hostd.tables import CLUSTER_VERSION
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in

GUIDE = Path(__file__).parents[3] / "docs" / "troubleshooting.md"
KEY = tables.APPS.key("a1")
VALUE = b'{"id":"a1","name":"shop","of_a_newer_version":1}'


async def run(discovery: MemoryDiscovery, *arguments: str, value: bytes | None = None) -> int:
    if value is not None:
        (discovery.directory / "value").write_bytes(value)
        arguments += ("--file", str(discovery.directory / "value"))
    return await asyncio.to_thread(records.main, ["--run-dir", str(discovery.directory), *arguments])


async def values(store: Store) -> dict[str, bytes]:
    return {item.key: item.value for item in (await store.range("/")).items if item.key != CLUSTER_VERSION.key()}


@pytest.mark.real_time
async def test_commands_of_the_guide_repair_a_record(
    discovery: MemoryDiscovery, raw_store: Store, tmp_path: Path
) -> None:
    await raw_store.put(KEY, VALUE[:-1])
    section = GUIDE.read_text().partition("## Repair an unreadable record")[2]
    script = 'vi() { echo "}" >> "$1"; }\n' + section.split("```")[1].removeprefix("sh")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "KEY": KEY, "HOSTD_RUN_DIR": str(discovery.directory)}
    result = await asyncio.to_thread(
        subprocess.run, ["sh", "-ec", script], env=env, cwd=tmp_path, capture_output=True, text=True, timeout=120
    )
    assert result.returncode == 0, result.stderr
    assert f"{KEY} is unreadable" in result.stderr
    assert await values(raw_store) == {KEY: VALUE}


@pytest.mark.parametrize(
    ("key", "value"),
    [(KEY, b""), (KEY, VALUE[:-1]), (KEY, b'{"id":"a1","name":7}'), (tables.APPS.key("a2"), VALUE), ("/typo", VALUE)],
)
async def test_invalid_value_is_stored_only_by_force(
    discovery: MemoryDiscovery, raw_store: Store, undeclared_keys: list[str], key: str, value: bytes
) -> None:
    assert await run(discovery, "put", key, value=value) == 64
    assert not await values(raw_store)
    assert await run(discovery, "put", key, "--force", value=value) == 0
    assert await values(raw_store) == {key: value}
    undeclared_keys.clear()


async def test_concurrent_change_is_not_overwritten_and_the_lease_stays(
    discovery: MemoryDiscovery, raw_store: Store
) -> None:
    lease, changed = await raw_store.lease_grant(3600), tables.APPS.encode(App(id="a1", name="changed"))
    stale, current = [str(await raw_store.put(KEY, value, lease=lease)) for value in (b"{", changed)]
    assert await run(discovery, "put", KEY, value=VALUE) == 75
    assert await run(discovery, "put", KEY, "--force", "--revision", stale, value=VALUE) == 75
    assert await run(discovery, "delete", KEY, "--force", "--revision", stale) == 75
    assert await values(raw_store) == {KEY: changed}
    assert await run(discovery, "put", KEY, "--revision", current, value=VALUE) == 0
    assert [(item.value, item.lease) for item in (await raw_store.range(KEY)).items] == [(VALUE, lease)]


async def test_only_an_unreadable_derived_record_is_deleted_without_force(
    discovery: MemoryDiscovery, raw_store: Store
) -> None:
    for key, status in ((KEY, 75), (tables.NODE_LIST.key(), 0)):
        await raw_store.put(key, b"{")
        assert await run(discovery, "delete", key) == status
    assert await values(raw_store) == {KEY: b"{"}
    assert await run(discovery, "delete", KEY, "--force") == 0
    assert await run(discovery, "get", KEY) == 66


async def test_listing_marks_unreadable_keys_and_omits_values(
    discovery: MemoryDiscovery, raw_store: Store, capsys: pytest.CaptureFixture[str]
) -> None:
    for key, value in ((KEY, VALUE), (KEY + "2", VALUE[:-1]), ("/other\x1b", VALUE)):
        await raw_store.put(key, value)
    assert await run(discovery, "get", "--prefix", "/") == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[1:]]
    assert [(state, key) for state, _, _, key in rows] == [
        ("ok", KEY),
        ("unreadable", KEY + "2"),
        ("unknown", r"/other\x1b"),
        ("ok", CLUSTER_VERSION.key()),
    ]


async def test_controller_notices_a_deleted_user(discovery: MemoryDiscovery, controller: ControllerDaemon) -> None:
    await sign_in(controller, "alice")
    (user_id,) = (await controller.backend.directory.read()).users
    assert await run(discovery, "delete", tables.USERS.key(user_id), "--force") == 0
    assert not (await controller.backend.directory.read()).users


async def test_empty_key_is_invalid_input(discovery: MemoryDiscovery) -> None:
    assert await run(discovery, "get", "") == 64
    assert await run(discovery, "delete", "") == 64
    assert await run(discovery, "put", "", "--force", value=VALUE) == 64
