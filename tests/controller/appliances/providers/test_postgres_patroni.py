"""The supervisor of a member's Patroni. The test writes Patroni's keys and serves its API."""

from __future__ import annotations

import asyncio
import json
import signal
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller.appliances import store_keys
from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres import settings
from controller.appliances.providers.postgres.patroni import REINITIALIZE_AFTER_S
from controller.appliances.providers.postgres.provider import PostgresProvider
from controller.appliances.providers.postgres.settings import data_directory
from controller.model.errors import EngineFailed
from controller.state.resources import records
from discovery.client import Store
from discovery.wire.http.server import Endpoint, RequestContext, application, listen_tcp, read_body
from hostd.types.limits import MIB
from tests.controller.appliances.programs import ProgramExit, ScriptedPrograms
from tests.controller.appliances.programs import programs as programs
from tests.controller.appliances.support import in_background
from tests.controller.state.resources.inventories import local_member
from tests.support.waiting import wait_until

PRIMARY = {"role": "primary", "state": "running", "xlog_location": 200 * MIB}
STANDBY = PRIMARY | {"role": "replica", "replication_state": "streaming", "xlog_location": 72 * MIB}
LAGGING = STANDBY | {"xlog_location": 72 * MIB - 1}


@dataclass
class FakePatroni:
    member: LocalMember
    requests: list[tuple[str, Any]] = field(default_factory=list)

    async def handle(self, request: RequestContext) -> None:
        body = json.loads(await read_body(request.raw))
        self.requests.append((request.raw.url.path, body.get("synchronous_mode_strict") if "ttl" in body else body))

    async def set(self, key: str, value: object, delay_s: float = 0.5) -> str:
        """Write or delete one of Patroni's keys, and return the member's role after `delay_s`."""
        key, store = store_keys.patroni_prefix(self.member.config.id) + key, self.member.store
        text = value if isinstance(value, str) else json.dumps(value)
        await (store.delete(key) if value is None else store.put(key, text.encode()))
        await asyncio.sleep(delay_s)
        return self.member.role

    async def configure(self, *numbers: int, leaving: tuple[int, ...] = ()) -> list[tuple[str, Any]]:
        """Change the members, and return the requests since the last call."""
        self.member.config = replace(self.member.config, members=dict.fromkeys(numbers, ""), leaving_members=leaving)
        self.member.notifier.notify()
        await asyncio.sleep(0.1)
        requests, self.requests = self.requests, []
        return requests


@pytest.fixture
async def patroni(
    raw_store: Store, programs: ScriptedPrograms, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[FakePatroni]:
    for name in ("STORE_URL", "STORE_CA", "STORE_CERT", "STORE_KEY"):
        monkeypatch.setenv(name, "")
    member = local_member(tmp_path, raw_store, members=dict.fromkeys((1, 2, 3), ""))
    patroni, context = FakePatroni(member), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    routes = (("PATCH", "/config"), ("POST", "/switchover"), ("POST", "/failover"), ("POST", "/reinitialize"))
    endpoints = [Endpoint(method=method, path=path, handler=patroni.handle, summary="") for method, path in routes]
    async with listen_tcp(application("patroni", "0", endpoints), "127.0.0.1", 0, lambda: context) as port:
        member.ports = (5000, port)
        async with in_background(PostgresProvider().serve(member)):
            context.load_cert_chain(member.run_dir / "tls.crt", member.run_dir / "tls.key")
            yield patroni


async def test_member_is_the_primary_only_while_it_is_elected_and_accepts_writes(
    patroni: FakePatroni, programs: ScriptedPrograms
) -> None:
    member = patroni.member
    assert "repo1-type=s3" in (member.run_dir / "pgbackrest.conf").read_text()
    await patroni.set("members/member_2", PRIMARY)
    assert (await patroni.set("leader", "member_2"), member.is_promotable) == ("starting", False)
    assert (await patroni.set("members/member_1", LAGGING), member.is_promotable) == ("starting", True)
    assert await patroni.set("members/member_1", STANDBY) == "standby"
    assert not (await member.store.txn(member.primary_guards, [])).succeeded
    programs.reply("pg_is_in_recovery", ProgramExit("timeout"))
    assert await patroni.set("leader", "member_1") == "starting"
    programs.reply("pg_is_in_recovery", "")
    assert await patroni.set("members/member_1", PRIMARY) == "primary"
    assert (await member.store.txn(member.primary_guards, [])).succeeded
    await patroni.set("config", {"synchronous_mode_strict": True})
    assert [await patroni.set(key, "[") for key in ("config", "members/member_1")] == ["primary"] * 2
    assert (member.requires_standby, member.is_promotable) == (True, False)
    assert await patroni.set("leader", None) == "primary"
    assert await patroni.set("leader", "member_2") == "starting"
    assert await patroni.set("leader", "member_1") == "primary"
    programs.reply("pg_is_in_recovery", ProgramExit("connection refused"))
    assert await patroni.set("members/member_1", PRIMARY | {"state": "stopped"}) == "starting"


async def test_primary_requires_a_standby_among_three_and_switches_over_only_to_one_that_stays(
    patroni: FakePatroni,
) -> None:
    await patroni.set("members/member_1", PRIMARY)
    await patroni.set("leader", "member_1")
    assert await patroni.configure(1, 2, 3, leaving=(1,)) == [("/config", None)]
    assert await patroni.configure(1, 2) == [("/config", False)]
    await patroni.set("members/member_2", STANDBY)
    assert await patroni.configure(1, 2, 3) == [("/config", True)]
    assert await patroni.configure(1, 2, 3, leaving=(1, 2)) == []
    assert await patroni.configure(1, 2, 3, leaving=(1,)) == [("/switchover", {"leader": "member_1"})]


async def test_standby_is_copied_again_when_stuck_and_takes_over_only_as_the_last_member(patroni: FakePatroni) -> None:
    await patroni.set("members/member_2", PRIMARY)
    await patroni.set("leader", "member_2")
    await patroni.set("members/member_1", STANDBY, REINITIALIZE_AFTER_S + 25)
    await patroni.set("members/member_1", LAGGING, REINITIALIZE_AFTER_S - 5)
    assert await patroni.configure(1) == []
    await asyncio.sleep(30)
    assert await patroni.configure(1, 2) == [("/reinitialize", {"force": True})]
    await patroni.set("leader", None, REINITIALIZE_AFTER_S + 25)
    assert await patroni.configure(1) == [("/failover", {"candidate": "member_1"})]
    await patroni.set("members/member_1", None)
    assert await patroni.configure(1) == []


@pytest.mark.parametrize(
    ("leader", "state", "copy_count"),
    [
        (PRIMARY, "start failed", 1),
        (PRIMARY, "creating replica", 0),
        (PRIMARY, "starting", 0),
        (PRIMARY | {"state": "stopped"}, "running", 0),
        (STANDBY, "running", 0),
    ],
)
async def test_stuck_standby_is_copied_once_and_only_from_a_running_primary(
    patroni: FakePatroni, leader: dict[str, object], state: str, copy_count: int
) -> None:
    await patroni.set("members/member_2", leader)
    await patroni.set("leader", "member_2")
    await patroni.set("members/member_1", PRIMARY | {"role": "replica", "state": state}, REINITIALIZE_AFTER_S + 45)
    assert (len(patroni.requests), patroni.member.is_promotable) == (copy_count, state == "running")


async def test_rewound_standby_is_copied_again_once_it_waits_for_wal_that_is_gone(patroni: FakePatroni) -> None:
    await patroni.set("members/member_2", PRIMARY)
    await patroni.set("leader", "member_2")
    await patroni.set("members/member_1", {"role": "replica", "state": "starting"})
    (data_dir := data_directory(patroni.member)).mkdir(parents=True, exist_ok=True)
    activities = ("recovering 000000010000000000000004", *(f"waiting for 0000000{n}0000000000000005" for n in (1, 2)))
    for activity in activities:
        assert patroni.requests == []
        with startup_process(activity, data_dir):
            await asyncio.sleep(REINITIALIZE_AFTER_S - 30)
    assert patroni.requests == [("/reinitialize", {"force": True})]


@contextmanager
def startup_process(activity: str, data_dir: Path) -> Iterator[None]:
    with subprocess.Popen([f"postgres: one: startup {activity}", "600"], executable="sleep", cwd=data_dir) as process:
        try:
            # `Popen` can return before the kernel has set the arguments, and virtual time would not wait for that.
            wait_until("the title is set", lambda: activity in Path(f"/proc/{process.pid}/cmdline").read_text())
            yield
        finally:
            process.kill()


async def test_data_of_a_standby_that_makes_progress_or_of_the_leader_is_never_replaced(
    patroni: FakePatroni, programs: ScriptedPrograms
) -> None:
    programs.reply("pg_is_in_recovery", ProgramExit("timeout"))
    await patroni.set("members/member_2", PRIMARY)
    await patroni.set("leader", "member_2")
    for position in (1, 2):
        await patroni.set("members/member_1", STANDBY | {"xlog_location": position}, REINITIALIZE_AFTER_S - 30)
    await patroni.set("members/member_1", PRIMARY)
    await patroni.set("leader", "member_1", REINITIALIZE_AFTER_S + 25)
    assert patroni.requests == []


async def test_primary_keeps_its_role_while_it_renews_its_keys_but_not_after_a_demotion(
    patroni: FakePatroni, programs: ScriptedPrograms
) -> None:
    assert await patroni.set("leader", "member_1") == "primary"
    await patroni.configure(1, 2)
    programs.reply("pg_is_in_recovery", ProgramExit("too many connections"))
    for key, value in (("members/member_1", PRIMARY), ("members/member_1", None), ("leader", None)):
        assert await patroni.set(key, value) == "primary"
    assert await patroni.set("members/member_1", STANDBY | {"role": "demoted"}) == "starting"
    programs.reply("pg_is_in_recovery", "")
    await patroni.set("leader", "member_1")
    assert await patroni.configure(1, 2) == [("/config", False)]  # Another primary may have changed the settings.
    await patroni.set("config", {"synchronous_mode_strict": False})
    assert not patroni.member.requires_standby


async def test_patroni_starts_without_its_old_lease_and_its_exit_ends_the_job(
    raw_store: Store, programs: ScriptedPrograms, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("STORE_URL", "STORE_CA", "STORE_CERT", "STORE_KEY"):
        monkeypatch.setenv(name, "")
    member = local_member(tmp_path, raw_store, repository=None)
    key = store_keys.patroni_prefix(member.config.id) + "leader"
    await raw_store.put(key, b"member_1", lease=await raw_store.lease_grant(60))
    programs.reply("-m patroni", "", ProgramExit(status=3))
    async with in_background(PostgresProvider().serve(member)):
        assert (await raw_store.get(key), member.role) == (None, "starting")
    (process,) = programs.processes
    assert (json.loads(Path(process.args[-1]).read_text())["name"], process.returncode) == ("member_1", -signal.SIGTERM)
    with pytest.RaisesGroup(pytest.RaisesExc(EngineFailed, match="exited with status 3")):
        await asyncio.wait_for(PostgresProvider().serve(member), 5)


@pytest.mark.parametrize("is_fenced", [False, True])
async def test_new_secrets_are_confirmed_after_the_reload_and_do_not_lift_a_fence(
    patroni: FakePatroni, programs: ScriptedPrograms, monkeypatch: pytest.MonkeyPatch, is_fenced: bool
) -> None:
    member, signals, ca_file = patroni.member, list[int](), settings.replication_ca_file(patroni.member)
    if is_fenced:
        ca_file.unlink()
    secrets = replace(records.new_secrets("db"), revision="1")
    with monkeypatch.context() as patch:
        patch.setattr(programs.find("-m patroni")[0], "send_signal", signals.append)
        member.config = replace(member.config, secrets=secrets)
        await patroni.configure(1, 2, 3)
        assert signals == []
        await patroni.set("members/member_1", STANDBY, 1)
    assert (signals, member.secrets_revision) == ([signal.SIGHUP], "")
    assert not ca_file.exists() if is_fenced else ca_file.read_text() == secrets.certificate
    tags = json.loads((member.run_dir / "patroni.yml").read_text())["tags"]
    await patroni.set("members/member_1", STANDBY | {"tags": tags}, 1)
    assert (member.secrets_revision, programs.take("ALTER ROLE|pg_terminate")) == ("1", ["pg_terminate"])
    await patroni.set("leader", "member_1")  # The old primary may have failed before it changed the password.
    assert programs.find(f"ALTER ROLE replicator PASSWORD '{secrets.admin_password}'")
