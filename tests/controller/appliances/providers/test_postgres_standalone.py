"""The disposable server of a fork and its live seed, with the image's PostgreSQL."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.appliances.providers.postgres import seed
from controller.appliances.providers.postgres.client import query
from controller.appliances.providers.postgres.recovery import primary_env
from controller.appliances.providers.snapshots import ensure_initialized
from controller.model.errors import EngineFailed
from controller.model.resources import SeedConfig
from controller.state.resources import records
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.appliances.providers.postgres_support import SUBSCRIBE_SQL, SUBSCRIPTIONS_SQL, serving
from tests.controller.appliances.providers.postgres_support import target as target
from tests.support.disks import mount_small_disk
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(300)]
SLOTS_SQL = "SELECT slot_name FROM pg_replication_slots"
LANGUAGE_SQL = "SHOW default_text_search_config"


@pytest.mark.parametrize("volume", ["empty", "clone", "clone of a standby"])
async def test_live_copy_has_the_rows_but_no_login_slot_or_archive_of_its_original(
    origin: ImageServer, target: ImageServer, volume: str
) -> None:
    database, url = await origin.add("CREATE TABLE t AS SELECT 1")
    access = origin.member.config.primary_access
    await origin.admin(f"{SUBSCRIBE_SQL}; ALTER ROLE replicator PASSWORD '{access.admin_password}'")
    await origin.admin("SELECT pg_create_physical_replication_slot('member_2', true); CHECKPOINT")
    await origin.admin("ALTER SYSTEM SET synchronous_standby_names = 'member_2'")  # It is not reloaded.
    (origin.data_dir / "patroni.dynamic.json").write_text("{}")
    if volume != "empty":
        shutil.copytree(origin.data_dir, target.data_dir)
    if volume == "clone of a standby":
        (target.data_dir / "standby.signal").touch()
    await sql(url, "INSERT INTO t VALUES (2)")
    live = SeedConfig(repository=None, database=database.name, primary=access, is_live=True)
    assert (await seed.seed_member(target.member, live)).is_done
    assert not (target.data_dir / "patroni.dynamic.json").exists()
    async with serving(target):
        with pytest.raises(EngineFailed, match="authentication failed"):
            await sql(PROVIDER.url(database, target.member.ports[0]), "")
        old_admin = replace(target.member.config.primary_access, admin_password=access.admin_password)
        with pytest.raises(EngineFailed, match="authentication failed"):
            await query(primary_env(old_admin, target.member.run_dir), "")
        copy_url = await target.adopt(database)
        await sql(copy_url, "INSERT INTO t VALUES (3)")
        assert (await seed.seed_member(target.member, live)).is_done  # A repeated seed keeps the data.
        assert await sql(copy_url, "TABLE t") == ("1\n3" if volume == "clone" else "1\n2\n3")
        assert await target.admin(f"{SUBSCRIPTIONS_SQL}; {SLOTS_SQL}; SHOW archive_mode") == "f|\noff"
        assert await PROVIDER.probe_write(target.member) == []
    assert (await sql(url, "TABLE t"), await origin.admin(SLOTS_SQL)) == ("1\n2", "member_2")


async def test_empty_server_keeps_its_data_and_takes_new_secrets(postgres_image: None, target: ImageServer) -> None:
    member = target.member
    async with serving(target):
        _, url = await target.add("CREATE TABLE t AS SELECT 1")
    async with serving(target):
        assert await sql(url, f"TABLE t; {LANGUAGE_SQL}") == "1\npg_catalog.english"
        member.config = replace(member.config, secrets=replace(records.new_secrets("new"), revision="2"))
        member.notifier.notify()
        await async_wait_until("the secrets are applied", lambda: member.secrets_revision == "2", 30)
        assert await query(primary_env(member.config.primary_access, member.run_dir), "SELECT 1") == "1"


async def test_directory_on_a_volume_is_flushed_and_renamed(tmp_path: Path) -> None:
    async def fill(staging: Path) -> None:
        (staging / "file").write_text("data")

    with mount_small_disk(tmp_path):
        await ensure_initialized(tmp_path / "pgdata", fill)
        assert (tmp_path / "pgdata/file").read_text() == "data"
