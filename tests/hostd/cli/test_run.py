"""The specs that `hostd run` and `hostd exec` build from their options, and how they attach."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from discovery.kit import terminal
from hostd.types.images import HostImage, ImageDefaults, ImageUser
from hostd.types.jobs import ExecSpec, ExecStarted, JobSpec, SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import BindMount, VolumeMount
from tests.hostd.stand_in import StandInNode, make_job

IMAGE = HostImage(
    name="base",
    digest="",
    layers=(),
    config=ImageDefaults(
        cmd=("sh",), env={"A": "image"}, working_dir="/app", exposed_ports=("80", "81"), stop_signal="QUIT"
    ),
)
DEFAULT_SPEC = JobSpec(
    id="web",
    layers=(),
    args=("sh",),
    env={"HOME": "/home", "A": "image"},
    working_dir="/app",
    user="5:6,7",
    stop_signal=3,
    inherits_proxy=True,
)
CHANGES_BY_OPTIONS: dict[str, dict[str, Any]] = {
    "": {},
    "-i --metadata --restart -p -p": {
        "has_stdin": True,
        "allow_metadata_access": True,
        "restart": "always",
        "ports": (Port(), Port()),
    },
    "-t -e A=1 -e HOME=": {
        "has_tty": True,
        "has_stdin": True,
        "rows": 50,
        "columns": 132,
        "env": {"A": "1", "HOME": "", "TERM": "vt100"},
    },
    "--host-network --restart-on-failure --service s": {
        "has_host_network": True,
        "restart": "on-failure",
        "ports": (Port(service="s"),),
    },
    "--host-users --cap-add KILL --store-prefix /a": {
        "user_namespace": "host",
        "capabilities_add": ("KILL",),
        "store_prefixes": ("/a",),
    },
    "--no-log --stop-signal INT --stop-grace 0": {"has_log": False, "stop_signal": 2, "stop_grace_s": 0},
    "-w /w --hostname h -l k=v --entrypoint e arg": {
        "working_dir": "/w",
        "hostname": "h",
        "labels": {"k": "v"},
        "args": ("e", "arg"),
    },
    "--publish 81 -P --public --service s": {
        "ports": (Port(number=81, service="s", is_public=True), Port(number=80, is_public=True))
    },
    "-v a:/a:ro -v b:/b:exclusive --volume-size 16": {
        "volumes": (
            VolumeMount(name="a", path="/a", is_read_only=True, size_bytes=16 * MIB),
            VolumeMount(name="b", path="/b", is_exclusive=True, size_bytes=16 * MIB),
        )
    },
    "--mount /s:/a --mount /s:/b:rw": {
        "mounts": (BindMount(source="/s", path="/a"), BindMount(source="/s", path="/b", is_read_only=False))
    },
    "--secret key=file": {"secrets": (SecretFile(path="key", content_base64="/w=="),)},
    "--batch --swap 1 --io-read 2 --io-write 3 --io-read-ops 4 --io-write-ops 5 --cpus 0.5": {
        "resources": Resources(
            is_batch=True,
            swap_bytes=MIB,
            io_read_bytes_per_s=2 * MIB,
            io_write_bytes_per_s=3 * MIB,
            io_read_ops_per_s=4,
            io_write_ops_per_s=5,
            cpu_quota_millicores=500,
        )
    },
}


@pytest.fixture
def node(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch) -> StandInNode:
    monkeypatch.setenv("TERM", "vt100")
    monkeypatch.setattr(terminal, "window_size", lambda *_: (50, 132))
    stand_in.api.responses = {
        "GET /images/base": IMAGE,
        "GET /images/base/user": ImageUser(uid=5, gid=6, groups=(7,), home="/home"),
        "PUT /jobs/web": make_job("web"),
        "GET /jobs/web": make_job("web", has_tty=True),
        "POST /jobs/web/exec": ExecStarted(id="exec-1", job_id="web", pid=1),
    }
    return stand_in


async def test_each_option_changes_only_its_fields(
    node: StandInNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_bytes(b"\xff")
    for options, changes in CHANGES_BY_OPTIONS.items():
        assert await node.hostd(f"run -d --name web {options}") == (0, "web\n", "")
        assert msgspec.json.decode(node.api.requests[-1].split(" ", 2)[2], type=JobSpec) == replace(
            DEFAULT_SPEC, **changes
        )


async def test_malformed_option_starts_nothing(node: StandInNode) -> None:
    for options in (
        "-v a",
        "-v a:/a:r",
        "--mount /a",
        "--mount /a:/b:w",
        "--secret a",
        "-m -1",
        "-m inf",
        "-e A",
        "-e =1",
    ):
        assert ((await node.hostd(f"run -d {options}")).status, node.api.requests) == (64, []), options


async def test_exec_sends_its_options(node: StandInNode) -> None:
    for options, spec in (
        ("-w /w -u www web -- ls -l", ExecSpec(args=("ls", "-l"), working_dir="/w", user="www")),
        ("-i -e A=1 web sh", ExecSpec(args=("sh",), has_stdin=True, env={"A": "1"})),
        (
            "-t web sh",
            ExecSpec(args=("sh",), has_stdin=True, has_tty=True, rows=50, columns=132, env={"TERM": "vt100"}),
        ),
    ):
        assert await node.hostd(f"exec -d {options}") == (0, "exec-1\n", "")
        assert msgspec.json.decode(node.api.requests[-1].split(" ", 2)[2], type=ExecSpec) == spec


async def test_input_is_forwarded_only_on_request_and_detaching_succeeds(
    node: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    sessions = []

    def attach(
        _: object, path: str, *, has_tty: bool, stdin: int | None, detach_keys: bytes = b"", **__: object
    ) -> int:
        sessions.append((path.removeprefix("/jobs/web/"), has_tty, stdin))
        return terminal.DETACHED_STATUS if detach_keys == b"\x01" else 3

    monkeypatch.setattr(terminal, "attach", attach)
    for command, status, session in (
        ("run --name web", 3, ("attach?logs=true", False, None)),
        ("run -i --name web", 3, ("attach?logs=true", False, 0)),
        ("attach web --logs", 3, ("attach?logs=true", True, 0)),
        ("attach web --detach-keys ctrl-a", 0, ("attach", True, 0)),
        ("exec web sh", 3, ("exec", False, None)),
        ("exec -t web sh", 3, ("exec", True, 0)),
    ):
        assert ((await node.hostd(command)).status, sessions[-1]) == (status, session)
