"""Find the data that a job has written outside its volumes, and copy it to a volume.

The commands run inside the app's own jobs, so nothing with more rights reads or writes paths that the app controls.
They need a POSIX shell with `find`, `head`, `stat` and `tar`. Their output is untrusted.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from controller.model.errors import ChangeFailed
from controller.model.releases import Release
from controller.state.fleet.hosts import HostTracker
from discovery.wire.attach import frames
from discovery.wire.errors import ServiceError, Unavailable
from discovery.wire.http.server import iter_frames
from hostd.types.jobs import ExecSpec, Job

if TYPE_CHECKING:
    from discovery.wire.attach.websocket import ClientWebSocket

DISPOSABLE_VARIABLE = "DISPOSABLE_PATHS"
"""An app variable: the paths whose data may be lost with a job, as the words of a shell command."""
COMMAND_TIMEOUT_S = 10.0
PATHS_MAX = 8
_WIDENED_FILES_MAX = 50
_OUTPUT_MAX_BYTES = 256 * 1024
_PLAIN_PATH = re.compile(r"(?:/(?!\.\.?(?:/|$))[\w .@+-]{1,100}){1,12}")
_UPLOAD_DIR = re.compile(r"/(?:uploads?|media|attachments?|avatars?|user_?files|storage/app)/")
_DATA_DIR = re.compile(r"/(?:[\w.]*[._-])?(?:data|dbs?|content)/")
_GENERATED_DIR = re.compile(r"/(?:static_?(?:files|root)|collected_?static|dist|build)/|/static/(?!uploads?/)")
_BYPRODUCT = re.compile(
    r"/(?:\.(?:config|npm|pm2|streamlit|local/state)|_?logs?|(?:\w+_)?sessions?|storage/framework|var/spool)/"
    r"|[._]log(?:\.[\w.-]+)?$|\.(?:pid|lock|pyc)$|-(?:shm|journal)$|/\.\w+_history$|/celerybeat-schedule"
)
STARTUP_S = 120
"""What a job writes in this time, its successor probably writes too. Later files come from the app's use."""
# hostd writes /etc/hostname just before the job starts. Each line has a kind, the seconds since then, and a path.
_FIND_SCRIPT = r"""
started=$(stat -c %Y /etc/hostname)
{ find /tmp -maxdepth 1 -type f \( -name '*.db' -o -name '*.sqlite*' \) -exec stat -c '%Y %n' {} +
find / -xdev \( -name node_modules -o -name site-packages -o -name vendor -o -name __pycache__ -o -name '*cache' \
    -o -name .hostd -o -name .next -o -name tmp -o -path /etc -o -path /run -o -path '/usr/lib*' -o -path /usr/include \
    -o -path /usr/share -o -path /usr/local/lib -o -path /usr/local/include -o -path /var/lib/dpkg -o -path /var/log \
    \) -prune -o -type f -newer /etc/hostname -exec stat -c '%Y %n' {} +; } 2>/dev/null | head -n 1000 |
while read -r modified file; do
    case $modified in *[!0-9]*) continue ;; esac
    file=${file%-wal} kind=file
    case ${file##*/} in
    *.sqlite | *.sqlite3 | *.db | *.duckdb | db.json) kind=database ;;
    *.*) ;;
    *) [ "$(head -c 15 "$file" | tr -d '\0')" != "SQLite format 3" ] || kind=database ;;
    esac
    echo "$kind $((modified - started)) $file"
done
"""
_WIDEN_SCRIPT = """
for path; do
    while parent=${path%/*} && [ -n "$parent" ] &&
        [ -z "$(find "$parent" -xdev -type f ! -newer /etc/hostname ! -name '.*' 2>/dev/null | head -n 1)" ]; do
        path=$parent
    done
    [ -d "$path" ] && echo "$path/" || echo "$path"
done
"""
"""Replace each file by the largest directory around it that has no file of the release."""
_CHANGED_SCRIPT = """
for path; do
    file=$(find "$path" "$path-wal" -xdev -type f -size +0 -newer /etc/hostname 2>/dev/null | head -n 1)
    [ -z "$file" ] || echo "$path"
done
"""
_SEND_SCRIPT = """
kill -STOP -1
cd / || exit
for path; do
    shift
    for name in "$path" "$path-wal" "$path-journal"; do [ ! -e "$name" ] || set -- "$@" ".$name"; done
done
exec tar -cf - "$@"
"""
"""Stopped processes leave files as a crash would, which a database survives. Signal -1 spares init and this shell."""
_RECEIVE_SCRIPT = """
set -e
cd "$1" && shift
rm -rf .incoming && mkdir .incoming && tar -xf - -C .incoming
replaced=.replaced-$(date +%s)
for path; do
    for name in "$path" "$path-wal" "$path-journal" "$path-shm"; do
        [ ! -e ".$name" ] || { mkdir -p "$replaced${name%/*}" && mv ".$name" "$replaced$name"; }
        [ ! -e ".incoming$name" ] || { mkdir -p ".${name%/*}" && mv ".incoming$name" ".$name"; }
    done
done
rm -rf .incoming
sync -f . 2>/dev/null || sync
"""


def receive_args(volume_path: str, paths: Sequence[str]) -> tuple[str, ...]:
    """Return the command of a job that stores what `send` sends. It sets aside what the volume has at those paths."""
    return ("/bin/sh", "-c", _RECEIVE_SCRIPT, "receive", volume_path, *(path.removesuffix("/") for path in paths))


def is_below(path: str, parents: Iterable[str]) -> bool:
    """Return whether a path is one of `parents` or inside one."""
    return any(PurePosixPath(path).is_relative_to(parent) for parent in parents)


def classify_files(lines: Iterable[str]) -> tuple[set[str], set[str]]:
    """Return the paths whose names show that they hold data, and the other files that the app wrote after its start."""
    named_paths, late_files = set[str](), set[str]()
    for line in lines:
        if not (match := re.fullmatch(r"(\w+) (\d{1,12}) (/.*)", line)) or _BYPRODUCT.search(file := match[3]):
            continue
        directory = _DATA_DIR.search(file) or _UPLOAD_DIR.search(file)
        if directory and not _GENERATED_DIR.search(file[: directory.end()]):
            named_paths.add(file[: directory.end()])
        elif match[1] == "database":
            named_paths.add(file)
        elif int(match[2]) > STARTUP_S and not _GENERATED_DIR.search(file):
            late_files.add(file)
    return named_paths, late_files


async def find_data(hosts: HostTracker, job: Job, release: Release, linked_paths: Sequence[str] = ()) -> list[str]:
    """Return the files and directories with data that a job has written, and that `release` would not keep.

    That includes those of the job's `linked_paths` whose link it has replaced with a file. A directory ends with a
    slash. The result is empty for an image without a shell. Raises `Unavailable`.
    """
    process = release.processes.get(job.spec.labels.get("type", ""))
    settled = [path for mount in (process.volumes if process else ()) for path in mount.kept_paths or ()]
    settled = [path for path in settled if path not in linked_paths]
    with suppress(ValueError):  # With an open quote, nothing is disposable.
        settled += shlex.split(release.env.get(DISPOSABLE_VARIABLE, ""))
    try:
        paths, late_files = classify_files(await _output_of(hosts, job, _FIND_SCRIPT))
        if files := sorted(file for file in late_files if not is_below(file, settled))[:_WIDENED_FILES_MAX]:
            paths.update(await _output_of(hosts, job, _WIDEN_SCRIPT, *files))
    except Unavailable:
        raise
    except ServiceError:
        return []
    paths = {path for path in paths if _PLAIN_PATH.fullmatch(path.removesuffix("/"))}  # They appear in commands.
    return sorted(path for path in paths if not is_below(path, [*settled, *paths - {path}]))[:PATHS_MAX]


async def changed_paths(hosts: HostTracker, job: Job, paths: Sequence[str]) -> list[str]:
    """Return those of the paths that the job has written to. Raises `ServiceError`."""
    lines = await _output_of(hosts, job, _CHANGED_SCRIPT, *(path.removesuffix("/") for path in paths))
    return [path for path in paths if path.removesuffix("/") in lines]


async def send(hosts: HostTracker, job: Job, paths: Sequence[str], receiver: Job) -> None:
    """Pause a job's processes, and copy paths to a waiting job with `receive_args`. They stay paused until `resume`.

    Raises `ChangeFailed` or `Unavailable`.
    """
    spec = _exec_spec(_SEND_SCRIPT, *(path.removesuffix("/") for path in paths))
    try:
        async with (
            hosts.by_id[receiver.host_id].client.attach(receiver.spec.id) as target,
            hosts.host_of(job.spec.id).client.exec(job.spec.id, spec) as source,
        ):

            async def forward(payload: bytes) -> None:
                await target.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, payload)))

            async def copy() -> None:
                await _read_to_end(source, forward)
                await forward(b"")  # Only a complete archive ends, so a part of one replaces nothing.

            try:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(_read_to_end(target, _ignore))
                    tasks.create_task(copy())
            except ExceptionGroup as group:
                raise group.exceptions[0] from None
    except OSError as error:
        raise Unavailable(f"the connection to a job was lost during the copy: {error}") from error


async def resume(hosts: HostTracker, job_id: str) -> None:
    """Continue the processes that `send` has paused, if the job still runs."""
    with suppress(ServiceError):
        if job := hosts.job(job_id):
            await _output_of(hosts, job, "kill -CONT -1")


def _exec_spec(script: str, *arguments: str) -> ExecSpec:
    return ExecSpec(args=("/bin/sh", "-c", script, "sh", *arguments), working_dir="/")


async def _output_of(hosts: HostTracker, job: Job, script: str, *arguments: str) -> list[str]:
    output = bytearray()

    async def collect(payload: bytes) -> None:
        output.extend(payload)
        if len(output) > _OUTPUT_MAX_BYTES:
            raise ChangeFailed(f"a command in job {job.spec.id} printed too much")

    try:
        client = hosts.host_of(job.spec.id).client
        async with (
            asyncio.timeout(COMMAND_TIMEOUT_S),
            client.exec(job.spec.id, _exec_spec(script, *arguments)) as socket,
        ):
            await _read_to_end(socket, collect)
    except OSError as error:  # This includes the timeout.
        raise Unavailable(f"job {job.spec.id} did not answer within {COMMAND_TIMEOUT_S:g} s") from error
    return output.decode(errors="replace").splitlines()


async def _ignore(_: bytes) -> None:
    pass


async def _read_to_end(socket: ClientWebSocket, on_output: Callable[[bytes], Awaitable[None]]) -> None:
    """Pass on a command's standard output. Raises `ChangeFailed` with the end of its error output if it fails."""
    errors = b""
    async for frame in iter_frames(socket):
        match frame:
            case frames.DataFrame(frames.STDOUT, payload) if payload:
                await on_output(payload)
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
