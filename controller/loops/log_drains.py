"""Report failing log drains as problems."""

from __future__ import annotations

from controller import tables
from controller.model.logs import LogDrainInfo
from controller.state.fleet.hosts import HostTracker
from controller.state.log_drains import with_progress
from controller.state.store import ControllerStore
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from hostd.problems import publish_problems
from hostd.tables import APP_LOG_DRAINS, CLUSTER_LOG_DRAINS, PROBLEMS
from hostd.types.conditions import Condition

_REPORT_INTERVAL_S = 30.0
_SOURCE = "log_drains"
"""The source of the problems of cluster-wide drains. That of an app's drains is `log_drains/APP_ID`."""


def report_failures(supervisor: Supervisor, informers: Informers, store: ControllerStore, hosts: HostTracker) -> None:
    """Start publishing the failing drains as problems. The nodes are asked only while there are drains."""
    own, shared = informers.of(APP_LOG_DRAINS), informers.of(CLUSTER_LOG_DRAINS)
    apps, published = informers.of(tables.APPS), informers.of(PROBLEMS)

    async def report() -> float | None:
        await informers.wait_synced(APP_LOG_DRAINS, CLUSTER_LOG_DRAINS, tables.APPS, PROBLEMS)
        await hosts.wait_reported()
        drains_by_app = own.readable | shared.readable
        drains = [drain for items in drains_by_app.values() for drain in items]
        infos = {info.id: info for info in await with_progress(hosts, drains)} if drains else {}
        reported_ids = {name.partition("/")[2] for name in published.revisions if name.partition("/")[0] == _SOURCE}
        unknown_ids = {*own.unreadable, *shared.unreadable, *apps.unreadable}
        for app_id in sorted((drains_by_app.keys() | reported_ids) - unknown_ids):
            source, app = f"{_SOURCE}/{app_id}".removesuffix("/"), apps.readable.get(app_id)
            before, problems = published.readable.get(source, []), []
            for drain in drains_by_app.get(app_id, []) if app or not app_id else []:
                if infos[drain.id].errors:
                    problems.append(_problem(infos[drain.id], app.name if app else ""))
                elif hosts.by_id.keys() & infos[drain.id].missing_nodes:  # The silent node may be the failing one.
                    problems += [problem for problem in before if problem.subject == drain.id]
            if problems != before or source in published.unreadable:
                await publish_problems(store.raw, source, problems)
        return _REPORT_INTERVAL_S if drains else None

    loop = supervisor.loop("log drains", report)
    for informer in (own, shared):
        informer.subscribe(lambda _: loop.add_after("", _REPORT_INTERVAL_S))


def _problem(info: LogDrainInfo, app_name: str) -> Condition:
    node, error = min(info.errors.items())
    command = f"flynn -a {app_name} drain" if app_name else "flynn drain list --all-apps"
    message = f"node {node} cannot send the logs of {app_name or 'all apps'} to {info.url}: {error}"
    hint = f"check the receiver; `{command}` shows how much is pending and dropped"
    removal = f"{command} remove" if app_name else "flynn drain remove --all-apps"
    hint += f". If it is gone, run `{removal} {info.id}`"
    return Condition("log_drain", message, hint, app=app_name, subject=info.id)
