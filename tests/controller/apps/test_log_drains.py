"""Log drains are validated, limited, and never returned with their secrets."""

from __future__ import annotations

import pytest

from controller.apps.log_drains import DRAINS_MAX, check_drain
from controller.daemon import ControllerDaemon
from controller.types import NewApp, NewLogDrain
from discovery.wire.errors import Conflict, Invalid, NotFound
from discovery.wire.http.client import HttpClient
from hostd.types import LOG_DRAINS_PREFIX
from tests.controller.conftest import KEY


@pytest.mark.parametrize(
    "new",
    [
        *(NewLogDrain(url=url) for url in ("syslog://a", "https://a:99999/hunter2", "https://a/hunter2\r\nX: y")),
        *(NewLogDrain(url=url) for url in ("syslog+tls://hunter2@a", "syslog+tls://a/hunter2", "https://[::1]/")),
        NewLogDrain(url="https://a", headers={"X": "hunter2\r\nY: z"}),
        NewLogDrain(url="https://a", headers={"Host": "hunter2"}),
        NewLogDrain(url="https://a", ca_pem="hunter2"),
    ],
)
def test_invalid_drain_is_refused_without_repeating_it(new: NewLogDrain) -> None:
    with pytest.raises(Invalid) as refusal:
        check_drain(new)
    assert "hunter2" not in refusal.value.message + refusal.value.hint


async def test_drains_hide_secrets_and_end_with_their_app(controller: ControllerDaemon) -> None:
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        await http.request("POST", "/apps", body=NewApp(name="shop"))
        for index in range(DRAINS_MAX):
            new = NewLogDrain(url=f"https://hunter2:hunter2@logs.test/hunter2?{index}", headers={"X": "hunter2"})
            drain = await http.request("POST", "/apps/shop/drains", body=new, into=dict)
            assert drain["url"] == "https://logs.test/***"
        with pytest.raises(Conflict, match="already 5"):
            await http.request("POST", "/apps/shop/drains", body=NewLogDrain(url="https://a"))
        with pytest.raises(NotFound):
            await http.request("DELETE", f"/drains/{drain['id']}")
        assert b"hunter2" not in await http.request("GET", "/apps/shop/drains")
        items = (await controller.store.raw.range("/")).items
        assert all(item.key.startswith(LOG_DRAINS_PREFIX) for item in items if b"hunter2" in item.value)
        await http.request("DELETE", "/apps/shop?purge")
        assert not (await controller.store.raw.range(LOG_DRAINS_PREFIX)).items
