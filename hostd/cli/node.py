"""Commands that start and stop the local daemon and report its status."""

from __future__ import annotations

import os
import sys
import traceback

import click
import msgspec

from discovery.kit.cli import CliCommand
from discovery.kit.config import setting_options
from discovery.wire.errors import ServiceError
from discovery.wire.version import VERSION
from hostd.cli.options import SETTINGS_EPILOG, hidden_setting_options, json_option
from hostd.cli.output import print_json
from hostd.cli.target import DaemonTarget
from hostd.config import MALLOC_ENV, SETTINGS, HostdConfig
from hostd.types.cluster import HostStatus


@click.command("daemon", cls=CliCommand, example="hostd daemon")
@setting_options(SETTINGS)
@click.pass_obj
def run_daemon(target: DaemonTarget, /, **settings: str | None) -> int:
    """Run the daemon in the foreground.

    Each setting is also an option: --state-dir overrides the environment variable HOSTD_STATE_DIR, which overrides
    state_dir in the settings file.
    """
    return _run_in_foreground(target.local_config(settings))


def _run_in_foreground(config: HostdConfig) -> int:
    if not MALLOC_ENV.items() <= os.environ.items():
        # glibc reads its malloc variables only when a process starts.
        os.execve(sys.executable, sys.orig_argv, os.environ | MALLOC_ENV)  # noqa: S606 — no shell is needed
    try:
        from hostd import daemon

        return daemon.main(config)
    except ServiceError:
        raise
    except Exception:  # noqa: BLE001 — the daemon's log needs the traceback, which `run_cli` would omit
        traceback.print_exc()
        return 1


@click.command("up", cls=CliCommand, example="hostd up", epilog=SETTINGS_EPILOG)
@click.option("--foreground", is_flag=True, help="Stay in the foreground, for use under a supervisor.")
@hidden_setting_options
@click.pass_obj
def up(target: DaemonTarget, /, foreground: bool, **settings: str | None) -> int:
    """Start the daemon and wait until it is ready.

    It is not an error if the daemon is already running.
    """
    config = target.local_config(settings)
    if foreground:
        return _run_in_foreground(config)
    from hostd.cli import background

    status = background.up(config)
    print(f"hostd is up: host {status.host_id} at {status.host_ip}, {status.running_job_count} jobs")
    for problem in status.network_problems:
        print(f"hostd: {problem}", file=sys.stderr)
    return 0


@click.command("down", cls=CliCommand, example="hostd down", epilog=SETTINGS_EPILOG)
@hidden_setting_options
@click.pass_obj
def down(target: DaemonTarget, /, **settings: str | None) -> None:
    """Stop the daemon and all jobs.

    Also removes their cgroups, network devices and firewall rules. Images and volumes stay on disk.
    """
    from hostd.cli import background

    background.down(target.local_config(settings), print)
    print("hostd is down")


@click.command("status", cls=CliCommand, example="hostd status --json")
@json_option
@click.pass_obj
def show_status(target: DaemonTarget, as_json: bool) -> None:
    """Show the status of this host."""
    status = target.client().request("GET", "/status", into=HostStatus)
    if as_json:
        print_json(status)
        return
    fields = msgspec.structs.asdict(status)
    details = [*fields.pop("features").items(), *fields.pop("sysctls").items()]
    details += [("network problem", text) for text in fields.pop("network_problems") or ("none",)]
    details += [("condition", f"{condition.message} {condition.hint}") for condition in fields.pop("conditions")]
    summary = [(name.replace("_", " "), value) for name, value in fields.items()]
    for name, value in summary + details:
        print(f"{name + ':':<40} {value}")


@click.command("version", cls=CliCommand, example="hostd version")
@json_option
def show_version(as_json: bool) -> None:
    """Show the version."""
    if as_json:
        print_json({"version": VERSION})
    else:
        print(f"hostd {VERSION}")
