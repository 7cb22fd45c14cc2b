"""Read the release feed, if the operator has set one, and report newer versions. Runs in the leader."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from controller.model.release_feed import FeedSettings, FeedStatus, ReleaseFeed, version_key
from controller.state.drill import is_drill
from controller.tables import FEED_SETTINGS, FEED_STATUS
from discovery import clock
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.process import run_process
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Unavailable
from discovery.wire.fields import DECODE_ERRORS
from discovery.wire.version import VERSION
from hostd.problems import publish_problems
from hostd.types.conditions import Condition

CHECK_INTERVAL_S = 6 * 3600.0
RETRY_INTERVAL_S = 600.0
FAILURES_TOLERATED = 6
FETCH_TIMEOUT_S = 30.0
_PROBLEM_SOURCE = "release_feed"


class FeedChecker:
    """The leader's loop. Each new leader checks at once, so a notice ends with the update that it asked for."""

    def __init__(self, store: Store, informers: Informers) -> None:
        self._store = store
        self._settings = informers.of(FEED_SETTINGS)

    def start(self, supervisor: Supervisor) -> None:
        """Start the loop. Without a feed, it has no timer."""
        self._settings.subscribe(supervisor.loop("release feed", self._reconcile).wake)

    async def _reconcile(self) -> float | None:
        await self._settings.synced.wait()
        try:
            settings = self._settings.get()
        except RecordUnreadable:  # The record check reports it.
            return None
        if settings is None or await is_drill(self._store):
            await publish_problems(self._store, _PROBLEM_SOURCE, [])
            return CHECK_INTERVAL_S if settings else None
        status = await self._check(settings)
        await publish_problems(self._store, _PROBLEM_SOURCE, feed_conditions(status, VERSION, os.uname().machine))
        await FEED_STATUS.put(self._store, "", status)
        return RETRY_INTERVAL_S if status.failure_count else CHECK_INTERVAL_S

    async def _check(self, settings: FeedSettings) -> FeedStatus:
        status = FeedStatus(url=settings.url)
        with suppress(RecordUnreadable):
            previous = await FEED_STATUS.get(self._store)
            if previous and previous.url == settings.url:
                status = previous
        status = replace(status, check_id=settings.check_id, checked_at=clock.now_s())
        try:
            feed = await read_feed(settings.url)
        except Unavailable as error:
            return replace(status, error=error.message, failure_count=status.failure_count + 1)
        newest_first = sorted(feed.releases, key=lambda entry: version_key(entry.version), reverse=True)
        fix = next((entry for entry in newest_first if entry.fixes_vulnerability), None)
        return replace(status, latest=newest_first[0], latest_security_fix=fix, error="", failure_count=0)


async def read_feed(url: str) -> ReleaseFeed:
    """Download and decode a feed. Raises `Unavailable`, with a reason that does not quote the server."""
    command = (sys.executable, "-m", "controller.loops.release_feed.fetch", url)
    try:
        process = await run_process(*command, timeout_s=FETCH_TIMEOUT_S)
    except TimeoutError:
        raise Unavailable(f"the download took more than {FETCH_TIMEOUT_S:g} s") from None
    if process.returncode != 0:
        reason = process.stdout.decode() if process.returncode == 1 else ""
        raise Unavailable(reason or f"the download exited with status {process.returncode}")
    try:
        return msgspec.json.decode(process.stdout, type=ReleaseFeed)
    except DECODE_ERRORS:
        raise Unavailable("the document is not a release feed") from None


def feed_conditions(status: FeedStatus, version: str, architecture: str) -> list[Condition]:
    """Return the problems of a cluster that runs `version`."""
    conditions = []
    if status.failure_count > FAILURES_TOLERATED:
        message = f"The release feed {status.url} cannot be read, so new versions go unnoticed: {status.error}."
        hint = "It is retried automatically. As root on a node, `hostd feed set URL` replaces it."
        conditions.append(Condition("release-feed", message, hint))
    latest, fix = status.latest, status.latest_security_fix
    if latest is None or version_key(latest.version) <= version_key(version):
        return conditions
    message = f"A newer version exists: hostd {latest.version}. This cluster runs {version}."
    if architecture in latest.architectures:
        url = f"{status.url.rpartition('/')[0]}/hostd-{latest.version}-{architecture}.run"
        hint = f"Read its changelog. Then, as root on a node, run `hostd update --to {url}`."
    else:
        hint = f"The feed lists no file for {architecture}. Ask its publisher for one."
    hint += " To stop these notices, run `hostd feed off`."
    if fix and version_key(fix.version) > version_key(version):
        message = f"Security update: version {fix.version} fixes a vulnerability. {message}"
        return [*conditions, Condition("release-security", message, hint)]
    return [*conditions, Condition("release-available", message, hint)]
