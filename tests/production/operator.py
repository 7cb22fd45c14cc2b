"""The operator's tools: shells on the nodes and on each team's computer, and ways to watch the cluster."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from discovery import clock
from tests.production.history import (
    ALL_APPS,
    APPS,
    PROJECT,
    PROJECT_APP,
    BrokenPromise,
    Interruption,
    OperatorCommand,
    ProductionHistory,
    ShopPage,
    ShopState,
    StatusReading,
    StepRecord,
)
from tests.production.infrastructure import Infrastructure
from tests.production.shop_repository import ShopCheckout
from tests.production.tickets_checkout import TicketsCheckout
from tests.production.visitor import Visitor
from tests.support.waiting import TIMEOUT_MULTIPLIER, wait_until
from vagrant.lab.machine import Machine

COMMAND_TIMEOUT_S = 1200
RECOVERY_TIMEOUT_S = 180
"""After a fault or an announced interruption. It leaves time to replace a job that was unhealthy for two minutes."""
SETTLE_TIMEOUT_S = 45
GOOD_VISIT_COUNT = 8
"""An app serves after this many consecutive visits, which include every action."""
ANNOUNCEMENT = re.compile(r"will be unavailable|processes are stopped")
"""How a command declines to run beside another one."""


class StepAborted(Exception):
    """An operation cannot continue. The reason is among its step's violations."""


class ClusterOperator:
    """`sources` has the directories of the installed version of hostd, and of those to update to."""

    def __init__(self, history: ProductionHistory, site: Infrastructure, sources: list[Path]) -> None:
        self.history, self.site, self.lab, self.sources = history, site, site.lab, sources
        self.visitor = Visitor(history, lambda name: site.dns.get(name, "A"), site.ca.root_pem())
        self.repository = ShopCheckout(self.home("shop") / "app")
        self.project = TicketsCheckout(self.home(PROJECT) / "app")
        # A single node has no memory to spare, and a release before 1.2 does not deploy a project as one.
        self.has_project = site.servers.count > 1 and (sources[0] / "controller/server/changes/deploy.py").exists()
        self.apps = ALL_APPS if self.has_project else APPS
        self.secrets = {"AWS_ACCESS_KEY_ID": site.s3.key, "AWS_SECRET_ACCESS_KEY": site.s3.secret}
        self.tokens: dict[str, str] = {}
        self.project_hook_url = ""
        self.project_hook_secret = ""
        self.failed_node: Machine | None = None
        self.deploy_started = threading.Event()
        self._processes: set[subprocess.Popen[bytes]] = set()
        self._is_interrupted = False

    @property
    def step(self) -> StepRecord:
        return self.history.steps[-1]

    @property
    def node(self) -> Machine:
        """Return a node on which to run `hostd`."""
        return next(node for node in self.lab.machines() if node != self.failed_node)

    def home(self, team: str) -> Path:
        return self.lab.directory / f"home-{team}"

    def report(self, check: str, message: str) -> None:
        self.step.violations.append(BrokenPromise(check, message))

    def require(self, condition: object, check: str, message: str) -> None:
        if not condition:
            self.report(check, message)
            raise StepAborted

    @contextmanager
    def threads(self) -> Iterator[ThreadPoolExecutor]:
        """Yield threads for overlapping commands. Ctrl+C ends those commands, instead of waiting for them."""
        with ThreadPoolExecutor() as threads:
            try:
                yield threads
            except KeyboardInterrupt:
                self._is_interrupted = True
                for process in list(self._processes):
                    process.terminate()
                raise

    def try_run(self, line: str, on: Machine | str = "shop", stdin: str = "", **secrets: str) -> OperatorCommand:
        """Run and record a shell command, as root on a node or in the repository on a team's computer."""
        command = self._execute(line, on, stdin, secrets)
        self.history.commands.append(command)
        if announcement := ANNOUNCEMENT.search(command.output):
            apps = ("shop", PROJECT_APP) if isinstance(on, Machine) else ("shop",)  # They share a PostgreSQL server.
            self.history.interruptions.append(Interruption(announcement[0], False, command.started_at, apps=apps))
        return command

    def run(self, line: str, on: Machine | str = "shop", stdin: str = "", **secrets: str) -> OperatorCommand:
        """Run a valid command, which must succeed."""
        return self.require_success(self.try_run(line, on, stdin, **secrets))

    def require_success(self, command: OperatorCommand) -> OperatorCommand:
        message = f"`{command.line}` exited with {command.status}: {command.output[-600:]}"
        self.require(command.status == 0, "command", message)
        return command

    def query(self, line: str, on: Machine | str = "shop") -> Any:
        """Return the JSON output of a command that only reads, or None if it has none."""
        with suppress(ValueError):
            return json.loads(self._execute(f"{line} --json 2>/dev/null", on, "", {}).output)
        return None

    def _execute(self, line: str, on: Machine | str, stdin: str, secrets: dict[str, str]) -> OperatorCommand:
        if self._is_interrupted:
            raise KeyboardInterrupt
        args = ["timeout", "--kill-after=10", str(COMMAND_TIMEOUT_S), "bash", "-o", "pipefail", "-c", line]
        env, cwd = Machine.environment() | secrets, None
        if isinstance(on, Machine):
            args = on.command(*args)
        else:
            home, cwd = self.home(on), self.home(on) / "app"
            env |= {"HOME": str(home), "FLYNN_APP": on, "PYTHONPATH": str(self.sources[0])}
            env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
            env["GIT_SSH_COMMAND"] = f"ssh -F {home}/.ssh/config -i {home}/.ssh/id_ed25519"  # ssh ignores HOME.
        started_at = clock.now_s()
        with tempfile.TemporaryFile("w+", errors="replace") as output:  # A daemon could keep a pipe open.
            process = subprocess.Popen(args, stdin=subprocess.PIPE, stdout=output, stderr=output, env=env, cwd=cwd)
            self._processes.add(process)
            try:
                process.communicate(stdin.encode())
            finally:
                process.terminate()  # Ctrl+C does not reach the process group of `timeout`, but it forwards this.
                self._processes.remove(process)
            output.seek(0)
            return OperatorCommand(line, started_at, clock.now_s(), process.returncode, output.read())

    def try_deploy(self, line: str, page: ShopPage, team: str = "shop") -> OperatorCommand:
        """Run a command that should change these parts of the shop's page."""
        self.deploy_started.set()
        command = self.try_run(line, team)
        self.step.deploys.append((command, page))
        return command

    def deploy(self, line: str, page: ShopPage, team: str = "shop") -> OperatorCommand:
        """Deploy something valid. It may fail only during a fault."""
        command = self.try_deploy(line, page, team)
        has_fault = self.history.has_fault_in(command.started_at, command.ended_at)
        return command if has_fault else self.require_success(command)

    def begin_fault(self, cause: str, apps: tuple[str, ...] = ALL_APPS) -> float:
        """Excuse failed deploys and the visitor's errors in `apps` until the next `settle`, and return the time."""
        self.history.interruptions.append(Interruption(cause, True, now_at := clock.now_s(), apps=apps))
        return now_at

    def read_shop(self) -> ShopState:
        return wait_until("the visitor reads the shop", self.visitor.read_state)

    def read_state(self) -> ShopState:
        """Read the shop, with the inventory. It omits the variables and counts, which operations change."""
        settings = self.query("flynn export")
        processes, inventory = settings.pop("processes"), list[str]()
        for name, process in processes.items():
            for volume in process.get("volumes", ()):  # A volume may grow, but must not shrink.
                size = volume.pop("size_bytes")
                size_mib = int(size[:-1]) * {"M": 1, "G": 1024}[size[-1]]
                inventory += [f"{name}: {mib} MiB of {volume['name']}" for mib in range(128, size_mib + 1, 128)]
        settings |= {name: process | {"count": None} for name, process in processes.items()}
        inventory += [
            f"{name}: {json.dumps(value, sort_keys=True)}" for name, value in settings.items() if name != "env"
        ]
        # An undo exchanges a database with the one that it had replaced, and gives that another suffix.
        names = [re.sub(r"(?<=-replaced)-\w+$", "", item["name"]) for item in self.query("flynn resource list --all")]
        inventory += [f"database {name} ({names[:index].count(name) + 1})" for index, name in enumerate(names)]
        backup_ids = frozenset(item["id"] for item in self.query("flynn volume backups list uploads")[0]["backups"])
        state = self._read_with_project() if self.has_project else self.read_shop()
        return replace(state, inventory=state.inventory.union(inventory), backup_ids=backup_ids)

    def _read_with_project(self) -> ShopState:
        """Read the shop and the compose project. The inventory has only the project's source and settings."""
        source = self.query("flynn source", PROJECT)["webhook"] or {}
        inventory = [f"source: {key} {source.get(key)}" for key in ("url", "repository_url", "branch", "has_token")]
        inventory.append(f"project: {self.query('flynn compose settings', PROJECT)}")
        attempts = self.query("flynn deploys", PROJECT)
        versions = wait_until("the project serves", self.visitor.read_project_versions)
        return replace(
            wait_until("the visitor reads the apps", self.visitor.read_state_with_tickets),
            inventory=frozenset(inventory),
            project_version=str(versions["web"]),
            project_attempts=frozenset(f"deploy {a['number']} of {a['commit'][:12]}: {a['state']}" for a in attempts),
        )

    def read_status(self) -> StatusReading:
        apps, findings = self.query("timeout 20 flynn apps", self.node), self.query("hostd doctor", self.node)
        self.require(findings is not None, "doctor", "hostd doctor printed no findings")
        reading = StatusReading(clock.now_s(), {app["name"]: app.get("state", "up") for app in apps or ()}, findings)
        self.history.readings.append(reading)
        return reading

    def wait(self, check: str, obstacle: Callable[[], str], timeout_s: float = RECOVERY_TIMEOUT_S) -> None:
        """Poll until `obstacle` returns an empty string. Its last result is a violation if the time runs out."""
        started_s = time.monotonic()
        while reason := obstacle():
            elapsed_s = time.monotonic() - started_s
            self.require(elapsed_s < timeout_s * TIMEOUT_MULTIPLIER, check, f"after {timeout_s:g} s, {reason}")
            time.sleep(min(1 + elapsed_s / 5, 8))  # Reading the status takes CPU time from the cluster.

    def failing_apps(self, since_at: float, apps: Iterable[str] = ()) -> str:
        """Describe the first of `apps` that fails. By default, examine all."""
        for app in apps or self.apps:
            errors = [visit.error for visit in self.history.visits if visit.app == app and visit.started_at > since_at]
            if len(errors) < GOOD_VISIT_COUNT or any(errors[-GOOD_VISIT_COUNT:]):
                return f"the {app} fails: {max(errors[-GOOD_VISIT_COUNT:], default='') or 'too few responses'}"
        return ""

    def follow_remedies(self, status: StatusReading, subcommands: str, options: str = "") -> None:
        """Run the commands that doctor has printed and that match `subcommands`, each once in a step."""
        for finding in status.findings:
            for line in re.findall(rf"`(flynn [^`]* (?:{subcommands}) [^`]*)`", finding["message"] + finding["hint"]):
                if not any(
                    line in item.line and item.started_at > self.step.started_at for item in self.history.commands
                ):
                    self.run(f"{line} {options}".rstrip(), self.node)

    def settle(self) -> None:
        """Wait until the visitor and the platform agree that everything works. This ends all interruptions."""
        since_at = clock.now_s()
        last_order = max((order.item for order in self.history.writes("orders")), default="")
        last_ticket = max((order.item for order in self.history.writes(PROJECT)), default="")
        interruptions = self.history.interruptions_in(since_at, since_at)

        def has_printed_new_ticket() -> bool:
            """It is never printed if the worker has another copy of the database than the web service."""
            return any(is_printed for item, is_printed in self.visitor.read_tickets().items() if item > last_ticket)

        def obstacle() -> str:
            try:
                reason = self.failing_apps(since_at)
                if not reason and self.visitor.read_state().last_printed <= last_order:
                    reason = "no new order is printed"
                if not reason and self.has_project and not has_printed_new_ticket():
                    reason = "no new ticket is printed"
            except (OSError, AssertionError) as error:
                reason = f"an app fails: {error}"
            if reason and clock.now_s() < since_at + 15:
                return reason
            status = self.read_status()
            if not reason and any(item.is_fault for item in interruptions):  # A fault can hit a backup or its test.
                self.follow_remedies(status, "backups create|backups verify")
            reasons = [reason, *(f"{finding['kind']}: {finding['message']}" for finding in status.findings)]
            reasons += [f"the {app} is not listed as up" for app in self.apps if status.app_states.get(app) != "up"]
            return "; ".join(filter(None, reasons))

        self.wait("recovery", obstacle, RECOVERY_TIMEOUT_S if interruptions else SETTLE_TIMEOUT_S)
        for interruption in interruptions:
            interruption.ended_at = min(interruption.ended_at, clock.now_s())
