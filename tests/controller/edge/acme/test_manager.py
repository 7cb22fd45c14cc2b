"""The leader's ACME task on the in-memory store. The test acts as the job."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import msgspec
import pytest
from msgspec.structs import replace

from controller.edge.acme.manager import ACME_PROBLEMS_KEY, manage_certificates
from controller.state.store import encode
from discovery.client import Store
from discovery.types import Delete, Put
from discovery.wire import clock
from router import client
from router.types import AcmeResult, AcmeSettings, AcmeTask
from tests.controller.edge.acme.test_planning import PUBLIC, failed, record
from tests.controller.resources.test_primary import in_background
from tests.router.helpers import route
from tests.support.virtual_time import step_wall_clock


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
        items = (await raw_store.range(client.ACME_TASKS_PREFIX)).items
        return [msgspec.json.decode(item.value, type=AcmeTask) for item in items]

    async def answer(result: AcmeResult, name: str = name) -> None:
        put = Put(client.ACME_RESULTS_PREFIX + name, encode(result))
        await raw_store.txn([], [Delete(client.ACME_TASKS_PREFIX + name), put])

    async def problems() -> bytes:
        return b"".join(item.value for item in (await raw_store.range(ACME_PROBLEMS_KEY)).items)

    monkeypatch.setattr(client, "lookup_name", lookup_name)
    await client.Routes(raw_store).add(route("web", name, owner="app"))
    async with in_background(manage_certificates(raw_store, runner)):
        assert (await tasks(1), runner.is_requested) == ([], False)
        await raw_store.put(client.ACME_SETTINGS_KEY, encode(replace(PUBLIC, thumbprint="print")))
        assert (await tasks(2), runner.is_requested) == ([AcmeTask(name=name)], True)
        assert (await client.read_settings(raw_store)).acme_thumbprint == "print"
        assert b"most recently: no host" in await problems()
        await answer(failed("precheck", dns_answers=tuple(answers)))
        assert (await tasks(15), await problems()) == ([], b"[]")
        answers.append("192.0.2.2")
        assert await tasks(10) == [AcmeTask(name=name)]

        issued, renew_at = replace(record(name), certificate="PEM", directory="https://ca"), clock.now_s() + 3600
        result = AcmeResult(settings_serial=0, record=replace(issued, name="a.org"), renew_at=renew_at, wait_s=3600)
        await answer(replace(result, record=replace(issued, name="a.org", source="custom", owner="other")))
        await answer(result, "never-requested.org")
        assert (await tasks(2), await client.Certificates(raw_store).list()) == ([], {name: issued})
        step_wall_clock(3600)
        renewal = AcmeTask(name=name, certificate="PEM", directory="https://ca", renew_at=renew_at)
        assert await tasks(31) == [renewal]
        await answer(failed("unavailable"))
        assert await tasks(12) == [replace(renewal, failure_count=1)]

        await raw_store.put(client.ACME_SETTINGS_KEY, encode(AcmeSettings()))
        assert (await tasks(2), await problems(), (await client.read_settings(raw_store)).acme_thumbprint) == (
            [],
            b"",
            "",
        )
        assert not (await client.read_acme_statuses(raw_store))[name].error
        assert await client.Certificates(raw_store).get(name) == issued
