"""`flynn deploy`: deploy the stored source, or a directory, a tarball or an image over HTTPS."""

from __future__ import annotations

import re
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import IO

import click
import msgspec

from controller.cli import archive, output
from controller.cli.attempts import start_attempt
from controller.cli.options import discard_option, rehearse_option, with_app
from controller.cli.session import Session
from controller.client import source_archive
from controller.model.builds import COMMIT_PATTERN, BuildEvent, NewBuild, UploadInfo
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.base import StreamCall
from controller.model.endpoints.builds import CREATE_BUILD, STORE_UPLOAD, UPLOAD_BUILD
from controller.model.endpoints.sources import GET_SOURCE
from controller.model.projects import deployed_project
from controller.model.sources import SOURCES_API_VERSION, NewAttempt
from discovery.kit.cli import CliCommand
from discovery.text import format_bytes
from discovery.wire.errors import Invalid, Unavailable

SILENCE_TIMEOUT_S = 120.0
STORE_TIMEOUT_S = 600.0
_INTERRUPTED_HINT = "the deploy is cancelled, unless its migration or rollout has started; check with `flynn change`"


@click.command("deploy", cls=CliCommand, example="flynn -a example deploy")
@click.argument("source", required=False, help="A directory, a tar archive, or - for an archive on stdin.")
@click.option("--image", metavar="REF", help="Deploy this image from a registry instead of building.")
@click.option("--commit", default="", metavar="SHA", help="Record this commit in the release and in SOURCE_VERSION.")
@rehearse_option
@discard_option
@with_app
def deploy(session: Session, *, source: str | None, image: str | None, commit: str, is_rehearsed: bool) -> None:
    """Deploy the stored source, a directory, a tarball or an image, without git push.

    Without an argument, it deploys the source that `flynn source set` has stored, or else this directory. A directory
    is sent as it is, with uncommitted changes, but without .git and the files that git ignores. The exit status is 0
    only if the app was deployed. Ctrl-C cancels the build of a single app's upload or image.

    For an app of a compose project, the whole project is deployed. The files must be those of its whole repository.

    In CI, set FLYNN_APP, FLYNN_DOMAIN, FLYNN_KEY and FLYNN_PIN instead of running `flynn cluster add`.
    """
    if "" in (source, image):  # An unset variable in a script must not deploy the working directory.
        raise Invalid("the source or image is empty", hint="pass a value, or omit it to deploy this directory")
    if not re.match(COMMIT_PATTERN, commit):
        raise Invalid(f"invalid commit {commit[:80]!r}", hint="use the output of `git rev-parse HEAD`")
    if image and (source or commit):
        raise Invalid("--image cannot be combined with a source or --commit")
    path = Path(source or ".")
    if image:
        deploy_image(session, image, is_rehearsed=is_rehearsed)
    elif source is None and not commit and _has_default_source(session):
        start_attempt(session, NewAttempt(is_rehearsed=is_rehearsed))
    elif source == "-":
        _upload(
            session, partial(_pack_stream, sys.stdin.buffer, "the standard input"), commit, is_rehearsed=is_rehearsed
        )
    elif path.is_dir():
        deploy_directory(session, path, commit, is_rehearsed=is_rehearsed)
    elif path.exists():
        with path.open("rb") as tarball:
            _upload(session, partial(_pack_stream, tarball, str(path)), commit, is_rehearsed=is_rehearsed)
    else:
        raise Invalid(f"{path}: no such file or directory", hint="for an image, use `flynn deploy --image REF`")


def _has_default_source(session: Session) -> bool:
    session.send(GET_APP(session.app))  # The response tells the version of the API.
    return session.client.server_api_version >= SOURCES_API_VERSION and session.send(GET_SOURCE(session.app)).is_default


def deploy_directory(session: Session, directory: Path, commit: str = "", *, is_rehearsed: bool = False) -> None:
    """Build and deploy a directory, printing the output. Raises `ServiceError` unless the app was deployed."""
    _upload(
        session, partial(source_archive.pack, archive.directory_files(directory)), commit, is_rehearsed=is_rehearsed
    )


def deploy_image(session: Session, reference: str, *, is_rehearsed: bool = False) -> None:
    """Deploy an image, printing the output. Raises `ServiceError` unless the app was deployed."""
    deploy_build(session, NewBuild(image_reference=reference, is_rehearsed=is_rehearsed or msgspec.UNSET))


def deploy_build(session: Session, build: NewBuild) -> None:
    """Deploy an image or a git branch, printing the output. Raises `ServiceError` unless the app was deployed."""
    if session.discards_files:
        build = msgspec.structs.replace(build, discards_files=True)
    _follow(session, CREATE_BUILD(session.app, body=build))


def upload_directory(session: Session, directory: Path) -> str:
    """Store a directory in the cluster, and return the ID under which a change can build it. Raises `ServiceError`."""
    return _store(session, partial(source_archive.pack, archive.directory_files(directory)))


def _store(session: Session, pack: Callable[[IO[bytes]], UploadInfo], commit: str = "") -> str:
    with tempfile.TemporaryFile() as file:
        info = pack(file)
        print(f"-----> Uploading {format_bytes(file.tell())}...", flush=True)
        query = {"digest": info.digest, "has_dockerfile": str(info.has_dockerfile)}
        call = STORE_UPLOAD(query=query | ({"commit": commit} if commit else {}))
        stream = session.client.stream(call, read_timeout_s=STORE_TIMEOUT_S, upload=file)
        with closing(stream) as receipts, output.Spinner("the upload"):
            for receipt in receipts:
                return receipt.id
    raise Unavailable("the connection was lost during the upload", hint="try again")


def source_digest(directory: Path) -> str:
    """Return the value that deploying the directory would record under `SOURCE_DIGEST_META_KEY`. Raises `Invalid`."""
    return source_archive.describe(archive.directory_files(directory)).digest


def _pack_stream(tarball: IO[bytes], label: str, destination: IO[bytes]) -> UploadInfo:
    if sys.platform != "win32" and tarball.seekable():  # On Windows, a pipe also claims to be seekable.
        return archive.pack_tarball(tarball, label, destination)
    with tempfile.TemporaryFile() as copy:
        shutil.copyfileobj(tarball, copy)
        copy.seek(0)
        return archive.pack_tarball(copy, label, destination)


def _upload(session: Session, pack: Callable[[IO[bytes]], UploadInfo], commit: str, *, is_rehearsed: bool) -> None:
    app = session.send(GET_APP(session.app))  # Report a wrong key or app before the upload.
    if deployed_project(app):
        start_attempt(session, NewAttempt(upload_id=_store(session, pack, commit), is_rehearsed=is_rehearsed))
        return
    with tempfile.TemporaryFile() as file:
        info = msgspec.structs.replace(pack(file), commit=commit, is_rehearsed=is_rehearsed or msgspec.UNSET)
        info = msgspec.structs.replace(info, discards_files=session.discards_files or msgspec.UNSET)
        print(f"-----> Uploading {format_bytes(file.tell())}...", flush=True)
        _follow(session, UPLOAD_BUILD(session.app, query=info.as_query()), file)


def _follow(session: Session, call: StreamCall[BuildEvent], upload: IO[bytes] | None = None) -> None:
    """Print a build's output. Only an event with an outcome means success."""
    has_started = False
    stream = session.client.stream(call, read_timeout_s=SILENCE_TIMEOUT_S, upload=upload)
    try:
        with closing(stream) as events, output.Spinner("the upload" if upload else "the deploy") as spinner:
            for event in events:
                spinner.stop()  # From now on, git-receive reports silent steps.
                has_started = True
                for line in event.lines:
                    print(line, flush=True)
                if event.outcome:
                    return
    except KeyboardInterrupt:
        output.print_notice(f"flynn: interrupted: {_INTERRUPTED_HINT}")
        raise
    except Unavailable as error:
        if error.hint or not has_started:
            raise
        raise Unavailable(f"the deploy was interrupted: {error.message}", hint=_INTERRUPTED_HINT) from error
    raise Unavailable("the connection was lost before the deploy ended", hint=_INTERRUPTED_HINT)
