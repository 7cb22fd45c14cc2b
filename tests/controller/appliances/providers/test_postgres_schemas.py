"""Test restores, restores and forks of real and of awkward schemas, with the image's PostgreSQL and pgBackRest."""

from __future__ import annotations

import asyncio
import re

import pytest
from msgspec.structs import replace

from controller.appliances.providers.commands import run_program
from controller.appliances.providers.postgres import client, verification
from controller.model.errors import DumpNotLoadable, EngineFailed
from controller.model.resources import UNLOADABLE_DUMP_TAG, Database
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.appliances.providers.postgres_support import (
    BOUND_TO_NAME_SQL,
    FEATURES_SQL,
    STALLING_SQL,
    UNLOADABLE_SQL,
)
from tests.controller.appliances.providers.postgres_support import target as target
from tests.support.public_schemas import public_schemas
from tests.support.time_zones import browser_time_zones

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(1500)]


async def contents(url: str) -> list[tuple[int, str]]:
    """Return the numbered lines of a database's definitions and rows, without the names of its roles."""
    env = client.session_env(url)
    args = (client.BIN_DIR / "pg_dump", "--no-owner", "--no-acl", "--restrict-key=k", "-U", env["PGUSER"] + "_dump")
    lines = re.sub(r"db_[0-9a-f_]{16,}", "ROLE", await run_program(args, env=env)).splitlines()
    return list(enumerate(line for line in lines if line and not line.startswith(("--", "COMMENT ON SCHEMA public"))))


async def add_apps(origin: ImageServer) -> dict[str, tuple[Database, str]]:
    scripts = await asyncio.to_thread(public_schemas) | {"features": FEATURES_SQL}
    await origin.back_up()
    return {name: await origin.add(script) for name, script in scripts.items()}


async def test_public_schemas_pass_the_test_restore(origin: ImageServer) -> None:
    await add_apps(origin)
    assert await PROVIDER.verify(origin.member.config) == {}


async def test_public_schemas_are_restored_and_forked_exactly(origin: ImageServer, target: ImageServer) -> None:
    apps, differences = await add_apps(origin), []
    await target.seed(origin.repository, primary=origin.member.config.primary_access)
    async with target.running():
        _, copy_url = await target.add()
        for name, (database, url) in apps.items():
            expected, restored = set(await contents(url)), set(await contents(await target.adopt(database)))
            assert sum(line.startswith("CREATE TABLE") for _, line in expected) >= 4, name
            # The WAL has a sequence's value in advance.
            differences += [(name, "restore", line) for _, line in expected ^ restored if ".setval(" not in line]
            await PROVIDER.copy(url, copy_url, replaces_data=True)
            differences += [(name, "fork", line) for _, line in expected ^ set(await contents(copy_url))]
        use_sql = "CALL add('new'); SELECT id, length(lo_get(file)) FROM item ORDER BY id; TABLE names; TABLE audit"
        assert (await sql(copy_url, use_sql)).split() == ["1|5", "3|5", "shown", "1", "2", "3"]
    assert not differences, "\n".join(map(str, differences))


async def test_unloadable_schema_fails_only_its_app_and_is_restored_physically(
    origin: ImageServer, target: ImageServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_limit_s(env: object, name: str) -> float:
        return 20 if name == stalling.name else 600

    monkeypatch.setattr(verification, "_time_limit_s", time_limit_s)
    unloadable, url = await origin.add(UNLOADABLE_SQL)
    (bound, _), (stalling, _) = await origin.add(BOUND_TO_NAME_SQL), await origin.add(STALLING_SQL)
    _, copy_url = await origin.add("CREATE TABLE t AS SELECT 'kept'")
    await origin.back_up()
    errors = await PROVIDER.verify(origin.member.config)
    reasons = {unloadable.name: "does not exist", bound.name: "same rows of public.t", stalling.name: "did not finish"}
    assert errors.keys() == reasons.keys()
    assert all(reason in errors[name] for name, reason in reasons.items()), errors
    assert [name for name, error in errors.items() if error.startswith(UNLOADABLE_DUMP_TAG)] == [unloadable.name]
    with pytest.raises(DumpNotLoadable, match="does not exist"):
        await PROVIDER.copy(url, copy_url, replaces_data=True)
    with pytest.raises(DumpNotLoadable, match="does not exist"):
        await PROVIDER.restore(origin.member.config, unloadable.name, 0, copy_url)
    with pytest.raises(EngineFailed, match="do not cover") as failure:
        await PROVIDER.restore(origin.member.config, unloadable.name, 1, copy_url)
    assert (type(failure.value), await sql(copy_url, "TABLE t")) == (EngineFailed, "kept")
    await target.seed(origin.repository, database=unloadable.name)
    async with target.running():
        assert await sql(await target.adopt(unloadable), "INSERT INTO t VALUES ('ü'); TABLE t") == "é|e\nü|u"
        await target.back_up()
        assert list(await PROVIDER.verify(replace(target.member.config, databases=(unloadable,)))) == [unloadable.name]


async def test_import_names_a_different_sort_order(origin: ImageServer, capsys: pytest.CaptureFixture[str]) -> None:
    await origin.admin("CREATE DATABASE other TEMPLATE template0 LOCALE_PROVIDER libc LOCALE 'en_US.UTF-8'")
    source_env = client.socket_env(origin.member.run_dir, origin.member.ports[0])
    _, url = await origin.add()
    for name, locales in (("other", ["en_US.UTF-8"]), ("template1", [])):
        await client.copy(source_env | {"PGDATABASE": name}, client.session_env(url), replaces_data=True)
        assert re.findall(r"by the locale (\S+),", capsys.readouterr().err) == locales
    assert await sql(url, """SELECT 'a' < 'B', 'a' < 'B' COLLATE "und-x-icu" """) == "f|t"


async def test_apps_can_use_the_time_zones_of_browsers_and_the_english_collation(origin: ImageServer) -> None:
    _, url = await origin.add()
    zones = browser_time_zones()
    assert await sql(url, f"SELECT count(now() AT TIME ZONE name) FROM unnest(ARRAY{zones}) AS name") == str(len(zones))
    assert await sql(url, """SELECT 'a' < 'B', 'a' < 'B' COLLATE "en_US.utf8" """) == "f|t"
