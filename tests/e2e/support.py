"""Shared helpers for the tests in tests/e2e."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import ProcessResult, Sandbox, sh

DOMAIN = "faulty.flynn.test"
RECOVERY_TIMEOUT_S = 30.0
BUILD_TIMEOUT_S = 180
UNKNOWN_IMAGE_PATTERN = "(?i)manifest unknown|name unknown|repository name not known"
"""A registry's answer to a request for an image that it does not have, as skopeo and buildah print it."""
USER_SETUP = """
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
"""
"""Give the user an SSH key and a git identity, and accept the server's host key."""


def up_jobs_of(sandbox: Sandbox, app: str) -> list[dict[str, object]]:
    jobs = json.loads(sandbox.run("hostd", "ps", "--json").out)
    return [
        job
        for job in jobs
        if job["spec"]["labels"].get("app_name") == app and job["status"] == "running" and job["is_up"]
    ]


def kill_main_process(job: dict[str, object]) -> None:
    """Send SIGKILL to the job's main process: the child of its init, or its only process."""
    pid = int(str(job["pid"]))
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    os.kill(int(children[0]) if children else pid, signal.SIGKILL)


def pids_named(comm: str, *, job: Mapping[str, object]) -> list[int]:
    """Return the PIDs of a job's processes that have this name."""
    pids = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            in_job = entry.name.isdigit() and os.readlink(entry / "ns/pid") == os.readlink(f"/proc/{job['pid']}/ns/pid")
            if in_job and (entry / "comm").read_text() == comm + "\n":
                pids.append(int(entry.name))
    return pids


class VersionedApp:
    """A static app with two instances, whose page shows its version."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.directory = sandbox.directory / "faulty"
        self.key_file = sandbox.directory / "faulty_key"
        self.version = 0
        config = (
            (sandbox.home / ".ssh" / "config")
            .read_text()
            .replace(str(sandbox.home / ".ssh" / "id_ed25519"), str(self.key_file))
        )
        (sandbox.directory / "faulty_ssh").write_text(config)
        self.environment = {"GIT_SSH_COMMAND": f"ssh -F {sandbox.directory}/faulty_ssh"}

    def create_empty(self) -> None:
        sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "faulty@lab", "-f", str(self.key_file))
        self.sandbox.run("flynn", "key-add", f"{self.key_file}.pub")
        self.directory.mkdir()
        self.sandbox.run("git", "init", "-q", "-b", "main", cwd=self.directory)
        self.sandbox.run("flynn", "create", "faulty", cwd=self.directory)

    def create(self) -> None:
        self.create_empty()
        self.commit_new_version()
        assert self.push().status == 0
        self.sandbox.run("flynn", "scale", "web=2", cwd=self.directory)

    def remove(self) -> None:
        self.sandbox.run("flynn", "delete", "--purge", "-y", cwd=self.directory)
        fingerprint = sh("ssh-keygen", "-l", "-E", "md5", "-f", f"{self.key_file}.pub").split()[1].removeprefix("MD5:")
        self.sandbox.run("flynn", "key", "remove", fingerprint)
        shutil.rmtree(self.directory)
        for path in (self.key_file, self.key_file.with_suffix(".pub")):
            path.unlink()

    def commit_new_version(self) -> str:
        """Commit a new version and return the text of its page."""
        self.version += 1
        (self.directory / "index.html").write_text(f"version {self.version}")
        commit(self.sandbox, self.directory, f"Version {self.version}")
        return f"version {self.version}"

    def page(self) -> str:
        return self.sandbox.curl(DOMAIN).out

    def push(self) -> ProcessResult:
        return self.sandbox.try_run("git", "push", "flynn", "main", cwd=self.directory, environment=self.environment)

    def push_until(self, line: str, action: Callable[[subprocess.Popen[str]], object]) -> ProcessResult:
        """Push, call `action` when the output contains `line`, and return the result."""
        return run_with_trigger(
            self.sandbox, line, action, "git", "push", "flynn", "main", cwd=self.directory, environment=self.environment
        )

    def check_serves(self, page: str | None = None) -> None:
        expected = page or f"version {self.version}"
        wait_until(f"{DOMAIN} serves {expected}", lambda: self.page() == expected, RECOVERY_TIMEOUT_S)

    def check_push_deploys(self) -> None:
        """Push a new version and check that it is served."""
        page = self.commit_new_version()
        result = self.push()
        assert result.status == 0, result.text
        self.check_serves(page)


def run_with_trigger(
    sandbox: Sandbox,
    line: str,
    action: Callable[[subprocess.Popen[str]], object],
    *command: str,
    cwd: Path | None = None,
    environment: Mapping[str, str] | None = None,
) -> ProcessResult:
    """Run a command, call `action` when its output contains `line`, and return the result."""
    process = sandbox.start(
        *command,
        cwd=cwd,
        environment=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    assert process.stdout is not None
    watchdog = threading.Timer(120, process.kill)
    watchdog.start()
    text, has_acted = "", False
    for output_line in process.stdout:
        text += output_line
        if line in output_line and not has_acted:
            has_acted = True
            action(process)
    watchdog.cancel()
    process.stdout.close()
    status = process.wait()
    print(f"$ {' '.join(command)}\n{text}")
    assert has_acted, f"the output never contained {line!r}:\n{text}"
    return ProcessResult(status, text, "")


def list_jobs(sandbox: Sandbox) -> list[dict[str, object]]:
    all_jobs: list[dict[str, object]] = json.loads(sandbox.run("hostd", "ps", "--json").out)
    return all_jobs


def job_label(job: dict[str, object], name: str) -> str:
    return str(job["spec"]["labels"].get(name, ""))  # type: ignore[index]


def jobs_of(sandbox: Sandbox, app: str) -> list[dict[str, object]]:
    return [job for job in list_jobs(sandbox) if job_label(job, "app_name") == app]
