"""The ACME job's life cycle in a real controller and store, on a fake host."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from controller import tables
from controller.loops.certificates.acme import executor
from controller.loops.certificates.acme.manager import PROBLEMS_SOURCE
from controller.model.apps import NewApp
from controller.state.jobs.service import AppJobs
from controller.state.jobs.tasks import start_task_runner
from controller.state.store import ControllerStore
from hostd.tables import PROBLEMS
from hostd.types.jobs import JobSpec
from router.routes import Routes
from router.settings import update_acme_settings
from router.tables import ACME_JOB, ACME_TASKS, ACME_WORK_PREFIX
from router.types import AcmeCa, AcmeSettings, AcmeTask
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import leader_term, report_jobs, web_job
from tests.controller.state.jobs.support import app_with_code
from tests.router.helpers import route
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

SETTINGS = AcmeSettings(account_key="hidden-key", thumbprint="t", cas=(AcmeCa(directory="https://ca.test"),))


async def test_one_job_runs_across_leaders_and_is_replaced_when_it_fails_or_is_outdated(
    discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore
) -> None:
    seen_ids: list[str] = []

    async def next_job() -> JobSpec:
        jobs = await async_wait_until(
            "a new job runs", lambda: [j for j in host.up_jobs() if j.spec.id not in seen_ids], 60
        )
        assert len(host.up_jobs()) == 1
        spec: JobSpec = jobs[0].spec
        stored_id = await store.raw.get(ACME_JOB.key())
        assert stored_id
        assert stored_id.value.decode() == spec.id
        seen_ids.append(spec.id)
        return spec

    async with (
        running_controller(discovery) as controller,
        FullControllerClient(f"http://127.0.0.1:{controller.port}", KEY) as client,
    ):
        release = await new_release(client, await client.create_app(NewApp(name="platform")))
        await store.change_app(release.app_id, lambda app: replace(app, release_id=release.id))
        await store.raw.put("/controller/app_names/controller", release.app_id.encode())
        await update_acme_settings(store.raw, lambda _: SETTINGS)
        await Routes(store.raw).add(route("web", "shop.org", owner=release.app_id))
        spec = await next_job()
    assert (spec.store_prefixes, spec.mounts, "app" in spec.labels) == ((ACME_WORK_PREFIX,), (), False)
    assert "hidden-key" not in repr(spec)

    async with running_controller(discovery, "successor"):
        await update_acme_settings(store.raw, lambda old: replace(old, serial=1))
        for _ in range(executor.REPORTED_FAILURES_MIN):
            host.end((await next_job()).id, status="crashed", exit_status=1)

        async def is_reported() -> bool:
            problems = await store.raw.get(PROBLEMS.key(PROBLEMS_SOURCE))
            return problems is not None and b"The ACME job keeps failing" in problems.value

        await async_wait_until("doctor reports the failures", is_reported, 60)


async def test_job_is_confined_backs_off_after_a_crash_and_ignores_an_app_with_its_label(
    store: ControllerStore, host: FakeHost
) -> None:
    await app_with_code(store, "controller")
    await report_jobs(host, web_job("tenant", {"acme_settings": "0"}))
    await update_acme_settings(store.raw, lambda _: SETTINGS)
    await ACME_TASKS.put(store.raw, "shop.org", AcmeTask(name="shop.org"))
    async with leader_term(store, host) as term:
        tasks = start_task_runner(term.supervisor, store.raw, term.informers, term.desired, term.hosts)
        runner = executor.AcmeJobs(store, term.hosts, AppJobs(store, term.hosts), tasks)

        async def start_count_after(delay_s: float) -> int:
            await asyncio.sleep(delay_s)
            await runner.ensure_running(SETTINGS, host.starts[-1].id if host.starts else "")
            await asyncio.sleep(0.1)
            return len(host.starts)

        assert [await start_count_after(delay_s) for delay_s in (0, 5, 1)] == [0, 1, 1]
        spec = host.starts[0]
        assert (spec.user, spec.read_only_paths, spec.is_singleton) == ("65534:65534", ("/",), True)
        host.end(spec.id, status="done", exit_status=0)
        assert await start_count_after(1) == 2
        host.end(host.starts[1].id)
        assert [await start_count_after(delay_s) for delay_s in (1, 3)] == [2, 3]
        assert "hidden-key" not in repr(await tables.TASKS.list(store.raw))
        await tables.TASKS.delete(store.raw, executor.TASK_NAME)  # Version 0.3.0 starts the job without a task.
        assert [await start_count_after(delay_s) for delay_s in (1, 30)] == [3, 3]
        assert (runner.problem, host.stops) == ("", [])
