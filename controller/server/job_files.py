"""Ask the nodes which files an app's jobs have written outside their volumes, and copy such files to a volume.

hostd reads the files and returns a summary of a fixed size, so the controller does no work for each file. The paths in
a summary are untrusted, because the app chose them.
"""

from __future__ import annotations

import asyncio
import posixpath
import re
import shlex
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from controller.model.apps import App
from controller.model.errors import ChangeFailed
from controller.model.releases import Release
from controller.state.fleet.hosts import HostTracker, TrackedHost
from discovery.wire.attach import frames
from discovery.wire.errors import Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.server import MessageSocket, iter_frames
from discovery.wire.limits import NAME_CHARS_MAX
from hostd.types.file_names import is_code_path
from hostd.types.files import FILE_PATH_CHARS_MAX, FILE_PATHS_MAX, FileScan, FileSummary, RetainedFiles
from hostd.types.jobs import Job

if TYPE_CHECKING:
    from discovery.wire.attach.websocket import ClientWebSocket

DISPOSABLE_VARIABLE = "DISPOSABLE_PATHS"
"""An app variable: the paths whose data may be lost with a job, as the words of a shell command."""
_PAYLOAD_MAX_BYTES = frames.FRAME_MAX_BYTES - 2
_PLAIN_PATH = re.compile(r"/[\w .@+/-]*")
_RECEIVE_SCRIPT = """
set -e
cd "$1" && shift
rm -rf .incoming && mkdir .incoming
for path; do
    [ ! -d "$path" ] || [ -L "$path" ] || { mkdir -p ".incoming${path%/*}" && cp -a "$path" ".incoming$path"; }
done
tar -xf - -C .incoming
replaced=.replaced-$(date +%s)
for path; do
    for name in "$path" "$path-wal" "$path-journal" "$path.wal" "$path-shm"; do
        [ ! -e ".$name" ] || { mkdir -p "$replaced${name%/*}" && mv ".$name" "$replaced$name"; }
        [ ! -e ".incoming$name" ] || { mkdir -p ".${name%/*}" && mv ".incoming$name" ".$name"; }
    done
done
rm -rf .incoming
sync -f . 2>/dev/null || sync
"""
"""This runs in a new job with the app's own rights, so nothing with more rights writes to a path that the app controls.

The archive has only what the old job has written. A directory therefore starts with its content in the image.
"""


def receive_args(volume_path: str, paths: Sequence[str]) -> tuple[str, ...]:
    """Return the command of a job that stores what `send` sends. It sets aside what the volume has at those paths."""
    return ("/bin/sh", "-c", _RECEIVE_SCRIPT, "receive", volume_path, *(path.removesuffix("/") for path in paths))


def is_below(path: str, parents: Iterable[str]) -> bool:
    """Return whether a path is one of `parents` or inside one."""
    return any(PurePosixPath(path).is_relative_to(parent) for parent in parents)


def is_plain(path: str) -> bool:
    """Return whether a path can be printed as it is, and can be offered as a part of a command."""
    return len(path) <= NAME_CHARS_MAX and _PLAIN_PATH.fullmatch(path) is not None


def check_keepable(path: str) -> None:
    """Raise `Invalid` if a path is code. A deploy must always be able to replace that."""
    if is_code_path(path):
        raise Invalid(
            f"cannot keep {path!r}, because it is code, and a deploy must be able to replace all code",
            hint="add it to the app's repository. If you did not expect this file, it may be a sign of a break-in",
        )


def keepable_paths(summary: FileSummary) -> list[str]:
    """Return those paths of a summary's data that may be offered to `flynn volume keep`.

    An intruder can give a script the header of a database, so the name of each file is checked too.
    """
    paths = {path for path in summary.data.paths if is_plain(path) and not is_code_path(path)}
    paths -= set(summary.code_directories)
    directories = [path for path in paths if path.endswith("/")]
    return sorted(path for path in paths if not any(path.startswith(other) for other in directories if other != path))


async def scan(hosts: HostTracker, job: Job, request: FileScan) -> FileSummary:
    """Ask a job's node for a summary of its files. Raises `ServiceError`."""
    try:
        return await hosts.host_of(job.spec.id).client.scan_files(job.spec.id, request)
    except NotFound as error:
        if error.code != NotFound.code:  # The job is gone, and not the endpoint.
            raise
        raise ChangeFailed(
            f"node {job.host_id} cannot list files until it is updated", hint="run `hostd update`"
        ) from error


async def summarize(
    hosts: HostTracker, job: Job, release: Release, *, linked_paths: Sequence[str] = (), is_advice: bool = False
) -> FileSummary:
    """Summarize the files of a job that `release` neither keeps nor declares disposable.

    `linked_paths` are examined although they are kept, because the job may have replaced their links with files.
    If the node cannot answer, the summary has a `gap` instead of an error.
    """
    process = release.processes.get(job.spec.labels.get("type", ""))
    ignored = [path for mount in (process.volumes if process else ()) for path in mount.kept_paths or ()]
    ignored = [path for path in ignored if path not in linked_paths]
    with suppress(ValueError):  # With an open quote, nothing is disposable.
        ignored += shlex.split(release.env.get(DISPOSABLE_VARIABLE, ""))
    ignored = [
        posixpath.normpath(path) for path in ignored if path.startswith("/") and len(path) <= FILE_PATH_CHARS_MAX
    ]
    try:
        return await scan(hosts, job, FileScan(ignored_paths=tuple(ignored[:FILE_PATHS_MAX]), is_advice=is_advice))
    except ServiceError as error:
        return FileSummary(gap=error.reason)


async def retained_files(hosts: HostTracker, app: App) -> list[RetainedFiles]:
    """Return what the reachable nodes have retained of an app's ended jobs, newest first. Raises `Unavailable`.

    What the app wrote while it belonged to another team is left out, because that team has not given it away.
    """

    async def ask(host: TrackedHost) -> list[RetainedFiles]:
        try:
            return await host.client.retained_files(app.id)
        except NotFound:  # A node of release 1.1 retains nothing.
            return []

    answers = await asyncio.gather(*(ask(host) for host in hosts.by_id.values() if host.is_current))
    records = [record for answer in answers for record in answer if record.team_id in ("", app.team_id)]
    return sorted(records, key=lambda record: -record.ended_at)


def host_by_id(hosts: HostTracker, host_id: str) -> TrackedHost:
    """Return a node. Raises `Unavailable` if it is down."""
    if host_id not in hosts.by_id:
        raise Unavailable(f"node {host_id} is down", hint="try again when `hostd nodes` shows that it is up")
    return hosts.by_id[host_id]


async def forward(chunks: AsyncIterator[bytes], socket: MessageSocket, stream: int) -> None:
    """Send an archive as one stream of an attach connection, whose messages have a maximum size."""
    async for chunk in chunks:
        for start in range(0, len(chunk), _PAYLOAD_MAX_BYTES):
            await socket.send_bytes(frames.encode(frames.DataFrame(stream, chunk[start : start + _PAYLOAD_MAX_BYTES])))


async def send(hosts: HostTracker, source: AbstractAsyncContextManager[AsyncIterator[bytes]], receiver: Job) -> None:
    """Copy an archive from a node to a waiting job with `receive_args`. Raises `ServiceError`."""
    client = host_by_id(hosts, receiver.host_id).client
    try:
        async with source as chunks, client.attach(receiver.spec.id) as target:

            async def copy() -> None:
                await forward(chunks, target, frames.STDIN)
                # Only a complete archive gets this end of input, so a part of one replaces nothing.
                await target.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"")))

            try:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(_wait_for_success(target))
                    tasks.create_task(copy())
            except ExceptionGroup as group:
                raise group.exceptions[0] from None
    except OSError as error:
        raise Unavailable(f"the connection to a job was lost during the copy: {error}") from error


async def _wait_for_success(socket: ClientWebSocket) -> None:
    """Wait for a job to exit. Raises `ChangeFailed` with the end of its error output if it fails."""
    errors = b""
    async for frame in iter_frames(socket):
        match frame:
            case frames.DataFrame(frames.STDERR, payload):
                errors = (errors + payload)[-300:]
            case frames.ExitFrame(0):
                return
            case frames.ExitFrame(status):
                raise ChangeFailed(
                    f"a command exited with status {status}: {errors.decode(errors='replace').strip()!r}"
                )
            case frames.ErrorFrame(body):
                raise ServiceError.from_body(body)
    raise ConnectionError("the node closed the connection")
