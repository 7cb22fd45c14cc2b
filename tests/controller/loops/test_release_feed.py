"""The feed that `make release` writes, served over HTTP to a real controller."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

from controller import tables
from controller.admin.feed import set_feed
from controller.daemon import ControllerDaemon
from controller.loops.release_feed import fetch, loop
from controller.model.release_feed import FeedEntry, FeedSettings, FeedStatus
from discovery.client import Store
from discovery.wire.errors import Invalid, Unavailable
from hostd.tables import DRILL, PROBLEMS
from release_builder.feed import write_feed
from tests.controller.cli.conftest import home as home
from tests.controller.loops.alerts.conftest import Operator
from tests.controller.loops.alerts.conftest import operator as operator
from tests.controller.loops.alerts.support import run_hostd as run_hostd
from tests.support.hints import ends_problem, hint_command
from tests.support.virtual_time import real_time

OK = b"HTTP/1.0 200 OK\r\n\r\n"
RELEASE_FILE = f"hostd-90.10.0-{os.uname().machine}.run"
CHANGELOG = "# Changelog\n## Unreleased\n### Security\n## 90.10.0 - 2030-01-02\n## 90.9.0 - 2030-01-01\n### Security\n"


class FeedServer:
    def __init__(self, response: bytes) -> None:
        self.response, self.url, self.request_count, self.stays_open = response, "", 0, False

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError, EOFError):
            await reader.readuntil(b"\r\n\r\n")
            self.request_count += 1
            writer.write(self.response)
            await (reader.read() if self.stays_open else writer.drain())


@pytest.fixture
async def feed(tmp_path: Path) -> AsyncIterator[FeedServer]:
    (tmp_path / RELEASE_FILE).touch()
    (tmp_path / "changelog").write_text(CHANGELOG)
    feed = FeedServer(OK + write_feed(tmp_path, tmp_path / "changelog").read_bytes())
    async with await asyncio.start_server(feed.handle, "127.0.0.1", 0) as server:
        feed.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/hostd/releases.json"
        yield feed


async def published_kinds(store: Store) -> list[str]:
    return [condition.kind for condition in await PROBLEMS.get(store, "release_feed") or ()]


async def test_notice_follows_the_running_version(
    controller: ControllerDaemon, raw_store: Store, feed: FeedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for version, kinds in (("90.8.0", ["release-security"]), ("90.9.0", ["release-available"]), ("90.10.0", [])):
        monkeypatch.setattr(loop, "VERSION", version)
        await set_feed(raw_store, feed.url)
        assert await published_kinds(raw_store) == kinds


async def test_drill_does_not_contact_the_feed(
    controller: ControllerDaemon, raw_store: Store, feed: FeedServer
) -> None:
    await DRILL.put(raw_store, "", "backup")
    await tables.FEED_SETTINGS.put(raw_store, "", FeedSettings(url=feed.url))
    await asyncio.sleep(10)
    assert feed.request_count == 0


@pytest.mark.slow
@pytest.mark.parametrize(("version", "kind"), [("90.8.0", "release-security"), ("90.9.0", "release-available")])
@ends_problem("release-available", "release-security")
async def test_notice_names_the_file_and_can_be_turned_off(
    controller: ControllerDaemon,
    feed: FeedServer,
    operator: Operator,
    run_hostd: Callable[[list[str]], Awaitable[None]],
    monkeypatch: pytest.MonkeyPatch,
    version: str,
    kind: str,
) -> None:
    monkeypatch.setattr(loop, "VERSION", version)
    await run_hostd(["hostd", "feed", "set", feed.url])
    (problem,) = await operator.wait_for(kind)
    assert hint_command(problem.hint, "update")[2:] == ["--to", feed.url.replace("releases.json", RELEASE_FILE)]
    await run_hostd(hint_command(problem.hint, "feed off"))
    await operator.wait_for(kind, is_present=False)
    assert feed.request_count == 1


@pytest.mark.slow
@ends_problem("release-feed")
async def test_lasting_failure_is_reported_and_keeps_the_notice(
    controller: ControllerDaemon,
    raw_store: Store,
    feed: FeedServer,
    operator: Operator,
    run_hostd: Callable[[list[str]], Awaitable[None]],
) -> None:
    await set_feed(raw_store, feed.url)
    good_response, feed.response = feed.response, b"HTTP/1.0 503 Down\r\n\r\n"
    with pytest.raises(Unavailable, match="status 503"):
        await set_feed(raw_store, feed.url)
    await asyncio.sleep(3500)
    assert await published_kinds(raw_store) == ["release-security"]
    (problem,) = await operator.wait_for("release-feed")
    await run_hostd(["hostd", "feed"])
    feed.response = good_response
    await run_hostd(hint_command(problem.hint, "set", URL=feed.url))
    await operator.wait_for("release-feed", is_present=False)


def test_file_of_another_architecture_is_not_offered() -> None:
    status = FeedStatus(url="https://a.test/f", latest=FeedEntry(version="1.0.1", architectures=("x86_64",)))
    (condition,) = loop.feed_conditions(status, "1.0.0", "aarch64")
    assert "--to" not in condition.hint


async def test_url_with_credentials_or_shell_syntax_is_refused(raw_store: Store) -> None:
    rests = ("u:secret@a/f", "a/f?secret", "a/$(id)/f", "a/`id`/f", "a/;id/f", "a/ /f", "a/\x1b/f", "a/f\n", "a")
    for url in ("file:///etc/passwd", *(f"https://{rest}" for rest in rests)):
        with pytest.raises(Invalid) as caught:
            await set_feed(raw_store, url)
        assert "secret" not in caught.value.message


HOSTILE_RESPONSES = {
    "shell": (OK + b'{"releases": [{"version": "9.0.0;evil"}]}', "not a release feed"),
    "newline": (OK + b'{"releases": [{"version": "9.0.0\\n"}]}', "not a release feed"),
    "empty": (OK + b'{"releases": []}', "not a release feed"),
    "nested": (OK + b'{"evil": ' + b"[" * 100_000, "not a release feed"),
    "large": (OK + b" " * (fetch.FEED_MAX_BYTES + 1), "larger than"),
    "not HTTP": (b"\x1b[2Jevil\r\n", "invalid"),
    "plain redirect": (b"HTTP/1.0 302 evil\r\nLocation: /evil\r\n\r\n", "without TLS"),
    "file redirect": (b"HTTP/1.0 302 evil\r\nLocation: file:///evil\r\n\r\n", "without TLS"),
}


@pytest.mark.parametrize("name", HOSTILE_RESPONSES)
async def test_hostile_response_is_refused_and_not_quoted(feed: FeedServer, name: str) -> None:
    feed.response, reason = HOSTILE_RESPONSES[name]
    with pytest.raises(Unavailable, match=reason) as caught:
        await loop.read_feed(feed.url)
    assert "evil" not in caught.value.message


async def test_redirect_to_https_is_followed_without_reading_its_body(feed: FeedServer) -> None:
    feed.response, feed.stays_open = b"HTTP/1.0 302 Found\r\nLocation: https://127.0.0.1:1/\r\n\r\n", True
    with pytest.raises(Unavailable, match="Connection refused"):
        await loop.read_feed(feed.url)


async def test_endless_response_ends_at_the_deadline(feed: FeedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "FETCH_TIMEOUT_S", 0.5)
    feed.stays_open = True
    with real_time(), pytest.raises(Unavailable, match="took more than"):
        await loop.read_feed(feed.url)
