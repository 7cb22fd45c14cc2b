"""The databases that `hostd drain` waits for, and the volumes that `hostd remove` protects."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from discovery.client import Store
from discovery.wire.errors import Unavailable
from hostd.cli import cluster
from hostd.client import NodeRecords
from hostd.config import HostdConfig
from hostd.errors import NodeHasVolumes
from hostd.types import APP_VOLUMES_PREFIX, REDUNDANT_VOLUMES_KEY, VolumeRecord
from tests.discovery.conftest import DaemonProcess


async def test_drain_waits_until_the_member_on_the_node_is_a_standby(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    process = DaemonProcess(tmp_path)
    process.start()
    config = cast(HostdConfig, SimpleNamespace(discovery_socket=process.address.removeprefix("unix://")))
    try:
        async with Store(process.address) as store:
            for number, (app, host_id) in enumerate([("postgres", "a"), ("postgres", "b"), ("redis", "a")]):
                name, id = f"member-{number}", str(number) * 16
                volume = VolumeRecord(app_id=app, app_name=app, name=name, id=id, host_id=host_id, state="ready")
                await store.put(f"{APP_VOLUMES_PREFIX}{app}.{name}", msgspec.json.encode(volume))
            await store.put(REDUNDANT_VOLUMES_KEY, msgspec.json.encode(["1" * 16]))
            await NodeRecords(store).check_no_volumes("b")
            with monkeypatch.context() as patch:
                patch.setattr(cluster, "HANDOVER_TIMEOUT_S", 0.0)
                with pytest.raises(Unavailable, match=r"primary of postgres$"):
                    await cluster._wait_for_handover(config, "a", {"postgres", "redis"})
            await store.put(REDUNDANT_VOLUMES_KEY, msgspec.json.encode(["0" * 16]))
            await asyncio.wait_for(cluster._wait_for_handover(config, "a", {"postgres", "redis"}), 30)
            assert capsys.readouterr().out.startswith("redis has no other member. It stays on a")
            with pytest.raises(NodeHasVolumes, match=r"lost: member-2 of app redis$") as refusal:
                await NodeRecords(store).check_no_volumes("a")
            assert "volume reset" not in refusal.value.hint
            assert all(text in refusal.value.hint for text in ("backup store", "pg promote", "restore --at latest"))
            volume = msgspec.structs.replace(volume, name="member-photos", host_id="c")
            await store.put(f"{APP_VOLUMES_PREFIX}shop.member-photos", msgspec.json.encode(volume))
            with pytest.raises(NodeHasVolumes) as refusal:
                await NodeRecords(store).check_no_volumes("c")
            assert ("volume reset" in refusal.value.hint, "pg promote" in refusal.value.hint) == (True, False)
    finally:
        process.kill()
