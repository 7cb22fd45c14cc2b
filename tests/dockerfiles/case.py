"""The cases of the differential test, which builds each of them with Docker and through `git push`.

Each table in `cases/*.toml` is one `DockerfileCase`. The cases use three images besides `tiny`, which are in
`BASE_IMAGES`. `@REGISTRY@` stands for the address of the registry that has them, which also serves as an HTTP server.
"""

from __future__ import annotations

import gzip
import io
import tarfile
import tomllib
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

Files = dict[str, str | Literal[False]]
"""Content by path. `-> TARGET` is a symbolic link, a script with `#!` is executable, and false removes a file."""

BASE_IMAGES = {
    "base": """
        FROM tiny
        RUN printf 'app:x:1000:1000::/home/app:/bin/sh\\nweb:x:1001:50::/www:/bin/sh\\n' >> /etc/passwd \
            && printf 'app:x:1000:\\nstaff:x:50:app\\n' >> /etc/group \
            && mkdir -p /home/app && chown app:app /home/app
    """,
    "configured": """
        FROM base
        SHELL ["/bin/ash", "-c"]
        ENV A=inherited
        USER app
        WORKDIR /home/app
        VOLUME /home/app/data
        STOPSIGNAL SIGQUIT
        HEALTHCHECK --interval=7s CMD true
        ENTRYPOINT ["env"]
        CMD ["httpd", "-f"]
    """,
    "triggering": """
        FROM base
        ONBUILD COPY a.txt /triggered
        ONBUILD ENV TRIGGERED=yes
    """,
}
COMMON_FILES: Files = {
    "a.txt": "a\n",
    "b.md": "b\n",
    "run.sh": "#!/bin/sh\necho ran > /ran\n",
    "link": "-> a.txt",
    "src/main.py": "main\n",
    "src/notes.md": "notes\n",
    "src/lib/util.py": "util\n",
    "src/tests/test_main.py": "test\n",
}
"""The files of every case, besides the archives `tree.tar` and `tree.tar.gz`."""


class CaseChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change of a case. `files` and `variables` are added to those of the case."""

    dockerfile: str = ""
    files: Files = {}
    variables: dict[str, str] = {}
    fails: bool = False


class NamedDifference(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A difference that hostd keeps.

    Attributes:
        name: Its member of `buildpack.builder.packs.docker.differences.Difference`, whose text the push must print.
        way_around: The change that this text advises. Its image must equal Docker's, and must serve requests.
    """

    name: str
    way_around: CaseChange


class DockerfileCase(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A repository with a Dockerfile.

    Attributes:
        path, context: The Dockerfile and the context that Docker is given. hostd learns them only from `variables`.
        variables: The app's variables. Docker gets each of them as a build argument and as a secret.
        for_docker: An equivalent Dockerfile for Docker, if that lacks a feature which the case uses.
        fails: Whether Docker refuses the case. hostd must then refuse it too.
        changes: Each is applied to the case and built with the same cache. The unchanged case is then built again.
        in_gate: Whether the release gate runs the case. `make long-tests` runs the others.
    """

    dockerfile: str = "FROM base\nCOPY . /app\n"
    path: str = "Dockerfile"
    context: str = "."
    files: Files = {}
    variables: dict[str, str] = {}
    for_docker: str = ""
    fails: bool = False
    changes: tuple[CaseChange, ...] = ()
    difference: NamedDifference | None = None
    in_gate: bool = False

    def changed(self, change: CaseChange) -> DockerfileCase:
        """Return the case with a change applied."""
        return replace(
            self,
            dockerfile=change.dockerfile or self.dockerfile,
            files=self.files | change.files,
            variables=self.variables | change.variables,
            fails=change.fails,
        )

    def versions(self) -> list[DockerfileCase]:
        """Return what is built, in order."""
        if not self.changes:
            return [self]
        return [self, *map(self.changed, self.changes), self]

    def write(self, directory: Path, registry_address: str) -> None:
        """Write the repository's files."""
        files = COMMON_FILES | self.files | {self.path: self.dockerfile.replace("@REGISTRY@", registry_address)}
        for name, content in files.items():
            if content is False:
                continue
            path = directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if content.startswith("-> "):
                path.symlink_to(content.removeprefix("-> "))
            else:
                path.write_bytes(content.encode())
                path.chmod(0o755 if content.startswith("#!") else 0o644)
        (directory / "tree.tar").write_bytes(_archive())
        (directory / "tree.tar.gz").write_bytes(gzip.compress(_archive(), mtime=0))


def _archive() -> bytes:
    """Return a tar archive with a directory and a file that belong to 5:6."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, kind, mode in (("tree", tarfile.DIRTYPE, 0o750), ("tree/file", tarfile.REGTYPE, 0o640)):
            member = tarfile.TarInfo(name)
            member.type = kind
            member.mode = mode
            member.uid = 5
            member.gid = 6
            archive.addfile(member)
    return buffer.getvalue()


def load_cases() -> dict[str, DockerfileCase]:
    """Return every case by its name, which is `FILE/TABLE`."""
    cases = {}
    for file in sorted(Path(__file__).with_name("cases").glob("*.toml")):
        for name, table in tomllib.loads(file.read_text()).items():
            cases[f"{file.stem}/{name}"] = msgspec.convert(table, DockerfileCase)
    return cases
