"""`hostd df` and `hostd gc`: report disk usage and reclaim space."""

from __future__ import annotations

import click

from discovery.kit.cli import CliCommand
from hostd.cli.options import json_option
from hostd.cli.output import format_mib, print_list
from hostd.cli.target import SLOW_TIMEOUT_S, DaemonTarget
from hostd.types.disk_usage import DiskUsageEntry, RemovedObject


@click.command("df", cls=CliCommand, example="hostd df")
@json_option
@click.pass_obj
def show_disk_usage(target: DaemonTarget, as_json: bool) -> None:
    """Show disk usage by category."""
    usages = target.client(SLOW_TIMEOUT_S).request("GET", "/df", into=list[DiskUsageEntry])
    rows = [
        (usage.kind, str(usage.count or "-"), format_mib(usage.size_bytes), format_mib(usage.reclaimable_bytes))
        for usage in usages
    ]
    print_list(usages, ("KIND", "COUNT", "SIZE", "RECLAIMABLE"), rows, as_json=as_json)


@click.command("gc", cls=CliCommand, example="hostd gc --dry-run")
@click.option("--dry-run", is_flag=True, help="Only list what would be removed.")
@click.option("--pressure", is_flag=True, help="Act as if the disk were full: ignore age, and remove unused images.")
@json_option
@click.pass_obj
def collect_garbage(target: DaemonTarget, dry_run: bool, pressure: bool, as_json: bool) -> None:
    """Remove unused data to free disk space."""
    query = {name: "" for name, is_set in (("dry_run", dry_run), ("pressure", pressure)) if is_set}
    removed_objects = target.client(SLOW_TIMEOUT_S).request("POST", "/gc", into=list[RemovedObject], query=query)
    rows = [(item.kind, item.name, format_mib(item.size_bytes)) for item in removed_objects]
    print_list(removed_objects, ("KIND", "NAME", "SIZE"), rows, as_json=as_json)
    if not as_json:
        print(format_mib(sum(item.size_bytes for item in removed_objects)), "would be freed" if dry_run else "freed")
