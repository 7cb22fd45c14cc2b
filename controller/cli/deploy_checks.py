"""Checks before and after the deployment of a configuration: that its image exists, and that the app answers."""

from __future__ import annotations

import io
import secrets
import time
from contextlib import redirect_stdout

from controller.cli.apply import apply_plan, plan_config
from controller.cli.session import Session
from controller.model.app_config import AppConfig, ProcessConfig
from controller.model.apps import NewApp
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.routes import PROBE_APP
from controller.model.releases import PLACEHOLDER_PROCESS
from controller.model.routes import AppProbe
from discovery import clock
from discovery.kit.cli import CommandFailed
from discovery.wire.errors import ServiceError

WARM_UP_S = 15.0


def fetch_only(config: AppConfig) -> AppConfig:
    """Return a configuration that pulls or builds the same source, but starts nothing."""
    processes = {PLACEHOLDER_PROCESS: ProcessConfig(count=0, command=("true",))}
    return AppConfig(name=config.name, source=config.source, env=config.env, processes=processes)


def check_image(session: Session, config: AppConfig) -> None:
    """Pull the configuration's image, if any, into a temporary app. Raises `ServiceError` or `CommandFailed`."""
    if not config.source or not config.source.image:
        return
    print(f"Checking that {config.source.image} can be pulled...", flush=True)
    app = session.create_app(NewApp(name=f"image-check-{secrets.token_hex(4)}"))
    pull_output = io.StringIO()
    try:
        with redirect_stdout(pull_output):
            apply_plan(session, plan_config(session, fetch_only(AppConfig(name=app.name, source=config.source))))
    except (ServiceError, CommandFailed):
        print(pull_output.getvalue(), end="", flush=True)
        raise
    finally:
        session.send(DELETE_APP(app.id, query={"temporary": ""}))


def probe_app(session: Session) -> AppProbe:
    """Probe the selected app. If it answers with an error, give it `WARM_UP_S` to recover."""
    deadline_s = clock.monotonic_s() + WARM_UP_S
    while True:
        probe = session.send(PROBE_APP(session.app))
        if not probe.problem or not probe.url or clock.monotonic_s() > deadline_s:
            return probe
        time.sleep(1)


def not_serving(app_name: str, problem: str) -> CommandFailed:
    """Return the error for an app that does not count as deployed."""
    return CommandFailed(f"{app_name} is not serving: {problem}", f"see the cause with: flynn -a {app_name} log")
