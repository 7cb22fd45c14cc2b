"""Measure pushes of a Dockerfile with three stages, against `docker build` and `docker run` with BuildKit.

Each round deploys a new app, and then changes one line of it. On both sides, another app already uses the base image.
"""

from __future__ import annotations

import os
import secrets
import shutil
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.first_push import fetch_direct_page, time_push, time_until, write_react_router_app
from bench.idle import interruptible_sleep, running_platform
from bench.measure import Row, interleave, row
from vagrant.lab.apps import commit, new_app
from vagrant.lab.docker_reference import DockerReference, open_docker
from vagrant.lab.registry import open_registry
from vagrant.lab.sandbox import Sandbox

BASE_IMAGE = "node:26-slim"
SETTLE_S = 3.0
"""Both sides remove containers and files after their command has ended, which would slow the next measurement."""
OLD_TEXT, NEW_TEXT = "<button>Save</button>", "<button>Publish</button>"
OTHER_APP_PORT, OLD_PORT, NEW_PORT = 3001, 3002, 3003
"""Docker's containers share one network namespace, so each needs a port of its own."""
DOCKERFILE = """\
FROM {base} AS dependencies
WORKDIR /app
COPY package.json package-lock.json ./
RUN npm ci --no-audit --no-fund

FROM {base} AS build
WORKDIR /app
COPY --from=dependencies /app/node_modules node_modules
COPY . .
RUN npm run build

FROM {base}
WORKDIR /app
COPY --from=dependencies /app/node_modules node_modules
COPY package.json package-lock.json ./
COPY --from=build /app/build build
EXPOSE 3000
CMD ["npm", "start"]
"""
OTHER_DOCKERFILE = 'FROM {base}\nCOPY server.js /\nEXPOSE 3000\nCMD ["node", "/server.js"]\n'
OTHER_SERVER = 'require("http").createServer((_, response) => response.end("other")).listen(process.env.PORT);\n'


@dataclass(frozen=True)
class DeployTimes:
    """The times until a new app answered, and until it served a changed line."""

    new_s: float
    change_s: float


def change_one_line(directory: Path) -> None:
    page = directory / "app/home.jsx"
    page.write_text(page.read_text().replace(OLD_TEXT, NEW_TEXT))


def hostd_round(lab: Sandbox, source: Path) -> DeployTimes:
    """Push a new app and a change to it, and then delete the app."""
    repository = new_app(lab, f"app-{secrets.token_hex(3)}", source, "main")
    interruptible_sleep(SETTLE_S)
    new_s = time_push(lab, repository, OLD_TEXT)
    change_one_line(repository)
    commit(lab, repository, "Rename the button")
    interruptible_sleep(SETTLE_S)
    change_s = time_push(lab, repository, NEW_TEXT)
    lab.run("flynn", "delete", "--purge", "-y", "--with-volumes", cwd=repository)
    return DeployTimes(new_s, change_s)


def time_build_and_run(docker: DockerReference, directory: Path, name: str, port: int, text: str) -> float:
    """Build an image and start a container, both called `name`. Return the time until its page contains `text`."""
    os.sync()
    started_s = time.monotonic()
    docker.run("build", "--network=host", f"--tag={name}", ".", cwd=directory)
    docker.run("run", "--detach", "--network=host", f"--env=PORT={port}", f"--name={name}", name)
    return time_until(lambda: text in fetch_direct_page(docker.address, port), lambda: False, started_s)


def docker_round(docker: DockerReference, source: Path) -> DeployTimes:
    """Run a new app with an empty build cache and a change to it, and then remove its containers and images."""
    directory = shutil.copytree(source, docker.directory / f"app-{secrets.token_hex(3)}")
    docker.run("builder", "prune", "--all", "--force")
    interruptible_sleep(SETTLE_S)
    new_s = time_build_and_run(docker, directory, "old", OLD_PORT, OLD_TEXT)
    change_one_line(directory)
    interruptible_sleep(SETTLE_S)
    change_s = time_build_and_run(docker, directory, "new", NEW_PORT, NEW_TEXT)
    docker.run("rm", "--force", "old", "new")
    docker.run("rmi", "old", "new")
    return DeployTimes(new_s, change_s)


def deploy_other_app(lab: Sandbox, docker: DockerReference, base: str) -> None:
    """Start an app on both sides that has only the base image in common with the measured one."""
    directory = docker.directory / "other"
    directory.mkdir()
    (directory / "Dockerfile").write_text(OTHER_DOCKERFILE.format(base=base))
    (directory / "server.js").write_text(OTHER_SERVER)
    time_push(lab, new_app(lab, "other", directory, "main"))
    docker.run("pull", base)  # Pruning the build cache would remove an image that only a build has pulled.
    time_build_and_run(docker, directory, "other", OTHER_APP_PORT, "other")


def measure(rounds: int) -> list[Row]:
    """Return the rows `dockerfile_push_new` and `dockerfile_push_change`."""
    with running_platform() as lab, open_registry(lab.gateway) as registry, open_docker() as docker:
        base = registry.add(BASE_IMAGE)
        lab.run("flynn", "key-add")
        lab.run("flynn", "registry", "add", registry.address, "--insecure")
        source = lab.directory / "source"
        write_react_router_app(lab, source, os.environ["PATH"])
        (source / "Dockerfile").write_text(DOCKERFILE.format(base=base))
        deploy_other_app(lab, docker, base)
        arms = {"hostd": partial(hostd_round, lab, source), "docker": partial(docker_round, docker, source)}
        samples = interleave(arms, rounds)
    new_s = {arm: [times.new_s for times in samples[arm]] for arm in arms}
    change_s = {arm: [times.change_s for times in samples[arm]] for arm in arms}
    return [
        row("dockerfile_push_new", new_s["hostd"], new_s["docker"], "Docker with BuildKit", "s"),
        row("dockerfile_push_change", change_s["hostd"], change_s["docker"], "Docker with BuildKit", "s"),
    ]
