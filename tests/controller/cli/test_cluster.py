from __future__ import annotations

import asyncio
import io
import json
from pathlib import Path

import pytest

from controller.cli import config
from controller.cli.config import ClientConfig, ClusterProfile
from discovery.wire.http.server import listen_tcp
from discovery.wire.tls.services import TlsFiles
from hostd.types.jobs import Job, JobSpec
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake_controller import KEY, FakeControllerApi
from tests.controller.fake_host import FakeHost
from tests.discovery.wire.tls.support import ensure_tls_dir

PIN = "Hey8twCAAZtTJBc8QO7zyOhh+EOMRU6MHdAv5Sb32og="


def test_add_checks_the_key_and_writes_a_private_file(unconfigured_flynn: FlynnRunner, home: Path, url: str) -> None:
    out = unconfigured_flynn.ok("cluster", "add", "-g", "localhost:2222", "default", url, KEY)
    assert out == "Cluster 'default' added (default)\n"
    assert (home / ".flynnrc").stat().st_mode & 0o777 == 0o600
    assert config.load().find("") == ClusterProfile(name="default", url=url, key=KEY, git_address="localhost:2222")
    assert [path.name for path in home.iterdir()] == [".flynnrc"]


def test_add_takes_the_git_address_from_the_cluster(unconfigured_flynn: FlynnRunner, url: str) -> None:
    unconfigured_flynn.ok("cluster", "add", "default", url, KEY)
    assert config.load().find("").git_address == "git.example.test:2222"


def test_key_can_be_read_from_stdin(unconfigured_flynn: FlynnRunner, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{KEY}\n"))
    unconfigured_flynn.ok("cluster", "add", "default", url, "-")
    assert config.load().find("").key == KEY


def test_cluster_with_a_wrong_key_is_not_added(unconfigured_flynn: FlynnRunner, home: Path, url: str) -> None:
    result = unconfigured_flynn("server-add", "default", url, "wrong")
    assert result.code == 77
    assert not (home / ".flynnrc").exists()


def test_unreachable_cluster_is_added_with_a_warning(unconfigured_flynn: FlynnRunner) -> None:
    result = unconfigured_flynn("cluster", "add", "-p", PIN, "--address", "127.0.0.1", "later", "later.test:1", KEY)
    assert result.code == 0
    assert "the key was not verified" in result.err
    cluster = config.load().find("later")
    assert (cluster.url, cluster.pin) == ("https://controller.later.test:1", PIN)


def test_domain_defaults_to_the_git_host(unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    verified_clusters: list[ClusterProfile] = []

    def check(cluster: ClusterProfile, *, has_explicit_git_address: bool) -> ClusterProfile:
        verified_clusters.append(cluster)
        return cluster

    monkeypatch.setattr("controller.cli.cluster._verify", check)
    unconfigured_flynn.ok("server-add", "-g", "localhost:2201", "-p", PIN, "default", KEY)
    assert verified_clusters == [
        ClusterProfile(
            name="default", url="https://controller.localhost", key=KEY, pin=PIN, git_address="localhost:2201"
        )
    ]


def test_duplicate_cluster_name_requires_force(flynn: FlynnRunner, url: str) -> None:
    result = flynn("cluster", "add", "default", url, KEY)
    assert result.code == 73
    assert "-f" in result.err
    assert flynn("cluster", "add", "-f", "default", url, KEY).code == 0
    assert len(config.load().clusters) == 1


def test_clusters_can_be_listed_selected_and_removed(flynn: FlynnRunner, url: str) -> None:
    flynn.ok("cluster", "add", "second", url, KEY)
    lines = flynn.ok("cluster").splitlines()
    assert lines[0].split() == ["NAME", "CONTROLLER", "GIT"]
    assert lines[1].split() == ["default", url, "git.example.test:2222", "default"]
    assert flynn.ok("cluster", "default") == "default\n"
    flynn.ok("cluster", "default", "second")
    assert flynn.ok("cluster", "default") == "second\n"
    clusters = json.loads(flynn.ok("cluster", "list", "--json"))
    assert [(entry["name"], entry["is_default"]) for entry in clusters] == [("default", False), ("second", True)]
    assert KEY not in flynn.ok("cluster", "list", "--json")
    flynn.ok("cluster", "remove", "second")
    assert config.load().find("").name == "default"
    assert flynn("cluster", "remove", "second").code == 66


def test_several_clusters_without_a_default_require_a_selection(flynn: FlynnRunner, url: str) -> None:
    flynn.ok("cluster", "add", "second", url, KEY)
    flynn.ok("cluster", "add", "third", url, KEY)
    flynn.ok("cluster", "remove", "default")
    result = flynn("apps")
    assert result.code == 66
    assert "flynn cluster default NAME" in result.err
    assert flynn("-c", "third", "apps").code == 0
    assert flynn("apps", "--cluster", "third").code == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ["../x", "example.test", KEY],
        ["x", "exa mple", KEY],
        ["x", "http://[", KEY],
        ["x", "example.test:99999", KEY],
        ["x", "ftp://example.test", KEY],
        ["-p", "short", "x", "example.test", KEY],
        ["-g", "nohost", "x", "example.test", KEY],
        ["x", "example.test"],
        ["x", "http://controller.example.test", KEY],
        ["--address", "198.51.100.1", "x", "http://localhost", KEY],
        ["x", "http://127.0.0.1.example.test", KEY],
    ],
)
def test_invalid_arguments_are_rejected(unconfigured_flynn: FlynnRunner, home: Path, arguments: list[str]) -> None:
    result = unconfigured_flynn("cluster", "add", *arguments)
    assert result.code == 64
    assert not (home / ".flynnrc").exists()


@pytest.mark.parametrize("text", ["nonsense", '[[cluster]]\nname = "x"\n', 'defualt = "x"\n', "\udcff"])
def test_error_names_the_invalid_config_file(unconfigured_flynn: FlynnRunner, home: Path, text: str) -> None:
    (home / ".flynnrc").write_bytes(text.encode("utf-8", "surrogateescape"))
    result = unconfigured_flynn("apps")
    assert result.code == 64
    assert ".flynnrc" in result.err


def test_config_round_trips(home: Path) -> None:
    unusual_config = ClientConfig(default='a"b', clusters=(ClusterProfile(name='a"b', url="http://x", key="k\\ü\n"),))
    config.save(unusual_config)
    assert config.load() == unusual_config


def test_world_readable_config_causes_a_warning(flynn: FlynnRunner, home: Path) -> None:
    assert flynn("apps").err == ""
    (home / ".flynnrc").chmod(0o644)
    assert "chmod 600" in flynn("apps").err


def test_saving_preserves_a_symlink(flynn: FlynnRunner, home: Path, url: str) -> None:
    (home / ".flynnrc").rename(home / "real")
    (home / ".flynnrc").symlink_to(home / "real")
    flynn.ok("cluster", "add", "second", url, KEY)
    assert (home / ".flynnrc").is_symlink()
    assert "second" in (home / "real").read_text()


def test_flynnrc_variable_selects_the_config_file(
    unconfigured_flynn: FlynnRunner, home: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLYNNRC", str(home / "elsewhere"))
    unconfigured_flynn.ok("cluster", "add", "x", url, KEY)
    assert (home / "elsewhere").exists()
    assert not (home / ".flynnrc").exists()


def test_unwritable_config_is_reported(
    unconfigured_flynn: FlynnRunner, home: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLYNNRC", str(home / "no/such/directory"))
    result = unconfigured_flynn("cluster", "add", "x", url, KEY)
    assert result.code == 74
    assert "cannot write" in result.err
    assert "writable directory" in result.err


def test_request_is_retried_while_the_controller_is_unavailable(
    flynn: FlynnRunner, controller: FakeControllerApi
) -> None:
    controller.add_app("example")
    controller.faults.add("job_list_unavailable")
    assert flynn("-a", "example", "ps").code == 0


@pytest.mark.real_time
async def test_local_controller_is_reached_without_the_router(
    unconfigured_flynn: FlynnRunner, controller: FakeControllerApi, short_dir: Path
) -> None:
    host = FakeHost("entry", short_dir, "")
    spec = JobSpec(id="c", layers=(), args=("controller",), labels={"app_name": "controller"})
    tls = TlsFiles(ensure_tls_dir(short_dir / "tls") / "ca.pem", short_dir / "tls/services/controller/cert.pem")
    add = ("cluster", "add", "-f", "--host-socket", str(host.socket), "default", "http://127.0.0.1:1", KEY)
    assert "the key was not verified" in (await asyncio.to_thread(unconfigured_flynn, *add)).err
    async with host.serve(), listen_tcp(controller.application(), "127.0.0.1", 0, context=tls.server_context) as port:
        host.jobs["c"] = Job(spec=spec, host_id="entry", status="running", is_up=True, ip="127.0.0.1", ports=(port,))
        assert "the key was not verified" not in (await asyncio.to_thread(unconfigured_flynn, *add)).err
        assert (await asyncio.to_thread(unconfigured_flynn, "apps")).code == 0
    assert (await asyncio.to_thread(unconfigured_flynn, "apps")).code == 69


def test_key_is_not_sent_over_remote_plain_http(unconfigured_flynn: FlynnRunner, home: Path) -> None:
    (home / ".flynnrc").write_text('[[cluster]]\nname = "x"\nurl = "http://controller.example.test"\nkey = "k"\n')
    result = unconfigured_flynn("apps")
    assert result.code == 64
    assert "unencrypted" in result.err


def test_plain_http_on_loopback_causes_a_warning(unconfigured_flynn: FlynnRunner, url: str) -> None:
    assert url.startswith("http://127.0.0.1:")
    assert "sends the key unencrypted" in unconfigured_flynn("cluster", "add", "default", url, KEY).err


def test_line_printed_by_earlier_versions_still_works(unconfigured_flynn: FlynnRunner, url: str) -> None:
    unconfigured_flynn.ok("cluster", "add", "-g", "127.0.0.1:2222", "-a", "127.0.0.1", "default", url, KEY)
    assert '"address": "127.0.0.1"' in unconfigured_flynn.ok("cluster", "--json")
