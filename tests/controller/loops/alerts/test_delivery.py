"""Alerts reach a real SMTP server and a real webhook receiver, also across a leader change."""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
import socket
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.loops.alerts.debounce import ProblemDebouncer
from controller.loops.alerts.dispatcher import BACKLOG_MAX, AlertDispatcher
from controller.model.alerts import Alert, AlertChannel, NewAlertChannel, SendRequest, SendResult
from controller.model.apps import App
from controller.model.ci import Delivery, DeliveryQueue
from controller.model.endpoints.alerts import (
    ADD_ALERT_CHANNEL,
    LIST_ALERT_CHANNELS,
    REMOVE_ALERT_CHANNEL,
    SEND_TEST_ALERT,
)
from controller.state.alerts import channels
from controller.state.alerts.problems import from_condition
from controller.state.alerts.send import build_email, send
from controller.state.provisioning import AppProvisioner
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict, Invalid, ServiceError
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition
from router.routes import Routes
from router.tables import SETTINGS
from tests.controller.conftest import running_controller
from tests.controller.fake_host import FakeHost
from tests.support.alert_receivers import (
    SMTP_PASSWORD,
    SMTP_USER,
    HookReceiver,
    MailReceiver,
    hook_receiver,
    mail_receiver,
)
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import list_of
from tests.support.task_faults import task_faults
from tests.support.waiting import async_wait_until
from tests.support.web import serving

pytestmark = pytest.mark.filterwarnings("ignore:Session.login_data is deprecated")  # aiosmtpd sets it itself
DISK = Condition("disk", "The disk is full <!channel>.", "Free some space.")


def mail_channel(mail: MailReceiver, **changes: Any) -> NewAlertChannel:
    new = NewAlertChannel(
        name="mail",
        url=mail.url,
        recipients=("ops@example.test",),
        sender=SMTP_USER,
        username=SMTP_USER,
        password=SMTP_PASSWORD,
        ca_pem=mail.ca_pem,
    )
    return replace(new, **changes)


async def send_once(new: NewAlertChannel, message: str = "Broken.") -> SendResult:
    alert = Alert(id="1", event="started", problem=from_condition(Condition("disk", message)), created_at=0)
    channel = AlertChannel(**msgspec.structs.asdict(new), id="1")
    return await asyncio.to_thread(send, SendRequest(channel=channel, alert=alert, cluster="cluster.test"))


@pytest.mark.parametrize("scheme", ["smtp", "smtps"])
async def test_mail_needs_a_verified_server_and_a_login(tmp_path: Path, scheme: str) -> None:
    async with mail_receiver(tmp_path, scheme) as mail:
        assert "not trusted" in (await send_once(mail_channel(mail, ca_pem=""))).error
        assert "mismatch" in (await send_once(mail_channel(mail, url=mail.url.replace("127.0.0.1", "localhost")))).error
        assert "SMTP 535" in (await send_once(mail_channel(mail, password="wrong"))).error
        hostile = "é\r\nBcc: a@example.test\u2028 =?utf-8?q?=0D=0ACc:_b@example.test?="
        assert await send_once(mail_channel(mail), hostile) == SendResult(True)
        (message,) = mail.messages
        assert not {"Bcc", "Cc"} & set(message.keys())


async def test_mail_never_falls_back_to_plain_text(tmp_path: Path) -> None:
    async with mail_receiver(tmp_path, "smtp+insecure") as mail:
        assert "STARTTLS" in (await send_once(mail_channel(mail, url=mail.url.replace("+insecure", "")))).error
        assert not mail.messages
        assert await send_once(mail_channel(mail, username="", password="")) == SendResult(True)


@pytest.mark.parametrize(
    "change",
    [
        {"name": "../x"},
        {"url": "file:///SECRET"},
        {"url": "smtp://host:SECRET"},
        {"url": "smtp://user:SECRET@host"},
        {"url": "smtp://host/\r\nSECRET"},
        {"url": "smtp+insecure://host"},
        {"url": "https://host/SECRET"},
        {"recipients": ()},
        {"recipients": ("a@example.test\nBcc: b@example.test",)},
        {"sender": "a@example.test\n"},
        {"password": "SECRETé"},
        {"ca_pem": "SECRET"},
    ],
)
def test_invalid_channel_is_refused_without_quoting_secrets(change: dict[str, Any]) -> None:
    valid = mail_channel(MailReceiver(url="smtp://host"))
    channels.validate_channel(valid)
    with pytest.raises(Invalid) as raised:
        channels.validate_channel(replace(valid, **change))
    assert "SECRET" not in raised.value.message


async def test_one_start_and_one_end_across_a_leader_change(
    discovery: MemoryDiscovery, host: FakeHost, tmp_path: Path
) -> None:
    async with mail_receiver(tmp_path) as mail:
        async with running_controller(discovery, "first") as first:
            await first.backend.alert_channels.add(mail_channel(mail, skips_test=True))
            host.conditions = (DISK, Condition("clock", "The clock is wrong."))

            async def are_both_recorded() -> bool:
                return (
                    sum(item.is_delivered for item in await list_of(first.store.raw, tables.ALERTS.prefix, Alert)) == 2
                )

            await async_wait_until("both starts are delivered", are_both_recorded, 300)
        host.conditions = (DISK,)  # One problem ends while there is no leader, and one outlasts the change.
        async with running_controller(discovery, "second"):
            await async_wait_until("the first end arrives", lambda: mail.subjects("Resolved: The clock"), 300)
            assert len(mail.messages) == 3
            host.conditions = ()
            await async_wait_until("the second end arrives", lambda: mail.subjects("Resolved: The disk"), 300)
    assert [subject.split()[1] for subject in mail.subjects()] == ["Warning:"] * 2 + ["Resolved:"] * 2
    assert DISK.hint in mail.messages[0].get_content()


async def test_failing_channel_is_reported_and_catches_up(
    api: ControllerClient, host: FakeHost, raw_store: Store
) -> None:
    async with hook_receiver() as good, hook_receiver() as bad:
        bad.status = 302
        with pytest.raises(Invalid, match=r"not added.*status 302"):
            await api.send(ADD_ALERT_CHANNEL(body=NewAlertChannel(name="bad", url=bad.url)))
        await api.send(ADD_ALERT_CHANNEL(body=NewAlertChannel(name="bad", url=bad.url, skips_test=True)))
        new = NewAlertChannel(name="good", url=good.url, skips_test=True)
        secret = (await api.send(ADD_ALERT_CHANNEL(body=new))).signing_secret
        host.conditions = (DISK,)
        await async_wait_until("the failure is reported", lambda: ("started", "alert-channel") in good.events(), 300)
        host.conditions = ()
        await async_wait_until("the problem has ended", lambda: ("ended", "disk") in good.events(), 300)
        listing = await api.send(LIST_ALERT_CHANNELS())
        assert (listing[0].pending_count, "status 302" in listing[0].error) == (1, True)
        visible = repr((listing, good.requests, await raw_store.range(tables.EVENTS.prefix)))
        assert "secret-path" not in visible
        assert secret not in visible

        bad.status = 200
        await async_wait_until("both are complete", lambda: (len(good.requests), len(bad.requests)) == (4, 2), 300)
        assert bad.events() == [("started", "disk"), ("ended", "disk")]
        assert set(bad.refused_ids[1:]) == {bad.requests[0][0]["webhook-id"]}
    headers, body = good.requests[0]
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    signature = base64.b64encode(hmac.digest(base64.b64decode(secret[6:]), signed, "sha256")).decode()
    assert headers["webhook-signature"] == f"v1,{signature}"
    assert "&lt;!channel&gt;" in json.loads(body)["text"]


@pytest.mark.real_time
async def test_silent_receiver_times_out_and_removal_leaves_nothing(
    api: ControllerClient, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels, "SEND_TIMEOUT_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        new = NewAlertChannel(name="silent", url=f"http://127.0.0.1:{silent.getsockname()[1]}", skips_test=True)
        await api.send(ADD_ALERT_CHANNEL(body=new))
        with pytest.raises(Conflict, match="no complete response"):
            await api.send(SEND_TEST_ALERT("silent"))
    await api.send(REMOVE_ALERT_CHANNEL("silent"))
    assert not [item.key for item in (await raw_store.range("/")).items if "alert" in item.key]


@pytest.mark.parametrize(
    "fields",
    [
        {"url": "https:///a"},
        {"url": "https://a:0"},
        {"url": "ftp://a", "sender": "a@b", "recipients": ("a@b",)},
        {"sender": "a@b"},
        {"recipients": ("a@b",)},
        {"username": "a"},
        {"password": "a"},
        {"url": "smtp://a", "sender": "a@b", "recipients": ("a@b",), "username": "a"},
    ],
)
def test_each_unusable_setting_is_refused_on_its_own(fields: dict[str, Any]) -> None:
    with pytest.raises(Invalid):
        channels.validate_channel(replace(NewAlertChannel(name="a", url="https://a"), **fields))


def test_resolved_mail_has_a_stable_id_and_no_advice() -> None:
    channel = AlertChannel(id="1", name="a", url="smtp://a", sender="from@a.test", recipients=("b@b.test", "c@b.test"))
    alert = Alert(id="7", event="ended", problem=replace(from_condition(DISK), started_at=60), created_at=0)
    mail = build_email(SendRequest(channel=channel, alert=alert, cluster="c", dashboard_url="https://d"))
    assert (mail["From"], mail["To"], mail["Message-ID"]) == ("from@a.test", "b@b.test, c@b.test", "<7@a.test>")
    assert mail.get_content().strip().split("\n\n") == [
        f"[c] Resolved: {DISK.message}",
        "Started at 1970-01-01 00:01:00 UTC.",
        "https://d",
    ]


class InProcessChannels(channels.AlertChannels):
    """Channels that call the real sender without starting a Python process for each message."""

    async def send(self, channel: AlertChannel, alert: Alert) -> SendResult:
        return await asyncio.to_thread(send, SendRequest(channel=channel, alert=alert, cluster="c"))


async def test_channels_are_unique_and_limited_and_removed_with_their_alerts(store: ControllerStore) -> None:
    service = channels.AlertChannels(store, AppProvisioner(store, Routes(store.raw), ""))
    new = mail_channel(MailReceiver(url="smtp://host"), skips_test=True)
    for index in range(channels.CHANNELS_MAX):
        info = await service.add(replace(new, name=str(index)))
    assert (info.kind, info.destination, info.signing_secret) == ("email", "ops@example.test via smtp://host", "")
    for name, reason in (("0", "exists"), ("more", "already 10"), ("/", "invalid")):
        with pytest.raises(ServiceError, match=reason):
            await service.add(replace(new, name=name))
    stored = await tables.ALERT_CHANNELS.get(store.raw, "0")
    assert stored
    await store.raw.put(tables.ALERTS.key(f"{stored.id}/a"), b"{}")
    await service.remove("0")
    await service.record_health(stored, "a late failure")
    for prefix in (tables.ALERTS.prefix, "/problems/alert-channels/"):
        assert not (await store.raw.range(prefix)).items


async def test_critical_alert_goes_first_but_does_not_block_the_others(store: ControllerStore) -> None:
    service, debouncer = InProcessChannels(store, AppProvisioner(store, Routes(store.raw), "")), ProblemDebouncer()
    problems = {problem.id: problem for problem in map(from_condition, (DISK, Condition("node-down", "")))}
    for now_s in (0, 30):
        debouncer.observe(problems, now_s)
    async with hook_receiver() as hook:
        hook.status = 300
        await service.add(NewAlertChannel(name="a", url=hook.url, skips_test=True))
        async with supervise() as supervisor:
            AlertDispatcher(service, debouncer, lambda _: "").start(supervisor, Informers(store.raw, supervisor))
            await async_wait_until("one alert is refused", lambda: hook.refused_ids, 300)
            hook.status = 200
            await async_wait_until("both alerts arrive", lambda: len(hook.requests) == 2, 300)
            await asyncio.sleep(2)
    assert hook.events() == [("started", "disk"), ("started", "node-down")]
    assert hook.refused_ids == [hook.requests[1][0]["webhook-id"]]


async def test_webhook_keeps_its_path_and_query_and_never_falls_back_to_plain_text() -> None:
    targets: list[tuple[str, str, str]] = []

    async def respond(request: Request) -> Response:
        targets.append((request.url.path, request.url.query, (await request.json())["cluster"]))
        return Response(status_code=204)

    async with serving(respond) as port:
        urls = (f"http://127.0.0.1:{port}/a?b=c", f"http://127.0.0.1:{port}", f"https://127.0.0.1:{port}")
        results = [await send_once(NewAlertChannel(name="a", url=url)) for url in urls]
    assert [(result.is_delivered, bool(result.error)) for result in results] == [
        (True, False),
        (True, False),
        (False, True),
    ]
    assert targets == [("/a", "b=c", "cluster.test"), ("/", "", "cluster.test")]


class RefusingChannels(channels.AlertChannels):
    """Channels whose receiver is down."""

    attempt_count = 0

    async def send(self, channel: AlertChannel, alert: Alert) -> SendResult:
        self.attempt_count += 1
        return SendResult(False, "down")


async def test_failing_channel_backs_off_limits_its_backlog_and_stops_when_removed(store: ControllerStore) -> None:
    service, debouncer = RefusingChannels(store, AppProvisioner(store, Routes(store.raw), "")), ProblemDebouncer()
    await service.add(NewAlertChannel(name="a", url="http://a", skips_test=True))
    with pytest.raises(Conflict):
        await service.test("a")
    assert "down" in (await service.describe_all())[0].error
    service.attempt_count = 0
    problems = [from_condition(Condition("cron-failed", "", subject=str(index))) for index in range(BACKLOG_MAX + 2)]
    debouncer.observe({problem.id: problem for problem in problems}, 0)
    async with supervise() as supervisor:
        AlertDispatcher(service, debouncer, lambda _: "").start(supervisor, Informers(store.raw, supervisor))
        await asyncio.sleep(30)
        assert (service.attempt_count, (await service.describe_all())[0].pending_count) == (3, BACKLOG_MAX + 2)
        debouncer.observe({}, 30)
        debouncer.observe({}, 1000)
        await asyncio.sleep(2)
        assert (await service.describe_all())[0].pending_count == BACKLOG_MAX
        await service.remove("a")
        await asyncio.sleep(30)
        assert service.attempt_count == 3


async def test_flood_of_one_team_does_not_delay_another(controller: ControllerDaemon, hook: HookReceiver) -> None:
    store = controller.store
    for name in ("shop", *(f"evil{index}" for index in range(20))):
        await store.create_app(App(id=f"id-{name}", name=name, team_id=name[:4]))
    flood = [Condition("app-failing", "", app=f"evil{index % 20}", subject=str(index)) for index in range(200)]
    await PROBLEMS.put(store.raw, "flood", flood)
    await async_wait_until("the flood is being sent", lambda: hook.requests, 60)
    await PROBLEMS.put(store.raw, "shop", [Condition("cron-failed", "", app="shop")])
    await asyncio.sleep(3)
    assert ("started", "cron-failed") in hook.events()


async def test_unreadable_channel_and_settings_are_reported_to_the_other_channel(
    controller: ControllerDaemon, hook: HookReceiver
) -> None:
    for key in (tables.ALERT_CHANNELS.key("broken"), SETTINGS.key()):
        await controller.store.raw.put(key, b"{")
    await async_wait_until("both are reported", lambda: hook.events() == [("started", "record")] * 2, 90)
    assert [info.name for info in await controller.backend.alert_channels.describe_all()] == ["hook"]
    await controller.backend.alert_channels.remove("broken")
    await async_wait_until("one has ended", lambda: ("ended", "record") in hook.events(), 90)


async def test_new_leader_does_not_end_problems_whose_source_is_unknown(
    discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore, hook: HookReceiver
) -> None:
    await store.create_app(App(id="1", name="shop"))
    queue = DeliveryQueue(deliveries=(Delivery(event="push", action="deploy", state="failed"),))
    await tables.WEBHOOK_QUEUES.put(store.raw, "1", queue)
    host.conditions = (DISK,)
    async with running_controller(discovery, "first"):
        await asyncio.sleep(40)
    assert hook.events() == [("started", "deploy-failed"), ("started", "disk")]
    host.conditions = ()
    await store.raw.put(tables.WEBHOOK_QUEUES.key("1"), b"{")
    with task_faults() as faults:
        faults.set("node checks")
        async with running_controller(discovery, "second"):
            await asyncio.sleep(250)
            assert sorted(hook.events()[2:]) == [("started", "record"), ("started", "task")]
            faults.set()
            await tables.WEBHOOK_QUEUES.delete(store.raw, "1")
            await async_wait_until("all four have ended", lambda: len(hook.events()) == 8, 120)
