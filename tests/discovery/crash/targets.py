"""The command and the files of a store member in the crash test."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from hostd.node.ca import CertificateAuthority
from tests.discovery.crash.certificates import issue_member_certificates
from tests.discovery.crash.network import BridgedNetwork

REPO_ROOT = Path(__file__).parents[3]
RAFT_PORT = 4001


def state_directory(work_dir: Path, member: str) -> Path:
    return work_dir / member / "state"


def socket_path(work_dir: Path, member: str) -> Path:
    return work_dir / member / "d.sock"


def trace_path(work_dir: Path, member: str) -> Path:
    return work_dir / member / "trace"


def member_environment() -> dict[str, str]:
    return {"PATH": os.environ["PATH"], "PYTHONPATH": str(REPO_ROOT), "PYTHONDONTWRITEBYTECODE": "1"}


@dataclass(frozen=True)
class DiscoveryTarget:
    """The discovery daemon, with frequent compaction and traced disk I/O."""

    compact_entries: int = 150
    sync_s: float = 0.01
    bug: str = ""

    def prepare(self, work_dir: Path, network: BridgedNetwork) -> CertificateAuthority:
        return issue_member_certificates(work_dir / "tls", network.members)

    def command(self, work_dir: Path, network: BridgedNetwork, member: str) -> list[str]:
        initial_members = ",".join(f"{name}={network.address(name)}:{RAFT_PORT}" for name in network.members)
        tls = work_dir / "tls"
        return [
            sys.executable, "-m", "tests.discovery.crash.traced_daemon",
            "--trace", str(trace_path(work_dir, member)), "--sync-s", str(self.sync_s),
            "--compact-entries", str(self.compact_entries), "--bug", self.bug, "--",
            "--state-dir", str(state_directory(work_dir, member)), "--socket", str(socket_path(work_dir, member)),
            "--member-id", member, "--raft-address", f"{network.address(member)}:{RAFT_PORT}",
            "--initial-members", initial_members, "--tls-ca", str(tls / "ca.pem"),
            "--tls-cert", str(tls / f"{member}.pem"),
        ]  # fmt: skip
