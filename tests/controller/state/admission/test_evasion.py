"""Many apps, slow jobs and review apps give a tenant no way around its limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from controller import tables
from controller.daemon import ControllerDaemon
from controller.loops import cron
from controller.loops.rollouts import rollout
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App
from controller.model.auth import RoleGrant
from controller.model.builds import BUILD_COMMAND, PULL_COMMAND
from controller.model.cron import Schedule
from controller.model.deployments import NewDeployment
from controller.model.errors import AppSuspended, BudgetExceeded, LimitExceeded
from controller.model.formations import Scale
from controller.model.releases import NewArtifact, NewRelease, ProcessType
from controller.state.admission import usage
from controller.state.record_check import RecordCheck
from discovery import clock
from discovery.wire.errors import Conflict, Invalid
from discovery.wire.http.client import HttpClient, exchange_observer
from hostd.tables import SUSPENSIONS
from hostd.types.images import LayerRef
from hostd.types.jobs import Suspension
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect
from tests.support.users import sign_in

LARGE_META = dict.fromkeys("abcde", "a" * 4000)
REVIEWS_ENABLED = {"meta": {REVIEW_TEMPLATE_META_KEY: ""}}
SCHEDULE = {"name": "a", "cron_expression": "* * * * *", "args": ["a"]}


@pytest.fixture
async def http(controller: ControllerDaemon, client: FullControllerClient, host: FakeHost) -> AsyncIterator[HttpClient]:
    """A cluster admin. Team red has a quota of two jobs, and the app `evil` with one."""
    await running_app(client, host, 1, "evil")
    async with connect(controller, KEY) as http:
        for team in ("red", "blue"):
            await http.request("POST", "/teams", body={"name": team})
        await http.request("PUT", "/apps/evil/team", body={"team": "red"})
        await http.request("PUT", "/quotas/red", body={"job_count": 2})
        yield http


async def test_quota_check_reads_no_app_of_another_team(http: HttpClient, controller: ControllerDaemon) -> None:
    await http.request("POST", "/apps", body={"team": "blue", "meta": LARGE_META})
    app, sizes_bytes = await controller.store.app("evil"), list[int]()
    exchange_observer.set(sizes_bytes.append)
    async with controller.backend.admission.changing(app, lambda old: old.scaled(app.release_id, {"web": 2})):
        assert max(sizes_bytes) < 20_000


async def test_quota_does_not_depend_on_a_current_index(http: HttpClient, controller: ControllerDaemon) -> None:
    await http.request("POST", "/apps/evil/resources", body={"provider": "redis", "name": "red-cache"})
    app = await controller.store.app("evil")
    for records in (controller.backend.records, RecordCheck(controller.store.raw)):
        assert await records.team_contents(app.team_id or "") == ([app.id], ["red-cache"])


@pytest.mark.parametrize("budget", ["TEAM_STORE_MAX_BYTES", "TEAM_LISTED_MAX_BYTES"])
async def test_further_apps_give_a_team_no_further_space(
    http: HttpClient, client: FullControllerClient, monkeypatch: pytest.MonkeyPatch, budget: str
) -> None:
    monkeypatch.setattr(usage, budget, 40_000)
    for name in "ab":
        await http.request("POST", "/apps", body={"name": name, "team": "red", "meta": LARGE_META})
    await client.delete_app("a")
    await asyncio.sleep(1)
    for path, body in (
        ("/apps", {"team": "red"}),
        ("/apps/evil", {"meta": LARGE_META}),
        ("/apps/evil/routes", {"domain": "evil.example"}),
        ("/apps/evil/schedules", SCHEDULE),
    ):
        with pytest.raises(BudgetExceeded, match="the team's"):
            await http.request("POST", path, body=body)
    if budget == "TEAM_STORE_MAX_BYTES":
        with pytest.raises(BudgetExceeded, match="the team's"):
            await new_release(client, await client.app("evil"))
    await http.request("POST", "/apps", body={"team": "blue"})
    await http.request("POST", "/apps/b", body={"meta": {}})
    await asyncio.sleep(1)
    await http.request("POST", "/apps", body={"team": "red"})


async def test_jobs_that_ignore_their_stop_signal_count_and_cannot_pile_up(
    http: HttpClient, client: FullControllerClient, host: FakeHost
) -> None:
    processes = {"web": ProcessType(args=("serve",), stop_grace_s=86400)}
    release = await new_release(client, await client.app("evil"), processes=processes)
    await client.create_deployment("evil", NewDeployment(release_id=release.id))
    await asyncio.sleep(30)
    host.stop_delay_s = 200
    for _ in range(12):
        for job in host.up_jobs():
            await http.request("DELETE", f"/apps/evil/jobs/{job.spec.id}")
        await asyncio.sleep(5)
    assert sum(job.status == "stopping" for job in host.jobs.values()) == 7
    reasons = await http.request("GET", "/apps/evil/waiting-reasons", into=dict[str, str])
    assert "still stopping" in reasons["web"]
    with pytest.raises(LimitExceeded, match="jobs=9"):
        await client.scale("evil", Scale(processes={"web": 2}))
    await asyncio.sleep(200)
    assert len(host.up_jobs()) == 1


@pytest.fixture
def few_cron_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cron, "SCHEDULES_MAX", 1)


@pytest.mark.usefixtures("few_cron_workers")
async def test_schedules_that_wait_for_their_teams_lock_delay_no_other_team(
    http: HttpClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    shop, evil, store = await running_app(client, host, 1, "shop"), await client.app("evil"), controller.store.raw
    await store.put(tables.QUOTA_LOCKS.key(evil.team_id or ""), b"")
    for name, app in zip("abcdef", [evil] * 5 + [shop], strict=True):
        schedule = Schedule(name=name, cron_expression="@yearly", args=("a",), app_id=app.id, due_at=clock.now_s())
        await tables.SCHEDULES.put(store, f"{app.id}/{name}", schedule)
    await asyncio.sleep(3)
    assert [spec.labels["app"] for spec in host.starts if "schedule" in spec.labels] == [shop.id]


@pytest.mark.parametrize("command", [BUILD_COMMAND, PULL_COMMAND])
async def test_schedule_cannot_run_as_a_build(http: HttpClient, command: tuple[str, ...]) -> None:
    with pytest.raises(Invalid, match="reserved for builds"):
        await http.request("POST", "/apps/evil/schedules", body=SCHEDULE | {"args": command})


async def review_app_of(http: HttpClient, parent: str) -> App:
    await http.request("POST", f"/apps/{parent}", body=REVIEWS_ENABLED)
    return await http.request("PUT", f"/apps/{parent}/review-apps", body={"branch": "a"}, into=App)


async def test_review_app_has_no_review_apps(http: HttpClient) -> None:
    review = await review_app_of(http, "evil")
    await http.request("POST", f"/apps/{review.id}", body={"meta": review.meta | REVIEWS_ENABLED["meta"]})
    with pytest.raises(Conflict, match="is a review app"):
        await http.request("PUT", f"/apps/{review.id}/review-apps", body={"branch": "a"})


async def test_concurrent_requests_stay_within_the_number_of_review_apps(http: HttpClient) -> None:
    await review_app_of(http, "evil")
    requests = [http.request("PUT", "/apps/evil/review-apps", body={"branch": f"b{n}"}) for n in range(12)]
    await asyncio.gather(*requests, return_exceptions=True)
    assert len(await http.request("GET", "/apps/evil/review-apps", into=list[App])) == 10


async def test_deployer_cannot_purge_a_suspended_review_app_with_its_parent(
    http: HttpClient, controller: ControllerDaemon
) -> None:
    review = await review_app_of(http, "evil")
    await SUSPENSIONS.put(controller.store.raw, review.id, Suspension(app_name=review.name))
    async with connect(controller, await sign_in(controller, "eve", RoleGrant(role="deployer"))) as deployer:
        with pytest.raises(AppSuspended, match=review.name):
            await deployer.request("DELETE", "/apps/evil")
    await http.request("DELETE", "/apps/evil")


@pytest.mark.parametrize("kind", ["tcp", "udp"])
async def test_team_cannot_take_the_last_route_ports(
    http: HttpClient, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(usage, "AUTOMATIC_PORTS", range(3000, 3008))
    for name, team in (("first", "red"), ("second", "red"), ("shop", "blue")):
        await http.request("POST", "/apps", body={"name": name, "team": team})
    for _ in range(7):
        await http.request("POST", "/apps/first/routes", body={"kind": kind})
    for port in (0, 3007):
        with pytest.raises(BudgetExceeded, match="last eighth"):
            await http.request("POST", "/apps/second/routes", body={"kind": kind, "port": port})
    await http.request("POST", "/apps/second/routes", body={"kind": kind, "port": 5000})
    await http.request("POST", "/apps/shop/routes", body={"kind": kind})


async def test_team_cannot_take_the_last_database_ports(http: HttpClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "INTERNAL_ROUTER_PORTS", range(8))
    for name in "abcdefgh":
        await http.request("POST", "/apps", body={"name": name, "team": "blue"})
    requests = [http.request("POST", f"/apps/{name}/resources", body={"provider": "redis"}) for name in "abcdefgh"]
    errors = [item for item in await asyncio.gather(*requests, return_exceptions=True) if isinstance(item, Exception)]
    assert len(errors) in (1, 2)  # The backup store may already have taken a port.
    assert all("database ports" in str(error) for error in errors)
    await http.request("POST", "/apps/a/resources", body={"provider": "postgres"})  # The shared server has no team.
    await http.request("POST", "/apps/evil/resources", body={"provider": "redis"})


async def test_slug_counts_once_while_a_release_keeps_it(
    http: HttpClient, client: FullControllerClient, controller: ControllerDaemon
) -> None:
    app, layers = await client.app("evil"), (LayerRef(digest="sha256:" + "a" * 64, size_bytes=1),)
    slug = await client.create_artifact(NewArtifact(kind="slug", layers=layers, meta=LARGE_META))
    releases = [await client.create_release(app.id, NewRelease(artifact_ids=(slug.id,))) for _ in range(2)]
    await asyncio.sleep(1)
    for release in releases:
        assert 20_000 < controller.backend.records.stored_bytes(app.id) < 40_000
        await tables.RELEASES.delete(controller.store.raw, f"{app.id}/{release.id}")
        await asyncio.sleep(1)
    assert controller.backend.records.stored_bytes(app.id) < 20_000


async def test_rollout_beyond_its_number_of_events_still_records_its_result(
    http: HttpClient, client: FullControllerClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollout, "PROGRESS_EVENTS_MAX", 1)
    release = await new_release(client, await client.app("evil"))
    deployment = await client.create_deployment("evil", NewDeployment(release_id=release.id))
    await asyncio.sleep(30)
    events = (await tables.DEPLOYMENT_EVENTS.list(controller.store.raw, f"{deployment.id}/")).complete().values()
    assert sum(bool(event.job_id) for event in events) == 1
    assert "complete" in [event.status for event in events]
