"""Tests of loading and validating hostd's settings."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.wire.errors import Invalid
from hostd import config


def test_paths_are_derived_from_the_directories(tmp_path: Path) -> None:
    settings = config.load(
        {"state_dir": str(tmp_path / "s"), "run_dir": "/run/x", "subnet": "10.1.0.0/22"}, file=tmp_path / "none"
    )
    assert settings.api_socket == Path("/run/x/api/hostd.sock")
    assert settings.discovery_socket == Path("/run/x/discovery/discovery.sock")
    assert settings.database == tmp_path / "s/hostd.db"
    assert settings.gateway == "10.1.0.1"


def test_flags_reproduce_all_settings(tmp_path: Path) -> None:
    settings = config.load(
        {"bridge": "br9", "has_discovery": "false", "ended_job_retention_s": "5"}, file=tmp_path / "none"
    )
    values = dict(zip(*[iter(settings.flags())] * 2, strict=True))
    flags = {setting.name: values[setting.flag] for setting in config.SETTINGS}
    assert config.load(flags, file=tmp_path / "none") == settings


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("host_id", "a-b"),
        ("bridge", "eth 0"),
        ("bridge", "averylongbridge"),
        ("subnet", "100.100.0.0/30"),
        ("subnet", "nonsense"),
        ("blocked_networks", "10.0.0.0/8; flush ruleset"),
        ("host_ip", "300.1.1.1"),
        ("nat_backend", "pf"),
        ("port_low", "0"),
        ("port_low", "15955"),
        ("port_high", "57000"),
        ("api_listen", "host:65536"),
        ("api_listen", "example.com:1113"),
        ("discovery_listen", "gateway:0"),
        ("discovery_listen", "host:1111"),
        ("mesh_mtu_bytes", "575"),
        ("store", "https://192.0.2.9:2379"),
        ("cgroup_parent", "../x"),
        ("run_dir", "/run/" + "x" * 120),
    ],
)
def test_invalid_value_is_rejected_with_the_name_of_the_setting(tmp_path: Path, name: str, value: str) -> None:
    with pytest.raises(Invalid, match=name):
        config.load({name: value}, file=tmp_path / "none")


def test_external_store_needs_tls_and_is_closed_to_jobs(tmp_path: Path) -> None:
    flags = {"store": "https://one:2379/, https://two:2380", "store_ca": "ca.pem", "store_cert": "client.pem"}
    assert config.load(flags, file=tmp_path / "none").ports_closed_to_jobs == (1111, 1113, 2379, 2380, 4001)
    with pytest.raises(Invalid, match="https://HOST:PORT"):
        config.load(flags | {"store": "https://one:2379,http://two:2379"}, file=tmp_path / "none")


def test_inverted_port_range_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match="port_low"):
        config.load({"port_low": "60000", "port_high": "50000"}, file=tmp_path / "none")


def test_unknown_key_in_the_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "hostd.toml"
    file.write_text('brigde = "x"\n')
    with pytest.raises(Invalid, match="brigde"):
        config.load(file=file)


def test_configured_host_ip_is_not_replaced() -> None:
    settings = config.load({"host_ip": "192.0.2.7"}, file=Path("/nonexistent"))
    assert config.with_host_ip(settings).host_ip == "192.0.2.7"


def test_former_name_of_a_setting_is_accepted_and_the_current_name_overrides_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "hostd.toml"
    file.write_text("mesh_mtu = 1400\nnetns_pool_count = 2\nnetns_pool = 9\n")
    monkeypatch.setenv("HOSTD_STARTS_MAX", "7")
    settings = config.load({}, file=file)
    assert (settings.mesh_mtu_bytes, settings.netns_pool_count, settings.concurrent_job_starts_max) == (1400, 2, 7)


@pytest.mark.parametrize(
    ("name", "accepted", "rejected"),
    [
        ("subnet", "10.0.0.0/16 10.0.0.0/28", "10.0.0.0/15 10.0.0.0/29"),
        ("api_listen", "host:0 [::1]:65535", "host:-1 1113"),
        ("discovery_listen", "gateway:1 0.0.0.0:65535", "gateway:65536"),
        ("mesh_mtu_bytes", "0 576 9000", "9001"),
        ("gc_disk_high_percent", "1 100", "0 101"),
        ("port_high", "1000 15699", "999 15700"),
        ("run_dir", "/" + "x" * 81, "/" + "x" * 82),
    ],
)
def test_limits_of_settings_are_exact(name: str, accepted: str, rejected: str) -> None:
    ports = {"port_low": "1000", "port_high": "2000"}
    for value in accepted.split():
        assert str(getattr(config.load(ports | {name: value}, file=Path("/nonexistent")), name)) == value
    for value in rejected.split():
        with pytest.raises(Invalid, match=name):
            config.load(ports | {name: value}, file=Path("/nonexistent"))


@pytest.mark.parametrize("name", ["store_ca", "store_cert"])
def test_external_store_needs_both_files(name: str) -> None:
    with pytest.raises(Invalid, match="requires"):
        config.load({"store": "https://etcd:2379", name: "a.pem"}, file=Path("/nonexistent"))


def test_host_id_is_the_setting_then_the_stored_name_then_the_hostname(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def host_id(hostname: str, **flags: str) -> str:
        monkeypatch.setattr(socket, "gethostname", lambda: hostname)
        return config.load({"state_dir": str(tmp_path), **flags}, file=tmp_path / "none").host_id

    assert [host_id("Web-1.example.com"), host_id("-"), host_id("x" * 40)] == ["web1", "host", "x" * 32]
    (tmp_path / "host_id").write_text("stored\n")
    assert [host_id("web"), host_id("web", host_id="set")] == ["stored", "set"]


def test_listen_addresses_determine_the_firewall_ports_and_the_store_url() -> None:
    settings = config.load({"subnet": "10.1.0.0/24", "discovery_listen": "0.0.0.0:9"}, file=Path("/nonexistent"))
    assert (settings.member_ports, settings.store_url) == ((1113, 4001), "https://10.1.0.1:9")
    settings = replace(settings, api_listen="0.0.0.0:0", discovery_listen="192.0.2.1:9")
    assert (settings.member_ports, settings.ports_closed_to_jobs, settings.store_url) == (
        (4001,),
        (9, 4001),
        "https://192.0.2.1:9",
    )
    assert replace(settings, has_discovery=False).store_url == replace(settings, discovery_listen="").store_url == ""
