"""Plan every template of some catalogs, count the refusals by cause, and list what a plan omits.

    python -m tests.controller.catalog_campaign coolify dokploy --output build/plans

A catalog is a name, a URL or a local path. The programs of both jobs and the planner run in this process, for an empty
cluster. No image is pulled, and roles and quotas are not checked. There is no sandbox, so use catalogs that you trust.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from controller.cli.compose.catalog import format_template_plan
from controller.compose import job
from controller.compose.catalog.fetch import fetch_blueprint, fetch_index
from controller.compose.catalog.render import render_template
from controller.compose.catalog.types import RenderOrder
from controller.compose.types import ComposeReply, ProjectTranslation, TranslateOrder
from controller.model.catalog import AppTemplate, InstalledTemplate, TemplateOptions, catalog_url, default_project_name
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.errors import AppNotFound
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.kinds.catalog.installation import build_resolution
from controller.server.changes.kinds.compose.planner import ProjectPlanner
from controller.server.changes.kinds.compose.sandbox import ComposeSandbox
from discovery.wire.errors import Invalid, ServiceError
from tests.controller.catalog_checks import omissions
from tests.support.compose import install_compose
from vagrant.lab.file_server import serve_directory

DOMAIN = "apps.example.com"


class EmptyCluster:
    """As much of `CallerApi` and `ComposeSandbox` as the planner uses."""

    async def send(self, call: JsonCall[Any]) -> object:
        if call.endpoint is GET_APP:
            raise AppNotFound("the cluster is empty")
        return SimpleNamespace(domain=DOMAIN) if call.endpoint is GET_CLUSTER else []

    async def charge(self, document: object) -> None:
        pass

    async def translate(self, caller: str, order: TranslateOrder) -> ProjectTranslation | None:
        reply = msgspec.json.decode(job.answer(msgspec.json.encode(order)), type=ComposeReply[ProjectTranslation])
        if reply.error:
            raise ServiceError.from_body(reply.error)
        return reply.result


@dataclass(frozen=True)
class TemplateOutcome:
    """The plan as `flynn` prints it with the apps' settings, and the resolved project as JSON."""

    text: str
    refusals: tuple[str, ...]
    needs_values: bool = False
    project: bytes = b"null"
    omissions: tuple[str, ...] = ()


async def plan_template(url: str, template: AppTemplate, unprivileged: tuple[str, ...] = ()) -> TemplateOutcome:
    name, cluster = default_project_name(template.name), EmptyCluster()
    try:
        rendered = render_template(RenderOrder(project=name, template=template, scheme="https", domain=DOMAIN))
        options = TemplateOptions(unprivileged_services=unprivileged)
        installed = InstalledTemplate(number=1, catalog=url, template=template, options=options)
        resolution = build_resolution(name, None, installed, rendered)
        planner = ProjectPlanner(cast(CallerApi, cluster), cast(ComposeSandbox, cluster), "", resolution.request, "")
        plan = await planner.plan()
    except Invalid as error:
        return TemplateOutcome(f"{error.message}; {error.hint}", (f"{name}: {error.message}",))
    summary = plan.summary()
    text = format_template_plan(resolution, summary)
    omitted = tuple(omissions(template, plan.translation, text))
    lines = [text, "", "=== What the jobs receive"]
    for app in plan.translation.apps.values():
        for type, process in app.processes.items():
            lines.append(f"{app.name} {type}: entrypoint={process.entrypoint} command={process.command}")
            lines += [f"    {key}={value}" for key, value in {**app.env, **process.env}.items()]
            lines += [f"    file {file.path}" for file in process.files]
    project = msgspec.json.encode(rendered.project)
    return TemplateOutcome("\n".join(lines), summary.refusals, bool(rendered.missing), project, omitted)


def cause_of(refusal: str) -> str:
    """Return a refusal without its service, paths, names and advice."""
    return re.sub(r"\S*/\S*|\"[^\"]*\"|\b[A-Z_]{4,}(, [A-Z_]+)*|\d+", "*", refusal.partition(": ")[2].split(";")[0])[
        :110
    ]


def run_catalog(url: str, pattern: str, output: Path | None) -> dict[str, tuple[str, str]]:
    """Print a catalog's counts, and return the digest and the outcome of each template."""
    index, results = fetch_index(url), {}
    causes: dict[str, set[str]] = defaultdict(set)
    counts: Counter[str] = Counter()
    for name in filter(re.compile(pattern).fullmatch, index.entries):
        template = index.templates.get(index.entries[name].digest) or fetch_blueprint(url, name)
        outcome = asyncio.run(plan_template(url, template))
        results[f"{template.format}/{name}"] = (template.digest, "refused" if outcome.refusals else "planned")
        counts.update(planned=not outcome.refusals, needs_values=outcome.needs_values and not outcome.refusals)
        if services := set(re.findall(r"--drop-privileges ([\w.-]+)", " ".join(outcome.refusals))):
            counts.update(unprivileged=not asyncio.run(plan_template(url, template, tuple(services))).refusals)
        for omission in outcome.omissions:
            print(f"{name}: neither planned nor stated: {omission}", flush=True)
        for refusal in outcome.refusals:
            causes[cause_of(refusal)].add(name)
        if output:
            output.mkdir(parents=True, exist_ok=True)
            (output / f"{template.format}-{name}.txt").write_text(f"{template.source}\n=== Plan\n{outcome.text}\n")
            (output / f"{template.format}-{name}.json").write_bytes(outcome.project)
    share = f"{counts['planned']:d} of {len(results)} ({counts['planned'] / max(len(results), 1):.1%})"
    print(f"{url}: {share} give a plan; {counts['needs_values']:d} of these need values from the user")
    print(f"{counts['unprivileged']:d} others give one with the --drop-privileges that their refusal names")
    for cause, names in sorted(causes.items(), key=lambda item: -len(item[1])):
        print(f"{len(names):5} {cause} ({', '.join(sorted(names))})", flush=True)
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("catalogs", nargs="+")
    parser.add_argument("--only", default=".*", help="a regular expression for the templates' names")
    parser.add_argument("--output", type=Path, help="a directory for each template with its plan")
    args = parser.parse_args()
    results: dict[str, tuple[str, str]] = {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        install_compose(directory, stack.enter_context(pytest.MonkeyPatch.context()))
        for catalog in args.catalogs:
            path = Path(catalog)
            url = f"{stack.enter_context(serve_directory(path.parent))}/{path.name}" if path.exists() else catalog
            results |= run_catalog(catalog_url(url), args.only, args.output)
    planned_count = sum(status == "planned" for _, status in results.values())
    print(f"In all, {planned_count} of {len(results)} give a plan. The target is 90%.")
    return int(planned_count < 0.9 * len(results))


if __name__ == "__main__":
    sys.exit(main())
