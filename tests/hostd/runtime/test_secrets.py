"""Secret files appear in the job as specified, and nowhere else."""

from __future__ import annotations

import base64
import json
import os
import signal
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.wire.errors import AlreadyExists, ServiceError
from hostd.admission import check_secrets
from hostd.errors import InvalidSpec
from hostd.runtime.storage import secret_files
from hostd.types.jobs import Job, JobEvent, SecretFile, SignalRequest
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode
from vagrant.lab.node import node as new_node

SECRET_VALUE = "hunter2-not-to-be-found-anywhere"


@pytest.mark.parametrize(
    ("fields", "expected_text"),
    [
        ({"path": "../x"}, "path"),
        ({"path": "/proc/x"}, "system directory"),
        ({"path": "/run/secrets"}, "already in use"),
        ({"path": "a/../b"}, "path"),
        ({"path": "x", "content": SECRET_VALUE, "content_base64": "aGk="}, "not both"),
        ({"path": "x", "content_base64": "!!" + SECRET_VALUE}, "not valid base64"),
        ({"path": "x", "mode": 0o4755}, "mode"),
        ({"path": "x", "uid": 65536}, "uid and gid"),
        ({"path": "x", "content": SECRET_VALUE * 40000}, "the limit is"),
    ],
)
def test_invalid_secret_is_rejected_without_revealing_it(fields: dict[str, Any], expected_text: str) -> None:
    with pytest.raises(InvalidSpec) as caught:
        check_secrets([SecretFile(**fields)])
    output = f"{caught.value.message} {caught.value.hint} {caught.value.detail}"
    assert expected_text in output
    assert SECRET_VALUE not in output
    assert SECRET_VALUE not in repr(SecretFile(**fields))


def test_duplicate_or_nested_paths_are_rejected() -> None:
    for second in ("/run/secrets/a", "a/b"):
        with pytest.raises(InvalidSpec):
            check_secrets([SecretFile(path="a"), SecretFile(path=second)])


@pytest.mark.needs_root
def test_tmpfs_is_freed_with_last_fd() -> None:
    fd = secret_files.create_tmpfs([SecretFile(path="a/b", content=SECRET_VALUE, mode=0o440, uid=7, gid=8)], 600000)
    location = Path(f"/proc/self/fd/{fd}/directory/a/b")
    assert location.read_text() == SECRET_VALUE
    file_stat = location.stat()
    assert (stat.S_IMODE(file_stat.st_mode), file_stat.st_uid, file_stat.st_gid) == (0o440, 600007, 600008)
    flags = os.fstatvfs(fd).f_flag
    assert flags & os.ST_NOSUID
    assert flags & os.ST_NODEV
    assert flags & os.ST_NOEXEC
    os.close(fd)


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with new_node(6, has_discovery=False) as lab_node:
        lab_node.up()
        yield lab_node


SECRETS = (
    SecretFile(path="password", content=SECRET_VALUE),
    SecretFile(path="deep/er", content_base64=base64.b64encode(b"\0" + SECRET_VALUE.encode()).decode(), mode=0o444),
    SecretFile(path="/etc/app/key.pem", content=SECRET_VALUE, mode=0o440, uid=1000, gid=1001),
)
INSPECT_SCRIPT = (
    "cd /run/secrets; stat -c '%n %a %u %g %s' password deep/er /etc/app/key.pem;"
    " for file in password deep/er /etc/app/key.pem new; do (echo x > $file) 2>/dev/null && echo written $file; done;"
    " grep -o 'noexec' /proc/self/mounts | head -1; grep secrets /proc/self/mounts | head -1 | cut -d' ' -f3;"
    " env | grep -c hunter2; ls /etc/app"
)


@pytest.mark.needs_root
def test_job_sees_its_secrets_as_read_only_files(node: LabNode) -> None:
    node.start(node.spec("reader", "/bin/sh", "-c", INSPECT_SCRIPT, secrets=SECRETS))
    node.wait_ended("reader")
    size_bytes = len(SECRET_VALUE)
    assert node.log("reader") == [
        f"password 400 0 0 {size_bytes}",
        f"deep/er 444 0 0 {size_bytes + 1}",
        f"/etc/app/key.pem 440 1000 1001 {size_bytes}",
        "noexec",
        "tmpfs",
        "0",
        "key.pem",
    ]


@pytest.mark.needs_root
def test_secrets_are_not_visible_outside_job(node: LabNode) -> None:
    spec = node.spec("holder", "/bin/sleep", "600", secrets=SECRETS, env={"TOKEN": "env-" + SECRET_VALUE})
    responses = [node.start(spec)]
    wait_until("the job is running", lambda: node.job("holder").status == "running")
    responses += [node.job("holder"), *node.jobs()]
    for event in node.client().events("/events", JobEvent):
        if event.kind == "current":
            break
        responses += [event.job] if event.job else []
    for job in responses:
        assert isinstance(job, Job)
        assert all(not secret.content and not secret.content_base64 for secret in job.spec.secrets)
    inspect_output = json.loads(node.hostd("inspect", "holder").stdout)
    assert [item["path"] for item in inspect_output["spec"]["secrets"]] == [item.path for item in SECRETS]
    assert inspect_output["spec"]["env"]["TOKEN"] == "***"
    assert SECRET_VALUE not in node.hostd("ps", "--json", "--all").stdout
    assert "env-" + SECRET_VALUE in node.hostd("inspect", "--env", "holder").stdout
    files_with_secret = [
        str(path)
        for path in node.state_dir.rglob("*")
        if path.is_file()
        and "layers" not in path.parts
        and "images" not in path.parts
        and SECRET_VALUE.encode() in path.read_bytes()
    ]
    assert {Path(path).name for path in files_with_secret} <= {"hostd.db", "hostd.db-wal"}
    assert all(stat.S_IMODE(os.stat(path).st_mode) == 0o600 for path in files_with_secret)
    assert SECRET_VALUE.encode() not in (node.run_dir / "spawner.log").read_bytes()
    assert str(node.state_dir) not in Path("/proc/self/mountinfo").read_text()
    node.stop("holder")


@pytest.mark.needs_root
def test_repeated_spec_must_have_same_secrets(node: LabNode) -> None:
    spec = node.spec("repeated", "/bin/sleep", "600", secrets=SECRETS)
    node.start(spec)
    assert node.start(spec).spec.id == "repeated"
    other = node.spec("repeated", "/bin/sleep", "600", secrets=(SecretFile(path="password", content="other"),))
    with pytest.raises((AlreadyExists, ServiceError), match="a different spec"):
        node.start(other)
    redacted = node.spec("repeated", "/bin/sleep", "600", secrets=node.job("repeated").spec.secrets)
    with pytest.raises(ServiceError, match="a different spec"):
        node.start(redacted)
    node.stop("repeated")


@pytest.mark.needs_root
def test_restarted_job_gets_secrets_after_hostd_was_killed(node: LabNode) -> None:
    script = "trap 'exit 3' USR1; wc -c < /run/secrets/password; sleep 600 & wait"
    node.start(node.spec("chain", "/bin/sh", "-c", script, secrets=SECRETS, restart="always"))

    def find_started_job(excluded_id: str) -> str | None:
        ids = [
            job.spec.id
            for job in node.jobs(active="")
            if job.spec.id.startswith("chain") and job.spec.id != excluded_id
        ]
        return ids[0] if ids and str(len(SECRET_VALUE)) in node.log(ids[0]) else None

    first = wait_until("the first job logs the secret's length", lambda: find_started_job(""))
    node.start(node.spec("later", "/bin/true"))
    node.wait_ended("later")
    node.kill_daemon()
    node.up()
    node.client().request("POST", f"/jobs/{first}/signal", body=SignalRequest(number=signal.SIGUSR1))
    second = wait_until("the replacement job logs the secret's length", lambda: find_started_job(first))
    node.stop(second)
