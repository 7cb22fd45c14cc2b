"""The program of the job that reads a compose project from a commit, as `flynn compose up` reads it from a directory.

Its input is a `CheckoutOrder` on one line, followed by the commit's files as a tar archive. It prints a `ComposeReply`.
The commit's author controls every path in the project, so each is checked against the checkout before it is opened.
"""

from __future__ import annotations

import os
import posixpath
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import IO

import msgspec

from controller.client import source_archive
from controller.client.compose.project import DEFAULT_FILES, LocalProject, ProjectFiles
from controller.client.source_archive import SourceFile
from controller.compose.dialect import resolve_own_project
from controller.compose.types import (
    CheckoutContext,
    CheckoutOrder,
    CheckoutPreview,
    CheckoutResult,
    ComposeReply,
    ResolveOrder,
)
from discovery.wire.errors import Invalid, ServiceError

ROOT = "/repository"
"""Where the checkout appears to be. Never change it: the names of volumes can depend on it."""
_GZIP_MAGIC = b"\x1f\x8b"


class CheckoutFiles(ProjectFiles):
    """The files of a checkout in `directory`. Nothing exists outside it. `env_files` stand in for those it lacks."""

    def __init__(self, directory: Path, environment: dict[str, str], env_files: Mapping[str, str]) -> None:
        self.cwd = ROOT
        self.environment = environment
        self._directory = directory.resolve()
        self._env_files = {posixpath.join(ROOT, path): text for path, text in env_files.items()}

    def local(self, path: str) -> Path:
        """Return where a path really is. Raises `Invalid` if a link leads it out of the checkout."""
        if not PurePosixPath(path).is_relative_to(ROOT):
            return self._directory.with_name("absent")  # Dokploy's files mount ../files, which then becomes a volume.
        name = PurePosixPath(path).relative_to(ROOT)
        if not Path(os.path.realpath(self._directory / name)).is_relative_to(self._directory):
            raise Invalid(
                f"{str(name)[:200]} is a link that leads out of the repository", hint="commit the file itself"
            )
        return self._directory / name

    def read(self, path: str) -> str | None:
        text = super().read(path)
        return self._env_files.get(path) if text is None else text

    def context(self, path: str) -> CheckoutContext:
        """Describe a build context. Its digest is the same as for a clean working copy on a client."""
        directory = self.local(path).resolve()
        if not directory.is_dir():
            raise Invalid(
                f"the build context {path[:200]} is not a directory of the repository", hint="correct the file"
            )
        info = source_archive.describe(_source_files(directory))
        name = str(directory.relative_to(self._directory))
        return CheckoutContext(directory=path, info=msgspec.structs.replace(info, directory=name))


def _source_files(directory: Path) -> Iterator[SourceFile]:
    """Yield the files and the links below a directory, in the order in which git lists them."""
    paths = [Path(parent, name) for parent, directories, files in os.walk(directory) for name in (*directories, *files)]
    for name in sorted(str(path.relative_to(directory)) for path in paths):
        path = directory / name
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):
            yield SourceFile(name, 0o777, status.st_mtime, target=str(path.readlink()))
        elif stat.S_ISREG(status.st_mode):
            with path.open("rb") as content:
                yield SourceFile(name, status.st_mode, status.st_mtime, status.st_size, content)


def _extract(archive: IO[bytes], directory: Path) -> None:
    """Unpack a tar archive, which may be compressed with gzip. GNU tar writes nothing outside the directory."""
    magic = archive.read(len(_GZIP_MAGIC))
    command = ["tar", "-xz" if magic == _GZIP_MAGIC else "-x", "-C", str(directory), "--no-same-owner", "-f", "-"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL) as tar, suppress(BrokenPipeError):
        assert tar.stdin is not None
        with tar.stdin:
            tar.stdin.write(magic)
            shutil.copyfileobj(archive, tar.stdin)
    if tar.returncode:
        raise Invalid(
            "the files of the commit cannot be unpacked", hint="check its size, and the free space of the nodes"
        )


def read_checkout(order: CheckoutOrder, directory: Path) -> CheckoutResult:
    """Resolve the project in a checkout, and describe its build contexts. Raises `ServiceError`."""
    files = CheckoutFiles(directory, order.shell_variables | order.variables, order.env_files)
    options = order.options
    local = LocalProject(
        options.files, name=order.name, profiles=options.profiles, env_files=options.env_files, source=files
    )
    inputs = msgspec.structs.replace(local.inputs, is_preview=order.is_preview)
    resolve_order = ResolveOrder(inputs, order.scheme, order.domain, order.variables, order.shell_variables)
    resolution = resolve_own_project(resolve_order)
    project, contexts = local.complete(resolution)
    return CheckoutResult(
        project=project,
        contexts=tuple(map(files.context, contexts)),
        warnings=resolution.warnings,
        unset_variables=resolution.unset_variables or (),
    )


def preview_checkout(order: CheckoutOrder, directory: Path) -> CheckoutPreview:
    """Like `read_checkout`, but a checkout without a compose file is no error."""
    has_project = bool(order.options.files) or any(os.path.lexists(directory / name) for name in DEFAULT_FILES)
    return CheckoutPreview(checkout=read_checkout(order, directory) if has_project else None)


def answer(stream: IO[bytes]) -> bytes:
    """Carry out an order."""
    order = msgspec.json.decode(stream.readline(), type=CheckoutOrder)
    read = preview_checkout if order.is_preview else read_checkout
    reply: ComposeReply[object]
    with tempfile.TemporaryDirectory() as parent:
        directory = Path(parent, "checkout")
        directory.mkdir()
        try:
            _extract(stream, directory)
            reply = ComposeReply(read(order, directory))
        except ServiceError as error:
            reply = ComposeReply(error=error.to_body())
    return msgspec.json.encode(reply)


if __name__ == "__main__":
    sys.stdout.buffer.write(answer(sys.stdin.buffer))
