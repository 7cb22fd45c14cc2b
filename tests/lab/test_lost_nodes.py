"""A cluster without S3 grows from one node to three. Each node in turn is then permanently lost and replaced.

The recovery uses only the commands of "Recover from a lost node", which are read from the guide.
"""

from __future__ import annotations

import json
import re
import shlex
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from controller.model.resources import BackupReport
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.snapshots import blobs_on, is_serving, up_jobs
from tests.lab.volume_support import backup_report, run_in_app
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
GUIDE = Path(__file__).parents[2] / "docs/backup-and-recovery.md"
ENGINES = ("pg", "redis", "mysql")
TIMEOUT_S = 420.0


def guide_command(word: str, lost_name: str = "") -> list[str]:
    block = GUIDE.read_text().partition("## Recover from a lost node")[2].split("```")[1]
    commands = [shlex.split(line, comments=True) for line in block.splitlines()]
    (command,) = (args for args in commands if word in args)
    return [lost_name if arg == "node3" else arg for arg in command]


@dataclass
class Estate:
    """The app `shop` with three databases and the app `hello` with a volume, as seen from a surviving node."""

    lab: Lab
    node: Machine
    value: str = ""

    @property
    def shop(self) -> DatabaseApp:
        return DatabaseApp(self.node, "shop")

    def write(self, value: str) -> None:
        """Store a value everywhere, and back it up. PostgreSQL relies on its WAL archive."""
        self.value, sql = value, f"DELETE FROM note; INSERT INTO note VALUES ('{value}')"
        self.shop.query(sql)
        self.shop.flynn("mysql", "console", "--", "-e", sql)
        self.shop.flynn("redis", "console", "--", "set", "note", value)
        run_in_app(self.node, f"echo {value} >/data/note; sync /data/note")
        self.node.run("flynn", "-a", "hello", "volume", "backups", "create", "data", timeout_s=BUILD_TIMEOUT_S)
        for engine in ("redis", "mysql"):
            self.shop.flynn(engine, "backups", "create")

    def read(self, prefix: str = "") -> list[str]:
        return [
            self.shop.query("SELECT * FROM note", f"{prefix}DATABASE_URL")[0][0],
            self.shop.flynn("redis", "console", "-r", f"{prefix}REDIS", "--", "get", "note"),
            self.shop.flynn("mysql", "console", "-r", f"{prefix}MYSQL", "--", "-Ne", "SELECT * FROM note"),
            run_in_app(self.node, "cat /data/note").strip(),
        ]

    def backup_ids(self) -> set[str]:
        """Return the usable backups. PostgreSQL lists only those from which its WAL archive has no gap.

        A recovered MariaDB lists its older backups as a window instead.
        """
        ids = {backup.id for engine in ("pg", "redis") for backup in self.shop.backups(engine).backups}
        return ids | {backup["id"] for backup in backup_report(self.node)["backups"]}

    def doctor(self) -> str:
        return " ".join(self.node.try_run(*guide_command("doctor")).text.split())

    def is_redundant(self) -> bool:
        if "No problems found" not in self.doctor():
            return False
        if not all(up_jobs(machine, "blobstore") for machine in self.lab.machines()):
            return False
        if 1 in Counter(blob for machine in self.lab.machines() for blob in blobs_on(machine)).values():
            return False  # Doctor does not report a blob that awaits its second copy.
        roles = sorted(member.role for resource in self.shop.resources() for member in resource.members)
        return roles == ["primary"] * 3 + ["standby"] * 3 and all(map(is_settled, map(self.shop.backups, ENGINES)))

    def wait(self, description: str, condition: Callable[[], object]) -> None:
        try:
            wait_until(description, condition, TIMEOUT_S)
        except BaseException:
            print(self.doctor(), *(self.shop.try_flynn(engine, "backups").text for engine in ENGINES), sep="\n")
            apps = self.node.try_run("flynn", "apps", "--all").out
            for name in ("controller", *re.findall(r"(?:backups|postgres|redis|mysql)-\w+", apps)):
                print(self.node.try_run("flynn", "-a", name, "log", "-n", "50").text)
            raise

    def lose_and_replace(self, lost: Machine) -> None:
        ids, urls = self.backup_ids(), self.shop.flynn("env")
        lost_kinds = [
            item.provider
            for item in self.shop.resources()
            if [member.host_id for member in item.members] == [lost.name]
        ]
        lost_kinds += ["volume"] * self.has_volume(lost)
        print(f"losing {lost.name} with {lost_kinds}; {len(ids)} backups on {self.shop.backups().destination}")
        self.lab.remove(lost)
        self.node = self.lab.machines()[0]
        self.wait("the loss is noticed", lambda: re.search(rf"Node {lost.name} \S+ is down", self.doctor()))
        output = self.node.run(*guide_command("recover", lost.name), "--yes", timeout_s=BUILD_TIMEOUT_S)
        print(output)
        assert output.count("Recovered ") == len(lost_kinds)
        self.node.run(*guide_command("rotate"), timeout_s=1200)
        join_command = json.loads(self.node.run(*guide_command("token"), "--json"))["command"]
        self.lab.add(name={"a": "d", "b": "e", "c": "f"}[lost.name]).run("sh", "-c", join_command)
        self.wait("redundancy is restored and doctor finds no problem", self.is_redundant)
        assert (self.read(), self.shop.flynn("env"), is_serving(self.node)) == ([self.value] * 4, urls, True)
        assert self.backup_ids() >= ids

    def has_volume(self, machine: Machine) -> bool:
        volumes = json.loads(self.node.run("flynn", "-a", "hello", "volume", "list", "--json"))
        return any((volume["name"], volume["host_id"]) == ("data", machine.name) for volume in volumes)


def is_settled(report: BackupReport) -> bool:
    is_busy = report.is_backup_pending or report.is_verification_pending
    return report.destination.startswith("nodes ") and report.verified_at > 0 and not is_busy and not report.error


def test_backups_survive_the_loss_of_each_node(lab: Lab, node: Machine) -> None:
    estate, shop = Estate(lab, node), DatabaseApp.create(node, "shop")
    for provider in ("redis", "mysql"):
        node.run(
            "flynn", "-a", "shop", "resource", "add", provider, "--as", provider.upper(), timeout_s=BUILD_TIMEOUT_S
        )
    node.run("flynn", "-a", "hello", "volume", "add", "data:/data", "-s", "64M")
    node.run("flynn", "-a", "hello", "volume", "backups", "enable", "data")
    shop.query("CREATE TABLE note (value text)")
    shop.flynn("mysql", "console", "--", "-e", "CREATE TABLE note (value text)")
    estate.wait("PostgreSQL has a backup", lambda: shop.backups().backups)
    estate.write("first")
    first_time = shop.query("SELECT clock_timestamp()")[0][0].isoformat()
    first_volume_backup = backup_report(node)["backups"][-1]["id"]

    machines = [node, lab.add_node(), lab.add_node()]
    estate.wait("the backups have two copies", estate.is_redundant)
    for machine in machines:
        estate.write(f"before-{machine.name}")
        estate.lose_and_replace(machine)

    for engine, variable in zip(ENGINES, ("DATABASE", "REDIS", "MYSQL"), strict=True):
        estate.shop.flynn(engine, "restore", "--at", first_time, "--as", f"OLD_{variable}")
    estate.node.run("flynn", "-a", "hello", "volume", "restore", "data", "--backup", first_volume_backup, "--yes")
    assert estate.read("OLD_") == ["first"] * 4
