"""An app's process types and jobs."""

from __future__ import annotations

import asyncio
from collections import Counter

from starlette.responses import Response

from controller.model.deployments import NewRestart
from controller.model.endpoints.alerts import LIST_APP_PROBLEMS
from controller.model.endpoints.autoscaling import LIST_AUTOSCALE_RULES
from controller.model.endpoints.deployments import RESTART_JOBS
from controller.model.endpoints.formations import GET_WAITING_REASONS, LIST_FORMATIONS, SCALE_APP
from controller.model.endpoints.jobs import LIST_JOBS, STOP_JOB
from controller.model.endpoints.maintenance import GET_MAINTENANCE
from controller.model.endpoints.routes import LIST_URLS
from controller.model.endpoints.sleep import GET_SLEEP
from controller.model.formations import DEFAULT_SLEEP_AFTER_S, PROCESS_COUNT_MAX, Scale
from controller.model.jobs import FAILURE_CAUSES, command_text
from controller.model.limits import format_size
from controller.model.names import is_web
from controller.model.permissions import Permission
from controller.model.releases import RELEASE_PROCESS
from controller.web.history import AppHistory, is_building, migrating_release_id
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.views.app.process_settings import check_path, health_checks
from controller.web.views.overview import if_available

FAILURES_SHOWN_MAX = 5
_ACTIVE_STATES = ("pending", "starting", "up", "stopping", "lost")

pages = PageGroup()


@pages.add("GET", "/apps/{app}/processes", Permission.JOB_LIST)
async def show_processes(request: PageRequest) -> Response:
    api, app = request.api, request.app
    async with asyncio.TaskGroup() as group:
        problems = group.create_task(if_available(api.send(LIST_APP_PROBLEMS(app.id))))
        urls = group.create_task(if_available(api.send(LIST_URLS(app.id))))
        sleep = group.create_task(api.send(GET_SLEEP(app.id)))
        maintenance = group.create_task(api.send(GET_MAINTENANCE(app.id)))
        waiting = group.create_task(api.send(GET_WAITING_REASONS(app.id)))
        formations = group.create_task(api.send(LIST_FORMATIONS(app.id)))
        jobs = await api.send(LIST_JOBS(app.id, query={"all": "1"}))
        history = await AppHistory.load(request)
    counts = next((item.processes for item in formations.result() if item.release_id == app.release_id), {})
    if history.rollout and not history.rollout.restart:
        counts = history.rollout.processes  # The formations are in transition.
    processes = history.current.processes if history.current and history.current.artifact_ids else {}
    failures = [job for job in jobs if job.state in ("crashed", "failed")]
    return request.render(
        "app/processes.html",
        history=history,
        problems=problems.result(),
        address=next((url.url for url in urls.result() or () if not url.is_wildcard), ""),
        is_in_maintenance=maintenance.result().is_enabled,
        is_building=is_building(jobs),
        migrating_id=migrating_release_id(jobs),
        sleeping_types=[type for type in processes if sleep.result().is_asleep and is_web(type)],
        waiting=waiting.result(),
        processes={type: process for type, process in processes.items() if type != RELEASE_PROCESS or counts.get(type)},
        checks=await health_checks(request, history.current) if history.current and processes else {},
        check_path=check_path,
        command_text=command_text,
        format_size=format_size,
        out_of_memory=FAILURE_CAUSES["oom"],
        sleep=sleep.result(),
        can_sleep=any(map(is_web, processes)),
        default_sleep_after_s=DEFAULT_SLEEP_AFTER_S,
        counts=counts,
        count_max=PROCESS_COUNT_MAX,
        up_counts=Counter(job.type for job in jobs if job.state == "up"),
        jobs=sorted((job for job in jobs if job.state in _ACTIVE_STATES), key=lambda job: job.type),
        failures=sorted(failures, key=lambda job: -job.ended_at)[:FAILURES_SHOWN_MAX],
    )


@pages.add("GET", "/apps/{app}/autoscaling", Permission.FORMATION_READ)
async def show_autoscaling(request: PageRequest) -> Response:
    """Render a fragment that loads after the page, because the controller measures the load for a second."""
    statuses = await request.api.send(LIST_AUTOSCALE_RULES(request.app.id))
    return request.render("app/autoscaling.html", rules=[status.rule for status in statuses])


@pages.add("POST", "/apps/{app}/scale", Permission.FORMATION_SCALE)
async def scale(request: PageRequest) -> Response:
    type, count = request.text("type"), request.integer("count", 0, PROCESS_COUNT_MAX)
    await request.api.send(SCALE_APP(request.app.id, body=Scale(processes={type: count})))
    return request.redirect(fill_path("/apps/{}/processes", request.app.name), f"Scaling {type} to {count}.")


@pages.add("POST", "/apps/{app}/restart", Permission.JOB_RESTART)
async def restart(request: PageRequest) -> Response:
    target = request.text("target")
    await request.api.send(RESTART_JOBS(request.app.id, body=NewRestart(target=target)))
    return request.redirect(
        fill_path("/apps/{}/processes", request.app.name), f"Restarting {target or request.app.name}."
    )


@pages.add("POST", "/apps/{app}/jobs/{job}/stop", Permission.JOB_STOP)
async def stop_job(request: PageRequest) -> Response:
    await request.api.send(STOP_JOB(request.app.id, request.http.path["job"]))
    next_url = request.text("next") or fill_path("/apps/{}/processes", request.app.name)
    return request.redirect(next_url, "Stopping the job.")
