"""The pure functions of the PostgreSQL provider: usable backups, dump entries, URLs and settings."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import msgspec
import pytest

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres import settings
from controller.appliances.providers.postgres.client import libpq_env, select_entries
from controller.appliances.providers.postgres.pgbackrest import BackupSet, usable_backups
from controller.appliances.store_keys import patroni_prefix
from controller.model.resources import Inventory
from controller.state.resources.configs import appliance_config
from controller.state.resources.records import APPLIANCE_VOLUME_MIN_BYTES, MEMORY_MIN_BYTES
from discovery.client import Store
from discovery.wire.errors import Invalid
from hostd.types.limits import MIB
from tests.controller.state.resources.inventories import add_appliance, local_member


def segment(number: int, timeline: int = 1) -> str:
    return f"{timeline:08X}{number // 256:08X}{number % 256:08X}"


def backup_set(label: str, start: str | None) -> BackupSet:
    fields = {"label": label, "type": "full", "archive": {"start": start}, "timestamp": {"stop": 1}, "info": {}}
    return msgspec.convert(fields, BackupSet)


@pytest.mark.parametrize(
    ("segments", "labels"),
    [
        pytest.param([segment(n) for n in range(254, 259)], ["old", "new"], id="across-log-boundary"),
        pytest.param(
            [segment(254), segment(255), *(segment(n, 2) for n in (255, 256, 257))], ["old", "new"], id="failover"
        ),
        pytest.param([segment(n) for n in (254, 255, 257, 258)], ["new"], id="gap-between-backups"),
        pytest.param([segment(n) for n in (254, 255, 256, 257, 259)], [], id="gap-after-backups"),
        pytest.param([*map(segment, (254, 255, 257)), segment(256, 2)], ["old"], id="restored-up-to-a-gap"),
        pytest.param(
            [*map(segment, range(254, 258)), segment(256, 2), segment(257, 2)], ["old"], id="restored-to-a-time"
        ),
        pytest.param([], [], id="empty-archive"),
    ],
)
def test_backup_is_usable_only_with_all_later_wal(segments: list[str], labels: list[str]) -> None:
    new_start = segment(257) if segment(257) in segments else segment(257, 2)
    backups = [backup_set("offline", None), backup_set("old", segment(254)), backup_set("new", new_start)]
    assert [backup.id for backup in usable_backups(backups, segments)] == labels


def test_entries_with_user_data_are_restored() -> None:
    listing = (
        "; Selected TOC Entries:\n"
        "6; 2615 16390 SCHEMA - public_archive owner\n"
        "7; 2615 16391 SCHEMA - _heroku_old owner\n"
        "2; 3079 16392 EXTENSION - vector \n"
        "3400; 0 16400 TABLE DATA public _heroku owner\n"
        "3401; 0 16401 TABLE DATA _heroku_old users owner\n"
        "3402; 0 16402 TABLE DATA public SUBSCRIPTION owner\n"
        "3403; 0 0 COMMENT public TABLE users owner\n"
        "3404; 0 0 BLOBS - 16500..16501 owner\n"
    )
    assert select_entries(listing) == (listing, [])


def test_entries_that_the_owner_cannot_restore_are_skipped_with_their_comments() -> None:
    listing = (
        "5; 2615 2200 SCHEMA - public owner\n"
        "3500; 0 0 COMMENT - SCHEMA public owner\n"
        "3501; 0 0 COMMENT - EXTENSION vector \n"
        "8; 2615 16393 SCHEMA - _heroku heroku_admin\n"
        "3502; 0 0 COMMENT - SCHEMA _heroku heroku_admin\n"
        "230; 1255 16394 FUNCTION _heroku create_ext() heroku_admin\n"
        "3300; 3466 16395 EVENT TRIGGER - audit postgres\n"
        "3503; 0 0 COMMENT - EVENT TRIGGER audit postgres\n"
        "3301; 6100 16396 SUBSCRIPTION - feed postgres\n"
        "3504; 0 0 COMMENT - SUBSCRIPTION feed postgres\n"
    )
    assert select_entries(listing) == ("", ["event trigger audit", "subscription feed"])


def test_url_is_decoded_into_libpq_variables() -> None:
    assert libpq_env("postgresql://a%40b:p%2F+w@[::1]/my%20db?sslmode=require") == {
        "PGHOST": "::1",
        "PGPORT": "5432",
        "PGUSER": "a@b",
        "PGPASSWORD": "p/+w",
        "PGDATABASE": "my db",
        "PGSSLMODE": "require",
    }


@pytest.mark.parametrize(
    "url",
    [
        "mysql://user:hunter2@host/db",
        "postgres://user:hunter2@/db",
        "postgres://user:hunter2/x@host/db",
        "postgres://user:hunter2@host:99999/db",
        "postgres://user:hunter2@host/db%00",
        "postgres://user:hunter2@host/db?sslkey=/run/secrets/task.json",
    ],
)
def test_invalid_url_is_refused_without_quoting_the_password(url: str) -> None:
    with pytest.raises(Invalid) as caught:
        libpq_env(url)
    assert "hunter2" not in f"{caught.value.message} {caught.value.hint}"


def test_buffers_and_wal_fit_in_the_smallest_appliance() -> None:
    parameters = settings.server_parameters(MEMORY_MIN_BYTES, APPLIANCE_VOLUME_MIN_BYTES)
    sizes = {name: int(str(value)[:-2]) * MIB for name, value in parameters.items() if str(value).endswith("MB")}
    assert sizes["shared_buffers"] <= MEMORY_MIN_BYTES // 4
    assert sizes["min_wal_size"] <= sizes["max_wal_size"]
    assert sizes["max_wal_size"] + sizes["max_slot_wal_keep_size"] <= APPLIANCE_VOLUME_MIN_BYTES // 2


def test_member_replicates_synchronously_archives_and_keeps_its_data_on_the_volume() -> None:
    inventory = Inventory()
    appliance = add_appliance(inventory)
    member = LocalMember(
        number=2,
        config=appliance_config(inventory, appliance, None),
        store=Store("http://127.0.0.1:1"),
        data_dir=Path("/data"),
        run_dir=Path("/tmp/run"),
        host_ip="192.0.2.1",
        ports=(5000, 5001),
        memory_bytes=appliance.memory_bytes,
    )
    env = {"STORE_URL": "https://192.0.2.1:2379", "STORE_CA": "ca", "STORE_CERT": "cert", "STORE_KEY": "key"}
    config = settings.patroni_config(member, env, ["pgbackrest", "--config=/a b"])
    assert f"{config['namespace']}{config['scope']}/" == patroni_prefix(appliance.id)
    assert config["bootstrap"]["dcs"]["synchronous_mode"] == "quorum"
    assert "synchronous_mode_strict" not in config["bootstrap"]["dcs"]
    assert "data-checksums" in config["bootstrap"]["initdb"]
    server = config["postgresql"]
    assert server["data_dir"] == "/data/pgdata"
    assert server["parameters"]["archive_command"].endswith("archive.sh %p pgbackrest '--config=/a b'")
    assert all(rule.endswith(("scram-sha-256", "reject")) for rule in server["pg_hba"] if rule.startswith("host"))


@pytest.mark.parametrize(
    ("timeline", "push_status", "expected_status"), [(9, 0, 0), (9, 45, 0), (10, 45, 45), (9, 103, 103)]
)
def test_conflicting_segment_is_skipped_only_on_an_earlier_timeline(
    tmp_path: Path, timeline: int, push_status: int, expected_status: int
) -> None:
    (tmp_path / "pg_wal").mkdir()
    (tmp_path / "pg_wal/0000000A.history").touch()
    script = Path(settings.__file__).with_name("archive.sh")
    args = ("sh", script, f"pg_wal/{timeline:08X}000000000000001E", "sh", "-c", f"exit {push_status}")
    assert subprocess.run(args, cwd=tmp_path, check=False).returncode == expected_status


def test_patroni_and_a_stopping_server_do_not_retry_a_failed_repository(tmp_path: Path) -> None:
    def archive(directory: Path, push_status: int) -> int:
        script, segment = Path(settings.__file__).with_name("archive.sh"), directory / "00000001000000000000001E"
        args = ("sh", script, segment, "sh", "-c", f"exit {push_status}")
        return subprocess.run(args, cwd=tmp_path, env=os.environ | {"TMPDIR": str(tmp_path)}, check=False).returncode

    from_patroni, from_server = tmp_path / "pg_wal", Path("pg_wal")
    assert [archive(from_server, 103), archive(from_patroni, 45), archive(from_patroni, 0)] == [103, 45, 0]
    assert [archive(from_patroni, 103), archive(from_patroni, 0), archive(from_server, 0)] == [103, 1, 0]
    os.utime(tmp_path / "archive-failed", (0, 0))
    assert archive(from_patroni, 0) == 0
    (tmp_path / "postmaster.pid").write_text("38\nstopping\n")
    assert [archive(from_server, 0), archive(from_server, 103), archive(from_server, 0)] == [0, 103, 1]


def test_members_authenticate_each_other_and_replication_can_be_fenced(tmp_path: Path) -> None:
    member, env = (
        local_member(tmp_path),
        {"STORE_URL": "https://store:1", "STORE_CA": "ca", "STORE_CERT": "cert", "STORE_KEY": "key"},
    )
    config = settings.patroni_config(member, env, [])
    api, server, shared = config["restapi"], config["postgresql"], config["bootstrap"]["dcs"]
    assert [config["etcd3"][key] for key in ("hosts", "cacert", "cert", "key")] == [["store:1"], "ca", "cert", "key"]
    for section, port in ((server, 5000), (api, 5001)):
        assert (section["listen"], section["connect_address"]) == (f"0.0.0.0:{port}", f"192.0.2.1:{port}")
    assert api["cafile"] == config["ctl"]["cacert"] == str(settings.peer_ca_file(member))
    assert api["certfile"] == server["parameters"]["ssl_cert_file"] == f"{member.run_dir}/tls.crt"
    assert api["keyfile"] == server["parameters"]["ssl_key_file"] == f"{member.run_dir}/tls.key"
    replication = server["authentication"]["replication"]
    assert (api["verify_client"], replication["sslmode"]) == ("required", "verify-ca")
    assert replication["sslrootcert"] == str(settings.replication_ca_file(member))
    assert (shared["failsafe_mode"], shared["synchronous_node_count"], shared["postgresql"]["use_pg_rewind"]) == (
        True,
        1,
        True,
    )
    assert [server["parameters"][key] for key in ("shared_buffers", "maintenance_work_mem", "work_mem")] == [
        "256MB",
        "64MB",
        "4MB",
    ]
