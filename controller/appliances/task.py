"""The main process of a one-off database job. It executes the `TaskRequest` in its secret file."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from pathlib import Path

import msgspec

from controller.appliances.providers.base import COPY_FINISHED, COPY_STARTED, Provider
from controller.appliances.providers.commands import describe_error
from controller.appliances.providers.registry import find_provider
from controller.model.errors import DumpNotLoadable
from controller.model.rehearsals import OBSERVER_FINISHED, OBSERVER_READY, worst_tables
from controller.model.resources import DATABASES_FAILED_STATUS, TASK_REQUEST_PATH, UNLOADABLE_DUMP_STATUS, TaskRequest
from discovery.wire.errors import Conflict, Invalid, ServiceError
from discovery.wire.fields import decode_strict

_ERROR_CHARS_MAX = 600
"""An error can quote a tenant's text. A line that the log splits would fail the test restore of all tenants."""


async def execute(provider: Provider, request: TaskRequest) -> None:
    """Execute any operation except `console`."""
    match request.operation, request.appliance:
        case "diagnose", _:
            await provider.diagnose(request.url)
        case "dump", _:
            await provider.dump(request.url, sys.stdout.fileno())
        case "load", _ if request.source_url:
            await provider.copy(request.source_url, request.url, replaces_data=request.replaces_data)
        case "load", _ if database := request.source_database:
            await provider.load_database(request.url, sys.stdin.fileno(), database, replaces_data=request.replaces_data)
        case "load", _:
            await provider.load(request.url, sys.stdin.fileno(), replaces_data=request.replaces_data)
        case "observe", _:
            await _observe_until_stopped(provider, request.url)
        case "verify", config if config:
            _report_database_errors(await provider.verify(config))
        case "restore", config if config and request.position:
            await provider.restore_position(config, request.database, request.position, request.url)
        case "restore", config if config:
            await provider.restore(config, request.database, request.target_at, request.url)
        case _:
            raise AssertionError(f"incomplete request for {request.operation}")


async def _load_until_stopped(provider: Provider, request: TaskRequest) -> None:
    """Cancel a load when its job is stopped, but only once, so that it can undo its changes."""
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGHUP, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, lambda: task.cancelling() or task.cancel())
    await execute(provider, request)


async def _observe_until_stopped(provider: Provider, url: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    tables = await provider.observe(url, lambda: print(OBSERVER_READY, flush=True), stop)
    print(*(msgspec.json.encode(table).decode() for table in worst_tables(tables)), OBSERVER_FINISHED, sep="\n")


def _report_database_errors(errors: dict[str, str]) -> None:
    """Exit with a failure if there are any, so that a controller that cannot read them reports no success."""
    for name, error in errors.items():
        print(json.dumps({name: error[:_ERROR_CHARS_MAX]}), flush=True)
    if errors:
        print(f"the dumps of {len(errors)} of its databases cannot be loaded", file=sys.stderr)
        sys.exit(DATABASES_FAILED_STATUS)


async def copy_once(provider: Provider, request: TaskRequest) -> None:
    """Fill a new resource, unless that was already done. Raises `Conflict` if it has data from elsewhere.

    A restored store snapshot can request a finished copy again, so the database itself records the progress. The
    controller learns of success only after `COPY_FINISHED` is stored, so data under `COPY_STARTED` is safe to replace.
    """
    marker = await provider.copy_marker(request.url)
    if marker == COPY_FINISHED:
        return
    if marker != COPY_STARTED and not await provider.is_empty(request.url):
        raise Conflict("the database already has other data, which was kept", hint="an app may be using it")
    await provider.set_copy_marker(request.url, COPY_STARTED)
    await execute(provider, request)
    await provider.set_copy_marker(request.url, COPY_FINISHED)


def main() -> int:
    """Run the task. A failure is reported as the last line on stderr, which the controller stores."""
    request = decode_strict(Path(TASK_REQUEST_PATH).read_bytes(), TaskRequest)
    provider = find_provider(request.provider)
    try:
        if request.operation == "console":
            provider.console(request.url, request.args)
        run = _load_until_stopped if request.operation == "load" else execute
        asyncio.run(copy_once(provider, request) if request.is_initial_copy else run(provider, request))
    except ServiceError as error:
        print(describe_error(error), file=sys.stderr)
        if isinstance(error, DumpNotLoadable):
            return UNLOADABLE_DUMP_STATUS if request.is_initial_copy else Invalid.exit_code
        return error.exit_code
    except (KeyboardInterrupt, asyncio.CancelledError):
        return 130
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
