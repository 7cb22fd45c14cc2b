"""`flynn limit`, `healthcheck` and `volume`: each change creates a release that differs only in that setting."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.model.limits import format_size, parse_size_bytes
from controller.model.releases import ProcessType, Release
from hostd.types.health import HealthCheck
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import FakeControllerApi

WEB_PROCESS = ProcessType(args=("start", "web"), ports=(Port(service="example-web"),))


@pytest.fixture
def initial_release(controller: FakeControllerApi, monkeypatch: pytest.MonkeyPatch) -> Release:
    controller.add_app("example")
    monkeypatch.setenv("FLYNN_APP", "example")
    return controller.add_release(
        "example", processes={"web": WEB_PROCESS, "worker": ProcessType(args=("start", "worker"))}
    )


def latest_release(controller: FakeControllerApi, name: str = "example") -> Release:
    return controller.releases[controller.find_app(name).id][-1]


@given(st.integers(1, 999), st.sampled_from(["", "K", "M", "G", "T"]))
def test_size_round_trips(count: int, unit: str) -> None:
    assert parse_size_bytes(format_size(parse_size_bytes(f"{count}{unit}"))) == parse_size_bytes(f"{count}{unit}")


def test_limits_change_one_type_only(
    flynn: FlynnRunner, controller: FakeControllerApi, initial_release: Release
) -> None:
    limits = "memory=512M cpu=0.5 disk=2GiB shm=1g processes=7 files=99 stop-timeout=20".split()
    flynn.ok("limit", "set", "web", *limits)
    processes = latest_release(controller).processes
    assert processes["worker"] == initial_release.processes["worker"]
    assert processes["web"].resources == Resources(
        memory_bytes=512 * MIB,
        cpu_quota_millicores=500,
        temp_disk_bytes=2048 * MIB,
        shm_bytes=1024 * MIB,
        pids_max=7,
        open_files_max=99,
    )
    assert processes["web"].stop_grace_s == 20
    assert flynn.ok("limit").splitlines()[1].split() == "web 512M 2G 1G 0.5 7 99 20 s".split()


def test_health_check_is_set_and_reset(
    flynn: FlynnRunner, controller: FakeControllerApi, initial_release: Release
) -> None:
    flynn.ok("healthcheck", "set", "web", "--path", "/health", "--start-timeout", "300")
    check = HealthCheck(kind="http", path="/health", start_timeout_s=300)
    assert latest_release(controller).processes["web"].ports == (Port(service="example-web", check=check),)
    assert latest_release(controller).processes["worker"] == initial_release.processes["worker"]
    assert flynn.ok("healthcheck").splitlines()[1].split() == "web /health - <400 300 s".split()
    assert flynn.ok("healthcheck", "set", "web", "--path", "/health") == "nothing to change\n"
    flynn.ok("healthcheck", "set", "web", "--path", "", "--start-timeout", "0")
    assert latest_release(controller).processes["web"].ports == WEB_PROCESS.ports


def test_health_check_can_be_a_command(
    flynn: FlynnRunner, controller: FakeControllerApi, initial_release: Release
) -> None:
    flynn.ok("healthcheck", "set", "web", "--status", "401")
    flynn.ok("healthcheck", "set", "web", "--command", "test -f ready", "--interval", "30")
    assert latest_release(controller).processes["web"].ports[0].check == HealthCheck(
        kind="command", command=("/bin/sh", "-c", "test -f ready"), interval_s=30, requires_connection=True
    )
    flynn.ok("healthcheck", "set", "web", "--command", "")
    assert latest_release(controller).processes["web"].ports == WEB_PROCESS.ports


def test_down_timeout_keeps_the_default_check(
    flynn: FlynnRunner, controller: FakeControllerApi, initial_release: Release
) -> None:
    flynn.ok("healthcheck", "set", "web", "--down-timeout", "600")
    assert latest_release(controller).processes["web"].ports[0].check.is_default
    assert "web is replaced when it has been unhealthy for 600 s" in flynn.ok("healthcheck")
    flynn.ok("healthcheck", "set", "web", "--down-timeout", "0")
    assert latest_release(controller).processes["web"].ports == WEB_PROCESS.ports


def test_start_timeout_of_30_seconds_differs_from_the_default(flynn: FlynnRunner, initial_release: Release) -> None:
    assert flynn.ok("healthcheck").split()[-1] == "default"
    assert "Created release" in flynn.ok("healthcheck", "set", "web", "--start-timeout", "30")
    assert flynn.ok("healthcheck").split()[-2:] == ["30", "s"]


@pytest.mark.parametrize("options", ["", "--path health", "--start-timeout 10000", "--status 99", "--host a/b"])
def test_invalid_health_check_is_rejected(
    flynn: FlynnRunner, controller: FakeControllerApi, initial_release: Release, options: str
) -> None:
    assert flynn("healthcheck", "set", "web", *options.split()).code == 64
    assert latest_release(controller) == initial_release


@pytest.mark.parametrize("assignment", ["memory", "memory=0", "memory=1.5G", "cpu=-1", "stop-timeout=x", "nosuch=1"])
def test_invalid_limit_is_rejected(
    flynn: FlynnRunner, controller: FakeControllerApi, initial_release: Release, assignment: str
) -> None:
    assert flynn("limit", "set", "web", assignment).code == 64
    assert latest_release(controller) == initial_release


def test_volume_is_mounted_in_all_types_until_removed(
    flynn: FlynnRunner, controller: FakeControllerApi, initial_release: Release
) -> None:
    flynn.ok("volume", "add", "data:/data", "-s", "20G")
    mount = VolumeMount(name="data", path="/data", size_bytes=20480 * MIB)
    assert [process.volumes for process in latest_release(controller).processes.values()] == [(mount,), (mount,)]
    assert flynn.ok("volume").splitlines()[1].split() == ["data", "/data", "web", "20G", "none", "yet"]
    assert flynn("volume", "add", "other:/data").code == 73
    assert flynn("volume", "remove", "nosuch").code == 66
    flynn.ok("volume", "remove", "data")
    assert latest_release(controller).processes == initial_release.processes


def test_limits_and_volumes_can_be_set_before_the_first_push(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.add_app("fresh")
    flynn.ok("-a", "fresh", "limit", "set", "web", "memory=2G")
    flynn.ok("-a", "fresh", "volume", "add", "data:/data")
    flynn.ok("-a", "fresh", "env", "set", "A=1")
    expected = msgspec.structs.replace(
        ProcessType(resources=Resources(memory_bytes=2048 * MIB)), volumes=(VolumeMount(name="data", path="/data"),)
    )
    assert (latest_release(controller, "fresh").processes, controller.deployments) == ({"web": expected}, [])


def test_health_check_can_be_set_before_the_first_push(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.add_app("fresh")
    flynn.ok("-a", "fresh", "healthcheck", "set", "web", "--start-timeout=300", "--status=401", "--path=/admin")
    check = HealthCheck(kind="http", path="/admin", status=401, start_timeout_s=300)
    assert latest_release(controller, "fresh").processes["web"].ports == (Port(service="fresh-web", check=check),)
    assert flynn("-a", "fresh", "healthcheck", "set", "worker", "--path=/").code == 64


def test_health_check_can_send_a_host_header(flynn: FlynnRunner, controller: FakeControllerApi) -> None:
    controller.add_app("fresh")
    flynn.ok("-a", "fresh", "healthcheck", "set", "web", "--host=shop.example", "--path=/up")
    (port,) = latest_release(controller, "fresh").processes["web"].ports
    assert port.check == HealthCheck(kind="http", host="shop.example", path="/up")
    assert "/up   shop.example" in flynn.ok("-a", "fresh", "healthcheck")
    assert "start with a slash" in flynn("-a", "fresh", "healthcheck", "set", "web", "--path=api/up").err


@pytest.mark.parametrize(
    ("assignment", "message"),
    [
        ("memory=512", "did you mean memory=512M?"),
        ("memory=1M", "1 MiB is outside the allowed range of 4 MiB to 1 PiB"),
        ("disk=2T", "8 MiB to 1 TiB"),
        ("shm=1K", "64 KiB to 1 TiB"),
        ("cpu=0.001", "10 to 1024000 thousandths of a CPU"),
        ("processes=1", "2 to 4000000 processes"),
        ("files=99999999", "16 to 1000000 files"),
    ],
)
def test_limit_that_no_host_accepts_creates_no_release(
    flynn: FlynnRunner, controller: FakeControllerApi, initial_release: Release, assignment: str, message: str
) -> None:
    assert message in flynn("limit", "set", "web", assignment).err
    assert latest_release(controller) == initial_release
