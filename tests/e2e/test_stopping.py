"""Deploy real servers and workers while they are busy, and compare the outcome with the table in docs/stopping.md.

Each program is a process type of one of the apps `tests/apps/stop-*`. Its work connects to this test, sends the name of
its process type, and waits for a byte. The test sends that byte `WORK_S` after the old job has begun to stop.
"""

from __future__ import annotations

import json
import signal
import socket
import time
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

import msgspec
import pytest

from controller.model.names import is_web, service_name
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from tests.e2e.apps import APPS_DIR
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app
from vagrant.lab.sandbox import ROOT, ProcessResult, Sandbox

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]

GUIDE = ROOT / "docs/stopping.md"
WORK_S, STOP_TIMEOUT_S = 30, 60
DEPLOY_TIMEOUT_S = 1800


@dataclass(frozen=True)
class BusyProcess:
    """A row of the table. Without a `command`, the buildpack chooses one. `settings` are keys of `flynn apply`."""

    program: str
    type: str
    command: str = ""
    settings: Mapping[str, object] = field(default_factory=dict)
    note: str = ""


SINGLETON = {"is_singleton": True}
PROCESSES = {
    "Python": (
        BusyProcess("gunicorn", "gunicorn-web", "gunicorn work:wsgi", note="Its `--timeout` is 30 s."),
        BusyProcess("gunicorn", "gunicorn-timeout-web", "gunicorn work:wsgi --timeout 600"),
        BusyProcess("gunicorn", "web", "gunicorn work:wsgi --timeout 600", SINGLETON),
        BusyProcess("uvicorn", "uvicorn-web", "uvicorn work:asgi --host 0.0.0.0 --port $PORT"),
        BusyProcess("Daphne", "daphne-web", "daphne --bind 0.0.0.0 --port $PORT work:asgi"),
        BusyProcess("Hypercorn", "hypercorn-web", "hypercorn work:asgi --bind 0.0.0.0:$PORT"),
        BusyProcess("Celery", "celery", "celery -A tasks worker -c 1"),
        BusyProcess("Celery", "celery-pipe", "uv run celery -A tasks worker -c 1 2>&1 | cat"),
        BusyProcess("RQ", "rq", "rq worker --url $REDIS_URL && echo done"),
        BusyProcess("Dramatiq", "dramatiq", "dramatiq tasks --processes 2"),
        BusyProcess("Huey", "huey", "huey_consumer tasks.huey_queue", note="It waits only after SIGINT."),
        BusyProcess("Huey", "huey-int", "huey_consumer tasks.huey_queue | cat", {"stop_signal": "SIGINT"}),
    ),
    "Node": (
        BusyProcess("Express", "web"),
        BusyProcess("BullMQ", "bullmq", "node worker.js", note="The app must call `worker.close()` on SIGTERM."),
        BusyProcess("BullMQ", "bullmq-npm", "npm run worker", note="With `worker.close()`."),
        BusyProcess("BullMQ", "bullmq-pnpm", "pnpm run worker", note="With `worker.close()`."),
        BusyProcess("BullMQ", "bullmq-yarn", "yarn run worker", note="With `worker.close()`."),
    ),
    "Ruby": (
        BusyProcess("Puma", "puma-web", "bundle exec puma -b tcp://0.0.0.0:$PORT"),
        BusyProcess("Puma", "web", "bundle exec puma -b tcp://0.0.0.0:$PORT -w 2", SINGLETON),
        BusyProcess(
            "Sidekiq", "sidekiq", "bundle exec sidekiq -r ./work.rb -q sidekiq", note="Its `--timeout` is 25 s."
        ),
        BusyProcess("Sidekiq", "patient", "bundle exec sidekiq -r ./work.rb -q patient --timeout 55"),
    ),
    "PHP": (BusyProcess("nginx and PHP-FPM", "web", settings=SINGLETON),),
}
ENQUEUE_COMMANDS = {"Python": "python tasks.py", "Node": "node enqueue.js", "Ruby": "bundle exec ruby work.rb"}


class BusyApp:
    """The app of one language, and the socket to which its work connects."""

    def __init__(self, sandbox: Sandbox, language: str, listener: socket.socket) -> None:
        self._sandbox, self._language, self._listener = sandbox, language, listener
        self._name = f"stop-{language.lower()}"
        self._processes = PROCESSES[language]
        self._directory = new_app(sandbox, self._name, APPS_DIR / self._name, "main")

    def _run(self, *command: str, stdin: str = "") -> ProcessResult:
        return self._sandbox.run(*command, cwd=self._directory, stdin=stdin, timeout_s=DEPLOY_TIMEOUT_S)

    def _push(self, path: str, text: str) -> None:
        (self._directory / path).write_text(text)
        commit(self._sandbox, self._directory, f"Write {path}")
        self._run("git", "push", "flynn", "main")

    def start(self) -> None:
        host, port = self._listener.getsockname()
        web_types = [process.type for process in self._processes if is_web(process.type)]
        config = {
            "env": {"TEST_HOST": host, "TEST_PORT": str(port)},
            "resources": {"REDIS_URL": {"provider": "redis"}} if self._language in ENQUEUE_COMMANDS else {},
            "processes": {
                process.type: {"count": 1, "stop_grace_s": STOP_TIMEOUT_S, **process.settings}
                for process in self._processes
            },
            "routes": [
                {"domain": f"{type}.{self._name}.test", "service": service_name(self._name, type)} for type in web_types
            ],
        }
        self._run("flynn", "apply", "-y", "-", stdin=json.dumps(config))
        self._push("Procfile", "".join(f"{item.type}: {item.command}\n" for item in self._processes if item.command))

    def deploy_while_busy(self) -> list[str]:
        """Give every process some work, deploy, and return the rows of the table."""
        with ThreadPoolExecutor(2 * len(self._processes) + 1) as pool, ExitStack() as cleanup:
            responses = {
                item.type: pool.submit(self._visit, item.type) for item in self._processes if is_web(item.type)
            }
            if queues := [item.type for item in self._processes if not is_web(item.type)]:
                self._run("flynn", "run", "--", *ENQUEUE_COMMANDS[self._language].split(), *queues)
            connections = {}
            for _ in self._processes:
                connection = cleanup.enter_context(self._listener.accept()[0])
                connection.settimeout(STOP_TIMEOUT_S)
                connections[connection.recv(100).decode().strip()] = connection
            old_ids = {job.spec.id for job in self._jobs() if job.is_up}
            deploy = pool.submit(self._push, "version.txt", "2")
            outcomes: dict[str, Future[bool]] = {}

            def have_all_ended() -> bool:
                jobs = [job for job in self._jobs() if job.spec.id in old_ids]
                for type in {job.spec.labels["type"] for job in jobs if job.status != "running"} - outcomes.keys():
                    outcomes[type] = pool.submit(finish_work, connections[type])
                has_failed = deploy.done() and deploy.exception() is not None
                return has_failed or all(job.status in TERMINAL_JOB_STATUSES for job in jobs)

            wait_until("the old jobs have ended", have_all_ended, DEPLOY_TIMEOUT_S)
            deploy.result()
            assert not [job.spec.id for job in self._jobs() if job.exit_status == 128 + signal.SIGKILL]
            finished_types = {type for type, outcome in outcomes.items() if outcome.result()}
            finished_types -= {type for type, response in responses.items() if response.result() != "ok"}
        return [table_row(self._language, item, item.type in finished_types) for item in self._processes]

    def _visit(self, type: str) -> str:
        return self._sandbox.curl(f"{type}.{self._name}.test", "/work", "-m", "290").out

    def _jobs(self) -> list[Job]:
        jobs = msgspec.json.decode(self._sandbox.run("hostd", "ps", "-a", "--json").out, type=list[Job])
        return [job for job in jobs if job.spec.labels.get("app_name") == self._name and job.spec.labels.get("type")]


def finish_work(connection: socket.socket) -> bool:
    """Let some work continue for `WORK_S`, and return whether it then finishes."""
    time.sleep(WORK_S)
    with suppress(ConnectionError):
        connection.sendall(b".")
        return connection.recv(100) == b"finished\n"
    return False


def table_row(language: str, process: BusyProcess, has_finished: bool) -> str:
    command = f"`{process.command}`".replace("|", r"\|") if process.command else "The buildpack's"
    settings = "".join(f", with `{key}: {json.dumps(value)}`" for key, value in process.settings.items())
    outcome = f"{'Finished' if has_finished else '**Interrupted**'}. {process.note}".strip()
    return f"| {process.program} ({language}) | {command}{settings} | {outcome} |\n"


@pytest.mark.usefixtures("registered_key")
def test_guide_shows_which_programs_finish_their_work_during_a_deploy(sandbox: Sandbox) -> None:
    with ExitStack() as cleanup, ThreadPoolExecutor(len(PROCESSES)) as pool:
        apps = []
        for language in PROCESSES:
            listener = cleanup.enter_context(socket.create_server((sandbox.gateway, 0)))
            listener.settimeout(300)
            apps.append(BusyApp(sandbox, language, listener))
        list(pool.map(BusyApp.start, apps))
        rows = [row for app_rows in pool.map(BusyApp.deploy_while_busy, apps) for row in app_rows]
    table = "| Program | Command | Its work |\n|---|---|---|\n" + "".join(rows)
    assert f"\n{table}\n" in GUIDE.read_text(), f"{GUIDE} should contain:\n{table}"
