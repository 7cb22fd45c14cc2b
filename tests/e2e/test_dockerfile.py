"""An app with a Dockerfile: built by buildah in a build job, served as its image says."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.hostd.test_podman_differential import base_rootfs
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("registered_key"),
    pytest.mark.skipif(shutil.which("gcc") is None, reason="needs gcc: no image can be had from a registry here"),
]
SERVER = r"""
#include <arpa/inet.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int main(int count, char **words) {
    struct sockaddr_in here = {.sin_family = AF_INET, .sin_port = htons(atoi(count > 1 ? words[1] : getenv("PORT")))};
    signal(SIGPIPE, SIG_IGN);  /* a check hangs up once it has an answer */
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&here, sizeof here) || listen(listener, 16)) return 1;
    for (;;) {
        char text[4096];
        int client = accept(listener, 0, 0), file = open("greeting", O_RDONLY);
        read(client, text, sizeof text);
        dprintf(client, "HTTP/1.0 200 OK\r\n\r\nuser %d: ", getuid());
        write(client, text, read(file, text, sizeof text));
        close(file);
        close(client);
    }
}
"""
DOCKERFILE = """
FROM scratch AS base
ADD root.tar /
FROM base AS build
ARG NAME=nobody
ARG OTHER=other
RUN --mount=type=secret,id=TOKEN --mount=type=cache,target=/kept \\
    echo "Hello $NAME, $OTHER, $(cat /run/secrets/TOKEN | sort -u) ${TOKEN-unset}" > /greeting
FROM base
WORKDIR /srv
COPY --from=build /greeting .
COPY server /server
USER app
ENTRYPOINT ["/server"]
"""


def test_it_is_built_and_served_as_its_image_says(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "docked"
    folder.mkdir()
    (folder / "root.tar").write_bytes(base_rootfs())
    (folder / "Dockerfile").write_text(DOCKERFILE)
    subprocess.run(["gcc", "-static", "-w", "-xc", "-", "-o", folder / "server"], input=SERVER, text=True, check=True)
    sandbox.run("git", "init", "-q", "-b", "main", cwd=folder)
    commit(sandbox, folder, "Hello")
    sandbox.run("flynn", "create", "docked", cwd=folder)
    sandbox.run("flynn", "env", "set", "NAME=Flynn", "TOKEN=sesame", cwd=folder)

    pushed = sandbox.run("git", "push", "flynn", "main", cwd=folder)
    assert "-----> Dockerfile app detected" in pushed.text
    assert "=====> Application deployed" in pushed.text
    page = sandbox.curl("docked.flynn.test").out
    assert page == "user 1001: Hello Flynn, other, sesame unset\n"

    (folder / "Procfile").write_text('release: echo "migrated as $(id -u)"\n')
    (folder / "Dockerfile").write_text(DOCKERFILE.replace('ENTRYPOINT ["/server"]', 'EXPOSE 80\nCMD ["/server", "80"]'))
    commit(sandbox, folder, "With a Procfile, and a port of its own")
    again = sandbox.run("git", "push", "flynn", "main", cwd=folder)
    assert "Using cache" in again.text
    assert "migrated as 1001" in again.text
    assert sandbox.run("flynn", "run", "id", "-un", cwd=folder).out == "app\n"
    assert sandbox.curl("docked.flynn.test").out == page
    sandbox.run("flynn", "delete", "-y", cwd=folder)
