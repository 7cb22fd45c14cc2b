"""Dockerfile builds accept BuildKit's syntax, keep their layer cache, and ship only the layers that changed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from buildpack.receive.pipeline.progress import WARNING_PREFIX
from tests.e2e.support import UNKNOWN_IMAGE_PATTERN
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.registry import LabRegistry
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]

# Each RUN checks the instructions before it.
DOCKERFILE = r"""# syntax=docker/dockerfile:1.10
ARG BASE
FROM --platform=$BUILDPLATFORM $BASE AS tools
ARG TARGETARCH
RUN test -n "$TARGETARCH" && mkdir -p /old/inner /gone && echo tool > /tool
FROM tools AS site
SHELL ["/bin/sh", "-eu", "-o", "pipefail", "-c"]
COPY --link --from=tools --chmod=+x /tool /bin/
COPY --parents lib/*/a.txt /parents/
COPY --chmod=u+x,g+w --chown=7:8 lib /modes/
COPY <<EOF /note
RUN --mount=type=secret,env=TOKEN stays
EOF
RUN <<EOF
if false | true; then exit 1; fi
test "$(stat -c %a:%u /bin/tool /modes/x/a.txt /modes/x | xargs)" = "755:0 764:7 775:7"
test -f /parents/lib/x/a.txt
test ! -e /modes/ignored
grep -q env=TOKEN /note
rm -r /old /gone
mkdir /old
EOF
RUN --mount=type=secret,id=token,env=KEY \
    # a comment
    --mount=type=secret,target=/etc/TOKEN --mount=type=bind,source=lib,target=/source \
    --mount=type=bind,from=tools,target=/stage,rw --mount=type=tmpfs,target=/scratch \
    test "$KEY" = "$(cat /etc/TOKEN)" -a ${#KEY} = 11 -a -f /source/x/a.txt -a -f /stage/tool
USER 7
RUN --mount=type=secret,env=TOKEN <<EOF
#!/bin/sh -e
test ${#TOKEN} = 11
EOF
USER 0
COPY page /www/index.html
RUN --mount=type=cache,target=/count,sharing=locked echo build >> /count/log; wc -l < /count/log >> /www/index.html
FROM tools AS unused
RUN false
"""


@pytest.fixture
def repository(sandbox: Sandbox, registry: LabRegistry, registered_key: None) -> Iterator[Path]:
    directory = sandbox.directory / "layered"
    sandbox.run("git", "init", "-q", "-b", "main", str(directory))
    sandbox.run("flynn", "create", "layered", cwd=directory)
    sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
    sandbox.run("flynn", "env", "set", f"BASE={registry.address}/library/tiny", cwd=directory)
    yield directory
    sandbox.run("flynn", "delete", "--purge", "-y", cwd=directory)
    sandbox.run("rm", "-r", str(directory))


def commit_files(sandbox: Sandbox, repository: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (repository / name).parent.mkdir(parents=True, exist_ok=True)
        (repository / name).write_text(text)
    commit(sandbox, repository, "Change")


def push(sandbox: Sandbox, repository: Path, files: dict[str, str]) -> str:
    commit_files(sandbox, repository, files)
    return sandbox.try_run("git", "push", "flynn", "main", cwd=repository).text


def wait_for_sleeping_step(sandbox: Sandbox, repository: Path) -> None:
    """A push does not print the output of a step while it runs, but the log has it."""
    wait_until("the build has printed at42", lambda: "at42" in sandbox.run("flynn", "log", cwd=repository).out, 300)


def test_buildkit_syntax_builds_and_cache_survives_an_interrupted_build(sandbox: Sandbox, repository: Path) -> None:
    settings = ("DOCKERFILE_PATH=docker/web.df", "DOCKERFILE_CONTEXT=site", "DOCKERFILE_TARGET=site")
    sandbox.run("flynn", "env", "set", *settings, "TOKEN=it's sesame", cwd=repository)
    files = {"site/lib/x/a.txt": "", "site/lib/ignored": "", "site/.dockerignore": "lib/ignored", "site/page": "one\n"}
    log = push(sandbox, repository, {**files, "docker/web.df": DOCKERFILE})
    assert sandbox.curl("layered.flynn.test").out == "one\n1\n"
    assert "sesame" not in log
    script = "test ! -e /gone -a ! -e /old/inner -a -d /old && ! grep -rs sesame /etc /run"
    sandbox.run("flynn", "run", "sh", "-c", script, cwd=repository)

    commit_files(sandbox, repository, {"docker/web.df": DOCKERFILE.replace("USER 0", "RUN echo at$((6*7)); sleep 900")})
    with sandbox.start(
        "git", "push", "flynn", "main", cwd=repository, stderr=subprocess.PIPE, process_group=0
    ) as process:
        wait_for_sleeping_step(sandbox, repository)
        os.killpg(process.pid, signal.SIGKILL)

    log = push(sandbox, repository, {"docker/web.df": DOCKERFILE, "site/page": "two\n"})
    assert sandbox.curl("layered.flynn.test").out == "two\n2\n"
    assert "uploaded 1 of" in log
    assert "conda-forge" not in log

    log = push(sandbox, repository, {"docker/web.df": "ARG BASE\nFROM $BASE:missing AS site\n"})
    assert re.search(UNKNOWN_IMAGE_PATTERN, log), log
    assert sandbox.curl("layered.flynn.test").out == "two\n2\n"


def test_image_with_120_layers_runs(sandbox: Sandbox, repository: Path) -> None:
    """Only a RUN or a large COPY ends a layer."""
    steps = "".join(f"COPY page /www/{number}\nRUN true\n" for number in range(119))
    log = push(sandbox, repository, {"Dockerfile": f"ARG BASE\nFROM $BASE\n{steps}", "page": "deep"})
    assert "of 120 layers" in log
    assert [sandbox.curl("layered.flynn.test", path).out for path in ("/0", "/118")] == ["deep", "deep"]


LENIENT_DOCKERFILE = """ARG BASE
FROM $BASE AS Tools
COPY --chown=app:9 index.html /a
COPY --chown=7:app index.html /b
RUN test "$(stat -c %u:%g /a /b | xargs)" = "0:9 7:7"
FROM tools
COPY --from=TOOLS /a /www/index.html
COPY .env* /
EXPOSE $UNSET
"""


def test_what_only_buildkit_accepts_builds_and_a_procfile_keeps_the_builder(sandbox: Sandbox, repository: Path) -> None:
    log = push(sandbox, repository, {"Dockerfile": LENIENT_DOCKERFILE, "index.html": "one", "requirements.txt": ""})
    assert sandbox.curl("layered.flynn.test").out == "one", log
    warnings = [line for line in log.splitlines() if WARNING_PREFIX in line]
    for subject in ("--chown=0:9", "--chown=7", "COPY .env*", "EXPOSE $UNSET"):
        assert sum(subject in line for line in warnings) == 2, f"the warning about {subject} is repeated at the end"

    sandbox.run("flynn", "env", "set", "PROCFILE_RELEASE=sleep 12", cwd=repository)
    log = push(sandbox, repository, {"Procfile": "worker: sleep 900", "index.html": "two"})
    assert sandbox.curl("layered.flynn.test").out == "two", log
    for text in ("flynn env set BUILDPACK_URL=", "Still working", "flynn scale worker=1"):
        assert text in log

    commit_files(sandbox, repository, {"Dockerfile": "ARG BASE\nFROM $BASE\nRUN echo at$((6*7)); sleep 900"})
    with sandbox.start("git", "push", "flynn", "main", cwd=repository, stderr=subprocess.PIPE) as process:
        wait_for_sleeping_step(sandbox, repository)
        jobs = json.loads(sandbox.run("flynn", "ps", "--json", cwd=repository).out)
        sandbox.run("flynn", "kill", next(job["id"] for job in jobs if not job["type"]), cwd=repository)
        log = "".join(process.stderr or ())
    assert ("flynn kill" in log, "memory" in log) == (True, False)
