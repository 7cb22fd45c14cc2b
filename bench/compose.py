"""Measure the first `flynn compose up` of three services that share one `build`, beside a node of the last release."""

from __future__ import annotations

import json
import shutil
import time

from bench.idle import current_and_baseline_nodes
from bench.measure import BASELINE_RELEASE, Row, row
from bench.push_to_200 import fetch_page
from bench.support.interrupts import raise_if_interrupted
from vagrant.lab.registry import open_registry
from vagrant.lab.sandbox import ROOT, Sandbox

SERVICES = ("site", "api", "admin")
STEPS = 'WORKDIR /app\nCOPY package*.json ./\nRUN npm ci\nCOPY . .\nEXPOSE 3000\nCMD ["node", "server.js"]\n'
UP_TIMEOUT_S = 900.0


def deploy_s(lab: Sandbox, name: str) -> float:
    """Deploy a new project, and return how long that took. Raises `RuntimeError` unless all services answer."""
    directory = shutil.copytree(ROOT / "tests/apps/express-shop", lab.directory / name)
    services = {
        service: {"build": ".", "ports": [f"{port}:3000"], "environment": {"ROLE": service, "PORT": "3000"}}
        for port, service in enumerate(SERVICES, 8001)
    }
    (directory / "compose.yaml").write_text(json.dumps({"services": services}))
    with open_registry(lab.gateway) as registry:
        (directory / "Dockerfile").write_text(f"FROM {registry.add('node:22-slim')}\n{STEPS}")
        lab.run("flynn", "registry", "add", registry.address, "--insecure")
        started_s = time.monotonic()
        result = lab.run("flynn", "compose", "up", "-y", cwd=directory, timeout_s=UP_TIMEOUT_S)
        elapsed_s = time.monotonic() - started_s
    for service in SERVICES:
        if "of the shop" not in fetch_page(lab, f"{name}-{service}.flynn.test"):
            raise RuntimeError(f"{name}-{service} does not serve its page:\n{result.text[-3000:]}")
    print(f"compose: {name} took {elapsed_s:.1f} s, builds: {result.text.count('Image size is')}", flush=True)
    return elapsed_s


def measure(rounds: int) -> list[Row]:
    """Return the row `compose_shared_build`."""
    with current_and_baseline_nodes() as (current, baseline):
        labs = {"current": current, "baseline": baseline}
        samples_s: dict[str, list[float]] = {arm: [] for arm in labs}
        for lab in labs.values():
            lab.run("hostd", "run", "--image", "build", "--", "true")  # waits until the node has unpacked its images
        for number in range(rounds):
            for arm in reversed(labs) if number % 2 else labs:
                raise_if_interrupted()
                samples_s[arm].append(deploy_s(labs[arm], f"{arm}{number}"))
    baseline_name = f"release {BASELINE_RELEASE}"
    return [row("compose_shared_build", samples_s["current"], samples_s["baseline"], baseline_name, "s")]
