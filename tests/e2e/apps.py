"""Deploy the sample apps in `tests/apps` and `examples` to a sandbox: `make apps [APP="flask next"]`.

Each app must serve after its first push, configured only by the `before_push` commands in apps.toml. It is then pushed
again, and both durations are written to docs/reference/tested-apps.md. With BROKEN=N, a version that fails to load is
pushed N times over each working app, under HTTP load.
"""

from __future__ import annotations

import argparse
import datetime
import os
import shlex
import sys
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app, set_up_user
from vagrant.lab.registry import mirrored_stand_ins
from vagrant.lab.sandbox import ROOT, Sandbox, open_sandbox, sh

APPS_DIR = ROOT / "tests" / "apps"
RESULTS_PAGE = ROOT / "docs/reference/tested-apps.md"
_RESULTS_HEADER = """\
# Tested apps

**Expect to write a `Procfile` and to name the data directory for someone else's product.** Of twenty public Python
and Node.js products that had never been tried with hostd, only two were usable after a push and at most one
suggested command. Five others reported a successful deploy although they were broken or lost data. That trial ran
once, before some fixes in 1.1.0, and without access to base images, so fourteen products were built from source
instead of their Dockerfiles, and three could not download a dependency.

`make apps` pushes each of these small apps to a fresh node and waits until it serves the expected page. The first
push downloads and builds everything. The second push adds an empty commit. The apps are in `tests/apps` and
`examples`. They were written for these tests. Their Dockerfiles start from stand-ins for the official images.
The times are from two shared cores, and are not a benchmark.

| app | description | first push | second push | tested |
|---|---|---|---|---|
"""


class SampleSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entry of apps.toml."""

    description: str
    expected_text: str = ""
    """Text that the page at `path` must contain. `curl_options` are extra options for the request."""
    path: str = "/"
    curl_options: tuple[str, ...] = ()
    forbidden_text: str = ""
    """Text that the page must not contain."""
    expected_log_text: str = ""
    """Text that the log must contain, for an app without a page."""
    base_sample: str = ""
    """Another sample whose files are copied first."""
    base_images: tuple[str, ...] = ()
    """The images that its Dockerfile names. The build gets stand-ins for them."""
    lock_command: str = ""
    """A command that generates a lock file that would name a registry host. It can use the platform's `uv`."""
    before_push: tuple[str, ...] = ()
    """`flynn` commands to run before the first push."""
    after_push: tuple[str, ...] = ()
    """`flynn` commands to run after the first push."""
    broken_change: tuple[str, str, str] | None = None
    """A file, a line that makes it fail to load when prepended, and the error that `git push` must show."""
    runs_in_long_tests: bool = False
    """Whether `make long-tests` also deploys this app."""


def read_apps() -> dict[str, SampleSpec]:
    return msgspec.convert(tomllib.loads((APPS_DIR / "apps.toml").read_text()), dict[str, SampleSpec])


class SampleApp:
    """A sample app in the sandbox."""

    def __init__(self, sandbox: Sandbox, name: str, spec: SampleSpec) -> None:
        self.sandbox, self.name, self.spec = sandbox, name, spec
        self.domain = f"{name}.flynn.test"
        self.directory = sandbox.directory / name

    def create(self) -> None:
        source = self.sandbox.directory / f"{self.name}-source"
        source.mkdir()
        for name in filter(None, (self.spec.base_sample, self.name)):
            directory = APPS_DIR / name if (APPS_DIR / name).is_dir() else ROOT / "examples" / name
            sh("cp", "-r", f"{directory}/.", str(source))
        if self.spec.lock_command:
            (uv_dir,) = {path.parent for path in self.sandbox.state_dir.glob("layers/*/usr/local/bin/uv")}
            self.sandbox.run("bash", "-c", f"PATH=$PATH:{uv_dir}; {self.spec.lock_command}", cwd=source)
        new_app(self.sandbox, self.name, source, "main")
        for command in self.spec.before_push:
            self.flynn(command)

    def flynn(self, command: str) -> str:
        return self.sandbox.run("flynn", *shlex.split(command), cwd=self.directory).out

    def push(self) -> str:
        """Push the app. Return git's output if the push was rejected, or else an empty string."""
        result = self.sandbox.try_run("git", "push", "flynn", "main", cwd=self.directory)
        return result.text if result.status else ""

    def serves(self) -> bool:
        if self.spec.expected_log_text and self.spec.expected_log_text not in self.flynn("log"):
            return False
        url = f"http://{self.sandbox.host_ip}{self.spec.path}"
        options = ("-sSN", "-m", "3", "--http1.1", "-H", f"Host: {self.domain}", *self.spec.curl_options)
        printable_only = """curl "$@" | tr -cd '[:print:]\\n'"""  # WebSocket frames contain binary data
        page = (
            self.sandbox.try_run("bash", "-c", printable_only, "curl", *options, url).out
            if self.spec.expected_text
            else ""
        )
        return self.spec.expected_text in page and not (self.spec.forbidden_text and self.spec.forbidden_text in page)

    def time_first_push(self) -> float:
        """Push the app and return the seconds until it serves."""
        started_s = time.monotonic()
        error = self.push()
        assert not error, error
        for command in self.spec.after_push:
            self.flynn(command)
        wait_until(f"{self.name} shows {self.spec.expected_text or self.spec.expected_log_text!r}", self.serves, 60)
        return time.monotonic() - started_s

    def time_second_push(self) -> float:
        """Push an empty commit and return the seconds that the push took."""
        self.sandbox.run("git", "commit", "-q", "--allow-empty", "-m", "Nothing", cwd=self.directory)
        started_s = time.monotonic()
        error = self.push()
        assert not error, error
        elapsed_s = time.monotonic() - started_s
        wait_until(f"{self.name} still serves", self.serves, 60)
        return elapsed_s

    def push_broken_versions(self, round_count: int) -> int:
        """Push a broken version `round_count` times. Assert that no request fails, and return the request count."""
        assert self.spec.broken_change is not None
        name, line, reason = self.spec.broken_change
        original_source = (self.directory / name).read_text()
        self.flynn("deployment timeout 30")  # uvicorn keeps restarting workers that fail to load
        with HttpLoad(self.sandbox, self.domain) as client:
            for number in range(round_count):
                (self.directory / name).write_text(f"{line}\n{original_source}")
                commit(self.sandbox, self.directory, f"Break it, {number}")
                error = self.push()
                assert error, f"round {number}: the broken version was deployed"
                assert reason in error, f"round {number}: the output lacks the reason: {error}"
                self.sandbox.run("git", "reset", "-q", "--hard", "HEAD~1", cwd=self.directory)
        assert set(client.codes) == {"200"}, client.codes
        return client.codes["200"]

    def remove(self) -> None:
        if self.directory.exists():
            self.sandbox.try_run("flynn", "delete", "--purge", "-y", "--with-volumes", cwd=self.directory)
        for path in (self.directory, self.sandbox.directory / f"{self.name}-source"):
            sh("rm", "-rf", str(path))


@contextmanager
def sample_app(sandbox: Sandbox, name: str) -> Iterator[SampleApp]:
    """Create a sample app, and delete it on exit."""
    app = SampleApp(sandbox, name, read_apps()[name])
    try:
        with mirrored_stand_ins(sandbox, app.spec.base_images):
            app.create()
            yield app
    finally:
        app.remove()


def record_times(name: str, first_duration: str, second_duration: str) -> None:
    """Add or replace an app's row in docs/reference/tested-apps.md, keeping the order of apps.toml."""
    old_text = RESULTS_PAGE.read_text() if RESULTS_PAGE.exists() else ""
    rows = {row.split("|")[1].strip(): row for row in old_text.splitlines() if row.startswith("| ")}
    apps = read_apps()
    today = datetime.datetime.now(datetime.UTC).date()
    rows[name] = f"| {name} | {apps[name].description} | {first_duration} | {second_duration} | {today} |"
    RESULTS_PAGE.write_text(_RESULTS_HEADER + "".join(f"{rows[app]}\n" for app in apps if app in rows))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.apps", description=__doc__)
    parser.add_argument("name", nargs="*", help="deploy only these apps")
    parser.add_argument("--broken", type=int, default=0, metavar="ROUNDS")
    arguments = parser.parse_args()
    names = arguments.name or [name for name, app in read_apps().items() if app.broken_change or not arguments.broken]
    with open_sandbox() as sandbox:
        set_up_user(sandbox)
        up_result = sandbox.make("up")
        assert up_result.status == 0, up_result.text
        sandbox.run("flynn", "key-add")
        sys.exit(run_samples(sandbox, names, arguments.broken))


def run_samples(sandbox: Sandbox, names: list[str], round_count: int) -> int:
    """Deploy each app, print one line for it, and return the number of failures."""
    failure_count = 0
    for name in names:
        try:
            with sample_app(sandbox, name) as app:
                first_s = app.time_first_push()
                if round_count:
                    report = (
                        f"{round_count} broken pushes rejected, {app.push_broken_versions(round_count)} requests served"
                    )
                else:
                    second_s = app.time_second_push()
                    report = f"{first_s:6.1f} s {second_s:6.1f} s"
                    record_times(name, f"{first_s:.1f} s", f"{second_s:.1f} s")
        except AssertionError as error:
            failure_count += 1
            report = f"FAILED: {str(error)[-3000:]}"
        print(f"{name:15} {report}", flush=True)
    return failure_count


if __name__ == "__main__":
    if os.getuid() != 0:
        sys.exit("must run as root to create a sandbox")
    main()
