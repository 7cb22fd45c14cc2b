"""`hostd feed`: show or set the release feed."""

from __future__ import annotations

import asyncio
import re
import secrets
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import click

from controller.admin import rootcommand
from controller.cli import output
from controller.model.release_feed import FEED_URL_PATTERN, FeedSettings, FeedStatus
from controller.model.resources import format_time
from controller.state.drill import refuse_in_drill
from controller.tables import FEED_SETTINGS, FEED_STATUS
from discovery import clock
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.cli import CliGroup
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.version import VERSION

_CHECK_TIMEOUT_S = 75.0  # The leader may first have to finish a download from the previous URL.
_POLL_INTERVAL_S = 0.25


async def set_feed(store: Store, url: str) -> FeedStatus:
    """Store the URL, and wait until the leader has read the feed. Raises `Invalid`, `Conflict` or `Unavailable`."""
    if not re.match(FEED_URL_PATTERN, url):  # The message does not repeat the URL, which may have a password.
        hint = "use https://HOST/PATH/releases.json, without credentials or a query, because alerts show the URL"
        raise Invalid("the feed's URL is invalid", hint=hint)
    await refuse_in_drill(store, "read a release feed")
    settings = FeedSettings(url=url, check_id=secrets.token_hex(8))
    await FEED_SETTINGS.put(store, "", settings)
    status = await _wait_for_check(store, settings.check_id)
    if status.failure_count:
        hint = "it is retried automatically; correct the URL, or run `hostd feed off`"
        raise Unavailable(f"the feed is set, but the controller cannot read {url}: {status.error}", hint=hint)
    return status


async def _wait_for_check(store: Store, check_id: str) -> FeedStatus:
    deadline_s = clock.monotonic_s() + _CHECK_TIMEOUT_S
    while clock.monotonic_s() < deadline_s:
        with suppress(RecordUnreadable):  # The check replaces it.
            status = await FEED_STATUS.get(store)
            if status and status.check_id == check_id:
                return status
        await asyncio.sleep(_POLL_INTERVAL_S)
    raise Unavailable("the feed is set, but no controller has checked it yet", hint="run `hostd doctor`")


def _print_status(status: FeedStatus) -> None:
    fields = {"Feed": status.url, "Checked": format_time(status.checked_at) if status.checked_at else "not yet"}
    if status.failure_count:
        fields["Error"] = status.error
    fields |= {"This node": VERSION, "Latest": status.latest.version if status.latest else "unknown"}
    if status.latest_security_fix:
        fields["Latest security fix"] = status.latest_security_fix.version
    output.print_fields(fields)


@click.group("hostd feed", cls=CliGroup, invoke_without_command=True, example="hostd feed")
@rootcommand.run_dir_option
@click.pass_context
def feed_command(ctx: click.Context, run_dir: Path) -> None:
    """Show or set the release feed, which announces new versions."""

    async def show() -> None:
        async with rootcommand.connect(run_dir) as clients:
            settings = await FEED_SETTINGS.get(clients.store)
            if settings is None:
                rootcommand.print_line("No release feed is set. Set one with `hostd feed set URL`.")
                return
            status = await FEED_STATUS.get(clients.store)
            _print_status(status if status and status.url == settings.url else FeedStatus(url=settings.url))

    ctx.obj = run_dir
    if ctx.invoked_subcommand is None:
        asyncio.run(show())


@feed_command.command("set", example="hostd feed set https://example.com/hostd/releases.json")
@click.argument("url", help="The address of the file releases.json.")
@click.pass_obj
def set_command(run_dir: Path, url: str) -> None:
    """Read a feed now and every six hours. A newer version becomes a problem, and is never installed automatically."""

    async def update() -> FeedStatus:
        async with rootcommand.connect(run_dir) as clients:
            return await set_feed(clients.store, url)

    _print_status(asyncio.run(update()))


@feed_command.command("off", example="hostd feed off")
@click.pass_obj
def off_command(run_dir: Path) -> None:
    """Stop reading the feed, and withdraw its notices."""

    async def remove() -> None:
        async with rootcommand.connect(run_dir) as clients:
            await FEED_SETTINGS.delete(clients.store)
            await FEED_STATUS.delete(clients.store)

    asyncio.run(remove())
    rootcommand.print_line("The cluster no longer reads a release feed.")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(feed_command, argv)


if __name__ == "__main__":
    sys.exit(main())
