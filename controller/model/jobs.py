"""The jobs of an app."""

from __future__ import annotations

import shlex
from typing import Annotated, Literal

import msgspec

from controller.model.releases import ARTIFACTS_MAX, RELEASE_COMMAND, RELEASE_PROCESS, SHELL_COMMAND, Release
from discovery.wire.limits import LineStr, Metadata, NameStr, max_items
from hostd.types.images import ImageMounts
from hostd.types.limits import ArgumentList, Resources, Variables
from hostd.types.volumes import VolumeMount

DEFAULT_SHELL = ("/bin/sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")
DATABASE_OPERATION_LABEL = "database_operation"
"""The label of a console, dump or copy. Such a job has none of its app's settings."""
REQUEST_ID_LABEL = "request_id"
"""The label that holds `NewJob.request_id`."""
ROOT_TRANSFER_PURPOSE = "root-transfer"
"""The `purpose` label of a database dump or load that root has started. No quota or suspension applies to it."""
POSTDEPLOY_PURPOSE = "postdeploy"
"""The label `purpose` of the job that runs the `postdeploy` script of app.json."""
DEPLOY_PURPOSES = ("build", RELEASE_PROCESS, POSTDEPLOY_PURPOSE)
"""The `purpose` labels of the one-off jobs that a deploy runs."""
FAILURE_CAUSES = {
    "oom": "ran out of memory",
    "disk-full": "ran out of disk space",
    "start-timeout": "failed its health check",
    "down-timeout": "failed its health check",
}
"""What a job did, for each `hostd.types.jobs.Job.end_reason` that its exit status and its error do not explain."""

JobState = Literal["pending", "starting", "up", "stopping", "down", "crashed", "failed", "lost"]


class AppJob(msgspec.Struct, frozen=True, kw_only=True):
    """The last observed state of a job of an app. `type` is empty for a one-off job.

    `up` means that the job is running and passes its health check, if it has one. `down` means that it was stopped on
    request or exited with status 0. `lost` means that it was running when its node went down.
    """

    id: str
    app_id: str
    release_id: str
    type: str
    host_id: str
    state: JobState
    args: tuple[str, ...] = ()
    host_ip: str = ""
    ports: tuple[int, ...] = ()
    created_at: float = 0
    started_at: float = 0
    ended_at: float = 0
    exit_status: int | None = None
    error: str = ""
    error_code: str | msgspec.UnsetType = msgspec.UNSET
    """The code of `error`, from `hostd.errors`."""
    detected_port: int | msgspec.UnsetType = msgspec.UNSET
    """See `hostd.types.jobs.Job`."""
    health_problem: str | msgspec.UnsetType = msgspec.UNSET
    """Why a job that was up is `starting` again, or why a job that is `up` fails its visitors."""
    failure_cause: str | msgspec.UnsetType = msgspec.UNSET
    """One of `FAILURE_CAUSES`."""
    deploy_purpose: str | msgspec.UnsetType = msgspec.UNSET
    """One of `DEPLOY_PURPOSES`."""
    request_id: str | msgspec.UnsetType = msgspec.UNSET
    """That of its `NewJob`."""
    notices: tuple[str, ...] = ()
    """Empty since release 1.2. It stays for the clients of 1.x."""

    @property
    def has_ended(self) -> bool:
        return self.state in ("down", "crashed", "failed")

    @property
    def shown_state(self) -> str:
        """The state for people. `state` cannot be `unhealthy`, because clients of 1.0.0 refuse an unknown value."""
        return "unhealthy" if self.state == "starting" and self.health_problem else self.state


class NewJob(msgspec.Struct, frozen=True, kw_only=True):
    """A request to run a one-off job.

    An empty `release_id` means the current release. `artifact_ids`, if set, replace the release's artifacts, and
    `inherits_env=False` omits the release's environment. Unless `is_detached` is set, the job waits for a client to
    attach. `volumes`, `resources`, `image_mounts`, `inherits_proxy` and `can_bind_mount` mirror
    `hostd.types.jobs.JobSpec`.
    """

    args: ArgumentList
    process_type: NameStr | msgspec.UnsetType = msgspec.UNSET
    """Run this process type once instead of `args`, with all its settings except its ports."""
    release_id: NameStr = ""
    artifact_ids: Annotated[tuple[NameStr, ...], max_items(ARTIFACTS_MAX)] = ()
    env: Variables = {}
    inherits_env: bool = True
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    is_detached: bool = False
    has_log: bool = True
    volumes: Annotated[tuple[VolumeMount, ...], max_items(64)] = ()
    image_mounts: ImageMounts | msgspec.UnsetType = msgspec.UNSET
    resources: Resources = Resources()
    can_bind_mount: bool = False
    inherits_proxy: bool = False
    working_dir: LineStr = ""
    user: LineStr | msgspec.UnsetType = msgspec.UNSET
    """`USER[:GROUP]`, as names or IDs. The default is the image's user."""
    labels: Metadata = {}
    request_id: NameStr | msgspec.UnsetType = msgspec.UNSET
    """A later request with the same value returns the job of the first one, unless that failed to start."""


def job_args(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return a job's argument vector. A single argument that contains a space is run by the shell."""
    return (*SHELL_COMMAND, *command) if len(command) == 1 and " " in command[0] else command


def command_text(args: tuple[str, ...]) -> str:
    """Return a job's arguments as a user would type them. This reverses `job_args`."""
    return args[-1] if args[:-1] == SHELL_COMMAND else shlex.join(args)


def release_command_job(release: Release) -> NewJob:
    """Return the job that runs the `release` process of a release that has one."""
    process = release.processes[RELEASE_PROCESS]
    # In an image, the process is ENTRYPOINT + `/bin/sh -c COMMAND`, and a one-off job gets the entrypoint prepended.
    return NewJob(
        args=process.args[-3:] if process.args[-3:-1] == SHELL_COMMAND else RELEASE_COMMAND,
        release_id=release.id,
        is_detached=True,
        env=process.env,
        resources=process.job_resources,
        labels={"purpose": RELEASE_PROCESS},
    )
