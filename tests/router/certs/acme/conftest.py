"""Fixtures for the ACME job: virtual time, an in-memory store, stand-in CAs and a real DNS server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.client import Store
from discovery.wire.tls.certificates import create_key_pem
from router.certs.acme.attempt import CertificateAttempt
from router.certs.acme.dns01 import ChallengeRecords
from router.certs.acme.work import NameWork
from router.tables import ACME_JOB, ACME_RESULTS, ACME_TASKS
from router.types import AcmeJobRequest, AcmeResult, AcmeSettings, AcmeTask, PendingOrder
from tests.router.certs.acme.stand_in_ca import NOW_S, StandInCa, running_ca
from tests.support.acme import KnotServer, running_knot
from tests.support.memory_store import memory_discovery
from tests.support.ports import free_port
from tests.support.virtual_time import VirtualTimeLoop

NAME = "shop.test"
ACCOUNT_KEY = create_key_pem()


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], VirtualTimeLoop]]:
    """Run each test on virtual time, unless it talks to the DNS server."""
    is_real_time = "knot" in getattr(item, "fixturenames", ())
    return {"loop": lambda: VirtualTimeLoop(start_at=NOW_S, is_real_time=is_real_time)}


@dataclass
class AcmeJobHarness:
    """The store as the controller prepares it for the job, and the job's request."""

    store: Store
    request: AcmeJobRequest

    def configure(self, **settings: Any) -> None:
        new_settings = msgspec.structs.replace(self.request.settings, **settings)
        self.request = msgspec.structs.replace(self.request, settings=new_settings)

    def work(self, name: str = NAME) -> NameWork:
        return NameWork(self.store, self.request.job_id, name)

    async def add_task(self, name: str = NAME, **fields: Any) -> AcmeTask:
        task = AcmeTask(name=name, **fields)
        await self.store.put(ACME_TASKS.key(name), msgspec.json.encode(task))
        return task

    async def attempt(self, name: str = NAME, **fields: Any) -> AcmeResult:
        """Process one task and return its result."""
        task = await self.add_task(name, **fields)
        await CertificateAttempt(self.request, task, self.work(name), ChallengeRecords(self.request)).run()
        return await self.result(name)

    async def result(self, name: str = NAME) -> AcmeResult:
        item = await self.store.get(ACME_RESULTS.key(name))
        assert item is not None
        assert await self.store.get(ACME_TASKS.key(name)) is None
        return msgspec.json.decode(item.value, type=AcmeResult)

    async def order(self) -> PendingOrder | None:
        return await self.work().load_order()


@pytest.fixture(autouse=True)
def _bypass_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "*")


@pytest.fixture
def ca() -> Iterator[StandInCa]:
    with running_ca() as server:
        yield server


@pytest.fixture
async def job(ca: StandInCa, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[AcmeJobHarness]:
    settings = AcmeSettings(serial=7, account_key=ACCOUNT_KEY, cas=(ca.settings,), has_precheck=False)
    async with memory_discovery(tmp_path_factory.mktemp("acme")) as discovery, Store(discovery.address) as store:
        await store.put(ACME_JOB.key(), b"job-1")
        yield AcmeJobHarness(store, AcmeJobRequest(job_id="job-1", settings=settings))


@pytest.fixture
def knot(tmp_path: Path) -> Iterator[KnotServer]:
    with running_knot(tmp_path / "knot", "127.0.0.2", free_port()) as server:
        yield server
