"""`hostd events`: stream the lifecycle events of this host's jobs."""

from __future__ import annotations

from datetime import UTC, datetime

import click
import msgspec

from discovery.kit.cli import CliCommand
from hostd.cli.options import KeyValuePairs, json_option, label_filter_option, labels_query
from hostd.cli.target import DaemonTarget
from hostd.types.jobs import JobEvent

_INITIAL_STATE_KINDS = ("snapshot", "current")


@click.command("events", cls=CliCommand, example="hostd events --label app=example")
@label_filter_option
@click.option("--snapshot", is_flag=True, help="First print a `snapshot` event for each existing job, then `current`.")
@json_option
@click.pass_obj
def show_events(target: DaemonTarget, labels: KeyValuePairs, snapshot: bool, as_json: bool) -> None:
    """Print job events until interrupted."""
    query = labels_query(labels)
    for event in target.client().events("/events" + (f"?{query}" if query else ""), JobEvent):
        if snapshot or event.kind not in _INITIAL_STATE_KINDS:
            print(msgspec.json.encode(event).decode() if as_json else _format_event(event), flush=True)


def _format_event(event: JobEvent) -> str:
    timestamp = datetime.fromtimestamp(event.timestamp, UTC).strftime("%Y-%m-%dT%H:%M:%S.%f")[:-3] + "Z"
    fields = [timestamp, event.kind]
    if job := event.job:
        fields += [job.spec.id, job.status]
        if job.exit_status is not None:
            fields.append(f"exit={job.exit_status}")
        if job.error is not None:
            fields.append(f"error={job.error.code}")
    return " ".join(fields)
