"""`flynn cp`: copy files to and from a running job, as a tar stream through `exec`, or from an ended one.

Both directions unpack into a temporary directory first, so that an interrupted transfer replaces no file.
"""

from __future__ import annotations

import os
import posixpath
import re
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

import click
import msgspec

from controller.cli import output
from controller.cli.archive import mode_from_content
from controller.cli.exec import select_job
from controller.cli.extract import extract, local_path, merge
from controller.cli.options import user_option, with_app
from controller.cli.session import Session
from controller.model.endpoints.jobs import DOWNLOAD_RETAINED_FILES, EXEC_IN_JOB, LIST_RETAINED_FILES
from controller.model.errors import AppJobNotFound
from discovery.kit.cli import CliCommand, CommandFailed
from discovery.kit.stdio import is_broken_pipe
from discovery.wire.errors import Invalid, NotFound
from hostd.errors import FilesNotFound, LaunchFailed
from hostd.types.file_names import JOURNAL_SUFFIXES
from hostd.types.jobs import ExecSpec

_REMOTE_PATTERN = re.compile(r"(?P<target>[A-Za-z0-9_-]*):(?P<path>.*)", re.DOTALL)
_ERROR_MAX_BYTES = 2000
_COMMAND_NOT_FOUND_STATUS = 127
_TOOLS_HINT = "copying needs /bin/sh and tar in the app's image"
PACK_SCRIPT = """\
[ -d "$1" ] && exec tar -cf - -C "$1" .
[ -f "$1" ] || { echo "$1 is not a readable file or directory" >&2; exit 1; }
exec tar -chf - -C "${1%/*}/" "./${1##*/}"
"""
"""Write an archive of the path `$1`, which contains a slash."""
UNPACK_SCRIPT = """\
set -e
target=$1
[ ! -d "$target" ] || target=$target/$2
[ -d "$target" ] && parent=$target || parent=$(dirname "$target")
[ -d "$parent" ] || { echo "there is no directory $parent" >&2; exit 1; }
staging=$(mktemp -d "$parent/.flynn-cp.XXXXXX")
trap 'rm -rf "$staging"' EXIT
trap 'exit 1' HUP INT TERM PIPE
tar -xof - -C "$staging"
cat >/dev/null
[ -f "$staging/complete" ] || { echo "the upload was interrupted" >&2; exit 1; }
if [ -d "$target" ]; then cp -RPf "$staging/content/." "$target"; else mv -f "$staging/content" "$target"; fi
"""
"""Unpack the archive of `pack` to the path `$1`, or to the name `$2` in it if it is a directory."""


@click.command("cp", cls=CliCommand, example="flynn cp web:/data/uploads .")
@click.argument("source", help="A local path, TYPE:PATH or JOB:PATH.")
@click.argument("destination", help="TYPE:PATH or JOB:PATH if SOURCE is local, and otherwise a local path.")
@user_option
@with_app
def copy(session: Session, source: str, destination: str, user: str) -> None:
    """Copy a file or directory to or from a running process.

    As with `cp -R`, SOURCE is copied into DESTINATION if that is a directory, and DIRECTORY/. copies only the contents.
    Files outside a volume are lost when the job ends. A download skips special files, and links that lead outside the
    copied directory. The image must contain /bin/sh and tar.

    JOB may also be an ended job that `flynn volume retained` lists. PATH must then be absolute, and a database comes
    with its journal. That needs no tools in the image.
    """
    remote_source, remote_destination = _match_remote(source), _match_remote(destination)
    remote = remote_source or remote_destination
    if remote is None or (remote_source and remote_destination) or not (source and destination):
        raise Invalid(
            "one path must be local, and the other must be TYPE:PATH or JOB:PATH",
            hint="for example: flynn cp web:/data/report.csv . (write ./ before a local name with a colon)",
        )
    if remote_destination and not (Path(source).is_file() or Path(source).is_dir()):
        raise NotFound(f"{source} is not a file or directory", hint="check the path")
    path = posixpath.join(".", remote["path"])  # No program may take it for an option.
    try:
        shell = _JobShell(session, select_job(session, remote["target"]).id, user)
    except AppJobNotFound:
        if not (remote_source and _is_retained(session, remote["target"])):
            raise
        _download_retained(session, remote["target"], remote["path"], destination)
        return
    if remote_source:
        _download(shell.job_id, partial(shell.pack, path), path, destination)
        print(f"Copied {shell.job_id}:{path} to {destination}")
    else:
        _upload(shell, source, path)
        print(f"Copied {source} to {shell.job_id}:{path}")


def _match_remote(argument: str) -> re.Match[str] | None:
    """Match TYPE:PATH or JOB:PATH. On Windows, a single letter is a drive."""
    return None if Path(argument).drive else _REMOTE_PATTERN.fullmatch(argument)


@contextmanager
def _suppress_broken_pipe() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if not is_broken_pipe(error):
            raise


@dataclass(frozen=True)
class _JobShell:
    session: Session
    job_id: str
    user: str

    def run(self, script: str, *args: str, stdin: int | None = None, stdout: BinaryIO | None = None) -> None:
        """Run a shell script in the job. Raises `CommandFailed`, with the end of its error output."""
        from discovery.kit import terminal

        errors = bytearray()

        def write_output(stream: int, data: bytes) -> None:
            if stdout is not None and stream == 1:
                stdout.write(data)
            else:
                errors[:] = (errors + data)[-_ERROR_MAX_BYTES:]

        spec = ExecSpec(args=("/bin/sh", "-c", script, "sh", *args), user=self.user, has_stdin=stdin is not None)
        try:
            with output.Spinner("the copy"):
                status = terminal.attach(
                    self.session.client.http,
                    EXEC_IN_JOB(self.session.app, self.job_id).target,
                    has_tty=False,
                    stdin=stdin,
                    first_message=msgspec.json.encode(spec).decode(),
                    write_output=write_output,
                )
        except LaunchFailed as error:
            raise CommandFailed(f"copying failed in {self.job_id}: {error.message}", _TOOLS_HINT) from error
        if status:
            reason = errors.decode(errors="replace").strip() or f"exit status {status}"
            hint = _TOOLS_HINT if status == _COMMAND_NOT_FOUND_STATUS else f"inspect it with `flynn exec {self.job_id}`"
            raise CommandFailed(f"copying failed in {self.job_id}: {reason}", hint)

    def pack(self, path: str, stream: BinaryIO) -> None:
        self.run(PACK_SCRIPT, path, stdout=stream)


def _is_retained(session: Session, job_id: str) -> bool:
    try:
        return any(record.job_id == job_id for record in session.send(LIST_RETAINED_FILES(session.app)))
    except NotFound:  # A cluster of release 1.1 retains no files.
        return False


def _download_retained(session: Session, job_id: str, source: str, destination: str) -> None:
    """Download a retained file or directory. A database may have its latest writes only in its journal."""
    from discovery.kit import terminal

    def fetch(path: str, stream: BinaryIO) -> None:
        def write_output(_: int, data: bytes) -> None:
            stream.write(data)

        call = DOWNLOAD_RETAINED_FILES(session.app, job_id, query={"path": posixpath.normpath(path)})
        with output.Spinner("the copy"):
            terminal.attach(session.client.http, call.target, has_tty=False, stdin=None, write_output=write_output)

    if not source.startswith("/"):
        raise Invalid(f"the path {source!r} in an ended job is not absolute", hint="see `flynn volume retained`")
    target = _download(job_id, partial(fetch, source), source, destination)
    print(f"Copied {job_id}:{source} to {destination}")
    for suffix in JOURNAL_SUFFIXES if target.is_file() else ():
        with suppress(FilesNotFound):
            _download(job_id, partial(fetch, source + suffix), source + suffix, f"{target}{suffix}")
            print(f"Copied {job_id}:{source}{suffix} to {target}{suffix}")


def _base_name(path: str) -> str:
    """Return the name that a path gets inside a destination directory. It is empty if only its contents are copied."""
    name = posixpath.basename(path.rstrip("/"))
    return "" if name in (".", "..") else name


def _download(job_id: str, fetch: Callable[[BinaryIO], None], source: str, destination: str) -> Path:
    """Unpack the archive of `source` that `fetch` writes, and return the local path."""
    name, target = _base_name(source), Path(destination).resolve()
    if target.is_dir():
        target = local_path(target, name)
    parent = target if target.is_dir() else target.parent
    if not parent.is_dir():
        raise NotFound(f"there is no directory {parent}", hint="create it first")
    with tempfile.TemporaryDirectory(prefix=".flynn-cp.", dir=parent) as staging, ThreadPoolExecutor(1) as pool:
        content, (reader, writer) = Path(staging, "content"), os.pipe()
        extraction = pool.submit(_extract_pipe, reader, content, name)
        try:
            with _suppress_broken_pipe(), os.fdopen(writer, "wb") as stream:
                fetch(stream)
            skipped_names = extraction.result()
        except CommandFailed:
            with suppress(tarfile.TarError):  # The job's failure explains a truncated archive, but no other error.
                extraction.result()
            raise
        except tarfile.TarError as error:
            raise CommandFailed(f"{job_id} sent an invalid archive: {error}", "nothing was copied") from error
        if content.is_file() and destination.endswith(("/", os.sep)) and not Path(destination).is_dir():
            raise NotFound(f"there is no directory {destination}", hint="create it first")
        merge(content, target)
    link = "a link" if sys.platform == "win32" else "a link that leads outside the directory"
    for skipped_name in skipped_names:
        output.print_notice(f"Skipped {skipped_name!r}: a special file, or {link}")
    return target


def _extract_pipe(descriptor: int, root: Path, name: str) -> list[str]:
    with os.fdopen(descriptor, "rb") as stream:
        skipped_names = extract(stream, root, name)
        if stream.read(2 * tarfile.RECORDSIZE).strip(b"\0") or not root.exists():
            raise tarfile.ReadError("it is empty, or has data after its end")
        return skipped_names


def _upload(shell: _JobShell, source: str, destination: str) -> None:
    reader, writer = os.pipe()
    with ThreadPoolExecutor(1) as pool:
        packing = pool.submit(pack, Path(source), os.fdopen(writer, "wb"))
        try:
            shell.run(UNPACK_SCRIPT, destination, _base_name(source.replace(os.sep, "/")), stdin=reader)
        finally:
            os.close(reader)
            with _suppress_broken_pipe():  # Any other error explains why the job received too little.
                packing.result()


def pack(source: Path, stream: BinaryIO) -> None:
    """Write the archive that `UNPACK_SCRIPT` expects, and close the stream."""

    def from_windows(member: tarfile.TarInfo) -> tarfile.TarInfo:
        path = source / Path(member.name).relative_to("content")
        member.mode = mode_from_content(path) if member.isreg() or member.islnk() else 0o755
        member.linkname = member.linkname.replace(os.sep, "/")
        return member

    with stream, tarfile.open(fileobj=stream, mode="w|", format=tarfile.GNU_FORMAT) as archive:
        archive.add(source.resolve(), "content", filter=from_windows if sys.platform == "win32" else None)
        archive.addfile(tarfile.TarInfo("complete"))  # tar accepts an archive that is cut off between two entries.
