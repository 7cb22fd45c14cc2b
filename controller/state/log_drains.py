"""Validate, store and list log drains. hostd ships the lines. An empty `app_id` means the cluster-wide drains."""

from __future__ import annotations

import asyncio
import re
import secrets
import ssl
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import urlsplit

import msgspec

from controller import tables
from controller.model.logs import LogDrainInfo, NewLogDrain
from controller.state.fleet.hosts import HostTracker, TrackedHost
from controller.state.store import ControllerStore, event_put
from discovery.kit.table import Table, Transaction, transact
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, NotFound, ServiceError
from hostd.tables import APP_LOG_DRAINS, CLUSTER_LOG_DRAINS
from hostd.types.logs import LogDrain, LogDrainProgress

DRAINS_MAX = 5
_SETTINGS_MAX_BYTES = 32 * 1024
_HOST_TIMEOUT_S = 3.0
_URL_PATTERN = re.compile(
    r"(syslog\+tls://|https?://([^/?#@\[\]]+@)?)"
    r"([\w-]{1,63}\.){0,20}[\w-]{1,63}(:(?P<port>[1-9][0-9]{0,4}))?(?P<target>[/?][^#]*)?"
)
_RESERVED_HEADERS = ("connection", "content-length", "expect", "host", "transfer-encoding", "upgrade")


def check_drain(new: NewLogDrain) -> None:
    """Raise `Invalid`, without repeating any secret. The nodes check the address whenever they connect."""
    if len(msgspec.json.encode(new)) > _SETTINGS_MAX_BYTES:
        raise Invalid("the drain's settings are larger than 32 KiB", hint="pass only the receiver's own CA")
    match = _URL_PATTERN.fullmatch(new.url) if re.fullmatch("[!-~]+", new.url) else None
    if match is None or int(match["port"] or 0) > 65535:
        hint = "use syslog+tls://HOST[:PORT] or http[s]://[USER:PASSWORD@]HOST[:PORT]/PATH, with a name or IPv4 address"
        raise Invalid("the drain's URL is invalid", hint=hint, field="url")
    if new.url.startswith("syslog") and (new.headers or match["target"] not in (None, "/")):
        raise Invalid("a syslog drain has no path and no headers", hint="remove them, or use https://", field="url")
    for name, value in new.headers.items():
        if not re.fullmatch("[A-Za-z0-9_-]+", name) or not re.fullmatch("[!-~]([ -~]*[!-~])?", value):
            raise Invalid("a header of the drain is invalid", hint="use 'NAME: VALUE' in ASCII", field="headers")
        if name.lower() in _RESERVED_HEADERS:
            raise Invalid(f"a drain cannot set the header {name}", hint="remove it", field="headers")
    if new.ca_pem:
        if new.url.startswith("http:"):
            raise Invalid("an http:// drain is not encrypted, so it has no CA", hint="use https://", field="ca_pem")
        try:
            ssl.create_default_context(cadata=new.ca_pem)
        except (ssl.SSLError, TypeError, ValueError):
            raise Invalid("the drain's CA is not a certificate", hint="pass a PEM file", field="ca_pem") from None


def describe(drain: LogDrain, progress_by_node: dict[str, LogDrainProgress | None]) -> LogDrainInfo:
    """Summarize a drain without its secrets. Many services have a token in the path, so that is hidden too."""
    url = urlsplit(drain.url)
    reports = {node: report for node, report in progress_by_node.items() if report}
    errors = {node: report.error for node, report in reports.items() if report.error}
    has_connected = reports and all(report.has_connected for report in reports.values())
    return LogDrainInfo(
        id=drain.id,
        url=f"{url.scheme}://{url.netloc.rpartition('@')[2]}{'/***' if url.path.strip('/') or url.query else ''}",
        state="failing" if errors else "connected" if has_connected else "connecting",
        errors=errors,
        missing_nodes=tuple(sorted(progress_by_node.keys() - reports.keys())),
        sent_line_count=sum(report.sent_line_count for report in reports.values()),
        pending_bytes=sum(report.pending_bytes for report in reports.values()),
        dropped_bytes=sum(report.dropped_bytes for report in reports.values()),
    )


async def list_drains(store: ControllerStore, hosts: HostTracker, app_id: str) -> list[LogDrainInfo]:
    """List drains, oldest first, with the progress that the nodes report now."""
    drains = await _table(app_id).get(store.raw, app_id)
    return await with_progress(hosts, drains) if drains else []


def _table(app_id: str) -> Table[list[LogDrain]]:
    return APP_LOG_DRAINS if app_id else CLUSTER_LOG_DRAINS


async def with_progress(hosts: HostTracker, drains: list[LogDrain]) -> list[LogDrainInfo]:
    reports: dict[str, dict[str, LogDrainProgress]] = {node: {} for node in (*hosts.by_id, *hosts.down_nodes())}

    async def query(host: TrackedHost) -> None:
        with suppress(ServiceError):
            reports[host.id] = await host.client.log_drain_progress(timeout_s=_HOST_TIMEOUT_S)

    await asyncio.gather(*map(query, hosts.by_id.values()))
    return [describe(drain, {node: report.get(drain.id) for node, report in reports.items()}) for drain in drains]


async def add_drain(store: ControllerStore, app_id: str, new: NewLogDrain) -> LogDrainInfo:
    """Add a drain. Raises `Invalid`, `AlreadyExists`, or `Conflict` at the limit."""
    check_drain(new)
    drain = LogDrain(id=secrets.token_hex(6), app_id=app_id, **msgspec.structs.asdict(new))

    def add(drains: list[LogDrain]) -> list[LogDrain]:
        for other in drains:
            if (other.url, other.headers) == (new.url, new.headers):
                hint = f"to change it, first run `flynn drain remove {other.id}`"
                raise AlreadyExists(f"log drain {other.id} already has this URL", hint=hint)
        if len(drains) >= DRAINS_MAX:
            raise Conflict(f"there are already {DRAINS_MAX} log drains", hint="remove one with `flynn drain remove`")
        return [*drains, drain]

    await _update(store, app_id, add)
    return describe(drain, {})


async def remove_drain(store: ControllerStore, app_id: str, id: str) -> None:
    """Remove a drain. Raises `NotFound`."""

    def remove(drains: list[LogDrain]) -> list[LogDrain]:
        if all(drain.id != id for drain in drains):
            raise NotFound(f"log drain {id[:20]!r} not found", hint="`flynn drain` lists the IDs")
        return [drain for drain in drains if drain.id != id]

    await _update(store, app_id, remove)


async def _update(store: ControllerStore, app_id: str, change: Callable[[list[LogDrain]], list[LogDrain]]) -> None:
    async def apply(transaction: Transaction) -> None:
        if app_id and not await transaction.exists(tables.APPS, app_id):
            raise Conflict(
                "the log drains were not changed, because their app was deleted", hint="run `flynn trash` to list it"
            )
        if drains := change(await transaction.get(_table(app_id), app_id) or []):
            await transaction.put(_table(app_id), app_id, drains)
        else:
            transaction.delete(_table(app_id), app_id)
        transaction.add(event_put("drains", app_id))

    await transact(store.raw, apply)
