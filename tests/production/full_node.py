"""What an operator does to a small or full node. Each step succeeds, or ends with a true explanation."""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from discovery import clock
from tests.production import operations, runner, timeline
from tests.production.history import OperatorCommand
from tests.production.operator import ClusterOperator, StepAborted
from tests.production.shop_repository import commit_all
from tests.production.visitor import DOMAIN
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import ROOT, sh

ORDER_MAX_S = 2.0
MEMORY_EXPLANATION = re.compile(
    r"ran out of memory\. It had \d+ MiB|was evicted because|has too little free memory|could spare only \d+ MiB"
)
LEAKING_APP = """
import http.server, os, threading, time

def leak():
    time.sleep(25)
    blocks = []
    while True:
        blocks.append(os.urandom(2**20))
        time.sleep(0.03)

threading.Thread(target=leak, daemon=True).start()
http.server.test(http.server.SimpleHTTPRequestHandler, port=int(os.environ["PORT"]), bind="0.0.0.0")
"""
DOCKERFILE = """
FROM scratch
ADD base.tar /
RUN apt-get update && apt-get install -y --no-install-recommends busybox
RUN mkdir /srv/www && echo Hello >/srv/www/index.html
CMD exec busybox httpd -f -p $PORT -h /srv/www
"""
COPY_SCRIPT = (
    "cd /var/tmp && head -c 128M /dev/urandom >one && truncate -s 4G one && "
    "cat one | cp --sparse=always /dev/stdin two && cmp one two && rm one two"
)
"""Most of the file is a hole. Reading it fills the page cache, and spares the disk that the test itself needs."""
COPY_PAUSE_S = 20.0
COPY_COMMANDS = (COPY_SCRIPT, f"hostd run --image base --memory 2048 --disk 8192 -- sh -c '{COPY_SCRIPT}'")


def _create_app(operator: ClusterOperator, name: str, source: Path | None = None) -> Path:
    """Create another app of the blog's team, and return its directory."""
    directory = operator.home("blog") / name
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(source, directory) if source else directory.mkdir()
    sh("git", "init", "-q", "-b", "main", str(directory))
    keygen = f"rm -f ~/.ssh/{name}* && ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/{name}"
    operator.run(f"cd ~/{name} && flynn create {name} && {keygen}", "blog")
    operator.run(f"flynn key add -a {name} -", operator.node, (operator.home("blog") / f".ssh/{name}.pub").read_text())
    return directory


def _push(operator: ClusterOperator, name: str) -> OperatorCommand:
    commit_all(operator.home("blog") / name)
    ssh = f"ssh -F $HOME/.ssh/config -i $HOME/.ssh/{name} -o IdentitiesOnly=yes"
    return operator.try_run(f'cd ~/{name} && GIT_SSH_COMMAND="{ssh}" git push flynn main', "blog")


def _judge_push(operator: ClusterOperator, name: str, push: OperatorCommand, *, must_succeed: bool = False) -> None:
    """Visit and delete the app. A failed push must have named the memory as its cause."""
    if push.status == 0 or must_succeed:
        operator.require_success(push)
        client = replace(operator.visitor.blog, host=f"{name}.{DOMAIN}")
        wait_until(f"{name} serves", partial(client.get, "/"), 180)
    else:
        operator.require(MEMORY_EXPLANATION.search(push.output), "explanation", push.output[-1500:])
        operator.require("hostd swap enable" in push.output, "explanation", f"no remedy in {push.output[-1500:]}")
    print(f"     {name}: status {push.status} after {push.ended_at - push.started_at:.0f} s", flush=True)
    operator.run(f"flynn -a {name} delete --purge -y", "blog")


def push_nextjs(operator: ClusterOperator, *, must_succeed: bool = False) -> None:
    _create_app(operator, "next", ROOT / "tests/apps/next")
    _judge_push(operator, "next", _push(operator, "next"), must_succeed=must_succeed)


def push_nextjs_with_swap(operator: ClusterOperator) -> None:
    swaps_before = Path("/proc/swaps").read_text()
    operator.run("hostd swap enable", operator.node)
    try:
        push_nextjs(operator, must_succeed=True)
    finally:
        operator.run("hostd swap disable", operator.node)
    assert Path("/proc/swaps").read_text() == swaps_before


def push_three_apps(operator: ClusterOperator) -> None:
    _create_app(operator, "flask", ROOT / "examples/flask")
    with operator.threads() as threads:
        flask = threads.submit(_push, operator, "flask")
        others = [threads.submit(operation, operator, 0) for operation in (operations.push, operations.deploy_blog)]
        for future in others:
            future.result()
        _judge_push(operator, "flask", flask.result())


def push_dockerfile(operator: ClusterOperator, *, must_succeed: bool = False) -> None:
    directory = _create_app(operator, "image")
    (directory / "Dockerfile").write_text(DOCKERFILE)
    tar = "tar -C / --one-file-system --exclude=./etc/resolv.conf --exclude=./etc/hosts -cf - . | base64"
    operator.node.run("sh", "-c", f"hostd run --image base -- sh -c '{tar}' | base64 -d >/root/base.tar")
    shutil.move(operator.node.root / "root/base.tar", directory)
    _judge_push(operator, "image", _push(operator, "image"), must_succeed=must_succeed)


def _evicted_apps(operator: ClusterOperator, since_at: float) -> list[str | None]:
    jobs = [job for job in operator.query("hostd ps --all", operator.node) if job["end_reason"] == "evicted"]
    return [job["spec"]["labels"].get("app_name") for job in jobs if job["ended_at"] > since_at]


def leak_memory(operator: ClusterOperator) -> None:
    """Deploy an app that grows by 30 MiB a second. It must be stopped, and nothing else may be."""
    directory = _create_app(operator, "leak")
    (directory / "app.py").write_text(LEAKING_APP)
    (directory / "requirements.txt").touch()
    (directory / "Procfile").write_text("web: python app.py\n")
    operator.require_success(_push(operator, "leak"))
    since_at = operator.begin_fault("an app leaks", apps=())

    operator.wait("eviction", lambda: "" if _evicted_apps(operator, since_at)[1:] else "it was not evicted twice", 300)
    names = set(_evicted_apps(operator, since_at))
    operator.require(names == {"leak"}, "eviction", f"jobs of these apps were evicted: {names}")
    events = operator.run("flynn -a leak log", "blog").output
    operator.require("evicted" in events, "eviction", "the app's log does not name the eviction")
    operator.run("flynn -a leak delete --purge -y", "blog")


def build_and_copy(operator: ClusterOperator) -> None:
    """Run two builds while a job and the host each copy a file as large as the node's memory. No job may be evicted.

    Visits may fail, because nothing divides the lab's disk time, and Valkey's fsync can outlast its client's timeout.
    """
    operator.begin_fault("copies saturate the disk")
    has_built = threading.Event()

    def copy_until_built(command: str) -> None:
        while not has_built.wait(COPY_PAUSE_S):
            operator.run(command, operator.node)

    with operator.threads() as threads:
        copies = [threads.submit(copy_until_built, command) for command in COPY_COMMANDS]
        try:
            builds = [threads.submit(push, operator, must_succeed=True) for push in (push_nextjs, push_dockerfile)]
            for future in builds:
                future.result()
        finally:
            has_built.set()
        for future in copies:
            future.result()
    log = operator.run("journalctl -u hostd --no-pager --grep 'evicting|low on memory' || true", operator.node).output
    operator.require("evicting" not in log and "low on memory" not in log, "eviction", log)
    operator.require(not _evicted_apps(operator, 0), "eviction", "the kernel has ended a job")


def back_up_and_test(operator: ClusterOperator) -> None:
    for kind, name in (("pg", ""), ("redis", ""), ("volume", "uploads")):
        operator.run(f"flynn {kind} backups create {name} && flynn {kind} backups verify {name}")


def update(operator: ClusterOperator) -> None:
    operations.update(operator, 0)


def fill_memory(operator: ClusterOperator, used_share: float) -> None:
    """Start a job that takes memory until this much of the node's is in use."""
    node = operator.query("hostd stats", operator.node)["node"]
    size_bytes = int(node["memory_available_bytes"] - (1 - used_share) * node["memory_bytes"])
    program = f"import os, time; data = os.urandom({size_bytes}); time.sleep(1e6)"
    limit_mib = 2 * size_bytes // 2**20
    operator.run(f"hostd run -d --image system --memory {limit_mib} -- python3 -c '{program}'", operator.node)


def run_step(operator: ClusterOperator, action: Callable[[ClusterOperator], None]) -> None:
    """Run and judge a step like any other, and also require that no order is slow. Raises `StepAborted`."""
    runner.run_step(operator, getattr(action, "__name__", "step"), (), partial(action, operator))
    history, step = operator.history, operator.step
    orders = [
        order
        for order in history.writes("orders")
        if order.ended_at > step.started_at
        and not any(item.apps for item in history.interruptions_in(order.started_at, order.ended_at))
    ]
    slowest_s = max((order.ended_at - order.started_at for order in orders), default=clock.now_s() - step.started_at)
    if slowest_s > ORDER_MAX_S:
        operator.report("latency", f"an order took {slowest_s:.1f} s")
    print(f"{timeline.describe_step(history, ())}: {len(orders)} orders, the slowest in {slowest_s:.2f} s", flush=True)
    if step.violations:
        raise StepAborted
