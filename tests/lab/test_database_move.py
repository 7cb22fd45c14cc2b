"""Move a GeoDjango app in from PostgreSQL 18 and Redis 8, with the commands of docs/move-to-hostd.md."""

from __future__ import annotations

import gzip
import json
import os
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from controller.appliances.providers.postgres.client import libpq_env
from tests.e2e.apps import APPS_DIR
from tests.e2e.readme import command_blocks
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.support import GIT_ENV
from tests.support import machine
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.import_sources import create_diary, postgres_18, program, psql, redis_8
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(5400),
]
SIZE_MIB = int(os.environ.get("IMPORT_MIB", "1024"))
GUIDE = (ROOT / "docs/move-to-hostd.md").read_text()
COMMANDS_BY_HEADING = {
    section.partition("\n")[0]: blocks for section in GUIDE.split("\n## ") if (blocks := command_blocks(section))
}
CHECKOUT_SCRIPT = """
mkdir shop && cd shop && cp -r "$0/django/." "$0/geodjango/." .
git init -q -b main && git add . && git commit -q -m First && echo SECRET_KEY=moved >old.env
"""
# These are independent of the product's own comparison.
CONTENTS_SQL = """SELECT concat(
    (SELECT md5(string_agg(md5(concat(id, name, details, location)), '' ORDER BY id)) FROM diary_place),
    (SELECT md5(string_agg(md5(concat(id, extract(epoch FROM created_at), note, place_id)), '' ORDER BY id))
        FROM diary_visit WHERE note <> 'new'))"""
NEAREST_SQL = "SELECT id FROM diary_place ORDER BY location <-> ST_Point(13.4, 52.5, 4326) LIMIT 1"
WRITE_KEYS = """for n = 1, 20000 do redis.call('SET', 'session:' .. n, 'user ' .. n, 'EX', 860000) end
redis.call('HSET', 'cart', 'a', '\\255') redis.call('XADD', 'tasks', '1-1', 'a', 1)
redis.call('XGROUP', 'CREATE', 'tasks', 'workers', 0)
redis.call('XREADGROUP', 'GROUP', 'workers', 'a', 'STREAMS', 'tasks', '>')"""
READ_KEYS = """local text = redis.call('HGET', 'cart', 'a') .. cjson.encode(redis.call('XPENDING', 'tasks', 'workers'))
for n = 1, 20000 do
  local key = 'session:' .. n
  text = redis.sha1hex(text .. redis.call('GET', key) .. math.ceil(redis.call('TTL', key) / 86400))
end
return text .. redis.call('DBSIZE')"""


@dataclass
class OldPlatform:
    """The source servers, and what they hold."""

    database_url: str
    redis_url: str
    contents: str = ""
    keys: str = ""

    def redis(self, script: str) -> str:
        command = [str(program("redis-cli")), "--no-auth-warning", "-e", "-u", self.redis_url, "EVAL", script, "0"]
        return subprocess.check_output(command, text=True).strip()


@pytest.fixture(scope="module")
def old(lab: Lab) -> Iterator[OldPlatform]:
    machine.require(machine.X86_64, machine.MICROMAMBA)
    with postgres_18(lab.gateway, 5432) as server_url, redis_8(lab.gateway, 6379) as redis_url:
        old = OldPlatform(create_diary(server_url, SIZE_MIB), redis_url)
        old.redis(WRITE_KEYS)
        old.contents, old.keys = psql(old.database_url, CONTENTS_SQL), old.redis(READ_KEYS)
        yield old


@pytest.fixture(scope="module")
def shop(three_nodes: list[Machine]) -> DatabaseApp:
    three_nodes[0].run(*GIT_ENV, "bash", "-ec", CHECKOUT_SCRIPT, str(APPS_DIR))
    return DatabaseApp(three_nodes[0], "shop")


def follow(shop: DatabaseApp, old: OldPlatform, heading: str) -> str:
    """Run the commands of one section of the guide, and return their output."""
    lines = [f"OLD_DATABASE_URL='{old.database_url}' OLD_REDIS_URL='{old.redis_url}'"]
    lines += [f"{command} </dev/null" for block in COMMANDS_BY_HEADING[heading] for command in block]
    result = shop.node.try_run(
        *GIT_ENV, "bash", "-e", cwd="/root/shop", stdin="\n".join(lines), timeout_s=BUILD_TIMEOUT_S
    )
    assert (result.status, "hunter" in result.text) == (0, False), result.text
    return result.text


def visit(node: Machine, path: str, *options: str) -> dict[str, object]:
    page = node.run("curl", "-fsS", "-m", "30", "-H", "Host: shop.example.com", *options, f"http://127.0.0.1{path}")
    return dict(json.loads(page))


def check_data(shop: DatabaseApp, old: OldPlatform) -> None:
    page = {"place": int(psql(old.database_url, NEAREST_SQL)), "user": "user 1"}
    assert wait_until("the app serves", lambda: visit(shop.node, "/"), 600) == page
    assert shop.query(CONTENTS_SQL) == [(old.contents,)]
    read_keys = ("redis", "console", "-r", "REDIS_URL", "--", "EVAL", READ_KEYS, "0")
    assert wait_until("the controller starts jobs", lambda: shop.flynn(*read_keys), 300) == old.keys
    assert visit(shop.node, "/visit", "-XPOST")["visit"], "the sequence must continue after the imported rows"


def test_every_section_with_commands_is_followed() -> None:
    with open(__file__) as file:
        assert set(re.findall(r'follow\(shop, old, "([\w ]+)"\)', file.read())) == set(COMMANDS_BY_HEADING)


def test_app_moves_in_with_equal_data(shop: DatabaseApp, old: OldPlatform) -> None:
    follow(shop, old, "Prepare the app")
    output = follow(shop, old, "Move the data")
    assert ("Loading in 4 sessions" in output, "The copy equals the source" in output) == (True, True), output
    follow(shop, old, "Switch the DNS record")
    check_data(shop, old)


def test_data_survives_the_loss_of_each_primary(lab: Lab, shop: DatabaseApp, old: OldPlatform) -> None:
    def primary_nodes() -> dict[str, str]:
        members = {item.provider: item.members for item in shop.resources()}
        roles = {provider: sorted(member.role for member in members[provider]) for provider in members}
        assert roles == {"postgres": ["primary", "standby", "standby"], "redis": ["primary", "standby"]}
        return {name: member.host_id for name in members for member in members[name] if member.role == "primary"}

    for provider in ("postgres", "redis"):
        lost = lab[wait_until("all members are healthy", primary_nodes, 900)[provider]]
        cut_power([lost])
        try:
            check_data(DatabaseApp(next(node for node in lab.machines() if node != lost), shop.name), old)
        finally:
            lost.power_on()
    wait_until("all members are healthy", primary_nodes, 900)


def test_data_survives_a_restore(shop: DatabaseApp, old: OldPlatform) -> None:
    shop.flynn("redis", "backups", "create")
    for command, variable in (("pg", "DATABASE"), ("redis", "REDIS")):
        flynn, old_url = ("flynn", "-a", shop.name), shop.url(f"{variable}_URL")
        output = shop.node.run(*flynn, command, "restore", "--at", "latest", timeout_s=BUILD_TIMEOUT_S)
        (switch,) = re.findall(r"flynn .* resource attach .*", output)
        shop.node.run(*switch.split(), timeout_s=BUILD_TIMEOUT_S)
        assert shop.url(f"{variable}_URL") != old_url
    check_data(shop, old)


def test_way_back_leads_to_the_old_servers(shop: DatabaseApp, old: OldPlatform) -> None:
    follow(shop, old, "Go back")
    directory, url = shop.node.root / "root/shop", old.database_url + "_back"
    psql(old.database_url, "CREATE DATABASE diary_back")
    subprocess.run([program("pg_restore"), "--no-owner", "--no-acl", "-d", url, directory / "back.dump"], check=True)
    assert psql(url, CONTENTS_SQL) == old.contents
    subprocess.run([program("redis-check-rdb"), directory / "back.rdb"], check=True)


def test_backup_of_a_server_with_the_extensions_of_the_postgis_image_is_loaded(
    lab: Lab, shop: DatabaseApp, old: OldPlatform
) -> None:
    extensions = ("postgis", "postgis_topology", "fuzzystrmatch", "postgis_tiger_geocoder")
    with postgres_18(lab.gateway, 5433) as server_url:
        url = f"{server_url}/postgres"
        psql(url, "".join(f"CREATE EXTENSION {name};" for name in extensions))
        psql(url, "INSERT INTO spatial_ref_sys (srid) VALUES (990000); CREATE TABLE t AS SELECT ST_Point(1, 2, 990000)")
        dump = subprocess.check_output([program("pg_dumpall")], env=libpq_env(url))
    (shop.node.root / "root/shop/old-backup.gz").write_bytes(gzip.compress(dump))
    assert "postgis_topology" in follow(shop, old, "Load a backup instead")
    assert shop.query("SELECT srid FROM t JOIN spatial_ref_sys ON srid = ST_SRID(st_point)") == [(990000,)]
