"""Find `app.json` in the source of a deploy, report what it does, and have the controller set up a new app."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import posixpath
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from subprocess import DEVNULL, PIPE

import msgspec

from buildpack.errors import PushRefused
from buildpack.receive.review_resources import wait_for_resources
from buildpack.receive.setup.app_json import FIX_HINT, AppJson, parse_app_json
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App, AppSetup
from controller.model.endpoints.apps import SET_UP_APP
from controller.model.releases import CHECKS_META_KEY, LAUNCHER_COMMAND, Release
from discovery.text import join_first

APP_JSON_MAX_BYTES = 256 * 1024
_DIGEST_META_KEY = "build.app_json"
"""Release meta key: `AppJson.digest`. The warnings about a file are repeated only after it has changed."""
_META_CHARS_MAX = 4096
_NAMED_MAX = 12
_READER_PATH = Path(__file__).with_name("read_member.py")


def app_json_path(env: Mapping[str, str]) -> str:
    """Return the file's path in the source of an app with these variables, or an empty string if it is disabled."""
    path = env.get("APP_JSON_PATH", "app.json")
    return path and posixpath.normpath(f"{env.get('APP_BASE', '')}/{path}").lstrip("/")


async def upload_and_read(
    archive: AsyncIterator[bytes], upload: Callable[[AsyncIterator[bytes]], Awaitable[object]], path: str
) -> bytes:
    """Upload a tar stream, and return the content of its regular file `path`, if any. Raises `PushRefused`."""
    if not path:
        await upload(archive)
        return b""
    env = {"MEMBER": path, "MAX_BYTES": str(APP_JSON_MAX_BYTES + 1)}
    reader = await asyncio.create_subprocess_exec(
        sys.executable, "-I", _READER_PATH, env=env, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, start_new_session=True
    )
    assert reader.stdin is not None
    try:
        await upload(_tee(archive, reader.stdin))
    except BaseException:
        with contextlib.suppress(ProcessLookupError):
            reader.kill()
        raise
    finally:
        reader.stdin.close()
        content, _ = await reader.communicate()
    if reader.returncode != 0:
        raise PushRefused("the source archive is damaged, or too large to search for app.json", hint="create it again")
    if len(content) > APP_JSON_MAX_BYTES:
        raise PushRefused(f"app.json is larger than {APP_JSON_MAX_BYTES // 1024} KiB", hint=FIX_HINT)
    return content


async def _tee(chunks: AsyncIterator[bytes], pipe: asyncio.StreamWriter) -> AsyncIterator[bytes]:
    """Yield the chunks, and copy them to a pipe for as long as it is open."""
    async for chunk in chunks:
        if not pipe.is_closing():
            with contextlib.suppress(ConnectionError):
                pipe.write(chunk)
                await pipe.drain()
        yield chunk


async def apply_app_json(
    controller: ControllerClient,
    app: App,
    content: bytes,
    current: Release | None,
    report: Callable[[str], Awaitable[None]],
    *,
    is_staged: bool = False,
) -> AppJson:
    """Report what an `app.json` does, and return the part that applies to this deploy.

    Before the first deploy, set up the app and wait for its resources. With `is_staged`, the deploy brings its own
    settings. Raises `PushRefused` or `Invalid` if the file is malformed or a required variable is not set. Nothing is
    changed in that case.
    """
    is_deployed = bool(current and current.artifact_ids)
    app_json = _applicable(parse_app_json(content, app), app, is_deployed=is_deployed, is_staged=is_staged)
    if content:
        app_json = replace(app_json, digest=hashlib.sha256(app.id.encode() + content).hexdigest()[:8])
    is_reported = current is not None and current.meta.get(_DIGEST_META_KEY) == app_json.digest
    for warning in () if is_reported else _warnings(app_json):
        await report(f" !     app.json: {warning}")
    release_meta(app_json, is_slug=True)  # Refuse now what would be refused after the build.
    summary: tuple[str, ...] = ()
    if app_json.setup != AppSetup() or app_json.postdeploy:
        result = await controller.send(SET_UP_APP(app.id, body=app_json.setup))
        summary = result.summary
        if result.is_postdeploy_done:
            app_json = replace(app_json, postdeploy="")
    if parts := [*summary, *_summary(app_json)]:
        await report(f"-----> Using app.json. {'. '.join(parts)}")
    if app_json.setup.resources:
        await wait_for_resources(controller, app, report)
    return app_json


def _applicable(app_json: AppJson, app: App, *, is_deployed: bool, is_staged: bool) -> AppJson:
    ignored = list(app_json.ignored)
    if is_deployed or is_staged:
        if app_json.setup != AppSetup() or app_json.postdeploy:
            reason = "this deploy has its own settings" if is_staged else "first deploy only"
            ignored.append(f"env, addons, formation and scripts.postdeploy ({reason})")
        app_json = replace(app_json, setup=AppSetup(), postdeploy="", warnings=())
    if is_staged or app.fork_kind:
        if app_json.schedules:
            ignored.append(f"cron in {'a copy of an app' if app.fork_kind else 'this deploy'} (flynn cron add)")
        app_json = replace(app_json, schedules=None)
    return replace(app_json, ignored=tuple(ignored))


def _warnings(app_json: AppJson) -> Iterator[str]:
    yield from app_json.warnings[:_NAMED_MAX]
    if app_json.dokku_predeploy:
        yield "predeploy runs with the release command, so unlike in Dokku, the files that it writes are not kept"
    if keys := app_json.ignored:
        yield f"ignoring {join_first(keys, _NAMED_MAX)}"


def _summary(app_json: AppJson) -> list[str]:
    scripts = {
        "dokku.predeploy": app_json.dokku_predeploy,
        "postdeploy": app_json.postdeploy,
        "dokku.postdeploy": app_json.dokku_postdeploy,
    }
    values = {
        "Schedules": len(app_json.schedules or ()),
        "Health checks": ", ".join(filter(str.isprintable, app_json.checks)),
        "Scripts": ", ".join(name for name, command in scripts.items() if command),
    }
    return [f"{label}: {value}" for label, value in values.items() if value]


def release_meta(app_json: AppJson, *, is_slug: bool) -> dict[str, str]:
    """Return the metadata that the file gives a release. Raises `PushRefused` if its health checks are too large."""
    launcher = (*LAUNCHER_COMMAND, "--") if is_slug else ()  # It puts the app's runtime on the PATH.
    checks = {
        type: msgspec.structs.replace(check, command=check.command and (*launcher, *check.command))
        for type, check in app_json.checks.items()
    }
    checks_json = msgspec.json.encode(checks).decode() if checks else ""
    if len(checks_json) > _META_CHARS_MAX:
        raise PushRefused(f"the health checks of app.json exceed {_META_CHARS_MAX} characters", hint=FIX_HINT)
    meta = {CHECKS_META_KEY: checks_json, _DIGEST_META_KEY: app_json.digest}
    return {key: value for key, value in meta.items() if value}
