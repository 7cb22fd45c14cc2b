"""The requests that commands send, and what they print of the responses."""

from __future__ import annotations

import json
from typing import Any

import msgspec
from msgspec.structs import replace

from discovery import clock
from discovery.wire.errors import Unavailable
from discovery.wire.version import VERSION
from hostd.cli.output import format_age
from hostd.errors import HostFull
from hostd.types.cluster import JoinToken, NodeStatus
from hostd.types.conditions import Condition
from hostd.types.disk_usage import DiskUsageEntry, RemovedObject
from hostd.types.images import HostImage, LayerRef, PruneResult
from hostd.types.jobs import JobEvent
from hostd.types.limits import MIB
from hostd.types.volumes import Volume, VolumeSnapshot
from tests.hostd.cli.support import cluster_report, event_stream, last_line, store_view
from tests.hostd.stand_in import HOST_STATUS, StandInNode, make_job

WEB_JOB = replace(make_job("web", env={"KEY": "secret"}), ip="10.0.0.2", ports=(80, 443))
OOM_JOB = replace(make_job("hog", "crashed"), end_reason="oom", exit_status=137, created_at=clock.now_s() - 2 * 86400)
VOLUME = Volume(name="data", path="/data", used_by=("web",), size_bytes=64 * MIB)
SNAPSHOT = VolumeSnapshot(volume="data", name="old", created_at=0, frozen_job_ids=("web",))
RESPONSES: dict[str, Any] = {
    "GET /jobs": [WEB_JOB, OOM_JOB],
    "GET /jobs/web": WEB_JOB,
    "POST /jobs/web/stop": WEB_JOB,
    "GET /volumes": [VOLUME],
    "POST /volumes/data/resize": VOLUME,
    "GET /volumes/data/snapshots": [SNAPSHOT],
    "PUT /volumes/data/snapshots/old": SNAPSHOT,
    "GET /snapshots": [SNAPSHOT],
    "GET /df": [DiskUsageEntry(kind="logs", count=3, size_bytes=2 * MIB, reclaimable_bytes=MIB)],
    "POST /gc": [RemovedObject(kind="log", name=name, size_bytes=MIB) for name in "xy"],
    "POST /tokens": JoinToken(url="", secret="", expires_at=0, command="curl | sh"),
}


COMMANDS = [
    ("ps -l app=shop", "GET /jobs?label=app%3Dshop&active", "hog|crashed (oom)|2d|-|-|137|/bin/true"),
    ("ps --all", "GET /jobs", "hog|crashed (oom)|2d|-|-|137|/bin/true"),
    ("stop web", "POST /jobs/web/stop?wait=", "web stopped"),
    ("kill web", 'POST /jobs/web/signal {"number":9}', ""),
    ("prune", "GET /jobs, DELETE /jobs/hog", "hog removed"),
    ("prune web", "DELETE /jobs/web", "web removed"),
    ("volume list", "GET /volumes", "data|-|64.0 MiB|web|/data"),
    ("volume remove data", "DELETE /volumes/data", "volume data removed"),
    ("volume resize data 64", f"POST /volumes/data/resize?size_bytes={64 * MIB}", "volume data resized to 64.0 MiB"),
    ("volume snapshots data", "GET /volumes/data/snapshots", "data|old|-"),
    ("volume snapshots", "GET /snapshots", "data|old|-"),
    (
        "volume snapshot data old --freeze",
        "PUT /volumes/data/snapshots/old?freeze=",
        "snapshot old of volume data created (web frozen during the copy)",
    ),
    ("volume df", "GET /df?volumes=", "logs|2.0 MiB"),
    ("volume restore data old", "POST /volumes/data/snapshots/old/restore", "volume data restored from snapshot old"),
    ("volume remove-snapshot data old", "DELETE /volumes/data/snapshots/old", "snapshot old of volume data removed"),
    ("df", "GET /df", "logs|3|2.0 MiB|1.0 MiB"),
    ("gc --dry-run", "POST /gc?dry_run=", "2.0 MiB would be freed"),
    ("gc --pressure", "POST /gc?pressure=", "2.0 MiB freed"),
    ("token --valid-for 30m", 'POST /tokens {"valid_s":1800}', "curl | sh"),
    ("token --cloud-init", 'POST /tokens {"valid_s":3600}', '- "curl | sh"'),
    ("discovery members", "GET /status", "a|-|leader"),
    ("discovery demote b", "POST /members/b/demote", "b does not vote until it is promoted"),
    ("discovery demote b --remove", "POST /members/b/remove", "b is no longer a member"),
]


async def test_each_command_sends_its_request_and_prints_the_result(stand_in: StandInNode) -> None:
    stand_in.api.responses = RESPONSES
    requests = stand_in.api.requests = stand_in.raft.requests
    for command, expected_requests, expected_line in COMMANDS:
        requests.clear()
        result = await stand_in.hostd(command)
        assert (result.status, ", ".join(requests), last_line(result.stdout)) == (0, expected_requests, expected_line)


async def test_environment_is_masked_unless_it_is_requested(stand_in: StandInNode) -> None:
    stand_in.api.responses = RESPONSES
    for command in ("ps --json", "inspect web"):
        assert '"KEY": "***"' in (await stand_in.hostd(command)).stdout
        assert '"KEY": "secret"' in (await stand_in.hostd(f"{command} --env")).stdout


async def test_doctor_and_nodes_report_a_node_that_is_down(stand_in: StandInNode) -> None:
    responses = stand_in.api.responses
    responses["GET /cluster/report"] = cluster_report(a=store_view(), b=store_view(), c=store_view())
    assert await stand_in.hostd("doctor") == (0, "No problems found.\n", "")
    report = cluster_report(a=store_view("ab"), b=store_view("ab"))
    usage = {"disk_bytes": 2**32, "disk_free_bytes": 2**30, "memory_bytes": 2**31, "memory_available_bytes": 2**30}
    responses["GET /cluster/report"] = replace(
        report,
        nodes=(replace(report.nodes[0], is_draining=True, tags={"ssd": "true"}), *report.nodes[1:]),
        reports=report.reports | {"a": replace(report.local_report, **usage)},
    )
    result = await stand_in.hostd("doctor")
    assert (result.status, result.stdout.splitlines()[0]) == (1, "- Node c (192.0.2.1) is down.")
    lines = list(map(last_line, (await stand_in.hostd("nodes")).stdout.splitlines()))
    assert lines[1] == "a|192.0.2.1|draining|leader|1|75% of 4.0G|50% of 2.0G|0|-|ssd=true"
    assert lines[3:6] == ["c|192.0.2.1|down|voter|-|-|-|-|-|-", "", "The controller leader is on node b."]
    responses["GET /cluster/report"] = Unavailable("hostd is starting")
    result = await stand_in.hostd("doctor --json")
    assert (result.status, [(item["kind"], item["node"]) for item in json.loads(result.stdout)]) == (
        1,
        [("node-down", "a")],
    )


async def test_volume_resize_accepts_exactly_the_sizes_in_its_hint(stand_in: StandInNode) -> None:
    stand_in.api.responses = RESPONSES
    results = [await stand_in.hostd(f"volume resize data {size_mib}") for size_mib in (15, 16, 16777216, 16777217)]
    assert [result.status for result in results] == [64, 0, 0, 64]
    assert "use 16 to 16777216 MiB" in results[0].stderr


async def test_idle_volume_without_a_limit_is_listed_and_copied_without_freezing(stand_in: StandInNode) -> None:
    stand_in.api.responses = {
        "GET /volumes": [replace(VOLUME, app="shop", size_bytes=0, used_by=())],
        "PUT /volumes/data/snapshots/old": replace(SNAPSHOT, frozen_job_ids=()),
    }
    assert last_line((await stand_in.hostd("volume ls")).stdout) == "data|shop|unlimited|-|/data"
    assert (await stand_in.hostd("volume snapshot data old")).stdout == "snapshot old of volume data created\n"
    assert stand_in.api.requests[-1] == "PUT /volumes/data/snapshots/old"


async def test_events_omit_the_snapshot_unless_it_is_requested(stand_in: StandInNode) -> None:
    ended = replace(OOM_JOB, exit_status=0, error=HostFull("full").to_body())
    stand_in.api.responses["GET /events"] = lambda: event_stream(
        JobEvent(sequence=1, kind="snapshot", timestamp=0, job=WEB_JOB),
        JobEvent(sequence=1, kind="current", timestamp=0),
        JobEvent(sequence=2, kind="ended", timestamp=1.5, job=ended),
    )
    lines = [
        "1970-01-01T00:00:00.000Z snapshot web running",
        "1970-01-01T00:00:00.000Z current",
        "1970-01-01T00:00:01.500Z ended hog crashed exit=0 error=host_full",
    ]
    assert (await stand_in.hostd("events --snapshot")).stdout.splitlines() == lines
    assert json.loads((await stand_in.hostd("events --json -l app=shop")).stdout)["sequence"] == 2
    assert stand_in.api.requests == ["GET /events", "GET /events?label=app%3Dshop"]


async def test_listings_show_each_field(stand_in: StandInNode) -> None:
    image = HostImage(name="app", digest="sha256:" + "a" * 64, layers=(LayerRef(digest="", size_bytes=MIB),) * 3)
    stand_in.api.responses = {
        "GET /images": [image],
        "GET /images/app": image,
        "POST /images/prune": PruneResult(freed_bytes=MIB, layer_count=2),
        "GET /status": replace(
            HOST_STATUS,
            features={"spawner": "pid 7"},
            sysctls={"ip_forward": "1"},
            conditions=(Condition("disk", "Full.", "Free it."),),
        ),
        "GET /jobs": [
            replace(WEB_JOB, created_at=1, started_at=clock.now_s() - 90),
            replace(make_job("up"), is_up=True),
            replace(make_job("old", "done"), exit_status=0, end_reason="exited"),
        ],
        "GET /cluster/report": cluster_report(a=store_view(controller_leader=""), b=None),
    }
    for command, lines in {
        "image ls": {"app|aaaaaaaaaaaa|3|3.0 MiB"},
        "image inspect app": {'"name": "app",'},
        "image prune": {"1.0 MiB freed, 2 layers removed"},
        "image prune --json": {'"layer_count": 2'},
        "image rm a b": {"a removed", "b removed"},
        "status": {
            "host id:|a",
            "spawner:|pid 7",
            "ip_forward:|1",
            "network problem:|none",
            "condition:|Full. Free it.",
        },
        "ps -a": {
            "web|running (not up)|1m|10.0.0.2|80,443|-|/bin/true",
            "up|running|-|-|-|-|/bin/true",
            "old|done|-|-|-|0|/bin/true",
        },
        "nodes": {
            "No controller is the leader.",
            "1 of 3 voting nodes are working: no more may fail.",
            "`hostd doctor` explains the conditions.",
        },
        "discovery status": {"members:|a", "disk bytes:|0.0 MiB", "role:|follower"},
        "version": {f"hostd {VERSION}"},
    }.items():
        assert lines <= set(map(last_line, (await stand_in.hostd(command)).stdout.splitlines())), command
    for command in ("status", "nodes", "version", "discovery status"):
        assert json.loads((await stand_in.hostd(f"{command} --json")).stdout)
    await stand_in.hostd("discovery promote b --address b:1")
    assert stand_in.raft.changes() == ["POST /members/b/promote?address=b%3A1"]
    assert [format_age(clock.now_s() - age_s) for age_s in (-5, 0, 59, 60, 3600, 86400)] == [
        "-",
        "0s",
        "59s",
        "1m",
        "1h",
        "1d",
    ]


async def test_token_for_a_mesh_is_issued_after_the_mesh_is_enabled(stand_in: StandInNode) -> None:
    token = JoinToken(url="url", secret="secret", expires_at=5, command="command")
    stand_in.api.responses = {
        "POST /tokens": token,
        "GET /nodes": [NodeStatus(id="a", address="10.9.0.1", mesh_key="k")],
    }
    stand_in.set_store_status("a", leader_address="10.9.0.1:4001")
    assert json.loads((await stand_in.hostd("token --mesh --json --valid-for 2d")).stdout) == msgspec.to_builtins(token)
    assert stand_in.api.requests == ["POST /mesh", "GET /nodes", 'POST /tokens {"valid_s":172800}']
    stand_in.api.responses["POST /tokens"] = replace(token, command="")
    assert "older than this command" in (await stand_in.hostd("token")).stderr
