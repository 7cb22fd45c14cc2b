"""Backups and WAL under several passphrases, with the image's PostgreSQL and pgBackRest."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from controller.appliances.providers.postgres.patroni import member_pgbackrest
from controller.model.resources import RETENTION_S, RepositoryAccess
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, sql
from tests.controller.appliances.providers.postgres_servers import origin as origin
from tests.controller.appliances.providers.postgres_servers import postgres_image as postgres_image
from tests.controller.appliances.providers.snapshot_servers import repository as repository
from tests.controller.appliances.providers.snapshot_servers import with_new_passphrase

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(1800)]


async def test_window_spans_all_passphrases_until_a_newer_one_covers_the_retention(
    origin: ImageServer, repository: RepositoryAccess
) -> None:
    origin.repository, origin.member.config = repository, replace(origin.member.config, repository=repository)
    (database, url), (_, copy_url) = await origin.add("CREATE TABLE t AS SELECT 1"), await origin.add()
    await origin.back_up()
    times_s = []
    for number in (2, 3):
        origin.repository = with_new_passphrase(with_new_passphrase(origin.repository))  # One is never used.
        origin.member.config = replace(origin.member.config, repository=origin.repository)
        assert len((await origin.archive()).backups) == 1
        await sql(url, f"INSERT INTO t VALUES ({number})")
        times_s.append(await origin.now_s())
    await origin.back_up()
    pgbackrest = member_pgbackrest(origin.member)
    for first_at, target_at, rows, backup_count in (
        (times_s[0], times_s[0], "1\n2", 2),
        (await origin.now_s(), 0, "1\n2\n3", 1),
    ):
        await pgbackrest.expire_generations(origin.repository, first_at + RETENTION_S)
        assert [backup.kind for backup in (await origin.archive()).backups] == ["full"] * backup_count
        await PROVIDER.restore(origin.member.config, database.name, target_at, copy_url)
        assert await sql(copy_url, "TABLE t") == rows
    assert (await pgbackrest._run_at_root(repository, "repo-ls")).split() == [origin.repository.key_directory]
