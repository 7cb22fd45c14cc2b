"""A Dockerfile app is built by buildah in a build job, and runs with its image's configuration."""

from __future__ import annotations

import subprocess

import pytest

from tests.hostd.podman_support import base_rootfs
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("registered_key"),
]
SERVER_SOURCE = r"""
#include <arpa/inet.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int main(int argc, char **argv) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argc > 1 ? argv[1] : getenv("PORT")))};
    signal(SIGPIPE, SIG_IGN);  /* a health check disconnects as soon as it has a response */
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 16)) return 1;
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
RUN --mount=type=secret,id=TOKEN --mount=type=cache,target=/cache \\
    echo "Hello $NAME, $OTHER, $(cat /run/secrets/TOKEN | sort -u) ${TOKEN-unset}" > /greeting
FROM base
WORKDIR /srv
COPY --from=build /greeting .
COPY server /server
USER app
ENTRYPOINT ["/server"]
"""


def test_dockerfile_app_runs_with_its_image_configuration(sandbox: Sandbox) -> None:
    directory = sandbox.directory / "dockerized"
    directory.mkdir()
    (directory / "root.tar").write_bytes(base_rootfs())
    (directory / "Dockerfile").write_text(DOCKERFILE)
    subprocess.run(
        ["gcc", "-static", "-w", "-xc", "-", "-o", directory / "server"], input=SERVER_SOURCE, text=True, check=True
    )
    sandbox.run("git", "init", "-q", "-b", "main", cwd=directory)
    commit(sandbox, directory, "Hello")
    sandbox.run("flynn", "create", "dockerized", cwd=directory)
    sandbox.run("flynn", "env", "set", "NAME=Flynn", "TOKEN=sesame", cwd=directory)

    first_push = sandbox.run("git", "push", "flynn", "main", cwd=directory)
    assert "-----> Dockerfile app detected" in first_push.text
    assert "=====> Application deployed" in first_push.text
    assert "create-workdir" not in first_push.text, "the log must show only the user's own steps"
    page = sandbox.curl("dockerized.flynn.test").out
    assert page == "user 1001: Hello Flynn, other, sesame unset\n"

    (directory / "Procfile").write_text('release: echo "migrated as $(id -u)"\n')
    (directory / "Dockerfile").write_text(
        DOCKERFILE.replace('ENTRYPOINT ["/server"]', 'EXPOSE 80\nCMD ["/server", "80"]')
    )
    commit(sandbox, directory, "Add a Procfile and a fixed port")
    second_push = sandbox.run("git", "push", "flynn", "main", cwd=directory)
    assert "Using cache" in second_push.text
    assert "migrated as 1001" in second_push.text
    assert sandbox.run("flynn", "run", "id", "-un", cwd=directory).out == "app\n"
    assert sandbox.curl("dockerized.flynn.test").out == page
    sandbox.run("flynn", "delete", "--purge", "-y", cwd=directory)
