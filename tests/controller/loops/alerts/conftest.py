"""A plain API client, and an alert channel."""

from __future__ import annotations

import functools
import ssl
from collections.abc import AsyncIterator

import pytest

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.alerts import AlertChannel
from controller.state.alerts import channels
from controller.state.store import ControllerStore
from tests.controller.conftest import KEY
from tests.support.alert_receivers import HookReceiver, hook_receiver, run_sender_in_thread


@pytest.fixture
async def api(controller: ControllerDaemon) -> AsyncIterator[ControllerClient]:
    async with ControllerClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        yield http


@pytest.fixture
async def hook(store: ControllerStore, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HookReceiver]:
    """Add a webhook channel whose messages are cheap to send."""
    monkeypatch.setattr(channels, "_run_sender", run_sender_in_thread)
    monkeypatch.setattr(ssl, "create_default_context", functools.cache(ssl.create_default_context))
    async with hook_receiver() as receiver:
        await tables.ALERT_CHANNELS.put(store.raw, "hook", AlertChannel(id="1", name="hook", url=receiver.url))
        yield receiver
