"""A real etcd of three members, Debian's, with mutual TLS: the store that a cluster may follow in place of its own."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from discovery.wire.errors import ServiceError
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.contexts import client_context
from hostd.node import ca as authorities
from tests.discovery.etcd.test_etcd_differential import free_ports
from tests.support.waiting import wait_until

DEADLINE_S = 60.0


class EtcdCluster:
    """Its members, by number; `ca` and `client` are the files that a client of it needs."""

    def __init__(self, folder: Path, address: str) -> None:
        self._folder, self._address = folder, address
        self._children: dict[int, subprocess.Popen[bytes]] = {}
        ports = free_ports(6)
        self._ports, self._peer_ports = ports[:3], ports[3:]
        self.ca, self.client, self._server = folder / "ca.pem", folder / "client.pem", folder / "server.pem"
        authority = authorities.Authority.ensure(folder)
        purposes = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)  # its JSON gateway is a client
        names = [authorities._general_name(address)]
        self._server.write_bytes(authority._issue(authorities._name("etcd"), purposes, names, 1, None))
        self.client.write_bytes(authority.client("hostd"))

    @property
    def urls(self) -> Sequence[str]:
        return [f"https://{self._address}:{port}" for port in self._ports]

    def caller(self, number: int) -> SyncHttpClient:
        tls = client_context(str(self.client), str(self.client), self.ca.read_text())
        return SyncHttpClient(self.urls[number], tls=tls, timeout_s=5)

    def start(self, number: int, *, is_guarded: bool = True) -> None:
        """Start a member; one that is not guarded lets in whoever has no certificate."""
        peers = [f"https://{self._address}:{port}" for port in self._peer_ports]
        tls = [f"--{kind}{name}-file={self._server}" for kind in ("", "peer-") for name in ("cert", "key")]
        if is_guarded:
            tls += ["--client-cert-auth", f"--trusted-ca-file={self.ca}"]
        with (self._folder / f"{number}.log").open("ab") as log:
            self._children[number] = subprocess.Popen(
                ["etcd", "--name", f"m{number}", "--data-dir", str(self._folder / f"m{number}"),
                 "--listen-client-urls", self.urls[number], "--advertise-client-urls", self.urls[number],
                 "--listen-peer-urls", peers[number], "--initial-advertise-peer-urls", peers[number],
                 "--initial-cluster", ",".join(f"m{n}={url}" for n, url in enumerate(peers)),
                 "--peer-client-cert-auth", f"--peer-trusted-ca-file={self.ca}", *tls],
                stdout=log, stderr=log,
            )  # fmt: skip

    def leader(self) -> int:
        """Return who leads. Raises `AssertionError`: nobody does."""
        for number, child in self._children.items():
            if child.poll() is None:
                try:
                    said = json.loads(self.caller(number).request("POST", "/v3/maintenance/status", body={}))
                except ServiceError:
                    continue
                if said.get("leader") == said["header"]["member_id"]:
                    return number
        raise AssertionError("etcd has no leader")

    def kill(self, number: int) -> None:
        self._children[number].kill()
        self._children[number].wait()

    def stop(self) -> None:
        for number in self._children:
            self.kill(number)


@contextmanager
def etcd_cluster(folder: Path, address: str = "127.0.0.1") -> Iterator[EtcdCluster]:
    """Have an etcd of three members at an address of this machine."""
    if not shutil.which("etcd"):
        pytest.skip("needs etcd: apt-get install etcd-server")
    cluster = EtcdCluster(folder, address)
    try:
        for number in range(3):
            cluster.start(number)
        wait_until(f"etcd has a leader; see {folder}", lambda: cluster.leader() >= 0, DEADLINE_S)
        yield cluster
    finally:
        cluster.stop()
