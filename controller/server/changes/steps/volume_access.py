"""The step that checks whether the user of a new release can write to the app's volumes.

A volume gets its owner when it is created. A later `USER` in the image, or a change from a buildpack to a Dockerfile,
leaves that owner as it is. The app would then pass its health check, and fail at its first write.

The check runs as the new user inside a job of the current release, so the kernel decides and nothing is changed.
"""

from __future__ import annotations

import asyncio
import enum
import shlex
from contextlib import suppress
from dataclasses import dataclass

from controller.model.apps import is_system
from controller.model.errors import VolumeNotWritable
from controller.model.releases import Release
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep
from controller.server.changes.steps.plan import AppDeploy
from controller.state.fleet import translate
from discovery.wire.attach import frames
from discovery.wire.errors import Remedy, ServiceError
from discovery.wire.http.server import iter_frames
from hostd.types.jobs import ExecSpec, Job

_TIMEOUT_S = 10.0
"""The time for all checks of one app. The app controls the programs that they run."""
_ROOT_USERS = ("0", "root")
_SCRIPT = """
[ -w "$1" ] || exit 10
find "$1" -name lost+found -prune -o ! -type l -perm -200 -print | head -n 1000 | while read -r path; do
    [ -w "$path" ] || [ ! -e "$path" ] || exit 11
done
"""
"""Examines the volume and its first files. The exit status is a `VolumeAccess`.

`-perm -200` skips the files that even their owner may not write, such as git's objects. No change of owner helps there.
"""


class VolumeAccess(enum.Enum):
    """What a user may write in a volume."""

    ALL = 0
    NOT_THE_DIRECTORY = 10
    NOT_ALL_FILES = 11
    UNKNOWN = None


@dataclass(frozen=True, kw_only=True)
class VolumeWriter:
    """A process type that mounts a volume for writing. `user` is `USER[:GROUP]`."""

    volume: str
    path: str
    process_type: str
    user: str

    @property
    def is_root(self) -> bool:
        return self.user.partition(":")[0] in _ROOT_USERS


@dataclass(frozen=True)
class CheckVolumeAccess(DeployStep):
    """Refuse a release whose new user cannot write to a volume. Only warn if that could hold up a repair."""

    app: AppDeploy

    def describe(self) -> str:
        return ""

    async def run(self, run: ChangeRun) -> None:
        app = self.app
        assert app.base is not None
        if is_system(app.app) or app.is_rehearsal:
            return
        if run.has_passed_checks:
            return
        old_writers = await _writers(run, app.base)
        new_writers = await _writers(run, app.release)
        # A user who has this volume in the current release too is no worse off, and needs no check.
        checked = {(writer.volume, writer.user) for writer in old_writers}
        deadline_s = asyncio.get_running_loop().time() + _TIMEOUT_S
        for writer in new_writers:
            if writer.is_root or (writer.volume, writer.user) in checked:
                continue
            checked.add((writer.volume, writer.user))
            record = (await run.api.store.volumes(app.app.id)).get(writer.volume)
            if record is None or not record.has_data:  # A new volume gets the right owner.
                continue
            access = VolumeAccess.UNKNOWN
            mounted = writer  # Without a running job, the advice has to use the path of the new release.
            if found := _find_job(run, app.base, [old for old in old_writers if old.volume == writer.volume]):
                job, mounted = found
                access = await _access(run, job, mounted.path, writer.user, deadline_s)
            users = {other.user for other in new_writers if other.volume == writer.volume and not other.is_root}
            self._report(run, writer, mounted, access, is_shared=len(users) > 1)

    def _report(
        self, run: ChangeRun, writer: VolumeWriter, mounted: VolumeWriter, access: VolumeAccess, *, is_shared: bool
    ) -> None:
        """Print a warning, or raise `VolumeNotWritable`. `mounted` says where the current release has the volume."""
        if access is VolumeAccess.ALL:
            return
        app = self.app
        subject = f"the new user of {writer.process_type}, {writer.user},"
        # With several users, this one may only need to read, and a new owner would lock the others out.
        may_refuse = not (is_shared or app.is_rollback or app.progress.was_failing)
        if access is VolumeAccess.NOT_THE_DIRECTORY and may_refuse:
            remedy = Remedy(purpose="fix it", command=_chown_command(app.app.name, mounted, writer.user))
            lines = ["the current release keeps running", remedy.sentence()]
            if not mounted.is_root:
                lines.insert(1, "After this command, it may be unable to write there until the deploy has finished.")
            message = f"{subject} cannot write to the volume at {writer.path}"
            raise VolumeNotWritable(message, hint="\n".join(lines), remedies=[remedy])
        # Single files refuse nothing, because the current release can create more of them after each chown.
        problem = {
            VolumeAccess.NOT_THE_DIRECTORY: "cannot write to",
            VolumeAccess.NOT_ALL_FILES: "cannot write to some files in",
            VolumeAccess.UNKNOWN: "may be unable to write to",
        }[access]
        command = _chown_command(app.app.name, writer, writer.user)
        run.print(f" !     Warning: {subject} {problem} the volume at {writer.path}.", is_notice=True)
        run.print(f" !     To make it the owner after this deploy, run: {command}", is_notice=True)


async def _writers(run: ChangeRun, release: Release) -> list[VolumeWriter]:
    writers = []
    for type, process in release.processes.items():
        mounts = [mount for mount in process.volumes if not mount.is_read_only]
        if not mounts:
            continue
        image = translate.config_of(await run.api.store.artifacts(release.artifact_ids_of(type)))
        user = translate.process_user(process, image).partition(",")[0]  # chown and exec take only one group.
        writers += [VolumeWriter(volume=mount.name, path=mount.path, process_type=type, user=user) for mount in mounts]
    return writers


def _find_job(run: ChangeRun, release: Release, writers: list[VolumeWriter]) -> tuple[Job, VolumeWriter] | None:
    """Return a running job of one of these writers."""
    for job in run.api.forks.hosts.jobs_of(release.app_id):
        labels = job.spec.labels
        for writer in writers:
            is_writer = labels.get("release") == release.id and labels.get("type") == writer.process_type
            if is_writer and job.status == "running":
                return job, writer
    return None


async def _access(run: ChangeRun, job: Job, path: str, user: str, deadline_s: float) -> VolumeAccess:
    """Run the check in a job. The result is unknown if the job is too slow, or lacks a shell or the user's name."""
    spec = ExecSpec(args=("/bin/sh", "-c", f"exec 2>/dev/null; {_SCRIPT}", "check", path), user=user, working_dir="/")
    with suppress(ServiceError, OSError, ValueError):
        client = run.api.forks.hosts.host_of(job.spec.id).client
        async with asyncio.timeout_at(deadline_s), client.exec(job.spec.id, spec) as socket:
            async for frame in iter_frames(socket):
                if isinstance(frame, frames.ExitFrame):
                    return VolumeAccess(frame.status)
                # An empty frame ends a stream. The script prints nothing, so a job cannot keep us busy with output.
                if not isinstance(frame, frames.DataFrame) or frame.payload:
                    break
    return VolumeAccess.UNKNOWN


def _chown_command(app_name: str, mounted: VolumeWriter, user: str) -> str:
    """Unlike `flynn run`, `flynn exec` bypasses the image's ENTRYPOINT."""
    chown = ["chown", "-R", user, mounted.path]
    return shlex.join(["flynn", "-a", app_name, "exec", mounted.process_type, "--user", "0", "--", *chown])
