"""Measure how long each endpoint's largest input holds the controller's event loop, and what that costs others."""

from __future__ import annotations

import asyncio
import bisect
import multiprocessing
import re
import tempfile
import time
import tomllib
from collections import Counter
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import closing
from pathlib import Path

from bench.dashboard import REQUEST_COUNT, api_p99_ms, connect, get
from bench.hostile_deployer import SETTLE_S, deploy_in_team
from bench.idle import interruptible_sleep, platform_processes, running_platform
from bench.measure import Row, row
from bench.support.interrupts import raise_if_interrupted
from controller.server.api.app import ENDPOINTS
from discovery.wire.errors import Forbidden, NotFound
from vagrant.lab.file_server import serve_directory
from vagrant.lab.hostile import TEAM_QUOTA, controller_client
from vagrant.lab.large_replies import LargeReplyServer, serve_large_replies
from vagrant.lab.largest import InputSweep, LargeInput, largest_catalog, name_of

PING_INTERVAL_S, PING_ROUND_S = 0.005, 3.0
WORKER_COUNT = 8
ATTACKED_REQUEST_COUNT = 3 * REQUEST_COUNT
"""A round must be long, because a share admits a large input only every 15 to 30 seconds."""


def ping_round(address: str) -> list[tuple[float, float]]:
    """Return the monotonic start and the duration of each ping. One that is answered late has waited for the loop."""
    pings = []
    with closing(connect(address)) as connection:
        connection.connect()
        deadline_s = time.monotonic() + PING_ROUND_S
        while (started_s := time.monotonic()) < deadline_s:
            get(connection, "/ping", {"Host": "controller.flynn.test"}).read()
            pings.append((started_s, time.monotonic() - started_s))
            time.sleep(PING_INTERVAL_S)
    return pings


async def measure_holds(sweep: InputSweep, address: str, push_key: str, prober: Executor) -> list[LargeInput]:
    """Run the sweep and print its results. Return the accepted inputs, by descending hold."""
    pings = []
    async with asyncio.TaskGroup() as group:
        task = group.create_task(sweep.run(push_key))
        while not task.done():
            raise_if_interrupted()
            pings += await asyncio.wrap_future(prober.submit(ping_round, address))
    holds_s, ends_s = [0.0] * len(sweep.sent), [sent.ended_s for sent in sweep.sent]
    for started_s, duration_s in pings:
        if (index := bisect.bisect(ends_s, started_s + duration_s / 2)) < len(holds_s):
            holds_s[index] = max(holds_s[index], duration_s)
    ranked = sorted(zip(holds_s, sweep.sent, strict=True), key=lambda item: -item[0])
    for name, error in sweep.refusals().items():
        print(f"refused: {name}: {error.message[:100]}")
    print(f"{len(sweep.refused_endpoints())} of {len(ENDPOINTS)} endpoints accepted no input. The longest holds:")
    worst = {name_of(sent.input.endpoint): (hold_s, sent) for hold_s, sent in reversed(ranked)}
    for hold_s, sent in sorted(worst.values(), key=lambda item: -item[0])[:10]:
        print(f"{hold_s * 1000:6.0f} ms  {sent.input}, {sent.body_bytes} bytes{', refused' if sent.error else ''}")
    return [sent.input for _, sent in ranked if not sent.error]


async def repeat(sweep: InputSweep, inputs: list[LargeInput]) -> None:
    """Send the inputs whose objects exist and that the caller may send, in a cycle."""
    while inputs:
        inputs = [input for input in inputs if not isinstance((await sweep.send(input)).error, Forbidden | NotFound)]


async def attack(
    address: str, tokens: dict[str, str], catalog_url: str, outside: LargeReplyServer, rounds: int
) -> tuple[list[float], list[str]]:
    """Find the inputs as a cluster admin, and let red repeat them. Return blue's p99s and the missed inputs."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as prober:
        async with controller_client(address, tokens["admin"]) as http:
            sweep = await InputSweep.create(http, "evil", "red", catalog_url, outside)
            inputs = await measure_holds(sweep, address, tokens["push"], prober)
            missed, inputs = list(sweep.missed_inputs()), await sweep.prepare_repetition(inputs)
        async with controller_client(address, tokens["red"]) as sweep.http, asyncio.TaskGroup() as group:
            sweep.sent.clear()
            tasks = [group.create_task(repeat(sweep, inputs[start::WORKER_COUNT])) for start in range(WORKER_COUNT)]
            futures = [
                prober.submit(api_p99_ms, address, tokens["blue"], ATTACKED_REQUEST_COUNT) for _ in range(rounds)
            ]
            samples_ms = await asyncio.gather(*map(asyncio.wrap_future, futures))
            for task in tasks:
                task.cancel()
    print("red's requests:", dict(Counter(sent.error.code if sent.error else "accepted" for sent in sweep.sent)))
    return samples_ms, missed


def status_mib(pid: int, field: str) -> float:
    """Return a size from proc_pid_status(5)."""
    (size_kib,) = re.findall(rf"{field}:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(size_kib) / 1024


def measure(rounds: int) -> list[Row]:
    """Return the rows `largest_inputs_p99` and `largest_inputs_memory`."""
    with (
        running_platform() as lab,
        tempfile.TemporaryDirectory() as directory,
        serve_large_replies(lab.gateway) as outside,
    ):
        lab.run("flynn", "key-add")
        tokens = {"blue": deploy_in_team(lab, "blue", "source")}
        deploy_in_team(lab, "red", "evil")
        lab.run("flynn", "team", "quota", "red", *TEAM_QUOTA)
        red_admin = ("--team=red", "--role=admin", "--secrets")
        tokens["red"] = lab.run("flynn", "token", "create", "sweep", *red_admin).out.strip()
        (profile,) = tomllib.loads((lab.home / ".flynnrc").read_text())["cluster"]
        tokens["admin"] = profile["key"]
        (ca_file := Path(directory, "ca.pem")).write_text(outside.ca_pem)
        lab.run("hostd", "signin", "oidc", "set", outside.url, "flynn", f"--ca={ca_file}", stdin="secret\n")
        interruptible_sleep(SETTLE_S)
        alone_ms = [api_p99_ms(lab.host_ip, tokens["blue"]) for _ in range(rounds)]
        processes = [process for process in platform_processes(lab) if process.name == "controller"]
        pid = max(processes, key=lambda process: process.pss_mib()).pid
        (tokens["push"],) = re.findall(r"\bPUSH_KEY=(\w+)", Path(f"/proc/{pid}/environ").read_text())
        idle_mib = status_mib(pid, "VmRSS")
        Path(directory, "index.json").write_text(largest_catalog())
        with serve_directory(Path(directory), lab.gateway) as url:
            attacked_ms, missed = asyncio.run(attack(lab.host_ip, tokens, f"{url}/index.json", outside, rounds))
        peak_mib = status_mib(pid, "VmHWM")
    print("p99 in ms by round, alone and attacked:", *(f"{sample:.1f}" for sample in (*alone_ms, *attacked_ms)))
    print(f"memory in MiB, idle and peak: {idle_mib:.1f} {peak_mib:.1f}")
    assert not missed, f"these large inputs were never accepted: {missed}"
    return [
        row("largest_inputs_p99", attacked_ms, alone_ms, "alone", "ms"),
        row("largest_inputs_memory", [peak_mib], [idle_mib], "idle", "MiB"),
    ]
