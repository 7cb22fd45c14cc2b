"""Measure the time to run `true` with a network through hostd's API, against `docker run` and `podman run`.

Each arm creates and removes a container from the same root. The container has all namespaces, a veth pair on a bridge,
an address, a route, NAT, a log, and the default capabilities and seccomp profile. It is limited to 256 MiB, one CPU and
100 processes.

Our arm is timed from the API request to the `ended` event. The peers are timed through their command lines, with
dockerd already running. A peer that fails to start is reported and gets no row.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.job_start import HostdArm, wait_for_base_root
from bench.measure import Row, interleave, mean_ms, row
from bench.support.peers import Docker, Peer, PeerUnavailable, Podman
from hostd.types import Resources
from vagrant.lab.node import node

LIMITS = Resources(memory_bytes=256 * 2**20, cpu_quota_millicores=1000, pids_max=100)
PEER_RUNS_PER_ROUND = 3
PEERS: dict[str, type[Peer]] = {"docker": Docker, "podman": Podman}


@contextlib.contextmanager
def open_peers(directory: Path, root: Path) -> Iterator[dict[str, Peer]]:
    """Start the peers that work on this machine, and print the reason for each one that does not."""
    with contextlib.ExitStack() as stack:
        peers: dict[str, Peer] = {}
        for name, peer_class in PEERS.items():
            try:
                peer = peer_class(directory / name)
                stack.callback(peer.close)
                peer.import_image(root)
                peer.run_true()
                peers[name] = peer
            except PeerUnavailable as error:
                print(f"{name}: skipped, cannot run on this machine: {error}", flush=True)
        yield peers


def measure(rounds: int) -> list[Row]:
    """Return the rows `job_start_docker` and `job_start_podman`."""
    with node() as lab, tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-") as name:
        lab.up()
        with open_peers(Path(name), wait_for_base_root(lab)) as peers, closing(HostdArm(lab, LIMITS)) as hostd:
            arms: dict[str, Callable[[], float]] = {"hostd": hostd.measure_round_ms}
            for peer_name, peer in peers.items():
                arms[peer_name] = partial(mean_ms, peer.run_true, PEER_RUNS_PER_ROUND)
            samples = interleave(arms, rounds)
    return [
        row(
            f"job_start_{peer_name}",
            samples["hostd"],
            samples[peer_name],
            f"{peer_name} run",
            "ms",
            rounds * PEER_RUNS_PER_ROUND,
        )
        for peer_name in peers
    ]
