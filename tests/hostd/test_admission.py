"""Tests of job spec validation."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.wire.errors import Invalid
from hostd.admission import check
from hostd.types import BindMount, HealthCheck, JobSpec, LayerRef, Port, Resources, SecretFile, VolumeMount

VALID_SPEC = JobSpec(id="web-1", layers=(LayerRef(digest="sha256:" + "a" * 64, size_bytes=1),), args=("/bin/true",))


def test_valid_spec_is_accepted() -> None:
    check(VALID_SPEC)
    check(msgspec.structs.replace(VALID_SPEC, store_prefixes=("/a/", "b"), secrets=(SecretFile(path="store/mine"),)))


@pytest.mark.parametrize(
    "change",
    [
        {"id": ""},
        {"id": ".."},
        {"id": "A b"},
        {"id": "x" * 64},
        {"id": "discovery"},
        {"layers": ()},
        {"layers": (LayerRef(digest="../../etc", size_bytes=1),)},
        {"args": ()},
        {"args": ("",)},
        {"args": ("a\0b",)},
        {"args": ("x" * 2_000_000,)},
        {"env": {"": "x"}},
        {"env": {"A=B": "x"}},
        {"env": {"A": "\0"}},
        {"working_dir": "relative"},
        {"working_dir": "/a/../b"},
        {"user": "../root"},
        {"user": "-1"},
        {"user": "65536"},
        {"user": "1:1,65536"},
        {"user_namespace": "host", "can_bind_mount": True},
        {"is_singleton": True, "restart": "always"},
        {"hostname": "a b"},
        {"volumes": (VolumeMount(name="..", path="/data"),)},
        {"volumes": (VolumeMount(name="a", path="data"),)},
        {"volumes": (VolumeMount(name="a", path="/d"), VolumeMount(name="b", path="/d"))},
        {"mounts": (BindMount(source="etc", path="/x"),)},
        {"ports": (Port(number=-1),)},
        {"ports": (Port(number=70000),)},
        {"ports": (Port(number=15700),)},
        {"ports": (Port(number=57000),)},
        {"ports": (Port(ranges=((56999, 57000),)),)},
        {"ports": (Port(ranges=((57001, 57000),)),)},
        {"ports": (Port(target=80),), "has_host_network": True},
        {"ports": (Port(),) * 65},
        {"ports": (Port(check=HealthCheck(kind="udp")),)},
        {"ports": (Port(check=HealthCheck(kind="command")),)},
        {"ports": (Port(check=HealthCheck(kind="tcp", status=200)),)},
        {"ports": (Port(check=HealthCheck(kind="http", status=600)),)},
        {"ports": (Port(check=HealthCheck(kind="http", host="a\r\nb")),)},
        {"ports": (Port(number=80), Port(number=80))},
        {"ports": (Port(service="Bad_Name"),)},
        {"ports": (Port(number=80, is_shared=True),)},
        {"ports": (Port(is_shared=True),), "has_host_network": True},
        {"ports": (Port(service="a", protocol="udp"),)},
        {"ports": (Port(check=HealthCheck(kind="http", path="x\r\ny")),)},
        {"ports": (Port(check=HealthCheck(interval_s=0)),)},
        {"ports": (Port(check=HealthCheck(timeout_s=float("nan"))),)},
        {"ports": (Port(check=HealthCheck(failures_until_down=0)),)},
        {"resources": Resources(memory_bytes=-1)},
        {"resources": Resources(swap_bytes=-1)},
        {"resources": Resources(io_weight=0)},
        {"resources": Resources(io_weight=1001)},
        {"resources": Resources(io_read_bytes_per_s=1)},
        {"resources": Resources(io_write_ops_per_s=2**32)},
        {"resources": Resources(memory_bytes=4096)},
        {"resources": Resources(pids_max=0)},
        {"resources": Resources(open_files_max=1)},
        {"resources": Resources(cpu_weight=0)},
        {"stop_signal": 0},
        {"stop_signal": 65},
        {"stop_grace_s": -1.0},
        {"drain_timeout_s": float("inf")},
        {"rows": 0},
        {"labels": {"k": "v" * 5000}},
        {"labels": {"k": "é" * 2500}},
        {"capabilities_add": ("EVERYTHING",)},
        {"store_prefixes": ("",)},
        {"store_prefixes": ("/",)},
        {"store_prefixes": ("/discoverd/grants/",)},
        {"store_prefixes": ("/a", "/a")},
        {"store_prefixes": ("/a\n",)},
        {"store_prefixes": ("/a\ud800",)},
        {"store_prefixes": ("/" + "ä" * 256,)},
        {"store_prefixes": tuple(f"/{number}" for number in range(17))},
        {"store_prefixes": ("/a",), "secrets": (SecretFile(path="store"),)},
        {"store_prefixes": ("/a",), "secrets": (SecretFile(path="store/key.pem"),)},
    ],
)
def test_invalid_spec_is_rejected(change: dict[str, Any]) -> None:
    with pytest.raises(Invalid):
        check(msgspec.structs.replace(VALID_SPEC, **change))


@given(st.text(max_size=70))
def test_arbitrary_id_is_accepted_or_raises_invalid(text: str) -> None:
    try:
        check(msgspec.structs.replace(VALID_SPEC, id=text))
    except Invalid:
        return
    assert text.replace("-", "").isalnum()
    assert text.isascii()


@pytest.mark.parametrize(
    ("resources", "message"),
    [
        (Resources(memory_bytes=2**20), "memory_bytes: 1 MiB is outside the allowed range of 4 MiB to 1 PiB"),
        (Resources(cpu_quota_millicores=1), "10 to 1024000 thousandths of a CPU, or 0 for no limit"),
    ],
)
def test_out_of_range_resource_reports_the_range_and_unit(resources: Resources, message: str) -> None:
    with pytest.raises(Invalid, match=message):
        check(msgspec.structs.replace(VALID_SPEC, resources=resources))
