"""The validation and the derived values of the API's types."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from hostd.types.cluster import Greeting, JoinRequest
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults
from hostd.types.logs import LogLine, LogSearch
from hostd.types.network import Port


def test_each_field_of_a_join_request_is_validated() -> None:
    fields: dict[str, Any] = {
        "host_id": "b",
        "uuid": "0" * 32,
        "secret": "1" * 32,
        "address": "192.0.2.2",
        "mesh_key": "A" * 43 + "=",
        "certificate": "-----BEGIN CERTIFICATE-----\nAA\n-----END CERTIFICATE-----\n",
    }
    for port in (1, 65535):
        JoinRequest(**fields, mesh_port=port)
    for name, value in (
        ("mesh_port", 0),
        ("mesh_port", 65536),
        *((name, f"{text}\nx") for name, text in fields.items()),
    ):
        with pytest.raises(msgspec.ValidationError):
            msgspec.convert({"mesh_port": 1, **fields, name: value}, JoinRequest)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"address": "; flush ruleset", "address_serial": 1}, Greeting)


def test_image_check_applies_only_to_a_tcp_port_without_its_own() -> None:
    check = HealthCheck(kind="command", command=("a",), start_timeout_s=90)
    image = ImageDefaults(health_check=check)
    assert image.check_for(Port()) == check
    assert image.check_for(Port(check=HealthCheck(start_timeout_s=5))) == replace(check, start_timeout_s=5)
    for port in (Port(protocol="udp"), Port(check=HealthCheck(kind="http"))):
        assert image.check_for(port) == port.check


def test_stop_signals_and_volume_paths_of_an_image_are_normalized() -> None:
    assert [
        ImageDefaults(stop_signal=text).stop_signal_number() for text in ("1", "SIGRTMAX", "rtmax-2", "RTMIN+3")
    ] == [1, 64, 62, 37]
    image = ImageDefaults(volumes=("/", "/data", "/data/a", "database/", "/dev/shm"))
    assert image.unmounted_volumes(["/data/"]) == ("/database",)


def test_log_search_includes_since_and_excludes_before() -> None:
    lines = [LogLine(job_id="web", sequence=number, timestamp=1, stream=1, text="Error") for number in range(4)]
    search = LogSearch(text="eRR", job_id="web", stream=1, since=lines[1].key, before=lines[3].key, limit=1)
    others = [replace(lines[2], stream=2), replace(lines[2], text="ok")]
    assert list(filter(search.matches, lines + others)) == lines[1:3]
    assert not LogSearch(job_id="cron").matches(lines[0])
    assert (search.page_of(lines[::-1]), LogSearch(limit=1).page_of(lines[::-1])) == (lines[:1], lines[3:])
    assert [replace(lines[0], text="x" * size).shortened().text[4000:] for size in (4000, 4002)] == [
        "",
        " [2 more characters in `flynn log`]",
    ]
