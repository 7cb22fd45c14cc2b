"""Find `app.json` in the source of an app's first deploy, and have the controller apply it."""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from subprocess import DEVNULL, PIPE

from buildpack.errors import PushRefused
from buildpack.receive.review_resources import wait_for_resources
from buildpack.receive.setup.app_json import FIX_HINT, parse_app_json
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App, AppSetup
from controller.model.endpoints.apps import SET_UP_APP

APP_JSON_MAX_BYTES = 256 * 1024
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


async def set_up_app(
    controller: ControllerClient, app: App, content: bytes, report: Callable[[str], Awaitable[None]]
) -> str:
    """Apply an `app.json`, wait for its resources, and return its `postdeploy` command if that has yet to succeed.

    Raises `Invalid` if the file is malformed or a required variable is not set. Nothing is changed in that case.
    """
    app_json = parse_app_json(content, app)
    if app_json.setup == AppSetup() and not app_json.postdeploy and not app_json.warnings:
        return ""
    await report("-----> Setting up the app from app.json...")
    for warning in app_json.warnings:
        await report(f"       Warning: {warning}")
    result = await controller.send(SET_UP_APP(app.id, body=app_json.setup))
    for line in result.summary:
        await report(f"       {line}")
    if app_json.setup.resources:
        await wait_for_resources(controller, app, report)
    if app_json.postdeploy and result.is_postdeploy_done:
        await report("       The postdeploy script has already succeeded, and is not run again")
        return ""
    return app_json.postdeploy
