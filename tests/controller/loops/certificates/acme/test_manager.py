"""The leader's ACME task on the in-memory store. The test acts as the job."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller.loops.certificates.acme.manager import (
    LOOKUPS_PER_APP_MAX,
    LOOKUPS_PER_ROUND_MAX,
    PROBLEMS_SOURCE,
)
from controller.state.certificates.acme.planning import ORDERS_PER_APP_MAX
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Store
from discovery.types import Delete, Put
from discovery.wire.errors import Unavailable
from hostd.tables import PROBLEMS
from router import tables
from router.certificates import Certificates
from router.routes import Routes
from router.settings import read_acme_statuses, read_settings, update_settings
from router.tables import ACME_ORDERS, ACME_RESULTS, ACME_SETTINGS, ACME_STATUSES, ACME_TASKS
from router.types import AcmeResult, AcmeSettings, AcmeStatus, AcmeTask, EdgeSettings
from tests.controller.appliances.support import in_background
from tests.controller.loops.certificates.acme.support import manage_certificates
from tests.controller.state.certificates.acme.support import PUBLIC, WITH_DNS, failed, record
from tests.controller.state.fleet.support import running_loop
from tests.router.helpers import route
from tests.support.records import list_of
from tests.support.virtual_time import step_wall_clock
from tests.support.waiting import async_wait_until


@dataclass
class IdleRunner:
    problem: str = "no host"
    is_requested: bool = False

    def record_progress(self) -> None:
        self.problem = ""

    async def ensure_running(self, settings: AcmeSettings, job_id: str) -> None:
        self.is_requested = True


async def test_certificate_is_ordered_once_dns_changes_then_installed_and_renewed(
    raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, runner, answers = "shop.org", IdleRunner(), ["192.0.2.1"]

    async def lookup_name(*_: object) -> tuple[str, ...]:
        return tuple(answers)

    async def tasks(delay_s: float) -> list[AcmeTask]:
        await asyncio.sleep(delay_s)
        items = (await raw_store.range(ACME_TASKS.prefix)).items
        return [msgspec.json.decode(item.value, type=AcmeTask) for item in items]

    async def answer(result: AcmeResult, name: str = name) -> None:
        put = Put(ACME_RESULTS.key(name), encode(result))
        await raw_store.txn([], [Delete(ACME_TASKS.key(name)), put])

    async def problems() -> bytes:
        return b"".join(item.value for item in (await raw_store.range(PROBLEMS.key(PROBLEMS_SOURCE))).items)

    monkeypatch.setattr("controller.loops.certificates.acme.manager.lookup_name", lookup_name)
    await Routes(raw_store).add(route("web", name, owner="app"))
    async with in_background(manage_certificates(raw_store, runner)):
        assert (await tasks(1), runner.is_requested) == ([], False)
        await raw_store.put(ACME_SETTINGS.prefix, encode(replace(PUBLIC, thumbprint="print")))
        assert (await tasks(2), runner.is_requested) == ([AcmeTask(name=name)], True)
        assert (await read_settings(raw_store)).acme_thumbprint == "print"
        assert b"most recently: no host" in await problems()
        await answer(failed("precheck", dns_answers=tuple(answers)))
        assert (await tasks(15), await problems()) == ([], b"")
        answers.append("192.0.2.2")
        assert await tasks(10) == [AcmeTask(name=name)]

        issued, renew_at = replace(record(name), certificate="PEM", directory="https://ca"), clock.now_s() + 3600
        result = AcmeResult(settings_serial=0, record=replace(issued, name="a.org"), renew_at=renew_at, wait_s=3600)
        await answer(replace(result, record=replace(issued, name="a.org", source="custom", owner="other")))
        await answer(result, "never-requested.org")
        assert (await tasks(2), await Certificates(raw_store).list()) == ([], {name: issued})
        step_wall_clock(3600)
        renewal = AcmeTask(name=name, certificate="PEM", directory="https://ca", renew_at=renew_at)
        assert await tasks(61) == [renewal]
        await answer(failed("unavailable"))
        assert await tasks(12) == [replace(renewal, failure_count=1)]

        await raw_store.put(ACME_SETTINGS.prefix, encode(AcmeSettings()))
        assert (await tasks(2), await problems(), (await read_settings(raw_store)).acme_thumbprint) == (
            [],
            b"",
            "",
        )
        assert not (await read_acme_statuses(raw_store))[name].error
        assert await Certificates(raw_store).get(name) == issued


async def test_obsolete_records_are_removed_and_an_app_over_its_limit_starts_no_job(raw_store: Store) -> None:
    runner, now_s = IdleRunner(), clock.now_s()
    for name in ("*.a.org", "www.a.org", "new.org"):
        await Routes(raw_store).add(route("web", name, owner="app"))
    for name in ("*.a.org", "www.a.org"):
        await Certificates(raw_store).put(replace(record(name), issued_at=now_s, expires_at=now_s + 86400))
    for status in (
        AcmeStatus(name="*.a.org", next_attempt_at=now_s + 3600),
        AcmeStatus(name="gone.org"),
        AcmeStatus(name="limited.org", owner="app", error="refused", ordered_at=(now_s,) * ORDERS_PER_APP_MAX),
    ):
        await raw_store.put(ACME_STATUSES.key(status.name), encode(status))
    await raw_store.put(ACME_ORDERS.key("gone.org"), b"{}")
    await raw_store.put(ACME_SETTINGS.prefix, b"malformed")
    async with running_loop(manage_certificates(raw_store, runner)):
        await raw_store.put(ACME_SETTINGS.prefix, encode(WITH_DNS))
        await asyncio.sleep(5)
        revision = (await raw_store.range("/")).revision
        await asyncio.sleep(65)
        assert (await raw_store.range("/")).revision == revision, "an idle manager writes nothing"
    statuses = await read_acme_statuses(raw_store)
    assert {name: status.error.partition(",")[0] for name, status in statuses.items()} == {
        "*.a.org": "",
        "limited.org": "",
        "new.org": "postponed",
    }
    assert list(await Certificates(raw_store).list()) == ["*.a.org"]
    assert not await raw_store.get(ACME_ORDERS.key("gone.org"))
    assert not runner.is_requested
    assert await PROBLEMS.get(raw_store, PROBLEMS_SOURCE) is None


async def test_first_order_names_blocked_cas_and_ignores_the_cluster_cas_certificate(store: ControllerStore) -> None:
    runner = IdleRunner()
    status = AcmeStatus(name="a.org", renew_at=5, blocked_until={"https://busy": clock.now_s() + 3600})
    await update_settings(store.raw, lambda _: EdgeSettings(domain="new.org", previous_domains=("old.org",)))
    await Routes(store.raw).add(route("web", "a.org", owner="app"))
    await Certificates(store.raw).put(replace(record("a.org", "cluster_ca"), certificate="PEM"))
    await store.raw.put(ACME_STATUSES.key("a.org"), encode(status))
    await store.raw.put(ACME_RESULTS.key("b.org"), encode(failed("refused")))
    await store.raw.put(ACME_SETTINGS.prefix, encode(PUBLIC))
    async with running_loop(manage_certificates(store.raw, runner)):
        assert await list_of(store.raw, ACME_TASKS.prefix, AcmeTask) == [
            AcmeTask(name="a.org", blocked_directories=("https://busy",), cluster_domains=("new.org", "old.org"))
        ]
        assert not runner.problem, "any result shows that the job works"
        runner.is_requested = False
        await asyncio.sleep(3)
        assert runner.is_requested, "the job is supervised while it has a task"


@pytest.mark.parametrize(("app_count", "expected"), [(1, LOOKUPS_PER_APP_MAX), (40, LOOKUPS_PER_ROUND_MAX)])
async def test_dns_lookups_are_limited_and_names_take_turns(
    raw_store: Store, monkeypatch: pytest.MonkeyPatch, app_count: int, expected: int
) -> None:
    names: set[str] = set()

    async def lookup_name(name: str, _: object) -> tuple[str, ...]:
        names.add(name)
        raise Unavailable("no resolver")

    monkeypatch.setattr("controller.loops.certificates.acme.manager.lookup_name", lookup_name)
    due = AcmeStatus(name="", error_kind="precheck", ordered_at=(clock.now_s(),))
    statuses = [replace(due, name=f"due{index}.org", owner=str(index % app_count)) for index in range(expected + 1)]
    others = [replace(due, name="a.org", failure_count=9), replace(due, name="b.org", error_kind="refused")]
    await raw_store.txn([], [Put(ACME_STATUSES.key(item.name), encode(item)) for item in statuses + others])
    await raw_store.put(ACME_SETTINGS.prefix, encode(PUBLIC))
    async with in_background(manage_certificates(raw_store, IdleRunner())):
        await async_wait_until("the first round has begun", lambda: names)
        await asyncio.sleep(0.1)
        assert len(names) == expected
        await asyncio.sleep(10)
    assert names == {status.name for status in statuses}


async def test_unreadable_record_freezes_only_its_own_name(raw_store: Store) -> None:
    for name in ("certificate.org", "status.org", "result.org", "route.org", "new-route.org", "good.org"):
        await Routes(raw_store).add(route("web", name, owner=name))
    await Certificates(raw_store).put(record("route.org"))
    keys = [
        tables.CERTIFICATES.key("certificate.org"),
        tables.ACME_STATUSES.key("status.org"),
        tables.ACME_RESULTS.key("result.org"),
        tables.ROUTES.key("http/route.org/"),
        tables.ROUTES.key("http/new-route.org/"),
    ]
    await raw_store.txn([], [Put(key, b"{") for key in keys])
    stored = [await raw_store.get(key) for key in keys]
    await tables.ACME_SETTINGS.put(raw_store, "", PUBLIC)
    async with running_loop(manage_certificates(raw_store, IdleRunner())):
        assert list((await tables.ACME_TASKS.list(raw_store)).complete()) == ["good.org", "route.org"]
    assert [await raw_store.get(key) for key in keys] == stored
