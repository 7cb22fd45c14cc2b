"""Deploy a new app for the dashboard, with the CLI's own logic: `python3 -m controller.cli.unattended`.

The standard input is the JSON array of a `ControllerAccess` and a `CreationOrder`. Progress goes to the standard error,
and one `CreationResult` to the standard output, where a build cannot forge it. The working directory must be empty.
"""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from controller.cli.app import current_release
from controller.cli.compose.deployer import ProjectDeployer, project_apps
from controller.cli.config import ClusterProfile
from controller.cli.deploy import deploy_build
from controller.cli.deployment import create_release, next_release
from controller.cli.session import ClusterClient, Session
from controller.model.apps import App, NewApp
from controller.model.builds import NewBuild
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.cluster import GET_CLUSTER
from controller.model.endpoints.routes import LIST_URLS
from controller.model.envfile import parse_env_file
from controller.model.releases import STAGED_ON_META_KEY
from controller.server.changes.appconfig.creation import ControllerAccess, CreationOrder, CreationResult
from controller.server.changes.compose.report import format_plan, format_remarks
from controller.server.changes.compose.types import Remarks
from controller.server.changes.compose.untrusted import read_untrusted_project
from discovery.kit.cli import CommandFailed
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.tls.services import TlsFiles, server_name

DATA_MAX_BYTES = 256 * 1024**2
"""Limits this process and Compose, because variables and port ranges can expand a small file enormously."""


class _DelegatedClient(ClusterClient):
    """Connects directly to one controller, with the headers of the dashboard's user."""

    def __init__(self, cluster: ClusterProfile, access: ControllerAccess) -> None:
        super().__init__(cluster)
        self.http.extra_headers |= access.headers
        self.http.tls = TlsFiles(Path(access.ca_file)).client_context()


class _DelegatedSession(Session):
    """A session without a configuration file, which creates apps in one team."""

    def __init__(self, access: ControllerAccess, team: str) -> None:
        super().__init__()
        parts = urlsplit(access.url)
        url = f"{parts.scheme}://{server_name('controller')}:{parts.port}"
        cluster = ClusterProfile(name="dashboard", url=url, address=parts.hostname or "")
        self._team = team
        self.client = _DelegatedClient(cluster, access)
        self.cluster = replace(cluster, git_address=self.send(GET_CLUSTER()).git_address)

    def create_app(self, new: NewApp) -> App:
        return super().create_app(replace(new, team=self._team))


def _url(session: Session) -> str:
    return next((item.url for item in session.send(LIST_URLS(session.app))), "")


def _deploy_app(session: Session, build: NewBuild, variables: dict[str, str]) -> CreationResult:
    if variables:  # They take effect only with the code, so a failed attempt leaves none behind.
        current = current_release(session)
        env, meta = (current.env if current else {}) | variables, {STAGED_ON_META_KEY: current.id if current else ""}
        staged = create_release(session, replace(next_release(current, env=env, meta=meta), artifact_ids=()))
        build = replace(build, staged_release_id=staged.id)
    deploy_build(session, build)
    return CreationResult(urls={session.send(GET_APP(session.app)).name: _url(session)})


def _lines(remarks: Mapping[str, set[str]]) -> tuple[str, ...]:
    return tuple(format_remarks({text: subjects}).strip() for text, subjects in remarks.items())


def _deploy_project(session: Session, order: CreationOrder, variables: dict[str, str]) -> CreationResult:
    omissions = Remarks()
    project = read_untrusted_project(order.compose_file, order.name, variables, omissions)
    deployer = ProjectDeployer(session, project, (), pulls=False)
    remarks = deployer.translation.remarks
    remarks.refusals |= omissions.refusals
    if project_apps(session, project.name):
        omissions.note(project.name, "this project exists, and the plan changes its apps")
    notes = (*project.warnings, *_lines(omissions.notes | remarks.notes | remarks.leftovers))
    try:
        plans = deployer.plan()
    except Invalid as error:
        hint = "change the file below; a project that mounts its own files needs `flynn compose up`"
        return CreationResult(error=error.message, hint=hint, refusals=_lines(remarks.refusals), notes=notes)
    if plan := "\n".join(format_plan(deployer.translation, plans, deployer.pending_tasks())):
        if plan != order.confirmed_plan:
            return CreationResult(plan=plan, notes=notes)
        deployer.apply(plans)
    deployer.verify()
    return CreationResult(
        urls={app.name: _url(session.for_app(app.name)) for app in deployer.translation.apps.values()}
    )


def _carry_out(access: ControllerAccess, order: CreationOrder) -> CreationResult:
    try:
        variables = parse_env_file(order.variables.encode(), "the variables")
        session = _DelegatedSession(access, order.team)
        if order.build:
            return _deploy_app(session.for_app(order.app_id), order.build, variables)
        return _deploy_project(session, order, variables)
    except (ServiceError, CommandFailed) as error:
        return CreationResult(error=error.message, hint=error.hint)


def main() -> None:
    """Carry out the order on the standard input."""
    resource.setrlimit(resource.RLIMIT_DATA, (DATA_MAX_BYTES, DATA_MAX_BYTES))
    Path("/proc/self/oom_score_adj").write_text("1000")  # The kernel must kill this process rather than the dashboard.
    os.environ.pop("PYTHONPATH", None)
    os.environ.update(HOME=str(Path.cwd()), GOMAXPROCS="1")  # The stack of each thread counts towards the limit.
    access, order = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[ControllerAccess, CreationOrder])
    with os.fdopen(os.dup(sys.stdout.fileno()), "wb") as results:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        results.write(msgspec.json.encode(_carry_out(access, order)))


if __name__ == "__main__":
    main()
