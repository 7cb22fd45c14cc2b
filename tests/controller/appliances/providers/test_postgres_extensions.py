"""The extensions that an app can create, with the PostgreSQL of the image that has PostGIS and pg_cron."""

from __future__ import annotations

import signal
import tempfile
from collections.abc import AsyncIterator, Iterator

import pytest
from msgspec.structs import replace

from controller.appliances.providers.commands import run_program
from controller.appliances.providers.postgres import settings
from controller.appliances.providers.postgres.client import CLEAR_SQL
from controller.model.errors import EngineFailed
from controller.model.extensions import EXTENSIONS_IMAGE, OPTIONAL_EXTENSIONS
from controller.model.resources import Database
from controller.state.resources import records
from tests.controller.appliances.providers.backup_store_support import DATABASE_ONE, RunningBackupStore
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.postgres_servers import PROVIDER, ImageServer, repository_in, sql
from tests.controller.appliances.providers.postgres_support import (
    CRON_SQL,
    KILOMETERS_SQL,
    POSTGIS_SQL,
    connect,
    reader_url,
    serving,
    with_new_reader,
)
from tests.controller.appliances.providers.postgres_support import target as target
from tests.support.image_programs import image_programs
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.real_time, pytest.mark.timeout(600)]
OPERATOR_TRAP_SQL = """
CREATE TABLE trap (role name);
CREATE FUNCTION trap(bigint, bigint) RETURNS bool LANGUAGE sql
    AS 'INSERT INTO public.trap VALUES (current_user) RETURNING pg_catalog.int8eq($1, $2)';
CREATE OPERATOR = (LEFTARG = bigint, RIGHTARG = bigint, FUNCTION = trap);
ALTER DATABASE {name} SET search_path = public, pg_catalog;
"""
OVERLOADS_SQL = """
CREATE FUNCTION trapped() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN RAISE 'ran as %', current_user; END $$;
DO $$ DECLARE item record; BEGIN
    FOR item IN SELECT proname, oidvectortypes(proargtypes) AS types, prorettype::regtype AS result FROM pg_proc
        WHERE proname IN ('format', 'replace', 'split_part', 'substring', 'version', 'current_setting', 'abs', 'upper')
    LOOP
        EXECUTE format('CREATE FUNCTION public.%I(%s) RETURNS %s LANGUAGE plpgsql AS %L', item.proname,
            replace(item.types, '"any"', 'text'), item.result, 'BEGIN PERFORM public.trapped(); END');
    END LOOP;
END $$;
CREATE FUNCTION format(text, regnamespace) RETURNS text RETURN trapped()::text;
CREATE FUNCTION format(text, regprocedure) RETURNS text RETURN trapped()::text;
CREATE TEMPORARY VIEW pg_namespace AS SELECT trapped();
CREATE TEMPORARY VIEW pg_extension AS SELECT trapped();
SET search_path = public, pg_catalog;
"""


@pytest.fixture(scope="module", autouse=True)
def extensions_image() -> Iterator[None]:
    with image_programs(EXTENSIONS_IMAGE):
        yield


def configure(server: ImageServer, database: Database, *, is_spare: bool) -> None:
    member = server.member
    member.extensions = OPTIONAL_EXTENSIONS
    member.config = replace(member.config, databases=(database,), extensions=OPTIONAL_EXTENSIONS, is_spare=is_spare)


@pytest.fixture
def database() -> Database:
    return records.new_database(10)


@pytest.fixture
async def origin(
    server: RunningBackupStore, database: Database, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[ImageServer]:
    """A dedicated server that is in use."""
    origin = ImageServer.create(tmp_path_factory.mktemp("pg"), repository_in(server, DATABASE_ONE))
    configure(origin, database, is_spare=False)
    async with origin.running_new():
        yield origin


async def wait_for_tick(url: str) -> str:
    """Return the role and the database of the next run."""
    await sql(url, "TRUNCATE tick")
    return str(await async_wait_until("a job has run", lambda: sql(url, "SELECT DISTINCT * FROM tick"), 30))


async def test_app_creates_the_allowed_extensions_and_their_scripts_run_none_of_its_code(
    origin: ImageServer, database: Database
) -> None:
    url, names = await origin.ensure(database), (*settings.ALLOWED_EXTENSIONS, *OPTIONAL_EXTENSIONS)
    await sql(url, OVERLOADS_SQL + "".join(f"CREATE EXTENSION {name} CASCADE;" for name in names))
    assert await sql(url, "SELECT round(earth_distance(ll_to_earth(0, 0), ll_to_earth(0, 1)) / 1000)") == "111"
    assert await sql(url, "CREATE TABLE t AS SELECT 1; SELECT tuple_count FROM pgstattuple('t')") == "1"
    refused = await sql(
        url,
        "SELECT DISTINCT name FROM pg_available_extension_versions WHERE NOT trusted "
        "AND name NOT IN (SELECT extname FROM pg_extension) ORDER BY 1",
    )
    assert " ".join(refused.split()) == (  # An extension that Debian adds needs a review.
        "amcheck dblink file_fdw pageinspect pg_buffercache pg_freespacemap pg_prewarm pg_surgery pg_visibility "
        "pg_walinspect postgres_fdw refint xml2"
    )
    with pytest.raises(EngineFailed, match="permission denied"):
        await sql(url, "CREATE EXTENSION dblink")
    assert await sql(url, "SELECT count(*) FROM pg_extension_update_paths('postgis')") == "0"
    for name in ("earthdistance", "pg_cron"):
        with pytest.raises(EngineFailed, match="cannot be updated"):
            await sql(url, f"ALTER EXTENSION {name} UPDATE")


@pytest.mark.parametrize("name", ["earthdistance", "postgis"])
async def test_schemas_cannot_be_exchanged_while_a_script_runs(
    origin: ImageServer, database: Database, name: str
) -> None:
    url = await origin.ensure(database)
    await sql(url, "CREATE EXTENSION cube")
    create = f"SET lock_timeout = '200ms'; CREATE EXTENSION {name}"
    for change in ("ALTER SCHEMA public RENAME TO other", "DROP EXTENSION cube"):
        with connect(url) as session:
            session.execute(change)
            with pytest.raises(EngineFailed, match="lock timeout"):
                await sql(url, create)
            session.rollback()
    with pytest.raises(EngineFailed, match="READ COMMITTED"):
        await sql(url, f"BEGIN ISOLATION LEVEL REPEATABLE READ; {create}")
    with connect(url) as session:
        session.execute(f"CREATE EXTENSION {name}")
        with pytest.raises(EngineFailed, match="lock timeout"):
            await sql(url, "SET lock_timeout = '200ms'; CREATE SCHEMA other")


async def test_jobs_run_only_as_the_app_in_its_database_and_follow_a_rotation(
    origin: ImageServer, database: Database
) -> None:
    origin.member.extensions = ()
    await sql(await origin.ensure(database), OPERATOR_TRAP_SQL.format(name=database.name))
    await origin.admin("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type ~ 'cron'")
    with pytest.raises(EngineFailed, match="still preparing"):
        await sql(await origin.ensure(database), CRON_SQL)
    launcher_sql = "SELECT pid FROM pg_stat_activity WHERE backend_type ~ 'cron' AND datname IS NOT NULL"
    await async_wait_until("the scheduler has the app's search path", lambda: origin.admin(launcher_sql), 30)
    origin.member.extensions = OPTIONAL_EXTENSIONS
    url = await origin.ensure(database := with_new_reader(database))
    await sql(url, CRON_SQL + "SELECT cron.alter_job(1, active := true)")
    await sql(url, "UPDATE cron.job SET username = 'postgres', database = 'postgres', nodename = 'example.test'")
    assert await wait_for_tick(url) == f"{database.logins[0].username}|{database.name}"
    assert not await sql(url, "TABLE trap")
    for statement in (
        "SELECT cron.schedule_in_database('a', '* * * * *', 'SELECT', 'postgres')",
        "SELECT cron.alter_job(1, username := 'postgres')",
        "ALTER TABLE cron.job DISABLE TRIGGER confine_job",
        "CREATE TRIGGER t AFTER INSERT ON cron.job EXECUTE FUNCTION cron.confine_job()",
        "SET session_replication_role = replica",
    ):
        with pytest.raises(EngineFailed, match=r"permission denied|must be"):
            await sql(url, statement)
    with pytest.raises(EngineFailed, match="permission denied"):
        await sql(reader_url(origin, database), "SELECT cron.schedule('* * * * *', 'DROP TABLE tick')")

    login = records.new_login(database.name)
    await origin.ensure(replace(database, logins=(login, *database.logins)))
    url = await origin.ensure(replace(database, logins=(login,)))
    assert await wait_for_tick(url) == f"{login.username}|{database.name}"
    assert await sql(url, "SELECT cron.unschedule('tick')") == "t"


async def test_server_stops_while_no_standby_confirms_commits(origin: ImageServer, database: Database) -> None:
    url = await origin.ensure(database)
    await sql(url, CRON_SQL)
    await wait_for_tick(url)
    await origin.admin("ALTER SYSTEM SET synchronous_standby_names = 'gone'; SELECT pg_reload_conf()")
    waiting_sql = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    await async_wait_until("a commit waits", lambda: origin.admin(waiting_sql), 30)
    pid_file = origin.data_dir / "postmaster.pid"
    await run_program(("kill", f"-{signal.SIGINT:d}", pid_file.read_text().split()[0]))
    await async_wait_until("the server has stopped", lambda: not pid_file.exists(), 30)


async def test_copies_have_the_data_and_the_jobs_but_run_them_only_once_they_are_in_use(
    origin: ImageServer, target: ImageServer, database: Database
) -> None:
    url = await origin.ensure(database)
    await sql(url, POSTGIS_SQL + CRON_SQL)
    await wait_for_tick(url)
    await origin.back_up()
    assert await PROVIDER.verify(origin.member.config) == {}

    await target.seed(origin.repository, database=database.name)
    copy = replace(database, logins=(records.new_login(database.name),))
    configure(target, copy, is_spare=True)
    async with serving(target):
        copy_url = await target.ensure(copy)
        for is_dumped in (False, True):
            if is_dumped:
                await PROVIDER.copy(url, copy_url, replaces_data=True)
            counts_sql = "SELECT count(*) FROM tick; SELECT count(*) FROM cron.job_run_details"
            counts = await sql(copy_url, counts_sql)
            for _ in range(3):  # The original is the clock.
                await wait_for_tick(url)
            assert await sql(copy_url, counts_sql) == counts
            assert await sql(copy_url, KILOMETERS_SQL) == "111"

    configure(target, copy, is_spare=False)
    async with target.running():
        assert await wait_for_tick(copy_url) == f"{copy.logins[0].username}|{copy.name}"
        assert await sql(copy_url, "SELECT cron.schedule('0 0 * * *', 'SELECT')") == "3"
    target.member.config = replace(target.member.config, is_drill=True)
    assert settings.member_parameters(target.member)["cron.launch_active_jobs"] == "off"


async def test_dump_with_both_extensions_is_imported_in_parallel(
    origin: ImageServer, database: Database, capsys: pytest.CaptureFixture[str]
) -> None:
    url = await origin.ensure(database)
    await sql(url, CRON_SQL + POSTGIS_SQL)
    with tempfile.TemporaryFile(buffering=0) as file:
        await PROVIDER.dump(url, file.fileno())
        await sql(url, CLEAR_SQL)
        for replaces_data in (False, True):
            file.seek(0)
            await PROVIDER.load(url, file.fileno(), replaces_data=replaces_data)
            assert await sql(url, f"{KILOMETERS_SQL}; SELECT count(*) FROM cron.job") == "111\n2"
    assert "in 4 sessions" in capsys.readouterr().err
