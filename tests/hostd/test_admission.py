"""Tests of job spec validation."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.wire.errors import Invalid
from hostd.admission import check, check_exec, exec_id, groups_of, is_job_id, user_of
from hostd.errors import InvalidSpec
from hostd.types.health import HealthCheck
from hostd.types.images import LayerRef
from hostd.types.jobs import ExecSpec, SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.network import JobLink, Port
from hostd.types.volumes import BindMount, VolumeMount
from tests.hostd.support import VALID_SPEC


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


def with_port(**fields: Any) -> dict[str, Any]:
    return {"ports": (Port(**fields),)}


def with_check(**fields: Any) -> dict[str, Any]:
    return with_port(check=HealthCheck(**fields))


def with_secret(**fields: Any) -> dict[str, Any]:
    return {"secrets": (SecretFile(path="a", **fields),)}


def with_link(**fields: Any) -> dict[str, Any]:
    return {"links": (replace(JobLink(hostname="db", port=1, internal_port=15700), **fields),)}


def with_limit(**fields: Any) -> dict[str, Any]:
    return {"resources": Resources(**fields)}


def with_volume(**fields: Any) -> dict[str, Any]:
    return {"volumes": (replace(VolumeMount(name="a", path="/a"), **fields),)}


def numbered_secrets(count: int, size_bytes: int = 0) -> list[SecretFile]:
    return [SecretFile(path=str(number), content="x" * size_bytes) for number in range(count)]


LINKS = [JobLink(hostname="db", port=port, service="db") for port in range(1, 202)]
LIMITS: list[tuple[Any, str, list[Any], list[Any]]] = [
    (dict, "user", ["65535:65535,65535", "www:www"], ["1:65536"]),
    (partial(dict, user="65536"), "user_namespace", ["host"], ["job"]),
    (partial(dict, can_bind_mount=True), "user_namespace", ["job"], ["host"]),
    (partial(dict, is_singleton=True), "restart", ["never"], ["on-failure"]),
    (dict, "stop_signal", [1, 64], []),
    (dict, "rows", [1, 65535], [65536]),
    (dict, "columns", [1, 65535], [0, 65536]),
    (dict, "attach_timeout_s", [0, 86400], [-1, 86401]),
    (dict, "labels", [{"k": "v" * 4095}], [{"k": "v" * 4096}]),
    (dict, "args", [["x" * (MIB // 8 - 1)] * 8], [["x" * (MIB // 8 - 1)] * 8 + [""], ["x" * (MIB // 8 + 1)]]),
    (dict, "working_dir", ["/" + "x" * 1023, "/a..b"], ["/" + "x" * 1024, "/\0"]),
    (dict, "directories", [["/a"]], [["/a/../b"]]),
    (dict, "read_only_paths", [["/", "/a"]], [["a"]]),
    (dict, "capabilities_add", [["cap_net_admin"]], []),
    (dict, "store_prefixes", [["x" * 512], list("abcdefghijklmnop")], []),
    (
        dict,
        "secrets",
        [numbered_secrets(64), numbered_secrets(2, MIB // 2), [SecretFile(path="store")]],
        [
            numbered_secrets(65),
            numbered_secrets(3, MIB // 2),
            [SecretFile(path="/run/secrets")],
            [SecretFile(path="..")],
        ],
    ),
    (with_secret, "mode", [0, 0o777], [-1, 0o1000]),
    (with_secret, "uid", [65535], [-1, 65536]),
    (with_secret, "gid", [65535], [-1, 65536]),
    (with_secret, "content_base64", ["eA=="], ["e!A=="]),
    (partial(with_secret, content="x"), "content_base64", [""], ["eA=="]),
    (dict, "links", [LINKS[:200]], [LINKS, LINKS[:1] * 2]),
    (partial(dict, has_host_network=True), "links", [()], [LINKS[:1]]),
    (with_link, "hostname", ["my_db.local"], ["localhost", "router.internal", "10.0.0.1", "a b"]),
    (with_link, "port", [1, 65535], [0, 65536]),
    (with_link, "service", ["db"], ["db-"]),
    (with_link, "internal_port", [15700, 23699], [15699, 23700]),
    (dict, "ports", [[Port()] * 64, [Port(number=53), Port(number=53, protocol="udp")]], []),
    (with_port, "target", [1, 65535], [-1, 65536]),
    (with_port, "ranges", [[(57000, 57000)]], [[(57000, 57001), (65535, 65536)]]),
    (
        partial(with_port, protocol="udp", service="dns"),
        "check",
        [HealthCheck(kind="udp"), HealthCheck(kind="none"), HealthCheck(kind="command", command=("a",))],
        [],
    ),
    (partial(with_check, kind="https"), "status", [200, 599], [199]),
    (partial(with_check, kind="command"), "command", [("a",)], [("\0",)]),
    (with_check, "command", [], [("a",)]),
    (with_check, "host", ["example.com"], []),
    (with_check, "path", ["/!"], ["a", "/a b"]),
    (with_check, "interval_s", [0.1], [0.09]),
    (with_check, "timeout_s", [0.05], [0.04]),
    (with_check, "start_timeout_s", [0], [-1]),
    (with_check, "down_timeout_s", [0], [-1]),
    (with_check, "failures_until_down", [1, 1000], [1001]),
    (with_limit, "io_weight", [1, 1000], []),
    (with_limit, "cpu_quota_millicores", [10, 1_024_000], [9, 1_024_001]),
    (with_volume, "size_bytes", [2**24, 2**44], [2**24 - 1, 2**44 + 1]),
    (with_volume, "name", ["a.b+" + "0" * 16], ["a.b+/../c", "-.b+" + "0" * 16]),
    (partial(dict, **with_volume()), "mounts", [], [[BindMount(source="/b", path="/a")]]),
]
"""A function that builds changes to a spec, its keyword, and the accepted and the rejected values."""


@pytest.mark.parametrize(("build", "field", "accepted", "rejected"), LIMITS)
def test_limits_are_exact(build: Any, field: str, accepted: list[Any], rejected: list[Any]) -> None:
    for value in accepted:
        check(replace(VALID_SPEC, **build(**{field: value})))
    for value in rejected:
        with pytest.raises(InvalidSpec):
            check(replace(VALID_SPEC, **build(**{field: value})))


@pytest.mark.parametrize(
    ("field", "value"), [("args", ()), ("env", {"=": ""}), ("working_dir", "a"), ("user", "-1"), ("rows", 0)]
)
def test_invalid_exec_names_the_field(field: str, value: object) -> None:
    check_exec(ExecSpec(args=("sh",)))
    with pytest.raises(InvalidSpec, match=field):
        check_exec(replace(ExecSpec(args=("sh",)), **{field: value}))


def test_users_and_process_ids_are_parsed() -> None:
    specs = [replace(VALID_SPEC, user=user) for user in ("5", "5:0", "5:6,7,8")]
    assert [(*user_of(spec), *groups_of(spec)) for spec in specs] == [(5, 5), (5, 0), (5, 6, 7, 8)]
    assert list(filter(is_job_id, ("web", "discovery", exec_id("web", "1")))) == ["web"]
