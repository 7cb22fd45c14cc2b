"""Format a project's plan for the terminal, without the values of variables, files or commands."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

from controller.compose.isolation import describe_networks
from controller.compose.types import ProjectTranslation, ServiceStep
from controller.model.app_config import AppConfig, ConfigChange
from controller.model.routes import NewRoute
from controller.server.changes.kinds.appconfig.planning import GRANTS_SECTION, ConfigPlan
from controller.server.changes.kinds.compose.images import pending_images


def format_plan(
    translation: ProjectTranslation, plans: Mapping[str, ConfigPlan], tasks: Collection[ServiceStep]
) -> Iterator[str]:
    """Yield a summary of each new app, and the differences of each existing one, with its pending `tasks`."""
    for main, plan in plans.items():
        steps = [step for step in translation.steps if step.main_service == main]
        if not plan.snapshot.configured_types:  # An earlier run may have only fetched its code.
            yield from format_new_app(translation.apps[main], steps)
            yield from (f"    {type} is {describe_networks(item)}" for type, item in translation.networks[main].items())
            yield from (f"    {item}" for item in plan.changes if item.path.startswith(GRANTS_SECTION))
            continue
        lines = [
            _describe_change(item)
            for item in plan.changes
            if not item.path.endswith((".image.artifact_id", ".image.digest"))
        ]
        lines += [f"fetch {image.source} for {type}" for type, image in pending_images(plan.target).items()]
        for index, step in enumerate(steps):
            if step.runs_once and replaces_jobs(plan):
                later = ", ".join(other.service for other in steps[index + 1 :])
                lines.append(f"run {step.service} once" + (f", with {later} stopped" if later else ""))
            elif step in tasks:
                lines.append(f"run {step.service} once")
        if lines:
            yield f"~ {plan.target.name}"
            yield from (f"    {line}" for line in (*lines, *plan.notes))


def _describe_change(change: ConfigChange) -> str:
    if change.key == "+ source.directory":  # A release does not record its directory, so changed files look like this.
        return f"build {change.detail}"
    return change.key if change.path.endswith(("command", "entrypoint")) else str(change)


def replaces_jobs(plan: ConfigPlan) -> bool:
    """Return whether a plan needs a new release."""
    return any(
        not re.fullmatch(r"processes\.[^.]+\.count|(routes|networks|grants).*|deploy_timeout_s", item.path)
        for item in plan.changes
    )


def format_new_app(config: AppConfig, steps: Sequence[ServiceStep]) -> Iterator[str]:
    """Yield the summary of an app that runs the services of `steps`."""
    yield f"+ {config.name}" + (f" from {config.source.image or config.source.directory}" if config.source else "")
    for step in steps:
        process = config.processes[step.process_type]
        parts = ["runs once" if step.runs_once else f"{step.process_type}={process.count}"]
        parts += [f"from {process.image.source}"] if process.image else []
        for port in (port for port in process.ports if port.target):
            routes = [route for route in config.routes if (route.service or f"{config.name}-web") == port.service]
            public = " and ".join(map(_describe_route, routes))
            parts.append(f"port {port.target} ({f'public {public}' if public else 'private'})")
        yield f"    service {step.service}: {', '.join(parts)}"
    volumes = (volume for process in config.processes.values() for volume in process.volumes)
    yield from dict.fromkeys(f"    volume {volume.name} at {volume.path}" for volume in volumes)
    yield from (f"    resource {item.name} ({item.provider})" for item in config.resources.values())


def _describe_route(route: NewRoute) -> str:
    if route.kind != "http":
        return f"on {route.kind.upper()} port {route.port}" if route.port else f"on a free {route.kind.upper()} port"
    address = route.domain + route.path.rstrip("/")
    return f"as HTTP at {address}" if address else "as HTTP"
