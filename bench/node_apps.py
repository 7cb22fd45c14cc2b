"""Measure the disk space and memory of ten different Node.js apps, beside a node of an earlier commit."""

from __future__ import annotations

import json
import os
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.first_push import time_push
from bench.idle import interruptible_sleep, platform_processes, running_platform, wait_until_settled
from bench.measure import Row, row
from bench.push_to_200 import fetch_page
from bench.support.interrupts import raise_if_interrupted
from hostd.types.limits import MIB
from vagrant.lab.apps import new_app
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import Sandbox, sh

BASELINE_COMMIT = "b75114e3"
"""Release 1.1.0 and a change to a test. Each of its apps has a copy of Node.js."""
REQUEST_COUNT = 20
SETTLE_S = 30.0
"""The node removes a build's temporary files after the push, and an idle Node.js frees the memory of its start."""


@dataclass(frozen=True)
class SampleNodeApp:
    """An app that imports all its `packages`. Its `code` serves the constant `page` on the constant `port`."""

    packages: tuple[str, ...]
    code: str


APPS = {
    "express": SampleNodeApp(
        ("express", "pg"),
        'const { default: express } = await import("express");\n'
        'express().get("/", (_, response) => response.send(page)).listen(port);',
    ),
    "fastify": SampleNodeApp(
        ("fastify", "ioredis"),
        'const { default: fastify } = await import("fastify");\n'
        'fastify().get("/", async () => page).listen({ port, host: "0.0.0.0" });',
    ),
    "koa": SampleNodeApp(
        ("koa", "mysql2"),
        'const { default: Koa } = await import("koa");\n'
        "new Koa().use((context) => { context.body = page; }).listen(port);",
    ),
    "hono": SampleNodeApp(
        ("hono", "@hono/node-server", "zod"),
        'const { Hono } = await import("hono");\n'
        'const { serve } = await import("@hono/node-server");\n'
        'serve({ fetch: new Hono().get("/", (context) => context.text(page)).fetch, port });',
    ),
    "hapi": SampleNodeApp(
        ("@hapi/hapi", "joi"),
        'const { default: hapi } = await import("@hapi/hapi");\n'
        "const server = hapi.server({ port });\n"
        'server.route({ method: "GET", path: "/", handler: () => page });\n'
        "await server.start();",
    ),
    "polka": SampleNodeApp(
        ("polka", "handlebars"),
        'const { default: polka } = await import("polka");\n'
        'polka().get("/", (_, response) => response.end(page)).listen(port);',
    ),
    "connect": SampleNodeApp(
        ("connect", "lodash"),
        'const { default: connect } = await import("connect");\n'
        "connect().use((_, response) => response.end(page)).listen(port);",
    ),
    "tinyhttp": SampleNodeApp(
        ("@tinyhttp/app", "marked"),
        'const { App } = await import("@tinyhttp/app");\n'
        'new App().get("/", (_, response) => response.send(page)).listen(port);',
    ),
    "restana": SampleNodeApp(
        ("restana", "jsonwebtoken"),
        'const { default: restana } = await import("restana");\n'
        "const service = restana();\n"
        'service.get("/", (_, response) => response.send(page));\n'
        "await service.start(port);",
    ),
    "socketio": SampleNodeApp(
        ("socket.io", "pino"),
        'const { createServer } = await import("node:http");\n'
        'const { Server } = await import("socket.io");\n'
        "new Server(createServer((_, response) => response.end(page)).listen(port));",
    ),
}


def write_app(lab: Sandbox, name: str, directory: Path) -> None:
    """Create the source of one of `APPS`, with a lock file for the newest packages."""
    app = APPS[name]
    directory.mkdir(parents=True)
    imports = "".join(f'import "{package}";\n' for package in app.packages)
    constants = f'const page = "Hello from {name}";\nconst port = Number(process.env.PORT);\n'
    (directory / "server.js").write_text(f"{imports}{constants}{app.code}\n")
    (directory / "package.json").write_text(json.dumps({"type": "module", "scripts": {"start": "node server.js"}}))
    lab.run(
        "npm", "install", "--package-lock-only", *app.packages, cwd=directory, environment={"PATH": os.environ["PATH"]}
    )


def disk_usage_mib(lab: Sandbox) -> dict[str, float]:
    """Return the allocated space of the state directory (`.`) and of each directory in it."""
    os.sync()
    # du exits with 1 if a daemon removes a file meanwhile, but still counts all others.
    output = sh("du", "--one-file-system", "--block-size=1", "--max-depth=1", str(lab.state_dir), check=False)
    entries = (line.split("\t") for line in output.splitlines())
    return {os.path.relpath(path, lab.state_dir): int(size_bytes) / MIB for size_bytes, path in entries}


def app_pss_mib(lab: Sandbox) -> dict[str, float]:
    """Return the PSS of each app's processes. Raises `RuntimeError` if an app has none."""
    processes = platform_processes(lab)
    sizes_mib = {name: sum(process.pss_mib() for process in processes if process.name == name) for name in APPS}
    if stopped_apps := [name for name, size_mib in sizes_mib.items() if not size_mib]:
        raise RuntimeError(f"these apps are not running: {' '.join(stopped_apps)}")
    return sizes_mib


def deploy(lab: Sandbox, source: Path) -> None:
    """Push an app and send it some requests. Raises `RuntimeError` if one of them fails."""
    name = source.name
    time_push(lab, new_app(lab, name, source, "main"))
    for _ in range(REQUEST_COUNT):
        if fetch_page(lab, f"{name}.flynn.test") != f"Hello from {name}":
            raise RuntimeError(f"{name} does not serve its page")


def print_sizes(title: str, sizes_mib: dict[str, float]) -> None:
    parts = [f"{name} {size_mib:.0f}" for name, size_mib in sorted(sizes_mib.items()) if abs(size_mib) >= 1]
    print(f"node_apps: {title} in MiB: {', '.join(parts)}", flush=True)


def measure(_: int) -> list[Row]:
    """Print the usage per directory and per app, and return the rows `node_apps_disk` and `node_apps_pss`."""
    disk_mib = {}
    memory_mib = {}
    with ExitStack() as stack:
        baseline_dir = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hostd-release-")))
        labs = {
            "baseline": stack.enter_context(running_platform(export_release(BASELINE_COMMIT, baseline_dir), "b")),
            "current": stack.enter_context(running_platform()),
        }
        for lab in labs.values():
            lab.run("flynn", "key-add")
            lab.run("hostd", "run", "--image", "build", "--", "true")  # waits until the node has unpacked its images
        wait_until_settled(*labs.values())
        before_mib = {arm: disk_usage_mib(lab) for arm, lab in labs.items()}
        for name in APPS:
            source = labs["current"].directory / "sources" / name
            write_app(labs["current"], name, source)
            for lab in labs.values():
                raise_if_interrupted()
                deploy(lab, source)
        interruptible_sleep(SETTLE_S)
        for arm, lab in labs.items():
            growth_mib = {path: size - before_mib[arm].get(path, 0) for path, size in disk_usage_mib(lab).items()}
            disk_mib[arm] = growth_mib.pop(".")
            print_sizes(f"{arm}, growth of the disk", growth_mib)
            pss_by_app_mib = app_pss_mib(lab)
            memory_mib[arm] = sum(pss_by_app_mib.values())
            print_sizes(f"{arm}, PSS", pss_by_app_mib)
    baseline_name = f"commit {BASELINE_COMMIT}"
    return [
        row("node_apps_disk", [disk_mib["current"]], [disk_mib["baseline"]], baseline_name, "MiB"),
        row("node_apps_pss", [memory_mib["current"]], [memory_mib["baseline"]], baseline_name, "MiB"),
    ]
