"""`python data.py plant|mask|scan` fills, masks or reads every store of this app."""

import os
import re
import sqlite3
import sys
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pymysql
import redis

MARKER = re.compile(rb"(?i)secret[_]([a-z]+)[_]end")


def rows(place):
    return [(f"SECRET_{place}_END{number}" + "x" * (number % 50),) for number in range(500)]


def postgres():
    return psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)


def mariadb():
    url = urlsplit(os.environ["MYSQL_URL"])
    login = {"user": url.username, "password": url.password, "database": url.path[1:]}
    return pymysql.connect(host=url.hostname, port=url.port, autocommit=True, **login).cursor()


def sqlite():
    database = sqlite3.connect("/data/app.db", isolation_level=None)
    database.execute("PRAGMA secure_delete = OFF")  # This is SQLite's own default, which Debian changes.
    return database


def plant():
    with postgres() as database:
        for table in ("people", "emptied"):
            database.execute(f"CREATE TABLE {table} (email text)")
            database.cursor().executemany(f"INSERT INTO {table} VALUES (%s)", rows("postgres"))
        database.execute("CREATE MATERIALIZED VIEW report AS SELECT * FROM people; ANALYZE people, emptied, report")
        database.execute(f"DO $$ BEGIN PERFORM '{rows('statement')[0][0]}'; END $$")
    with mariadb() as cursor:
        cursor.execute("CREATE TABLE people (email text)")
        cursor.executemany("INSERT INTO people VALUES (%s)", rows("mariadb"))
    redis.from_url(os.environ["REDIS_URL"]).mset({f"person:{n}": row[0] for n, row in enumerate(rows("valkey"))})
    with closing(sqlite()) as database:
        database.executescript(
            "PRAGMA journal_mode = WAL; CREATE TABLE people (email); CREATE INDEX i ON people (email)"
        )
        database.execute("CREATE VIRTUAL TABLE search USING fts5 (email, tokenize = \"ascii tokenchars '_'\")")
        database.executemany("INSERT INTO people VALUES (?)", rows("sqlite"))
        database.execute("INSERT INTO search SELECT * FROM people")
    Path("/data/export.csv").write_text(str(rows("upload")))


def mask():
    print(Path("/data/export.csv").read_text()[:100], os.environ["API_KEY"])
    with postgres() as database:
        database.execute("UPDATE people SET email = 'masked'; DELETE FROM emptied")
    with mariadb() as cursor:
        cursor.execute("UPDATE people SET email = 'masked'")
    redis.from_url(os.environ["REDIS_URL"]).mset({f"person:{n}": "masked" for n in range(500)})
    Path("/data/export.csv").unlink()
    database = sqlite()
    database.executescript("UPDATE people SET email = 'masked'; UPDATE search SET email = 'masked'")
    sys.stdout.flush()
    os._exit(0)  # Like many programs, it leaves its WAL behind.


def readable_bytes():
    for directory, subdirectories, names in os.walk("/"):
        subdirectories[:] = [name for name in subdirectories if directory != "/" or name not in ("dev", "proc", "sys")]
        for path in (Path(directory, name) for name in names):
            with suppress(OSError):
                yield path.read_bytes() if path.is_file() and not path.is_symlink() else b""
    for path in (*Path("/proc").glob("*/environ"), *Path("/proc").glob("*/cmdline")):
        with suppress(OSError):
            yield path.read_bytes()
    with postgres() as database:
        with suppress(psycopg.Error):
            database.execute("CREATE EXTENSION pg_stat_statements")
        for (table,) in database.execute("SELECT oid::regclass::text FROM pg_class WHERE relkind IN ('r', 'v', 'm')"):
            with suppress(psycopg.Error):
                yield str(database.execute(f"SELECT t::text FROM {table} t").fetchall()).encode()
    with mariadb() as cursor:
        cursor.execute("SELECT table_schema, table_name FROM information_schema.tables")
        for schema, table in cursor.fetchall():
            with suppress(pymysql.Error):
                cursor.execute(f"SELECT * FROM `{schema}`.`{table}`")
                yield str(cursor.fetchall()).encode()
    valkey = redis.from_url(os.environ["REDIS_URL"])
    yield from (valkey.get(key) or b"" for key in valkey.scan_iter())


def scan():
    """Print the names of all markers that this job can read, and then the numbers of masked rows."""
    print(*sorted({name.decode().lower() for content in readable_bytes() for name in MARKER.findall(content)}))
    sql = "SELECT count(*) FROM people WHERE email = 'masked'"
    with postgres() as database, mariadb() as cursor, closing(sqlite()) as file:
        cursor.execute(sql)
        counts = [*database.execute(sql).fetchone(), *cursor.fetchone(), *file.execute(sql).fetchone()]
    valkey = redis.from_url(os.environ["REDIS_URL"])
    print(*counts, valkey.mget(valkey.keys("person:*")).count(b"masked"))


{"plant": plant, "mask": mask, "scan": scan}[sys.argv[1]]()
