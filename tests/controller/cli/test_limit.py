"""`flynn limit` and `flynn volume`: each change is a release, of which only what was named differs."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.cli.limit import format_size, parse_size
from controller.types import ProcessType, Release
from hostd.types import MIB, HealthCheck, Port, Resources, VolumeMount
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake import FakeController

WEB = ProcessType(args=("start", "web"), ports=(Port(service="example-web"),))


@pytest.fixture
def before(controller: FakeController, monkeypatch: pytest.MonkeyPatch) -> Release:
    controller.add_app("example")
    monkeypatch.setenv("FLYNN_APP", "example")
    return controller.add_release("example", processes={"web": WEB, "worker": ProcessType(args=("start", "worker"))})


def now(controller: FakeController, name: str = "example") -> Release:
    return controller.releases[controller.find(name).id][-1]


@given(st.integers(1, 999), st.sampled_from(["", "K", "M", "G", "T"]))
def test_sizes_are_read_as_they_are_written(count: int, unit: str) -> None:
    assert parse_size(format_size(parse_size(f"{count}{unit}"))) == parse_size(f"{count}{unit}")


def test_limits_change_one_type_only(flynn: FlynnRunner, controller: FakeController, before: Release) -> None:
    words = "memory=512M cpu=0.5 disk=2GiB shm=1g processes=7 files=9 stop=30 check=/health patience=300".split()
    flynn.ok("limit", "set", "web", *words)
    found = now(controller).processes
    assert found["worker"] == before.processes["worker"]
    assert found["web"].resources == Resources(
        memory_bytes=512 * MIB, cpu_quota_millis=500, temp_disk_bytes=2048 * MIB, shm_bytes=1024 * MIB, pids_max=7,
        open_files_max=9,
    )  # fmt: skip
    assert found["web"].stop_grace_s == 30
    check = HealthCheck(kind="http", path="/health", start_timeout_s=300)
    assert found["web"].ports == (Port(service="example-web", check=check),)
    assert flynn.ok("limit").splitlines()[1].split() == "web 512M 2G 1G 0.5 7 9 30 s 300 s /health".split()
    flynn.ok("limit", "set", "web", "check=", "patience=30")
    assert now(controller).processes["web"].ports == WEB.ports


@pytest.mark.parametrize(
    "word", ["memory", "memory=0", "memory=1.5G", "cpu=-1", "stop=x", "nosuch=1", "check=health", "patience=0"]
)
def test_what_is_no_limit_is_refused(
    flynn: FlynnRunner, controller: FakeController, before: Release, word: str
) -> None:
    assert flynn("limit", "set", "web", word).code == 64
    assert now(controller) == before


def test_a_volume_is_there_for_all_types_until_it_is_removed(
    flynn: FlynnRunner, controller: FakeController, before: Release
) -> None:
    flynn.ok("volume", "add", "data:/data", "-s", "20G")
    mount = VolumeMount(name="data", path="/data", size_bytes=20480 * MIB)
    assert [process.volumes for process in now(controller).processes.values()] == [(mount,), (mount,)]
    assert flynn.ok("volume").splitlines()[1].split() == ["data", "/data", "web", "20G", "none", "yet"]
    assert flynn("volume", "add", "other:/data").code == 73
    assert flynn("volume", "remove", "nosuch").code == 66
    flynn.ok("volume", "remove", "data")
    assert now(controller).processes == before.processes


def test_before_the_first_push_both_are_kept_for_it(flynn: FlynnRunner, controller: FakeController) -> None:
    controller.add_app("fresh")
    flynn.ok("-a", "fresh", "limit", "set", "web", "memory=2G")
    flynn.ok("-a", "fresh", "volume", "add", "data:/data")
    flynn.ok("-a", "fresh", "env", "set", "A=1")
    wanted = msgspec.structs.replace(
        ProcessType(resources=Resources(memory_bytes=2048 * MIB)), volumes=(VolumeMount(name="data", path="/data"),)
    )
    assert (now(controller, "fresh").processes, controller.deployments) == ({"web": wanted}, [])


def test_a_slow_app_can_ask_for_patience_before_its_first_push(flynn: FlynnRunner, controller: FakeController) -> None:
    controller.add_app("fresh")
    flynn.ok("-a", "fresh", "limit", "set", "web", "patience=300", "status=401", "check=/admin")
    check = HealthCheck(kind="http", path="/admin", status=401, start_timeout_s=300)
    assert now(controller, "fresh").processes["web"].ports == (Port(service="fresh-web", check=check),)
    assert flynn("-a", "fresh", "limit", "set", "worker", "check=/").code == 64


def test_a_check_may_name_the_host_that_it_asks_for(flynn: FlynnRunner, controller: FakeController) -> None:
    controller.add_app("fresh")
    flynn.ok("-a", "fresh", "limit", "set", "web", "check=shop.example/up")
    (port,) = now(controller, "fresh").processes["web"].ports
    assert port.check == HealthCheck(kind="http", host="shop.example", path="/up")
    assert "shop.example/up" in flynn.ok("-a", "fresh", "limit")
    assert "check=/api/up" in flynn("-a", "fresh", "limit", "set", "web", "check=api/up").err
