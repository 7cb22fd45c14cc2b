"""Measure a push that changes one service of a compose project of five, beside the same push to a single app."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from bench.compose import STEPS, UP_TIMEOUT_S
from bench.idle import running_platform
from bench.measure import Row, interleave, row
from bench.push_change import PushedShop
from vagrant.lab.apps import commit, new_app
from vagrant.lab.registry import open_registry
from vagrant.lab.sandbox import ROOT, Sandbox

CHANGED_SERVICE = "site"
OTHER_SERVICES = ("api", "admin", "search", "billing")


def deploy_single_app(lab: Sandbox, code: Path) -> PushedShop:
    directory = new_app(lab, "single", code, "main")
    lab.run("git", "push", "flynn", "main", cwd=directory, timeout_s=UP_TIMEOUT_S)
    return PushedShop(lab, "single", directory, "server.js")


def deploy_project(lab: Sandbox, code: Path) -> PushedShop:
    """Deploy five public services. Each is built from its own copy of `code`."""
    directory = lab.directory / "shop"
    services = {}
    for port, service in enumerate((CHANGED_SERVICE, *OTHER_SERVICES), 8001):
        shutil.copytree(code, directory / service)
        services[service] = {"build": service, "ports": [f"{port}:3000"], "environment": {"PORT": "3000"}}
    (directory / "compose.yaml").write_text(json.dumps({"services": services}))
    lab.run("git", "init", "-q", "-b", "main", cwd=directory)
    commit(lab, directory, "Hello")
    lab.run("flynn", "compose", "up", "-y", cwd=directory, timeout_s=UP_TIMEOUT_S)
    lab.run("flynn", "-a", f"shop-{CHANGED_SERVICE}", "remote", "add", cwd=directory)
    return PushedShop(lab, f"shop-{CHANGED_SERVICE}", directory, f"{CHANGED_SERVICE}/server.js")


def other_services_ids(lab: Sandbox) -> set[str]:
    """Return the IDs of the releases and jobs of the services that no push changes."""
    outputs = [
        lab.run("flynn", "-a", f"shop-{service}", command, "--json").out
        for service in OTHER_SERVICES
        for command in ("release", "ps")
    ]
    return {item["id"] for output in outputs for item in json.loads(output)}


def measure(rounds: int) -> list[Row]:
    """Print the last push of each arm, and return the rows `compose_push` and `compose_push_answer`."""
    with running_platform() as lab, open_registry(lab.gateway) as registry:
        lab.run("flynn", "key-add")
        lab.run("flynn", "registry", "add", registry.address, "--insecure")
        code = shutil.copytree(ROOT / "tests/apps/express-shop", lab.directory / "code")
        (code / "Dockerfile").write_text(f"FROM {registry.add('node:22-slim')}\n{STEPS}")
        arms = {"project": deploy_project(lab, code).push_change, "single": deploy_single_app(lab, code).push_change}
        old_ids = other_services_ids(lab)
        samples = interleave(arms, rounds)
        if other_services_ids(lab) != old_ids:
            raise RuntimeError("a service that no push has changed has got another release or job")
    for arm, pushes in samples.items():
        print(f"compose_push: the last push of the arm {arm}\n{pushes[-1].format()}", flush=True)
        for push in pushes:
            build_count = sum("Image size is" in line for _, line in push.output)
            if build_count != 1:
                raise RuntimeError(f"a push has built {build_count} images:\n{push.format()}")
            if push.failed_request_count:
                raise RuntimeError(f"{push.failed_request_count} requests failed during a push:\n{push.format()}")
    ended_s, single_ended_s = ([push.ended_s for push in pushes] for pushes in samples.values())
    answer_s, single_answer_s = ([push.first_new_answer_s for push in pushes] for pushes in samples.values())
    return [
        row("compose_push", ended_s, single_ended_s, "a single app", "s"),
        row("compose_push_answer", answer_s, single_answer_s, "a single app", "s"),
    ]
