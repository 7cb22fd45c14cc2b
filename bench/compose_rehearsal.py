"""Measure `flynn compose up --rehearse` of three services that share one `build`, beside an earlier commit."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

from bench.compose import STEPS, UP_TIMEOUT_S
from bench.idle import interruptible_sleep, running_platform
from bench.measure import Row, interleave, row
from bench.push_to_200 import fetch_page
from vagrant.lab.registry import LabRegistry, open_registry
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import ROOT, Sandbox

BASELINE_COMMIT = "b75114e3"
"""Release 1.1.0 and a change to a test. It rehearses a project with one build for each service."""
SETTLE_S = 10.0
"""A node removes the fork's database and the old jobs after the command has ended, which would slow the other arm."""
CONNECT_JS = 'const database = require("knex")({ client: "pg", connection: process.env.DATABASE_URL });\n'
MIGRATE_JS = """
const sql = `CREATE TABLE IF NOT EXISTS orders (id serial); ALTER TABLE orders ADD note_${Date.now()} text`;
database.raw(sql).then(() => database.destroy());
"""
WORKER_JS = 'setInterval(() => database("orders").count().then(console.log), 5000);\n'


def compose_document() -> dict[str, object]:
    database = {"POSTGRES_USER": "shop", "POSTGRES_PASSWORD": "secret", "POSTGRES_DB": "shop"}
    shared = {"build": ".", "environment": {"DATABASE_URL": "postgres://shop:secret@db/shop", "PORT": "3000"}}
    after_migration = {"migrate": {"condition": "service_completed_successfully"}}
    services = {
        "db": {"image": "postgres:17", "environment": database},
        "migrate": shared | {"command": ["node", "migrate.js"], "depends_on": ["db"]},
        "web": shared | {"ports": ["8000:3000"], "depends_on": after_migration},
        "worker": shared | {"command": ["node", "worker.js"], "depends_on": after_migration},
    }
    return {"services": services}


class ShopProject:
    """The Express shop as a deployed project of a migration, a web service and a worker."""

    def __init__(self, lab: Sandbox, registry: LabRegistry, arm: str) -> None:
        self._lab = lab
        self._arm = arm
        self._offer_number = 0
        self._directory = shutil.copytree(ROOT / "tests/apps/express-shop", lab.directory / "shop")
        (self._directory / "compose.yaml").write_text(json.dumps(compose_document()))
        (self._directory / "Dockerfile").write_text(f"FROM {registry.add('node:22-slim')}\n{STEPS}")
        (self._directory / "migrate.js").write_text(CONNECT_JS + MIGRATE_JS)
        (self._directory / "worker.js").write_text(CONNECT_JS + WORKER_JS)
        lab.run("flynn", "registry", "add", registry.address, "--insecure")
        self._compose_up()

    def rehearsed_change_s(self) -> float:
        """Deploy one changed line. Raises `RuntimeError` unless it has been rehearsed and is then served."""
        server = self._directory / "server.js"
        old_offer = f"Offer {self._offer_number} of"
        self._offer_number += 1
        new_offer = f"Offer {self._offer_number} of"
        server.write_text(server.read_text().replace(old_offer, new_offer))
        started_s = time.monotonic()
        output = self._compose_up("--rehearse")
        elapsed_s = time.monotonic() - started_s
        if "The rehearsal passed" not in output or output.count("Running migrate") != 2:
            raise RuntimeError(f"{self._arm}: the migration has not run both on a fork and on the real data")
        interruptible_sleep(SETTLE_S)
        if new_offer not in fetch_page(self._lab, "shop-web.flynn.test"):
            raise RuntimeError(f"{self._arm}: shop-web does not serve the changed line")
        return elapsed_s

    def _compose_up(self, *options: str) -> str:
        """Print the command's output with the seconds since its start, and return it. Raises `RuntimeError`."""
        command = ("flynn", "compose", "up", "-y", *options)
        lines = []
        started_s = time.monotonic()
        with self._lab.start(
            *command, cwd=self._directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as process:
            timer = threading.Timer(UP_TIMEOUT_S, process.kill)
            timer.start()
            try:
                for line in process.stdout or ():
                    print(f"{self._arm} {time.monotonic() - started_s:6.1f} s  {line}", end="", flush=True)
                    lines.append(line)
            finally:
                timer.cancel()
        if process.returncode:
            raise RuntimeError(f"{self._arm}: flynn compose up ended with status {process.returncode}")
        return "".join(lines)


def measure(rounds: int) -> list[Row]:
    """Return the row `compose_rehearsal`."""
    with ExitStack() as stack:
        baseline_dir = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hostd-release-")))
        labs = {
            "baseline": stack.enter_context(running_platform(export_release(BASELINE_COMMIT, baseline_dir), "b")),
            "current": stack.enter_context(running_platform()),
        }
        arms = {}
        for arm, lab in labs.items():
            registry = stack.enter_context(open_registry(lab.gateway))
            arms[arm] = ShopProject(lab, registry, arm).rehearsed_change_s
        samples_s = interleave(arms, rounds)
    return [row("compose_rehearsal", samples_s["current"], samples_s["baseline"], f"commit {BASELINE_COMMIT}", "s")]
