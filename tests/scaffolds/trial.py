"""Try one project as a new user would: push it, follow at most one printed command, use it, and push again."""

from __future__ import annotations

import enum
import re
import secrets
import shutil
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, redirect_stderr
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from playwright.sync_api import Page

from tests.scaffolds.visitor import NoteForm, visit
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app
from vagrant.lab.sandbox import Sandbox

PUSH = "git push flynn main"
PUSH_TIMEOUT_S = 1800.0
PRINTED_COMMAND = re.compile(r"To fix it, run: (.*\S)")
BUILD_COMMAND = re.compile(r"! .*: (flynn .* && git push .*\S)")
"""A failed build can offer several commands, the most likely one first."""
DEPLOYING_COMMAND = re.compile(r"git push|flynn (-a \S+ )?(rebuild|deploy)")
DEPLOYED = "Application deployed"
WARNING = re.compile(r"^(?:remote:)? +! +(?!\[remote rejected)(\S.*?) *$", re.MULTILINE)
DATA_LOSS = re.compile(r"\b(lost|loses?|volume)\b")
"""Matches a warning or a printed command that is about data outside a volume."""


class TrialOutcome(enum.StrEnum):
    AT_ONCE = "at once"
    AFTER_COMMAND = "after one command"
    NOT_USABLE = "not usable"


@dataclass(frozen=True)
class TrialProject:
    """A directory to push, and how to use the app. `name` becomes the app's name."""

    name: str
    directory: Path
    scenario: NoteForm
    providers: Sequence[str] = ()
    """The resources to add before the first push, such as `postgres`."""
    changed_file: str = "README.md"
    """The second push appends an empty line to this file."""
    versions: dict[str, str] = field(default_factory=dict)


class TrialStep(msgspec.Struct, frozen=True, kw_only=True):
    """A push, or the printed command. `line_count` includes git's own lines."""

    command: str
    status: int
    duration_s: float
    line_count: int
    warnings: list[str]


class TrialResult(msgspec.Struct, kw_only=True):
    name: str
    versions: dict[str, str] = {}
    outcome: TrialOutcome = TrialOutcome.NOT_USABLE
    command: str = ""
    """The printed command, if it was run."""
    failures: list[str] = []
    """Why the command was needed, and why the app is not usable."""
    is_silently_broken: bool = False
    """Whether the app failed after "Application deployed" without any warning, or lost data without such a warning."""
    steps: list[TrialStep] = []


def try_project(sandbox: Sandbox, project: TrialProject, results_dir: Path, *, keeps_app: bool = False) -> TrialResult:
    """Run the trial, and delete the app. The outputs, screenshots and result.json replace `results_dir/NAME`."""
    log_dir = results_dir / project.name
    shutil.rmtree(log_dir, ignore_errors=True)
    log_dir.mkdir(parents=True)
    trial = ProjectTrial(sandbox, project, log_dir)
    with (log_dir / "commands.log").open("w", buffering=1) as log, redirect_stderr(log):
        trial.delete_app()  # An earlier trial may have kept it.
        try:
            trial.run()
        finally:
            sandbox.try_run("bash", "-c", f"flynn -a {project.name} log > '{log_dir}/app.log' 2>&1")
            if not keeps_app:
                trial.delete_app()
    (log_dir / "result.json").write_bytes(msgspec.json.format(msgspec.json.encode(trial.result)))
    return trial.result


class ProjectTrial:
    """The state of one trial. Every text that the app has accepted must survive until the end."""

    def __init__(self, sandbox: Sandbox, project: TrialProject, log_dir: Path) -> None:
        self._sandbox, self._project, self._log_dir = sandbox, project, log_dir
        self._repository = sandbox.directory / project.name
        self._domain = f"{project.name}.example.test"
        self._ca_file = sandbox.directory / "cluster-ca.crt"
        self._outputs: list[str] = []
        self._texts: list[str] = []
        self.result = TrialResult(name=project.name, versions=project.versions)

    def run(self) -> None:
        new_app(self._sandbox, self._project.name, self._project.directory, "main")
        for provider in self._project.providers:
            self._flynn("resource", "add", provider)
        self._shell(PUSH)
        self._add_domain()
        if self._printed_command() and self._warns_of_data_loss():
            self.result.failures.append("the push warned that data will be lost")
            self._run_printed_command()
        if self._passes(self._use_form) and self._passes(self._push_change) and self._find_texts():
            self.result.outcome = TrialOutcome.AFTER_COMMAND if self.result.command else TrialOutcome.AT_ONCE

    def delete_app(self) -> None:
        if self._repository.exists():
            self._sandbox.try_run("flynn", "delete", "--purge", "-y", "--with-volumes", cwd=self._repository)
            shutil.rmtree(self._repository)

    def _passes(self, check: Callable[[], None]) -> bool:
        """Run a check. If it fails and the one command is still unused, run that and repeat the check."""
        try:
            check()
        except AssertionError as error:
            self.result.failures.append(str(error).partition("\n")[0])
            self.result.is_silently_broken |= DEPLOYED in self._outputs[-1] and not self.result.steps[-1].warnings
            if self.result.command or not self._printed_command():
                return False
            self._run_printed_command()
            return self._passes(check)
        return True

    def _use_form(self) -> None:
        step = self.result.steps[-1]
        assert step.status == 0, f"the {'push' if step.command == PUSH else 'command'} ended with status {step.status}"
        for origin in (self._printed_url(), f"https://{self._domain}"):
            text = f"note-{secrets.token_hex(4)}"
            with self._visit(origin, "save") as page:
                self._project.scenario.save(page, text)
            self._texts.append(text)

    def _push_change(self) -> None:
        old_jobs = set(self._flynn("ps", "-q").split())
        with (self._repository / self._project.changed_file).open("a") as file:
            file.write("\n")
        commit(self._sandbox, self._repository, "Add an empty line")
        assert self._shell(PUSH).status == 0, "the second push failed"
        assert set(self._flynn("ps", "-q").split()) - old_jobs, "the second push started no job"

    def _find_texts(self) -> bool:
        try:
            with self._visit(f"https://{self._domain}", "find") as page:
                for text in self._texts:
                    self._project.scenario.find(page, text)
        except AssertionError as error:
            self.result.failures.append(f"after the second push, {error}")
            self.result.is_silently_broken |= not self._warns_of_data_loss()
            return False
        return True

    def _add_domain(self) -> None:
        """Add a route after the first push, as a user does once the app exists."""
        self._flynn("route", "add", "http", self._domain)
        self._ca_file.write_text(self._flynn("cert", "ca"))
        options = ("-sSI", "-m", "5", "--cacert", str(self._ca_file), "--connect-to", f"::{self._sandbox.host_ip}:")
        write_out = ("-o", "/dev/null", "-w", "%{time_appconnect}")  # 0 without a handshake; the app need not answer
        command = ("curl", *options, *write_out, f"https://{self._domain}/")
        wait_until("the domain has a certificate", lambda: float(self._sandbox.try_run(*command).out), 60)

    def _printed_command(self) -> str:
        commands = PRINTED_COMMAND.findall(self._outputs[-1])[-1:] or BUILD_COMMAND.findall(self._outputs[-1])
        return str(commands[0]) if commands else ""

    def _printed_url(self) -> str:
        text = "".join(self._outputs) + self._flynn("info")  # A rejected push prints no URL.
        match = re.search(rf"http://{self._project.name}\.[\w.-]+\.sslip\.io", text)
        assert match, "no URL was printed"
        return match[0]

    def _warns_of_data_loss(self) -> bool:
        warnings = [line for step in self.result.steps for line in step.warnings]
        return any(DATA_LOSS.search(line) for line in [*warnings, self._printed_command()])

    def _run_printed_command(self) -> None:
        command = self.result.command = self._printed_command()
        was_rejected = self.result.steps[-1].status != 0
        if self._shell(command).status == 0 and was_rejected and not DEPLOYING_COMMAND.search(command):
            self._shell(PUSH)

    def _shell(self, command: str) -> TrialStep:
        """Run a command line in the repository. Its output goes to a numbered file while it runs."""
        log_file = self._log_dir / f"{len(self._outputs) + 1}-{'push' if command == PUSH else 'command'}.log"
        started_s = time.monotonic()
        with log_file.open("w") as log:
            args = ("timeout", str(PUSH_TIMEOUT_S), "bash", "-c", command)
            process = self._sandbox.start(*args, cwd=self._repository, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            status = process.wait()
        output = log_file.read_text(errors="replace")
        step = TrialStep(
            command=command,
            status=status,
            duration_s=round(time.monotonic() - started_s, 1),
            line_count=len(output.splitlines()),
            warnings=WARNING.findall(output),
        )
        self._outputs.append(output)
        self.result.steps.append(step)
        return step

    def _visit(self, origin: str, purpose: str) -> AbstractContextManager[Page]:
        screenshot = self._log_dir / f"{len(self._outputs)}-{purpose}-{origin.partition(':')[0]}.png"
        return visit(origin, self._sandbox.host_ip, self._ca_file, screenshot)

    def _flynn(self, *args: str) -> str:
        return self._sandbox.run("flynn", *args, cwd=self._repository).out


def result_table(results: Sequence[TrialResult]) -> str:
    """Return a Markdown table of the results, followed by their summary."""
    lines = [
        "| project | versions | outcome | silently broken | lines | times | command | failures |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for result in results:
        cells = (
            result.name,
            ", ".join(f"{name} {version}" for name, version in result.versions.items()),
            result.outcome,
            "yes" if result.is_silently_broken else "",
            str(result.steps[0].line_count) if result.steps else "",
            ", ".join(f"{step.duration_s:.0f} s" for step in result.steps),
            result.command and f"`{result.command}`",
            ". Then: ".join(result.failures),
        )
        lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    usable_count = sum(result.outcome != TrialOutcome.NOT_USABLE for result in results)
    silent_count = sum(result.is_silently_broken for result in results)
    lines += ["", f"Usable: {usable_count} of {len(results)}. Broken without a warning: {silent_count}."]
    first_pushes = [result.steps[0] for result in results if result.steps]
    for kind, pushes in (("", first_pushes), ("successful ", [push for push in first_pushes if push.status == 0])):
        if pushes:
            lines.append(f"Median {kind}first push: {statistics.median(push.line_count for push in pushes):g} lines.")
    return "\n".join(lines) + "\n"
