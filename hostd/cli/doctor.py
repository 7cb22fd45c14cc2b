"""`hostd doctor`: report problems with the cluster, its nodes and its apps, each with a next step."""

from __future__ import annotations

import click

from discovery.kit.cli import CliCommand
from discovery.wire.errors import Unavailable
from hostd.cli.options import json_option
from hostd.cli.output import print_json
from hostd.cli.target import DaemonTarget
from hostd.diagnosis import diagnose
from hostd.types.cluster import DRILL_NOTICE, ClusterReport
from hostd.types.conditions import Condition

REPORT_TIMEOUT_S = 15.0


@click.command("doctor", cls=CliCommand, example="hostd doctor")
@json_option
@click.pass_obj
def doctor(target: DaemonTarget, as_json: bool) -> int:
    """Check all nodes, the store, the platform and the apps.

    Exits with status 1 if it finds a problem. --json prints a list of objects with kind, node, app, message and hint.
    """
    try:
        report = target.client(REPORT_TIMEOUT_S).request("GET", "/cluster/report", into=ClusterReport)
        findings = diagnose(report)
        if any(node.store and node.store.is_drill for node in report.reports.values()):
            click.echo(DRILL_NOTICE, err=as_json)
    except Unavailable as error:
        if target.is_remote:
            raise
        config = target.local_config()
        hint = f"Start it with `hostd up`, and see {config.daemon_log}. Also run `hostd doctor` on another node."
        findings = [Condition("node-down", f"{error.message}.", hint, node=config.host_id)]
    if as_json:
        print_json(findings)
    elif findings:
        print("\n".join(f"- {finding.message}\n  {finding.hint}".rstrip() for finding in findings))
    else:
        print("No problems found.")
    return 1 if findings else 0
