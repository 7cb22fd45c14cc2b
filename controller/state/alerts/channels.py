"""Validate and store alert channels, deliver single messages, and record each channel's health."""

from __future__ import annotations

import base64
import re
import secrets
import ssl
import sys
from contextlib import suppress
from typing import TypeVar
from urllib.parse import urlsplit

import msgspec

from controller import tables
from controller.model.alerts import (
    Alert,
    AlertChannel,
    AlertChannelInfo,
    NewAlertChannel,
    Problem,
    SendRequest,
    SendResult,
)
from controller.model.endpoints.alerts import SEND_TEST_ALERT
from controller.model.remedies import remedy_with_call
from controller.state.dashboard import dashboard_origins
from controller.state.provisioning import AppProvisioner
from controller.state.store import ControllerStore, event_put, new_id
from discovery import clock
from discovery.client import compare_missing
from discovery.errors import RecordUnreadable
from discovery.kit.process import run_process
from discovery.kit.table import Table, Transaction, transact
from discovery.types import Delete, Put
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, NotFound, ServiceError
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition

T = TypeVar("T")

CHANNELS_MAX = 10
SEND_TIMEOUT_S = 20.0
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,39}")
_ADDRESS = re.compile(r"[A-Za-z0-9_+'=-][A-Za-z0-9._+'=-]{0,63}@[A-Za-z0-9][A-Za-z0-9.-]{0,252}")
_SCHEMES = ("https", "http", "smtp", "smtps", "smtp+insecure")
_TEST_PROBLEM = Problem(id="test", kind="test", severity="warning", message="Alerts reach this channel.")


def validate_channel(new: NewAlertChannel) -> None:
    """Raise `Invalid` unless the settings are usable. The message never quotes the URL or the password."""
    if not _NAME.fullmatch(new.name):
        raise Invalid("invalid alert channel name", hint="use up to 40 lowercase letters, digits and hyphens")
    try:
        url = urlsplit(new.url)
        is_valid = url.scheme in _SCHEMES and url.hostname and url.port != 0 and re.fullmatch(r"[!-~]+", new.url)
    except ValueError:
        is_valid = False
    if not is_valid:
        raise Invalid("invalid channel URL", hint="use https://HOST/PATH, smtp://HOST[:PORT] or smtps://HOST[:PORT]")
    if "@" in url.netloc:
        raise Invalid("the channel URL contains a login", hint="for e-mail, give the user name and password separately")
    if new.ca_pem:
        try:
            ssl.create_default_context(cadata=new.ca_pem)
        except (ssl.SSLError, TypeError, ValueError):
            raise Invalid("the CA is not a certificate in PEM format") from None
    if not new.is_webhook:
        _validate_email(new, url.scheme)
    elif new.recipients or new.sender or new.username or new.password:
        raise Invalid("a webhook has no sender, recipients or login", hint="for e-mail, use smtp://HOST")


def _validate_email(new: NewAlertChannel, scheme: str) -> None:
    if not new.recipients or not new.sender:
        raise Invalid("an e-mail channel needs a sender and a recipient", hint="pass --from ADDRESS and --to ADDRESS")
    for address in (new.sender, *new.recipients):
        if not _ADDRESS.fullmatch(address):
            raise Invalid(f"{address[:80]!r} is not an e-mail address", hint="use the form ops@example.com")
    if bool(new.username) != bool(new.password) or not re.fullmatch(r"[ -~]*", new.username + new.password):
        raise Invalid("an SMTP login needs both a user name and a password, in printable ASCII")
    if new.password and scheme == "smtp+insecure":
        raise Invalid("a password is never sent without TLS", hint="use smtp:// or smtps://")


def _health_source(name: str) -> str:
    return f"alert-channels/{name}"


def _not_found(name: str) -> NotFound:
    return NotFound(f"alert channel {name[:40]!r} not found", hint="run `flynn alert list` to list the channels")


def failure_condition(name: str, error: str) -> Condition:
    """Return the condition that makes a failing channel visible to `hostd doctor` and to the other channels."""
    message = f"Delivery to alert channel {name} failed: {error}."
    remedy = remedy_with_call("send a test message", f"flynn alert test {name}", SEND_TEST_ALERT(name))
    return Condition("alert-channel", message, "Check the receiver.", subject=name).offering(remedy)


class AlertChannels:
    """The alert channels of the cluster."""

    def __init__(self, store: ControllerStore, provisioner: AppProvisioner) -> None:
        self.store = store
        self._provisioner = provisioner

    async def describe_all(self) -> list[AlertChannelInfo]:
        """Return the readable channels without their secrets, sorted by name."""
        channels = await tables.ALERT_CHANNELS.list(self.store.raw)
        return [await self._describe(channel) for channel in channels.readable.values()]

    async def _describe(self, channel: AlertChannel) -> AlertChannelInfo:
        url = urlsplit(channel.url)
        server = f"{url.scheme}://{url.netloc}"
        source = _health_source(channel.name)
        failures = (await PROBLEMS.list(self.store.raw, source)).readable.get(source)
        alerts = await tables.ALERTS.list(self.store.raw, f"{channel.id}/")
        return AlertChannelInfo(
            name=channel.name,
            kind="webhook" if channel.is_webhook else "email",
            destination=server if channel.is_webhook else f"{', '.join(channel.recipients)} via {server}",
            error=failures[0].message if failures else "",
            pending_count=sum(not alert.is_delivered for alert in alerts.readable.values()),
        )

    async def add(self, new: NewAlertChannel) -> AlertChannelInfo:
        """Test and store a channel. Raises `Invalid`, `AlreadyExists`, or `Conflict` if there are too many."""
        validate_channel(new)
        key = tables.ALERT_CHANNELS.key(new.name)
        exists = AlreadyExists(f"alert channel {new.name} already exists", hint="remove it, or choose another name")
        keys = [item.key for item in (await self.store.raw.range(tables.ALERT_CHANNELS.prefix)).items]
        if key in keys:
            raise exists
        if len(keys) >= CHANNELS_MAX:
            raise Conflict(f"there are already {CHANNELS_MAX} alert channels", hint="remove one first")
        secret = "whsec_" + base64.b64encode(secrets.token_bytes(24)).decode() if new.is_webhook else ""
        channel = AlertChannel(**msgspec.structs.asdict(new), id=new_id(), signing_secret=secret)
        if not new.skips_test and (error := (await self.send(channel, _test_alert())).error):
            message = f"alert channel {new.name} was not added, because the test message failed: {error}"
            raise Invalid(message, hint="check the settings and the receiver")
        writes = [Put(key, tables.ALERT_CHANNELS.encode(channel)), event_put("alert_channel", "", new.name)]
        if not (await self.store.raw.txn([compare_missing(key)], writes)).succeeded:
            raise exists
        return msgspec.structs.replace(await self._describe(channel), signing_secret=secret)

    async def remove(self, name: str) -> None:
        """Remove a channel, even an unreadable one, with its undelivered messages. Raises `NotFound`."""

        async def remove(transaction: Transaction) -> None:
            with suppress(RecordUnreadable):
                if (channel := await transaction.get(tables.ALERT_CHANNELS, name)) is None:
                    raise _not_found(name)
                transaction.add(Delete(tables.ALERTS.key(f"{channel.id}/"), is_prefix=True))
            transaction.delete(tables.ALERT_CHANNELS, name)
            transaction.delete(PROBLEMS, _health_source(name))
            transaction.add(event_put("alert_channel_deleted", "", name))

        await transact(self.store.raw, remove)

    async def test(self, name: str) -> None:
        """Send a test message and record the result. Raises `NotFound`, or `Conflict` if the delivery fails."""
        if (channel := await tables.ALERT_CHANNELS.get(self.store.raw, name)) is None:
            raise _not_found(name)
        error = (await self.send(channel, _test_alert())).error
        await self.record_health(channel, error)
        if error:
            hint = "check the receiver. To change the settings, remove the channel and add it again"
            raise Conflict(f"the test message to alert channel {name} failed: {error}", hint=hint)

    async def write(self, channel: AlertChannel, table: Table[T], name: str, record: T | None) -> None:
        """Store or delete a record that belongs to a channel, unless the channel has been removed."""

        async def write(transaction: Transaction) -> None:
            if await transaction.get(tables.ALERT_CHANNELS, channel.name) != channel:
                return
            if record is not None:
                has_changed = await transaction.put(table, name, record)
            elif has_changed := await transaction.exists(table, name):
                transaction.delete(table, name)
            if has_changed:
                transaction.add(event_put("alert_channel", "", channel.name))

        await transact(self.store.raw, write)

    async def record_health(self, channel: AlertChannel, error: str) -> None:
        """Publish the error of a channel's last delivery, or clear it."""
        conditions = [failure_condition(channel.name, error)] if error else None
        await self.write(channel, PROBLEMS, _health_source(channel.name), conditions)

    async def send(self, channel: AlertChannel, alert: Alert) -> SendResult:
        """Make one delivery attempt, which takes at most `SEND_TIMEOUT_S`."""
        cluster, dashboard_url = "localhost", ""
        with suppress(ServiceError):  # The alert may be about one of these records.
            cluster = (await self._provisioner.edge_settings()).domain or cluster
            dashboard_url = next(iter(await dashboard_origins(self.store)), "")
        request = SendRequest(channel=channel, alert=alert, cluster=cluster, dashboard_url=dashboard_url)
        try:
            return msgspec.json.decode(await _run_sender(msgspec.json.encode(request)), type=SendResult)
        except TimeoutError:
            return SendResult(False, f"no complete response within {SEND_TIMEOUT_S:g} s")
        except (OSError, msgspec.DecodeError) as error:
            return SendResult(False, f"the sending process failed ({error}); see `flynn -a controller log`")


def _test_alert() -> Alert:
    return Alert(id=new_id(), event="test", problem=_TEST_PROBLEM, created_at=clock.now_s())


async def _run_sender(request: bytes) -> bytes:
    command = (sys.executable, "-m", "controller.state.alerts.send")
    return (await run_process(*command, timeout_s=SEND_TIMEOUT_S, stdin=request)).stdout
