"""Pushes the apps of `tests/apps` and `examples` to a node of its own: `make apps`, or `make apps APP="flask next"`.

Each has to answer at its first push, with nothing said about it but what apps.toml has in `first`; then the same is
pushed again. The times go to docs/apps-tried.md. With BROKEN=50 a line that does not load is pushed over each working
app so many times, while a visitor asks all the time.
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

from tests.e2e.test_walkthrough import Client
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app, set_up_user
from vagrant.lab.sandbox import ROOT, Sandbox, make_sandbox, sh

APPS = ROOT / "tests" / "apps"
TRIED = ROOT / "docs/reference/tested-apps.md"
_HEAD = """\
# Apps that were tried

`make apps` pushes each of these small apps to a fresh node and waits until its page says what it should; the first
time all is downloaded and built. Then the same is pushed again, with an empty commit on top. The apps are in
`tests/apps` and `examples`. Seconds on a machine with two cores that others used, too: no benchmark.

| app | stands for | first answer | second push | tried |
|---|---|---|---|---|
"""


class App(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A line of apps.toml."""

    about: str
    says: str = ""
    """What the page at `path` contains, asked with the options `curl`."""
    path: str = "/"
    curl: tuple[str, ...] = ()
    lacks: str = ""
    """What the page does not contain."""
    log: str = ""
    """What its log says, for an app without a page."""
    base: str = ""
    """Another folder, whose files come along."""
    lock: str = ""
    """Writes the lock file, if that would name a registry's host; `uv` is the platform's own."""
    first: tuple[str, ...] = ()
    """Commands of `flynn` before the first push."""
    then: tuple[str, ...] = ()
    """Commands of `flynn` after it."""
    broken: tuple[str, str, str] | None = None
    """A file, a line on top of it with which it does not load, and what the pusher hears."""
    quick: bool = False
    """Whether `make test` pushes it, too."""


def read_apps() -> dict[str, App]:
    return msgspec.convert(tomllib.loads((APPS / "apps.toml").read_text()), dict[str, App])


class Tried:
    """One app on the node."""

    def __init__(self, sandbox: Sandbox, name: str, app: App) -> None:
        self.lab, self.name, self.app = sandbox, name, app
        self.host = f"{name}.flynn.test"
        self.folder = sandbox.directory / name

    def create(self) -> None:
        source = self.lab.directory / f"{self.name}-source"
        source.mkdir()
        for name in filter(None, (self.app.base, self.name)):
            folder = APPS / name if (APPS / name).is_dir() else ROOT / "examples" / name
            sh("cp", "-r", f"{folder}/.", str(source))
        if self.app.lock:
            (uv,) = {path.parent for path in self.lab.state.glob("layers/*/usr/local/bin/uv")}
            self.lab.run("bash", "-c", f"PATH=$PATH:{uv}; {self.app.lock}", cwd=source)
        new_app(self.lab, self.name, source, "main")
        for command in self.app.first:
            self.flynn(command)

    def flynn(self, command: str) -> str:
        return self.lab.run("flynn", *shlex.split(command), cwd=self.folder).out

    def push(self) -> str:
        """Push, and return what git said if it was refused."""
        done = self.lab.try_run("git", "push", "flynn", "main", cwd=self.folder)
        return done.text if done.status else ""

    def serves(self) -> bool:
        if self.app.log and self.app.log not in self.flynn("log"):
            return False
        url = f"http://{self.lab.host_ip}{self.app.path}"
        options = ("-sSN", "-m", "3", "--http1.1", "-H", f"Host: {self.host}", *self.app.curl)
        readable = """curl "$@" | tr -cd '[:print:]\\n'"""  # frames of a WebSocket have bytes that are no text
        page = self.lab.try_run("bash", "-c", readable, "curl", *options, url).out if self.app.says else ""
        return self.app.says in page and not (self.app.lacks and self.app.lacks in page)

    def first_push(self) -> float:
        """Return the seconds until it serves."""
        began = time.monotonic()
        said = self.push()
        assert not said, said
        for command in self.app.then:
            self.flynn(command)
        wait_until(f"{self.name} says {self.app.says or self.app.log!r}", self.serves, 60)
        return time.monotonic() - began

    def second_push(self) -> float:
        """Return the seconds of a push with nothing changed."""
        self.lab.run("git", "commit", "-q", "--allow-empty", "-m", "Nothing", cwd=self.folder)
        began = time.monotonic()
        said = self.push()
        assert not said, said
        took_s = time.monotonic() - began
        wait_until(f"{self.name} still serves", self.serves, 60)
        return took_s

    def break_it(self, rounds: int) -> int:
        """Push what does not load over the working app, and return how many requests it answered meanwhile: all."""
        assert self.app.broken is not None
        name, line, reason = self.app.broken
        good = (self.folder / name).read_text()
        self.flynn("deployment timeout 30")  # uvicorn starts workers that do not load again and again
        with Client(self.lab, self.host) as client:
            for number in range(rounds):
                (self.folder / name).write_text(f"{line}\n{good}")
                commit(self.lab, self.folder, f"Break it, {number}")
                said = self.push()
                assert said, f"round {number}: it was deployed"
                assert reason in said, f"round {number}: nobody says why: {said}"
                self.lab.run("git", "reset", "-q", "--hard", "HEAD~1", cwd=self.folder)
        assert set(client.codes) == {"200"}, client.codes
        return client.codes["200"]

    def remove(self) -> None:
        if self.folder.exists():
            self.lab.try_run("flynn", "delete", "-y", "--with-volumes", cwd=self.folder)
        for path in (self.folder, self.lab.directory / f"{self.name}-source"):
            sh("rm", "-rf", str(path))


@contextmanager
def tried(sandbox: Sandbox, name: str) -> Iterator[Tried]:
    """Have an app on the node."""
    made = Tried(sandbox, name, read_apps()[name])
    try:
        made.create()
        yield made
    finally:
        made.remove()


def write_down(name: str, first: str, second: str) -> None:
    """Put a row into docs/apps-tried.md, in the order of apps.toml."""
    before = TRIED.read_text() if TRIED.exists() else ""
    rows = {row.split("|")[1].strip(): row for row in before.splitlines() if row.startswith("| ")}
    apps = read_apps()
    today = datetime.datetime.now(datetime.UTC).date()
    rows[name] = f"| {name} | {apps[name].about} | {first} | {second} | {today} |"
    TRIED.write_text(_HEAD + "".join(f"{rows[each]}\n" for each in apps if each in rows))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.apps", description=__doc__)
    parser.add_argument("name", nargs="*", help="only these")
    parser.add_argument("--broken", type=int, default=0, metavar="ROUNDS")
    given = parser.parse_args()
    names = given.name or [name for name, app in read_apps().items() if app.broken or not given.broken]
    with make_sandbox() as sandbox:
        set_up_user(sandbox)
        up = sandbox.make("up")
        assert up.status == 0, up.text
        sandbox.run("flynn", "key-add")
        sys.exit(try_them(sandbox, names, given.broken))


def try_them(sandbox: Sandbox, names: list[str], rounds: int) -> int:
    """Print a line for each app, and return how many did not do as they should."""
    failed = 0
    for name in names:
        try:
            with tried(sandbox, name) as app:
                first_s = app.first_push()
                if rounds:
                    report = (
                        f"{rounds} broken pushes refused with their reason, {app.break_it(rounds)} requests answered"
                    )
                else:
                    second_s = app.second_push()
                    report = f"{first_s:6.1f} s {second_s:6.1f} s"
                    write_down(name, f"{first_s:.1f} s", f"{second_s:.1f} s")
        except AssertionError as error:
            failed += 1
            report = f"FAILED: {str(error)[-3000:]}"
        print(f"{name:15} {report}", flush=True)
    return failed


if __name__ == "__main__":
    if os.getuid() != 0:
        sys.exit("needs root: it makes a machine of its own")
    main()
