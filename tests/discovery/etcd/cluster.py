"""A three-member cluster of Debian's etcd with mutual TLS, to stand in for the built-in store."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from cryptography.x509.oid import ExtendedKeyUsageOID

from discovery.wire.errors import ServiceError
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls import certificates
from discovery.wire.tls.contexts import client_context
from hostd.node import ca as node_ca
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

TIMEOUT_S = 60.0


class TlsEtcdCluster:
    """The etcd members, addressed by index. `ca` and `client` are the files that a client needs."""

    def __init__(self, directory: Path, address: str) -> None:
        self._directory, self._address = directory, address
        self._children: dict[int, subprocess.Popen[bytes]] = {}
        ports = free_ports(6)
        self._ports, self._peer_ports = ports[:3], ports[3:]
        self.ca, self.client, self._server = directory / "ca.pem", directory / "client.pem", directory / "server.pem"
        ca = node_ca.CertificateAuthority.ensure(directory)
        # etcd's JSON gateway also connects as a client.
        purposes = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
        names = [certificates.host_alt_name(address)]
        self._server.write_bytes(ca._issue(certificates.subject_name("etcd"), purposes, names, 1, None))
        self.client.write_bytes(ca.issue_client("hostd"))

    @property
    def urls(self) -> Sequence[str]:
        return [f"https://{self._address}:{port}" for port in self._ports]

    def http_client(self, index: int) -> SyncHttpClient:
        tls = client_context(str(self.client), str(self.client), self.ca.read_text())
        return SyncHttpClient(self.urls[index], tls=tls, timeout_s=5)

    def start(self, index: int, *, requires_client_cert: bool = True) -> None:
        """Start a member. Without `requires_client_cert`, it accepts unauthenticated clients."""
        peers = [f"https://{self._address}:{port}" for port in self._peer_ports]
        tls = [f"--{kind}{name}-file={self._server}" for kind in ("", "peer-") for name in ("cert", "key")]
        if requires_client_cert:
            tls += ["--client-cert-auth", f"--trusted-ca-file={self.ca}"]
        with (self._directory / f"{index}.log").open("ab") as log:
            self._children[index] = subprocess.Popen(
                ["etcd", "--name", f"m{index}", "--data-dir", str(self._directory / f"m{index}"),
                 "--listen-client-urls", self.urls[index], "--advertise-client-urls", self.urls[index],
                 "--listen-peer-urls", peers[index], "--initial-advertise-peer-urls", peers[index],
                 "--initial-cluster", ",".join(f"m{n}={url}" for n, url in enumerate(peers)),
                 "--peer-client-cert-auth", f"--peer-trusted-ca-file={self.ca}", *tls],
                stdout=log, stderr=log,
            )  # fmt: skip

    def leader(self) -> int:
        """Return the leader's index. Raises `AssertionError` if there is no leader."""
        for index, child in self._children.items():
            if child.poll() is None:
                try:
                    status = json.loads(self.http_client(index).request("POST", "/v3/maintenance/status", body={}))
                except ServiceError:
                    continue
                if status.get("leader") == status["header"]["member_id"]:
                    return index
        raise AssertionError("etcd has no leader")

    def kill(self, index: int) -> None:
        self._children[index].kill()
        self._children[index].wait()

    def stop(self) -> None:
        for index in self._children:
            self.kill(index)


@contextmanager
def etcd_cluster(directory: Path, address: str = "127.0.0.1") -> Iterator[TlsEtcdCluster]:
    """Run a three-member etcd on a local address."""
    cluster = TlsEtcdCluster(directory, address)
    try:
        for index in range(3):
            cluster.start(index)
        wait_until(f"etcd has a leader (logs are in {directory})", lambda: cluster.leader() >= 0, TIMEOUT_S)
        yield cluster
    finally:
        cluster.stop()
