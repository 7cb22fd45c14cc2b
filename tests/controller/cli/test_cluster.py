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
from hostd.types import Job, JobSpec
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.fake import KEY, FakeController
from tests.controller.fake_host import FakeHost
from tests.discovery.wire.tls.test_services import node_tls

PIN = "Hey8twCAAZtTJBc8QO7zyOhh+EOMRU6MHdAv5Sb32og="


def test_add_checks_the_key_and_writes_a_private_file(bare: FlynnRunner, home: Path, url: str) -> None:
    out = bare.ok("cluster", "add", "-g", "localhost:2222", "default", url, KEY)
    assert out == "Cluster 'default' added (default)\n"
    assert (home / ".flynnrc").stat().st_mode & 0o777 == 0o600
    assert config.load().find("") == ClusterProfile(name="default", url=url, key=KEY, git_address="localhost:2222")
    assert [path.name for path in home.iterdir()] == [".flynnrc"]


def test_add_takes_the_git_address_from_the_cluster(bare: FlynnRunner, url: str) -> None:
    bare.ok("cluster", "add", "default", url, KEY)
    assert config.load().find("").git_address == "git.example.test:2222"


def test_the_key_may_come_by_stdin_where_nobody_else_sees_it(
    bare: FlynnRunner, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{KEY}\n"))
    bare.ok("cluster", "add", "default", url, "-")
    assert config.load().find("").key == KEY


def test_a_wrong_key_is_not_added(bare: FlynnRunner, home: Path, url: str) -> None:
    done = bare("server-add", "default", url, "wrong")
    assert done.code == 77
    assert not (home / ".flynnrc").exists()


def test_a_cluster_that_is_not_up_is_added_unchecked(bare: FlynnRunner) -> None:
    done = bare("cluster", "add", "-p", PIN, "--address", "127.0.0.1", "later", "later.test:1", KEY)
    assert done.code == 0
    assert "added unchecked" in done.err
    found = config.load().find("later")
    assert (found.url, found.pin) == ("https://controller.later.test:1", PIN)


def test_the_articles_line_without_a_domain_takes_that_of_the_git_host(
    bare: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[ClusterProfile] = []

    def check(cluster: ClusterProfile, *, has_git: bool) -> ClusterProfile:
        seen.append(cluster)
        return cluster

    monkeypatch.setattr("controller.cli.cluster._verify", check)
    bare.ok("server-add", "-g", "localhost:2201", "-p", PIN, "default", KEY)
    assert seen == [
        ClusterProfile(
            name="default", url="https://controller.localhost", key=KEY, pin=PIN, git_address="localhost:2201"
        )
    ]


def test_same_name_needs_force(flynn: FlynnRunner, url: str) -> None:
    done = flynn("cluster", "add", "default", url, KEY)
    assert done.code == 73
    assert "-f" in done.err
    assert flynn("cluster", "add", "-f", "default", url, KEY).code == 0
    assert len(config.load().clusters) == 1


def test_list_default_remove(flynn: FlynnRunner, url: str) -> None:
    flynn.ok("cluster", "add", "second", url, KEY)
    lines = flynn.ok("cluster").splitlines()
    assert lines[0].split() == ["NAME", "CONTROLLER", "GIT"]
    assert lines[1].split() == ["default", url, "git.example.test:2222", "default"]
    assert flynn.ok("cluster", "default") == "default\n"
    flynn.ok("cluster", "default", "second")
    assert flynn.ok("cluster", "default") == "second\n"
    listed = json.loads(flynn.ok("cluster", "list", "--json"))
    assert [(one["name"], one["is_default"]) for one in listed] == [("default", False), ("second", True)]
    assert KEY not in flynn.ok("cluster", "list", "--json")
    flynn.ok("cluster", "remove", "second")
    assert config.load().find("").name == "default"
    assert flynn("cluster", "remove", "second").code == 66


def test_two_clusters_without_a_default_ask_for_one(flynn: FlynnRunner, url: str) -> None:
    flynn.ok("cluster", "add", "second", url, KEY)
    flynn.ok("cluster", "add", "third", url, KEY)
    flynn.ok("cluster", "remove", "default")
    done = flynn("apps")
    assert done.code == 66
    assert "flynn cluster default NAME" in done.err
    assert flynn("-c", "third", "apps").code == 0
    assert flynn("apps", "--cluster", "third").code == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ["../x", "example.test", KEY],
        ["x", "exa mple", KEY],
        ["x", "ftp://example.test", KEY],
        ["-p", "short", "x", "example.test", KEY],
        ["-g", "nohost", "x", "example.test", KEY],
        ["x", "example.test"],
        ["x", "http://controller.example.test", KEY],
        ["-a", "198.51.100.1", "x", "http://localhost", KEY],
        ["x", "http://127.0.0.1.example.test", KEY],
    ],
)
def test_nonsense_is_refused(bare: FlynnRunner, home: Path, arguments: list[str]) -> None:
    done = bare("cluster", "add", *arguments)
    assert done.code == 64
    assert not (home / ".flynnrc").exists()


@pytest.mark.parametrize("text", ["nonsense", '[[cluster]]\nname = "x"\n', 'defualt = "x"\n', "\udcff"])
def test_a_broken_file_names_itself(bare: FlynnRunner, home: Path, text: str) -> None:
    (home / ".flynnrc").write_bytes(text.encode("utf-8", "surrogateescape"))
    done = bare("apps")
    assert done.code == 64
    assert ".flynnrc" in done.err


def test_what_is_written_reads_back(home: Path) -> None:
    odd = ClientConfig(default='a"b', clusters=(ClusterProfile(name='a"b', url="http://x", key="k\\ü\n"),))
    config.save(odd)
    assert config.load() == odd


def test_a_file_that_others_may_read_is_warned_about(flynn: FlynnRunner, home: Path) -> None:
    assert flynn("apps").err == ""
    (home / ".flynnrc").chmod(0o644)
    assert "chmod 600" in flynn("apps").err


def test_a_linked_file_stays_a_link(flynn: FlynnRunner, home: Path, url: str) -> None:
    (home / ".flynnrc").rename(home / "real")
    (home / ".flynnrc").symlink_to(home / "real")
    flynn.ok("cluster", "add", "second", url, KEY)
    assert (home / ".flynnrc").is_symlink()
    assert "second" in (home / "real").read_text()


def test_flynnrc_says_where(bare: FlynnRunner, home: Path, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLYNNRC", str(home / "elsewhere"))
    bare.ok("cluster", "add", "x", url, KEY)
    assert (home / "elsewhere").exists()
    assert not (home / ".flynnrc").exists()


def test_an_unwritable_place_is_told(bare: FlynnRunner, home: Path, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLYNNRC", str(home / "no/such/folder"))
    done = bare("cluster", "add", "x", url, KEY)
    assert done.code == 64
    assert "cannot be written" in done.err


def test_trouble_in_between_is_ridden_out(flynn: FlynnRunner, controller: FakeController) -> None:
    controller.add_app("example")
    controller.faults.add("away")
    assert flynn("-a", "example", "ps").code == 0


async def test_on_its_node_the_controller_is_reached_without_the_router(
    bare: FlynnRunner, controller: FakeController, short_dir: Path
) -> None:
    host = FakeHost("one", short_dir, "")
    spec = JobSpec(id="c", layers=(), args=("controller",), labels={"app_name": "controller"})
    tls = TlsFiles(node_tls(short_dir / "tls") / "ca.pem", short_dir / "tls/services/controller/cert.pem")
    add = ("cluster", "add", "-f", "--host-socket", str(host.socket), "default", "http://127.0.0.1:1", KEY)
    assert "added unchecked" in (await asyncio.to_thread(bare, *add)).err
    async with host.served(), listen_tcp(controller.application(), "127.0.0.1", 0, context=tls.server_context) as port:
        host.jobs["c"] = Job(spec=spec, host_id="one", status="running", is_up=True, ip="127.0.0.1", ports=(port,))
        assert "added unchecked" not in (await asyncio.to_thread(bare, *add)).err
        assert (await asyncio.to_thread(bare, "apps")).code == 0
    assert (await asyncio.to_thread(bare, "apps")).code == 69


def test_a_cluster_that_was_added_without_tls_gets_no_key(bare: FlynnRunner, home: Path) -> None:
    (home / ".flynnrc").write_text('[[cluster]]\nname = "x"\nurl = "http://controller.example.test"\nkey = "k"\n')
    done = bare("apps")
    assert done.code == 64
    assert "in clear" in done.err


def test_on_this_machine_a_key_in_clear_gets_a_word(bare: FlynnRunner, url: str) -> None:
    assert url.startswith("http://127.0.0.1:")
    assert "sends the key in clear" in bare("cluster", "add", "default", url, KEY).err
