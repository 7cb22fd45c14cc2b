"""Another team's pushes, app and alerts work while a deployer sends extreme requests, and afterwards.

`make hostile-deployer-test` sets DURATION_S and SEED.
"""

from __future__ import annotations

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from discovery.types import StoreStatus
from hostd.types.jobs import Job
from hostd.types.limits import MIB
from tests.support.alert_receivers import MailReceiver, mail_receiver
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.hostile import TEAM_QUOTA, attack_node
from vagrant.lab.machine import Machine, cut_power

DURATION_S, SEED = float(os.environ.get("DURATION_S", "120")), int(os.environ.get("SEED", "1"))
STEP_TIMEOUT_S = 120.0
ROUND_PAUSE_S = 15.0
DAEMON_COMMANDS = ("controller.start controller", "discovery.daemon", "hostd.cli daemon")
DAEMON_MEMORY_MAX_MIB = 512
"""Half of the controller's memory limit."""
PUSH_SCRIPT = """
set -e
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
echo "$1" >index.html
git commit -q -a -m "$1"
git push -q flynn main
"""

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(DURATION_S + 1800),
]


def deployer_token(node: Machine, team: str, app: str) -> str:
    node.run("flynn", "team", "create", team)
    node.run("flynn", "-a", app, "team", "move", team)
    return node.run("flynn", "-a", app, "token", "create", team, "--role", "deployer", "--secrets").strip()


def controller_ids(node: Machine) -> set[str]:
    jobs = node.request("api/hostd.sock", "/jobs?active", list[Job])
    return {job.spec.id for job in jobs if job.spec.labels.get("app_name") == "controller"}


def check_memory(node: Machine) -> None:
    """Print the size of the store and the resident memory of each daemon, which must stay bounded."""
    processes = [line.split(maxsplit=1) for line in node.run("ps", "-ewwo", "rss=,args=").splitlines()]
    memory_mib = {
        command: max(int(rss_kib) for rss_kib, args in processes if f"-m {command}" in args) // 1024
        for command in DAEMON_COMMANDS
    }
    store = node.request("discovery/discovery.sock", "/status", StoreStatus)
    print(f"  {store.key_count} keys, {store.disk_bytes // MIB} MiB on disk; memory in MiB: {memory_mib}", flush=True)
    assert max(memory_mib.values()) < DAEMON_MEMORY_MAX_MIB


def push_and_raise_an_alert(node: Machine, mail: MailReceiver, token: str, name: str) -> None:
    """Act as team blue. Each round fails its own schedule, so that no earlier message can satisfy it."""
    started_s = time.monotonic()
    node.run("bash", "-c", PUSH_SCRIPT, "bash", name, cwd="/root/hello", timeout_s=STEP_TIMEOUT_S)
    request = ("curl", "-sSf", "-m", "10", "-H", "Host: hello.flynn.test", "http://127.0.0.1")
    wait_until("the pushed page is served", lambda: node.run(*request) == f"{name}\n", 10)
    pushed_s = time.monotonic()
    headers = ("-H", "Host: controller.flynn.test", "-H", f"Authorization: Bearer {token}")
    node.run("curl", "-ksSf", "-m", "3", *headers, "https://127.0.0.1/apps/hello/jobs")
    cron = ("flynn", "-a", "hello", "cron")
    node.run(*cron, "add", name, "@yearly", "--", "false", timeout_s=STEP_TIMEOUT_S)
    assert node.try_run(*cron, "run", name, timeout_s=STEP_TIMEOUT_S).status != 0
    wait_until("the alert arrives", lambda: mail.subjects(f"schedule {name} of app hello"), STEP_TIMEOUT_S)
    print(f"{name}: push {pushed_s - started_s:.1f} s, alert {time.monotonic() - pushed_s:.1f} s", flush=True)
    node.run(*cron, "remove", name, timeout_s=STEP_TIMEOUT_S)


def run_campaign(node: Machine, mail: MailReceiver) -> None:
    node.run("flynn", "alert", "add", "ops", mail.url, "--from", "lab@example.test", "--to", "ops@example.test")
    node.run("flynn", "create", "evil")
    node.run("flynn", "-a", "evil", "deploy", cwd="/root/hello")
    red_token, blue_token = deployer_token(node, "red", "evil"), deployer_token(node, "blue", "hello")
    set_quota = ("flynn", "team", "quota", "red", *TEAM_QUOTA)
    wait_until("the cluster version allows quotas", lambda: node.try_run(*set_quota).status == 0, STEP_TIMEOUT_S)
    push_and_raise_an_alert(node, mail, blue_token, "before")
    (controller_id,) = controller_ids(node)

    is_done, deadline_s, round_number = Event(), time.monotonic() + DURATION_S, 0
    with ThreadPoolExecutor(1) as threads:
        attack = threads.submit(asyncio.run, attack_node(node.address, red_token, "evil", SEED, is_done.is_set))
        try:
            while time.monotonic() < deadline_s and not attack.done():
                round_number += 1
                push_and_raise_an_alert(node, mail, blue_token, f"round-{round_number}")
                check_memory(node)
                time.sleep(ROUND_PAUSE_S)
        finally:
            is_done.set()
    attacker = attack.result()
    print(f"seed {SEED}: {attacker.summary()}")
    assert attacker.failures == []
    assert attacker.accepted_bytes > 500_000
    push_and_raise_an_alert(node, mail, blue_token, "after")
    assert controller_ids(node) == {controller_id}, "the controller was restarted"

    # What the attacker has stored must not stop the next controller either.
    node.run("sync")
    cut_power([node])
    node.power_on()
    wait_until("the platform is up", lambda: node.try_run("git", "ls-remote", "flynn", cwd="/root/hello").out, 300)
    wait_until("hello runs", lambda: node.try_run("flynn", "-a", "hello", "ps").out.split().count("up") == 2, 120)
    push_and_raise_an_alert(node, mail, blue_token, "restarted")


async def test_hostile_deployer_does_not_stop_another_team(lab: Lab, node: Machine, tmp_path: Path) -> None:
    async with mail_receiver(tmp_path, "smtp+insecure", lab.gateway) as mail:
        await asyncio.to_thread(run_campaign, node, mail)
