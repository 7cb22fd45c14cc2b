"""The tools. Each is a struct of its arguments, and its docstring is the description that an agent reads.

A tool prints its answer. A long answer loses its start, so the newest and most important lines come last.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, ClassVar

import msgspec
from msgspec import Meta

from controller.cli import config, output
from controller.cli.app import current_release, print_info
from controller.cli.change import patch_config
from controller.cli.deploy import deploy_directory, deploy_image
from controller.cli.edge.urls import get_urls, print_urls, urls_query
from controller.cli.env import parse_variable_name
from controller.cli.job import print_jobs, waiting_reasons
from controller.cli.log import line_prefix
from controller.cli.mcp.call import ToolCall
from controller.cli.metrics import print_metrics
from controller.cli.release import print_releases, roll_back
from controller.cli.restart import restart_jobs
from controller.cli.scale import scale_and_wait
from controller.model.apps import NewApp, is_system
from controller.model.builds import BUILD_COMMAND, PULL_COMMAND
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.apps import LIST_APP_STATUSES
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.logs import STREAM_LOG
from controller.model.endpoints.metrics import GET_APP_METRICS
from controller.model.endpoints.releases import GET_CURRENT_RELEASE, LIST_RELEASES
from controller.model.endpoints.resources import GET_RESOURCE_ENV, LIST_APP_RESOURCES
from controller.model.formations import PROCESS_COUNT_MAX
from controller.model.metrics import DEFAULT_RANGE, RANGES_S
from controller.model.releases import APP_ENV_MAX_BYTES, HIDDEN_VALUE, PROCESS_TYPES_MAX
from discovery.wire.errors import Forbidden, Invalid, NotFound

ROWS_MAX = 50
SCALE_TIMEOUT_S = 120.0
_Name = Annotated[str, Meta(max_length=256)]
_AppName = Annotated[str, Meta(min_length=1, max_length=63, description="The app's name.")]
_LineCount = Annotated[int, Meta(ge=1, le=1000, description="How many of the most recent lines to read.")]


class AgentTool(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    is_read_only: ClassVar[bool] = False

    def run(self, call: ToolCall) -> None:
        raise NotImplementedError


class ListAppsTool(AgentTool, frozen=True):
    """List the apps that the user may see, with their state and URL.

    The state is up, degraded (a job or a database fails), down, stopped (scaled to 0), asleep, maintenance, deploying,
    new (never deployed) or failed (its first deploy failed).
    """

    is_read_only = True
    name_contains: Annotated[_Name, Meta(description="List only apps with this text in their name.")] = ""

    def run(self, call: ToolCall) -> None:
        apps = call.session.send(LIST_APP_STATUSES(query=urls_query(call.session)))
        apps = [app for app in apps if self.name_contains in app.name and not is_system(app)]
        output.print_table(("NAME", "STATE", "URL"), [(app.name, app.shown_state, app.url) for app in apps])


class GetAppTool(AgentTool, frozen=True):
    """Show an app's URLs, current release, scale, process types, databases and the names of its variables."""

    is_read_only = True
    app: _AppName

    def run(self, call: ToolCall) -> None:
        session = call.session.for_app(self.app)
        print_info(session)
        names = set(session.send(GET_RESOURCE_ENV(session.app)))
        if release := current_release(session):
            print(f"Process types: {' '.join(sorted(release.processes)) or 'none'}")
            names.update(release.env, *(process.env for process in release.processes.values()))
        print(f"Variables: {' '.join(sorted(names)) or 'none'}")
        for resource in session.send(LIST_APP_RESOURCES(session.app)):
            print(f"Database: {resource.name} ({resource.provider}, {resource.state})")


class GetMetricsTool(AgentTool, frozen=True):
    """Show an app's requests, 5xx errors, latency (p50, p95, p99), CPU and memory, and its deploys in that time.

    New traffic appears after about 25 seconds. Requests that the app never answers have no latency.
    """

    is_read_only = True
    app: _AppName
    range: Annotated[_Name, Meta(description=f"How far back to look: {', '.join(RANGES_S)}.")] = DEFAULT_RANGE

    def run(self, call: ToolCall) -> None:
        session = call.session.for_app(self.app)
        print_metrics(session.send(GET_APP_METRICS(session.app, query={"range": self.range})), self.range)


class ListJobsTool(AgentTool, frozen=True):
    """List an app's 50 newest jobs (running processes), and the reason if a process type cannot start.

    A healthy job is `up`. To investigate a crash, set include_ended, and pass the job's ID to read_log.
    """

    is_read_only = True
    app: _AppName
    include_ended: Annotated[bool, Meta(description="Include finished jobs and their exit status.")] = False

    def run(self, call: ToolCall) -> None:
        session = call.session.for_app(self.app)
        jobs = session.send(LIST_JOBS(session.app, query={"all": str(self.include_ended)}))
        print_jobs(session, jobs[-ROWS_MAX:], show_exit=self.include_ended, show_command=False)
        if len(jobs) > ROWS_MAX:
            print(f"[{len(jobs) - ROWS_MAX} older jobs omitted]")
        for name, reason in waiting_reasons(session).items():
            print(f"{name} is waiting: {reason}")


class ListReleasesTool(AgentTool, frozen=True):
    """List an app's 50 newest releases, oldest first: why each was created, and whether it served or failed."""

    is_read_only = True
    app: _AppName

    def run(self, call: ToolCall) -> None:
        session = call.session.for_app(self.app)
        print_releases(session, session.send(LIST_RELEASES(session.app))[:ROWS_MAX][::-1])


class ReadLogTool(AgentTool, frozen=True):
    """Read the most recent output of an app's jobs, including jobs that have crashed. Times are in UTC."""

    is_read_only = True
    app: _AppName
    lines: _LineCount = 100
    process_type: Annotated[_Name, Meta(description="Read only this process type, such as web.")] = ""
    job: Annotated[_Name, Meta(description="Read only the job with this ID from list_jobs.")] = ""

    def run(self, call: ToolCall) -> None:
        if self.job and self.process_type:
            raise Invalid("job cannot be combined with process_type", hint="omit process_type")
        session = call.session.for_app(self.app)
        filters = {"lines": str(self.lines), "type": self.process_type, "job": self.job}
        query = {name: value for name, value in filters.items() if value}
        for line in session.client.stream(STREAM_LOG(session.app, query=query)):
            print(line_prefix(line, is_access=False), line.text)


class ReadBuildLogTool(AgentTool, frozen=True):
    """Read the output of an app's latest build or image download, including one from `git push` or CI.

    If the build succeeded but the app did not start, use read_log.
    """

    is_read_only = True
    app: _AppName
    lines: _LineCount = 200

    def run(self, call: ToolCall) -> None:
        session = call.session.for_app(self.app)
        jobs = session.send(LIST_JOBS(session.app, query={"all": "1"}))
        build = next((job for job in reversed(jobs) if job.args in (BUILD_COMMAND, PULL_COMMAND)), None)
        if build is None:
            raise NotFound(f"{self.app} has no recent build", hint="nodes keep finished jobs only for a limited time")
        for line in session.client.stream(STREAM_LOG(session.app, query={"job": build.id, "lines": str(self.lines)})):
            print(line.text)
        result = f"is {build.state}" if build.exit_status is None else f"exited with status {build.exit_status}"
        print(f"Build {build.id} started {output.format_age(build.created_at)} and {result}")


class CreateAppTool(AgentTool, frozen=True):
    """Create an empty app and return its URL. Then use deploy_directory or deploy_image."""

    app: Annotated[str, Meta(min_length=1, max_length=40, description="A name: lowercase letters, digits and dashes.")]
    team: Annotated[_Name, Meta(description="The app's team. Needed only if the user has several.")] = ""

    def run(self, call: ToolCall) -> None:
        app = call.session.create_app(NewApp(name=self.app, team=self.team))
        print(f"Created {app.name}")
        print_urls(call.session, get_urls(call.session.for_app(app.name)))


class DeployDirectoryTool(AgentTool, frozen=True):
    """Upload a local directory, build it and deploy it to an existing app. This can take minutes.

    Uncommitted changes are included, and files that git ignores are not. The build uses a Dockerfile, or detects the
    language and reads a Procfile. A web process should listen on $PORT. If the build fails or the new jobs do not
    start, the previous release keeps running. Cancelling stops the build, but not a rollout that has begun.
    """

    app: _AppName
    path: Annotated[
        str, Meta(min_length=1, max_length=4096, description="This server's working directory, or one inside it.")
    ] = "."

    def run(self, call: ToolCall) -> None:
        deploy_directory(call.session.for_app(self.app), confined_directory(call.root, self.path))


class DeployImageTool(AgentTool, frozen=True):
    """Deploy a container image from a registry to an existing app, and wait until it runs."""

    app: _AppName
    image: Annotated[str, Meta(min_length=1, max_length=4096, description="A reference, such as nginx:1.29.")]

    def run(self, call: ToolCall) -> None:
        deploy_image(call.session.for_app(self.app), self.image)


class SetVariablesTool(AgentTool, frozen=True):
    """Set or remove environment variables, and wait until the app has restarted with them.

    Other variables are kept. Values cannot be read back. For a real credential, ask the user to run `flynn env set`.
    """

    app: _AppName
    values: Annotated[
        dict[str, Annotated[str, Meta(max_length=APP_ENV_MAX_BYTES)]],
        Meta(max_length=256, description="The new values, by name."),
    ] = {}
    unset: Annotated[list[_Name], Meta(max_length=256, description="The names of the variables to remove.")] = []

    def run(self, call: ToolCall) -> None:
        if not self.values and not self.unset:
            raise Invalid("no variable is given", hint="pass values, unset or both")
        for name in (*self.values, *self.unset):
            parse_variable_name(name)
        for name, value in self.values.items():
            if HIDDEN_VALUE in value or "(hidden:" in value:
                raise Invalid(f"the value of {name} contains the placeholder of a secret", hint="pass the real value")
        edit = EnvEdit(values=self.values, unset=tuple(self.unset))
        patch_config(call.session.for_app(self.app), ConfigPatch(env=edit))


class ScaleTool(AgentTool, frozen=True):
    """Set the number of jobs of process types, and wait until they are healthy. Other types keep their number."""

    app: _AppName
    counts: Annotated[
        dict[str, Annotated[int, Meta(ge=0, le=PROCESS_COUNT_MAX)]],
        Meta(min_length=1, max_length=PROCESS_TYPES_MAX, description='By process type, such as {"web": 2}. 0 stops.'),
    ]

    def run(self, call: ToolCall) -> None:
        session = call.session.for_app(self.app)
        scale_and_wait(session, session.send(GET_CURRENT_RELEASE(session.app)), self.counts, SCALE_TIMEOUT_S)


class RestartTool(AgentTool, frozen=True):
    """Replace an app's jobs one at a time, without a new release, and wait until they are healthy."""

    app: _AppName
    target: Annotated[_Name, Meta(description="A process type or a job ID. Default: all process types.")] = ""

    def run(self, call: ToolCall) -> None:
        restart_jobs(call.session.for_app(self.app), self.target)


class RollbackTool(AgentTool, frozen=True):
    """Deploy the code and variables of an earlier release. Databases, volumes and limits stay as they are."""

    app: _AppName
    release: Annotated[
        _Name, Meta(description="A version from list_releases, such as v3. Default: the previous one that served.")
    ] = ""

    def run(self, call: ToolCall) -> None:
        roll_back(call.session.for_app(self.app), self.release, is_confirmed=True)


TOOLS: dict[str, type[AgentTool]] = {
    "list_apps": ListAppsTool,
    "get_app": GetAppTool,
    "get_metrics": GetMetricsTool,
    "list_jobs": ListJobsTool,
    "list_releases": ListReleasesTool,
    "read_log": ReadLogTool,
    "read_build_log": ReadBuildLogTool,
    "create_app": CreateAppTool,
    "deploy_directory": DeployDirectoryTool,
    "deploy_image": DeployImageTool,
    "set_variables": SetVariablesTool,
    "scale": ScaleTool,
    "restart": RestartTool,
    "rollback": RollbackTool,
}


def confined_directory(root: Path, path: str) -> Path:
    """Resolve a directory within `root`. Raises `Forbidden` or `Invalid`."""
    hint = "the user must start `flynn mcp` in the project's directory"
    # Some agents start their servers in / or in the home directory, which would expose ~/.ssh and the token.
    if any(private.resolve().is_relative_to(root) for private in (Path.home(), config.path())):
        raise Forbidden(f"cannot deploy from {root}: it contains the home directory or flynn's credentials", hint=hint)
    if "\0" in path:
        raise Invalid("the path contains a null character")
    # On Windows, merely resolving a path on another drive can connect to a network share.
    is_on_same_drive = (root / path).drive.lower() == root.drive.lower()
    directory = Path(os.path.realpath(root / path)) if is_on_same_drive else None
    if directory is None or not directory.is_relative_to(root):
        raise Forbidden(f"{path!r} is outside {root}", hint=hint)
    # After a symlink loop, `realpath` leaves the remaining links unresolved. The original path is then no directory.
    if not (root / path).is_dir() or ".git" in map(str.lower, directory.relative_to(root).parts):
        raise Invalid(f"{path!r} is not a source directory", hint=f"pass a directory in {root}")
    return directory
