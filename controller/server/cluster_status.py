"""Describe the cluster's nodes and problems from the leader's reports, and drain nodes."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.alerts import NodeJob, NodeList, Problem
from controller.model.apps import App
from controller.state.alerts import problems
from controller.state.alerts.silences import silenced_until
from controller.state.fleet.hosts import HostTracker, TrackedHost
from controller.state.fleet.translate import app_job_of
from controller.state.store import ControllerStore, event_put
from discovery import clock
from hostd import diagnosis
from hostd.client import NodeRecords
from hostd.silences import silence_drain
from hostd.tables import CONTROLLER_LEADER, SILENCES
from hostd.types.conditions import Condition, server_cause
from hostd.types.jobs import TERMINAL_JOB_STATUSES

_SHARED_SERVER_STATES = {
    "backup-failed": "is not being backed up",
    "backup-unverified": "failed its test restore",
    "database-degraded": "is degraded",
    "database-down": "accepts no writes",
    "database-lost": "has no data",
    "database-volume": "is running out of space",
}
_NO_LEADER = Condition(
    "leader",
    "No controller is the leader, so no jobs are scheduled and this list is not updated.",
    "An election takes up to 15 s. If this persists, run `hostd doctor` on a node.",
)


async def describe_nodes(store: ControllerStore, hosts: HostTracker) -> NodeList:
    """Return the leader's last check with the current jobs and drain flags. No node is contacted."""
    listing = await tables.NODE_LIST.get(store.raw) or NodeList()
    draining_ids = {node.id for node in await NodeRecords(store.raw).list() if node.is_draining}
    nodes = []
    for node in listing.nodes:
        is_draining = node.id in draining_ids
        state = ("draining" if is_draining else "up") if node.state in ("up", "draining") else node.state
        jobs = _active_jobs(hosts.by_id[node.id]) if node.id in hosts.by_id else ()
        nodes.append(replace(node, is_draining=is_draining, state=state, jobs=jobs))
    return replace(listing, nodes=tuple(nodes))


def _active_jobs(host: TrackedHost) -> tuple[NodeJob, ...]:
    return tuple(
        NodeJob(
            id=id,
            app=job.spec.labels.get("app_name", ""),
            type=job.spec.labels.get("type", ""),
            state=app_job_of(job).shown_state,
            started_at=job.started_at,
            pin_reason=diagnosis.pin_reason(job.spec),
        )
        for id, job in sorted(host.jobs.items())
        if job.status not in TERMINAL_JOB_STATUSES
    )


async def set_draining(store: ControllerStore, node_id: str, is_draining: bool) -> None:
    """Start or stop draining a node, without waiting for its jobs to move. Raises `NotFound`."""
    await NodeRecords(store.raw).set_draining(node_id, is_draining)
    await silence_drain(store.raw, node_id, is_draining=is_draining)
    await store.add_events([event_put("node", "", node_id, {"is_draining": is_draining})])


async def current_problems(store: ControllerStore, own_conditions: Iterable[Condition] = ()) -> list[Problem]:
    """Return all problems: the critical ones first, and then the newest. Raises `Unavailable` without a quorum.

    `own_conditions` are those of this controller. The stored list lacks them if the monitor is what fails.
    """
    found = (await tables.CURRENT_PROBLEMS.list(store.raw)).readable
    if await store.raw.get(CONTROLLER_LEADER.key()) is None:
        own_conditions = [_NO_LEADER, *own_conditions]
    for problem in map(problems.from_condition, own_conditions):
        found.setdefault(problem.id, replace(problem, started_at=clock.now_s()))
    silences = (await SILENCES.list(store.raw)).readable if found else {}
    for id, problem in found.items():
        if until_at := silenced_until(silences.values(), problem, clock.now_s()):
            found[id] = replace(problem, silenced_until_at=until_at)
    return sorted(found.values(), key=_urgency)


async def problems_of_apps(store: ControllerStore, found: list[Problem], apps: Iterable[App]) -> list[Problem]:
    """Select the problems of some apps, including those of the database servers that they share with others.

    The text and the remedies of a shared server's problem name other apps, so none of them is passed on.
    """
    names = {app.id: app.name for app in apps}
    selected = [problem for problem in found if problem.app_id in names]
    if shared := [problem for problem in found if not problem.app and problem.kind in _SHARED_SERVER_STATES]:
        appliances = (await tables.APPLIANCES.list(store.raw)).readable
        causes = {name: server_cause(appliance.id) for name, appliance in appliances.items()}
        for resource in (await tables.RESOURCES.list(store.raw)).readable.values():
            selected += [
                _for_tenant(problem, resource.name, app_id, names[app_id])
                for problem in shared
                if causes.get(resource.appliance) in (problem.causes or ())
                for app_id in sorted(names.keys() & resource.attachments)
            ]
    return sorted(selected, key=_urgency)


def _for_tenant(problem: Problem, resource: str, app_id: str, app: str) -> Problem:
    return replace(
        problem,
        id=problems.from_condition(Condition(problem.kind, "", subject=f"{problem.id}/{resource}"), app_id).id,
        message=f"Database {resource} of app {app} {_SHARED_SERVER_STATES[problem.kind]}.",
        hint="It is on a shared server. `flynn problems` shows a cluster admin the reason and the next step.",
        app=app,
        app_id=app_id,
        remedies=UNSET,
    )


def _urgency(problem: Problem) -> tuple[bool, float]:
    return problem.severity != "critical", -problem.started_at
