"""Options, arguments and value parsers that several commands share."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import urlencode

import click

from discovery.kit.config import setting_options
from discovery.wire.errors import ServiceError
from hostd.cli.target import DaemonTarget
from hostd.config import SETTINGS
from hostd.types.jobs import Job

KeyValuePairs = Sequence[tuple[str, str]]
SETTINGS_EPILOG = "This command also accepts the setting options that `hostd daemon --help` lists."
_COMPLETION_TIMEOUT_S = 2.0


def parse_key_value(text: str) -> tuple[str, str]:
    """Split `KEY=VALUE`. The value may be empty."""
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise click.BadParameter(f"{text!r} is not of the form KEY=VALUE")
    return key, value


def labels_query(labels: KeyValuePairs) -> str:
    """Return the query string that selects the jobs with all of these labels."""
    return urlencode([("label", f"{key}={value}") for key, value in dict(labels).items()])


def complete_job_id(ctx: click.Context, param: click.Parameter, prefix: str) -> list[str]:
    """Return the job IDs that start with `prefix`, or none if the daemon is unreachable."""
    try:
        client = DaemonTarget(**ctx.find_root().params).client(_COMPLETION_TIMEOUT_S)
        jobs = client.request("GET", "/jobs", into=list[Job])
    except ServiceError:
        return []
    return [job.spec.id for job in jobs if job.spec.id.startswith(prefix)]


job_argument = click.argument("job_id", metavar="JOB", shell_complete=complete_job_id)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
always_json_option = click.option(
    "--json", is_flag=True, expose_value=False, help="Has no effect: the output is always JSON."
)
label_filter_option = click.option(
    "-l",
    "--label",
    "labels",
    type=parse_key_value,
    multiple=True,
    metavar="KEY=VALUE",
    help="Only jobs with this label. Repeatable.",
)
env_option = click.option(
    "-e",
    "--env",
    type=parse_key_value,
    multiple=True,
    metavar="KEY=VALUE",
    help="Set an environment variable. Repeatable.",
)
tty_option = click.option("-t", "--tty", is_flag=True, help="Allocate a pseudo-terminal.")
stdin_option = click.option("-i", "--stdin", is_flag=True, help="Forward standard input.")
detach_option = click.option("-d", "--detach", is_flag=True, help="Run in the background and print the ID.")
detach_keys_option = click.option(
    "--detach-keys",
    default="ctrl-p,ctrl-q",
    show_default=True,
    metavar="KEYS",
    help="Key sequence that detaches from a terminal and leaves the job running. An empty value disables it.",
)
hidden_setting_options = setting_options(SETTINGS, hidden=True)
