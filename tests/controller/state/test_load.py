"""Following the routers' load reports."""

from __future__ import annotations

import msgspec

from controller.state.load import LoadTracker
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from router.tables import LOAD_REPORTS
from router.types import LoadReport, ServiceLoad
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until


def encode_report(host_ip: str, concurrent_requests: int) -> bytes:
    load = ServiceLoad(app_id="id", concurrent_requests=concurrent_requests)
    return msgspec.json.encode(LoadReport(host_ip=host_ip, services={"shop-web": load}))


async def test_malformed_and_expired_reports_are_dropped(discovery: MemoryDiscovery) -> None:
    async with Store(discovery.address) as store, supervise() as supervisor:
        lease = await store.lease_grant(600)
        await store.put(LOAD_REPORTS.prefix + "a", encode_report("10.0.0.1", 2))
        await store.put(LOAD_REPORTS.prefix + "b", encode_report("10.0.0.2", 3), lease=lease)
        await store.put(LOAD_REPORTS.prefix + "c", b"not json")
        tracker = LoadTracker(Informers(store, supervisor))
        await async_wait_until("the reports are loaded", lambda: tracker.reports)
        assert [report.services["shop-web"].concurrent_requests for report in tracker.reports.values()] == [2, 3]
        await store.lease_revoke(lease)
        await async_wait_until("the expired report is dropped", lambda: tracker.reports.keys() == {"a"})
        assert (list(tracker.of_app("id")), tracker.is_complete) == ([("a", "10.0.0.1", "shop-web")], False)
