"""What `flynn deploy` uploads, and when it reports success."""

from __future__ import annotations

import gzip
import io
import os
import subprocess
import tarfile
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from controller.cli import archive, git
from controller.cli.deploy import source_digest
from controller.client import source_archive
from discovery.wire.errors import Invalid
from tests.controller.cli.conftest import FlynnRunner

pytestmark = pytest.mark.usefixtures("home")


def shell(script: str) -> bytes:
    return subprocess.check_output(["sh", "-ec", script])


def names(directory: str = ".") -> list[str]:
    return [file.name for file in archive.directory_files(Path(directory))]


@pytest.mark.parametrize("setup", ["true", "git init -q"])
def test_ignored_files_and_git_directories_are_omitted(setup: str) -> None:
    shell(f"{setup}; git init -q lib; mkdir dist; printf '.env\\ndist/\\n' >.gitignore; echo '*.o' >lib/.gitignore")
    shell("touch .env 'a b' dist/index.html lib/x.c lib/x.o; ln -s /etc link; mkfifo pipe")
    assert names() == [".gitignore", "a b", "lib/.gitignore", "lib/x.c", "link"]
    assert names("dist") == ["index.html"]


def test_subdirectory_uses_the_rules_and_index_of_its_repository() -> None:
    shell("git init -q; mkdir api; touch api/a.env api/tracked.env api/deleted; echo '*.env' >.gitignore")
    shell("git add -f api/tracked.env api/deleted; rm api/deleted")
    assert names("api") == ["tracked.env"]


def test_allowlist_in_gitignore_is_respected_in_a_subdirectory() -> None:
    shell("git init -q; mkdir api; touch api/.env api/a.py; printf 'api/*\\n!*.py\\n' >.gitignore")
    assert names("api") == ["a.py"]


def test_gitignore_is_never_skipped_for_lack_of_git(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shell("git init -q; touch a")
    monkeypatch.setenv("PATH", "/nonexistent")
    assert names() == ["a"]
    (home / ".gitignore").touch()
    with pytest.raises(Invalid, match="git is needed"):
        names()


def test_index_supplies_the_modes_that_the_file_system_cannot_store() -> None:
    shell("git init -q; mkdir api; cd api; touch plain run; chmod +x run; ln -s run link; git add .")
    shell("git config core.fileMode false; git config core.symlinks false")
    shell("cd api; rm link; git checkout -q link; test ! -L link; chmod -x run; chmod +x plain")
    files = [(file.name, file.mode & 0o777, file.target) for file in archive.directory_files(Path("api"))]
    assert files == [("link", 0o777, "run"), ("plain", 0o644, ""), ("run", 0o755, "")]


def test_digest_covers_content_names_and_modes_but_not_times(home: Path) -> None:
    digests = []
    for change in ("echo 1 >a", "touch -d 2001-01-01 a", "echo 2 >a", "mv a b", "chmod +x b"):
        shell(change)
        digests.append(source_digest(home))
    assert digests[0] == digests[1]
    assert len(set(digests)) == 4


@pytest.mark.parametrize("limit", ["FILES_MAX", "UNPACKED_MAX_BYTES", "UPLOAD_MAX_BYTES"])
def test_limits_name_the_file(home: Path, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    (home / "video").write_bytes(os.urandom(100_000))
    monkeypatch.setattr(source_archive, limit, 0)
    with pytest.raises(Invalid, match=r"exceeds .* at video"):
        source_archive.pack(archive.directory_files(home), io.BytesIO())


@pytest.mark.parametrize("command", ["tar -c -C shop .", "tar -cz shop", "tar -cJ shop", "tar -c ./shop"])
def test_tarball_is_normalized(command: str) -> None:
    shell("git init -q shop; echo hi >shop/Dockerfile; ln shop/Dockerfile shop/copy; ln -s copy shop/link")
    packed = io.BytesIO()
    assert archive.pack_tarball(io.BytesIO(shell(command)), "t", packed).has_dockerfile
    with tarfile.open(fileobj=io.BytesIO(packed.getvalue())) as result:
        assert {member.name: member.size for member in result} == {"Dockerfile": 3, "copy": 3, "link": 0}


def test_malformed_tarball_is_refused() -> None:
    valid = shell("echo 1 >a; echo 2 >b; tar -c a b")
    corrupt = [b"", b"text", valid[:513], valid[:1024], valid[:1100], valid[:1024] + b"x" + valid[1025:]]
    corrupt += [gzip.compress(valid)[:-3], gzip.compress(valid)[:-8] + bytes(8)]
    for content in (*corrupt, shell("tar -cP $PWD/a"), shell("mkdir d; cd d; tar -cP ../a")):
        with pytest.raises(Invalid, match="source is not a valid tar archive"):
            archive.pack_tarball(io.BytesIO(content), "source", io.BytesIO())


@pytest.mark.parametrize(("ending", "status"), [(b"", 69), (b'data: {"outc', 69), (b'data: {"outcome":{}}\n\n', 0)])
def test_only_a_complete_stream_is_success(
    unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch, ending: bytes, status: int
) -> None:
    class StreamHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.wfile.write(b'HTTP/1.0 200 OK\r\n\r\ndata: {"lines":["=====> Application deployed"]}\n\n' + ending)

    with HTTPServer(("127.0.0.1", 0), StreamHandler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        monkeypatch.setenv("FLYNN_DOMAIN", f"http://127.0.0.1:{server.server_port}")
        assert "FLYNN_KEY is empty" in unconfigured_flynn("-a", "shop", "deploy").err
        monkeypatch.setenv("FLYNN_KEY", "key")
        assert unconfigured_flynn("-a", "shop", "deploy", "--image", "shop").code == status


def test_listing_does_not_use_the_repositorys_file_system_monitor(home: Path) -> None:
    shell(f"git init -q app; cd app; touch main.py; git add .; git config core.fsmonitor 'touch {home}/marker'")
    assert (names("app"), (home / "marker").exists()) == (["main.py"], False)


def test_listed_names_outside_the_directory_are_skipped(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shell("mkdir app; touch private app/main.py")
    monkeypatch.setattr(archive, "_list_directory", lambda _: ["main.py", "../private", f"{home}/private"])
    assert names("app") == ["main.py"]


def test_git_is_never_taken_from_the_source(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shell(f"mkdir bin; printf '#!/bin/sh\\ntouch {home}/marker' >bin/git; chmod +x bin/git")
    monkeypatch.setenv("PATH", "bin", prepend=os.pathsep)
    assert (git.remotes(), names(), (home / "marker").exists()) == ({}, ["bin/git"], False)
