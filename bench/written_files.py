"""Measure what 100,000 files in an app's job cost its own deploys, and another team's API requests."""

from __future__ import annotations

import json
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from bench.dashboard import api_p99_ms, connect, get
from bench.hostile_deployer import deploy_in_team
from bench.idle import interruptible_sleep, running_platform
from bench.measure import Row, interleave, row
from bench.push_change import ShopRepository
from vagrant.lab.apps import new_app
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import ROOT, Sandbox

PREVIOUS_RELEASE = "1.1.0"
SETTLE_S = 3.0
DIAGNOSIS_INTERVAL_S = 0.5
WRITE_SCRIPT = """
import os
for number in range(100_000):
    directory = f"/app/documents/{number % 100}"
    os.makedirs(directory, exist_ok=True)
    with open(f"{directory}/{number}", "w") as file:
        file.write("x" * (600 + number % 1000))
"""


class WritingApp:
    """The Flask example, in a team of its own. Each deploy replaces its job, and thus its files."""

    def __init__(self, lab: Sandbox) -> None:
        self._lab = lab
        self._change_count = 0
        directory = new_app(lab, "writer", ROOT / "examples" / "flask", "main")
        lab.run("flynn", "team", "create", "red")
        self._flynn("team", "move", "red")
        lab.run("git", "push", "flynn", "main", cwd=directory)
        self._token = self._flynn("token", "create", "red", "--role", "viewer").strip()

    def _flynn(self, *args: str) -> str:
        return self._lab.run("flynn", "-a", "writer", *args).out

    def _settle(self) -> None:
        """Wait until the node has retained the files of the replaced job, so that this slows no other round."""
        while len(json.loads(self._flynn("ps", "--json"))) > 1:
            interruptible_sleep(0.2)
        self._flynn("volume", "retained")
        interruptible_sleep(SETTLE_S)

    def write_files(self) -> None:
        self._flynn("exec", "web", "--", "python", "-c", WRITE_SCRIPT)
        interruptible_sleep(SETTLE_S)

    def env_set_s(self, *, has_files: bool) -> float:
        """Return the duration of the whole command."""
        if has_files:
            self.write_files()
        self._change_count += 1
        started_s = time.monotonic()
        result = self._lab.run("flynn", "-a", "writer", "env", "set", f"NUMBER={self._change_count}")
        duration_s = time.monotonic() - started_s
        assert ("and 99997 more" in result.text) == has_files, result.text
        assert "unknown" not in result.text, result.text
        self._settle()
        return duration_s

    def other_team_p99_ms(self, other_token: str, *, has_files: bool) -> float:
        """Measure the other team's requests during a deploy, while a viewer keeps asking for the app's diagnosis."""
        if has_files:
            self.write_files()
        is_done = threading.Event()

        def diagnose() -> None:
            headers = {"Host": "controller.flynn.test", "Authorization": f"Bearer {self._token}"}
            with closing(connect(self._lab.host_ip)) as connection:
                while not is_done.wait(DIAGNOSIS_INTERVAL_S):
                    get(connection, "/apps/writer/diagnosis?status=200", headers).read()

        def deploy() -> None:
            time.sleep(5)
            self._flynn("env", "set", f"TIME={time.monotonic()}")

        with ThreadPoolExecutor() as pool:
            tasks = [pool.submit(diagnose), pool.submit(deploy)]
            try:
                p99_ms = api_p99_ms(self._lab.host_ip, other_token)
            finally:
                is_done.set()
        for task in tasks:
            task.result()
        self._settle()
        return p99_ms


def measure_files(lab: Sandbox, rounds: int) -> list[Row]:
    app = WritingApp(lab)
    other_token = deploy_in_team(lab, "blue", "source")
    times_s = interleave(
        {"files": lambda: app.env_set_s(has_files=True), "none": lambda: app.env_set_s(has_files=False)}, rounds
    )
    print(f"written_files: env set in seconds: {times_s}", flush=True)
    p99s_ms = interleave(
        {
            "files": lambda: app.other_team_p99_ms(other_token, has_files=True),
            "none": lambda: app.other_team_p99_ms(other_token, has_files=False),
        },
        rounds,
    )
    return [
        row("written_files_env_set", times_s["files"], times_s["none"], "without the files", "s"),
        row("written_files_p99", p99s_ms["files"], p99s_ms["none"], "without the files", "ms p99"),
    ]


def measure_push(lab: Sandbox, rounds: int) -> Row:
    with (
        tempfile.TemporaryDirectory(prefix="hostd-release-") as directory,
        running_platform(export_release(PREVIOUS_RELEASE, Path(directory)), "b") as previous,
    ):
        previous.run("flynn", "key-add")
        arms = {
            "hostd": ShopRepository(lab, "django").push_change,
            "old": ShopRepository(previous, "django").push_change,
        }
        pushes = interleave(arms, rounds)
    current_s = [push.first_new_answer_s for push in pushes["hostd"]]
    previous_s = [push.first_new_answer_s for push in pushes["old"]]
    return row("written_files_push", current_s, previous_s, f"release {PREVIOUS_RELEASE}", "s")


def measure(rounds: int) -> list[Row]:
    """Return the rows `written_files_env_set`, `written_files_p99` and `written_files_push`."""
    with running_platform() as lab:
        lab.run("flynn", "key-add")
        return [*measure_files(lab, rounds), measure_push(lab, rounds)]
