"""The loss of the controller leader's node causes one e-mail, and its return causes another."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path

import pytest

from tests.support.alert_receivers import MailReceiver, mail_receiver
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(900)]


def lose_the_leader(lab: Lab, node: Machine, mail: MailReceiver) -> None:
    wait_until("all nodes are voters", lambda: "1 more may fail" in node.run("flynn", "node"), 120)
    wait_until("there is no problem", lambda: "No problems" in node.try_run("flynn", "problems").out, 120)
    node.run("flynn", "alert", "add", "ops", mail.url, "--from", "lab@example.test", "--to", "ops@example.test")
    name = next(row["id"] for row in json.loads(node.run("hostd", "nodes", "--json")) if row["is_controller_leader"])
    survivor, subject = next(machine for machine in lab.machines() if machine.name != name), f"Node {name} ("

    cut_power([lab[name]])
    lost_s = time.monotonic()
    wait_until("the node is listed", lambda: subject in survivor.try_run("flynn", "problems").out, 90)
    print(f"listed after {time.monotonic() - lost_s:.1f} s")
    wait_until("the start arrives", lambda: mail.subjects(f"Critical: {subject}"), 90)
    lab[name].power_on()
    wait_until("the end arrives", lambda: mail.subjects(f"Resolved: {subject}"), 300)
    assert len(mail.subjects(subject)) == 2, mail.subjects()


async def test_lost_leader_node_is_reported_once(lab: Lab, three_nodes: list[Machine], tmp_path: Path) -> None:
    async with mail_receiver(tmp_path, "smtp+insecure", lab.gateway) as mail:
        await asyncio.to_thread(lose_the_leader, lab, three_nodes[0], mail)
