"""Check that a deployed project's jobs stay up and that each public app answers."""

from __future__ import annotations

import asyncio

from controller.compose.network import HTTP_PORT_LABEL, START_TIMEOUT_S
from controller.compose.routes import route_key
from controller.compose.types import ProjectTranslation
from controller.model.app_config import AppConfig
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.routes import LIST_ROUTES
from controller.model.jobs import AppJob
from controller.model.routes import AppProbe, NewRoute
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps.operations import not_serving, probe_app, serving_warning
from discovery import clock

STABLE_S = 2.0
_PROTOCOL_HINT = f"for another protocol, set the label {HTTP_PORT_LABEL}=none"


class ProjectCheck:
    """The verification of one project. `examine` probes the apps, and `report` then prints the result."""

    def __init__(self, run: ChangeRun, translation: ProjectTranslation) -> None:
        self._run = run
        self._translation = translation
        self._probes: dict[str, AppProbe] = {}
        self._other_urls: dict[str, list[str]] = {}

    async def examine(self) -> dict[str, AppProbe]:
        """Return a probe of each app by its ID. It has a problem if the app does not count as deployed."""
        api = self._run.api
        configs = self._translation.apps
        first_jobs = {main: await api.send(LIST_JOBS(config.name)) for main, config in configs.items()}
        await asyncio.sleep(time_until_stable_s([job for jobs in first_jobs.values() for job in jobs]))
        probes_by_id = {}
        for main, config in configs.items():
            probe = await probe_app(self._run, config.name, backend_timeout_s=START_TIMEOUT_S)
            problem = app_problem(config, probe, first_jobs[main], await api.send(LIST_JOBS(config.name)))
            if problem and problem != probe.problem:
                probe = AppProbe(error=problem)
            if not problem:
                probe = await self._request_other_routes(main, probe)
            self._probes[main] = probe
            probes_by_id[(await api.send(GET_APP(config.name))).id] = probe
        return probes_by_id

    async def _request_other_routes(self, main: str, first: AppProbe) -> AppProbe:
        """Request the further domains and paths that the file declares. Return the probe that fails, or `first`."""
        config = self._translation.apps[main]
        route_keys = self._translation.route_keys[main]
        running = {port.service for process in config.processes.values() if process.count for port in process.ports}
        urls = self._other_urls[main] = []
        for route in await self._run.api.send(LIST_ROUTES(config.name)):
            keys = (route_key(NewRoute(domain=domain, path=route.path)) for domain in (route.domain, ""))
            is_declared = route.kind == "http" and any(key in route_keys for key in keys)
            if not is_declared or route.service not in running or (first.url and first.url.route_id == route.id):
                continue
            probe = await probe_app(self._run, config.name, route.id, backend_timeout_s=START_TIMEOUT_S)
            if probe.problem:
                return probe
            urls.append(probe.url.url if probe.url else f"{route.domain}{route.path} (not verified)")
        return first

    async def report(self, name: str) -> None:
        """Print the state and the addresses of each app. Raises `ChangeFailed` if one does not count as deployed."""
        run = self._run
        translation = self._translation
        router_host = (await run.api.send(GET_CLUSTER())).git_address.rpartition(":")[0]
        warnings: list[str] = []
        rows = [("APP", "STATE", "URL")]
        for main, config in translation.apps.items():
            probe = self._probes[main]
            if probe.problem:
                raise await not_serving(run.api, config.name, probe.problem, probe.status)
            if not probe.stopped_type and (warning := await serving_warning(run.api, config.name, probe)):
                warnings += f"Warning: {config.name}: {warning}".splitlines()
            routes = await run.api.send(LIST_ROUTES(config.name))
            urls = [probe.url.url] if probe.url else []
            urls += self._other_urls[main]
            urls += [
                f"{item.kind}://{item.domain or router_host}:{item.port}" for item in routes if item.kind != "http"
            ]
            has_task = any(step.runs_once and step.main_service == main for step in translation.steps)
            state = ("completed" if has_task else "scaled to 0") if probe.stopped_type else "running"
            rows.append((config.name, probe.answer if probe.status else state, " ".join(urls)))
        run.print("")
        run.print(f"Project {name} is {'running, with warnings' if warnings else 'deployed'}")
        app_width, state_width = (max(len(row[column]) for row in rows) for column in (0, 1))
        for app, state, addresses in rows:
            run.print(f"{app:{app_width}}  {state:{state_width}}  {addresses}".rstrip())
        for line in warnings:
            run.print(line, is_notice=True)


def time_until_stable_s(jobs: list[AppJob]) -> float:
    """Return how long to wait until every job that is up has run for `STABLE_S`.

    A job without a port is up as soon as it starts, which does not show that it works. A rollout has usually watched
    its jobs for longer than this already. The wait is bounded, because the clock of a job's node may be ahead.
    """
    last_started_at = max((job.started_at for job in jobs if job.type and job.state == "up"), default=0)
    return min(STABLE_S, max(0, last_started_at + STABLE_S - clock.now_s()))


def _up_jobs(jobs: list[AppJob]) -> set[tuple[str, str]]:
    return {(job.type, job.id) for job in jobs if job.type and job.state == "up"}


def app_problem(config: AppConfig, probe: AppProbe, first_jobs: list[AppJob], later_jobs: list[AppJob]) -> str:
    """Return why an app does not count as deployed, or an empty string."""
    if probe.url and probe.error and not probe.status:
        return f"{probe.problem}; {_PROTOCOL_HINT}"
    if probe.problem or probe.is_asleep:
        return probe.problem
    scaled = {type: process for type, process in config.processes.items() if process.count}
    if unstable := scaled.keys() - {type for type, _ in _up_jobs(first_jobs) & _up_jobs(later_jobs)}:
        return f"no {min(unstable)} job stays up"
    routed = {
        route.service for route in config.routes if route.kind == "http" and not (route.domain or route.redirect_host)
    }
    if not probe.url and any(port.service in routed for process in scaled.values() for port in process.ports):
        return f"it does not answer HTTP; {_PROTOCOL_HINT}"
    return ""
