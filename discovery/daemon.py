"""Entry point of the discovery daemon: `python -m discovery.daemon --state-dir … --socket …`.

The daemon is part of the node, not a job. hostd starts it through the spawner as a plain process, so it keeps running
when hostd restarts. It is ready once its socket accepts requests.

An error in the Raft member or the mirror ends the daemon, because its state may be wrong. All other tasks are
supervised, and `/status` names those that keep failing.

The exit status is 0 after SIGTERM or SIGINT, and 70 if the disk failed or the files are corrupt. Any other
`ServiceError` exits with its own `exit_code`.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import signal
import ssl
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import click

from discovery.etcd import api, tls_listener
from discovery.etcd.gateway import Gateway
from discovery.etcd.maintenance import NO_TASKS, MaintenanceApi, TaskReport
from discovery.keyring import Keyring
from discovery.kit import config
from discovery.kit import logging as wire_logging
from discovery.kit.backoff import Backoff
from discovery.kit.cli import run_cli
from discovery.kit.config import Setting
from discovery.kit.health import TaskHealth, first_leaf
from discovery.kit.heap import with_heap_trimming
from discovery.kit.metrics import task_metrics
from discovery.kit.supervisor import Supervisor, supervise
from discovery.proxy.agent import Agent
from discovery.raft import compactor, offline
from discovery.raft.leases import Leases
from discovery.raft.member import Member
from discovery.raft.membership.config import DEFAULT_RAFT_TIMEOUTS, RaftConfig, RaftTimeouts
from discovery.raft.replica import Replica
from discovery.raft.storage.frames import CorruptFile
from discovery.raft.transport.messages import MembershipChange
from discovery.registry.services import Catalog, ServiceRegistry
from discovery.store.codec import CodecError
from discovery.store.operations import StateSnapshot
from discovery.store.watches import WatchRegistry
from discovery.types import CLIENT_HOSTS_DIR, StoreMember, StoreStatus
from discovery.wire.errors import Internal, Invalid, ServiceError, Unavailable
from discovery.wire.http import server
from discovery.wire.metrics import MetricReading
from discovery.wire.tls.contexts import client_context

log = logging.getLogger(__name__)

_CERTIFICATE_RELOAD_INTERVAL_S = 60.0
"""How often an agent reloads its certificate to pick up a renewal."""
_READY_TIMEOUT_S = 1.0
"""How long a cluster member waits to become ready before it opens its socket. A sole voter is ready sooner."""
_BACKOFF = Backoff(max_s=1.0)
"""For cheap local attempts that jobs wait for."""

SETTINGS = (
    Setting("state_dir", "/var/lib/hostd/discovery", str, "directory for the Raft log and snapshots"),
    Setting("socket", "/run/hostd/discovery/discovery.sock", str, "Unix socket to listen on"),
    Setting("dns_address", "", str, "HOST:PORT to serve DNS on (default: no DNS server)"),
    Setting("raft_address", "127.0.0.1:4001", str, "HOST:PORT for Raft traffic (unused in standalone mode)"),
    Setting("election_timeout_s", DEFAULT_RAFT_TIMEOUTS.election_timeout_s, float, "Raft election timeout"),
    Setting("initial_members", "", str, "ID=HOST:PORT,… of all initial members (default: only this member)"),
    Setting("tls_ca", "", str, "CA that members trust (default: run standalone, without a Raft port)"),
    Setting("tls_cert", "", str, "certificate with CN=member_id and OU=discovery-member (OU=host for an agent)"),
    Setting("tls_key", "", str, "private key of tls_cert (default: read from tls_cert)"),
    Setting("member_id", "", str, "permanent name of this member (default: raft_address)"),
    Setting("node_uuid", "", str, "ID of this member's node, if its certificate contains one"),
    Setting("members", "", str, "https://HOST:PORT,… of store or etcd members to mirror; enables agent mode"),
    Setting("api_listen", "", str, "HOST:PORT to serve the API on with mutual TLS (default: Unix socket only)"),
    Setting("api_ca", "", str, "CA that signs the client certificates accepted by the API"),
    Setting("api_cert", "", str, "server certificate and private key of the API"),
    Setting("api_url", "", str, "API URL advertised to clients (default: https:// followed by api_listen)"),
    Setting("resolv_conf", "/etc/resolv.conf", str, "file that lists the upstream name servers"),
)


@dataclass(frozen=True)
class Daemon:
    """The components of a daemon that runs as a store member."""

    member: Member
    leases: Leases
    watches: WatchRegistry
    catalog: Catalog
    services: ServiceRegistry
    gateway: Gateway

    @classmethod
    def create(
        cls,
        state_dir: Path,
        member_id: str,
        cluster: RaftConfig | None = None,
        timeouts: RaftTimeouts = DEFAULT_RAFT_TIMEOUTS,
    ) -> Daemon:
        """Open the state directory and wire up the components."""
        return cls.from_member(Member(state_dir, member_id, cluster=cluster, timeouts=timeouts))

    @classmethod
    def from_member(cls, member: Member) -> Daemon:
        """Wire up the components around a member."""
        watches, catalog = WatchRegistry(member.state), Catalog(member.state)
        member.on_applied(catalog.on_applied)
        member.on_applied(watches.on_applied)
        member.on_reset(catalog.on_reset)
        member.on_reset(watches.on_reset)
        leases, services = Leases(member), ServiceRegistry(member, catalog, watches)
        return cls(member, leases, watches, catalog, services, Gateway(member, leases))

    def start(self, supervisor: Supervisor) -> None:
        """Expire leases and bound the history while this member is the leader."""
        self.leases.on_new_deadline(supervisor.loop("lease expiry", self.leases.revoke_expired, backoff=_BACKOFF).wake)
        compaction = supervisor.loop("history compaction", partial(compactor.compact_if_due, self.member))
        self.member.on_applied(lambda _: compaction.wake() if compactor.is_due(self.member) else None)
        periodic_compactor = compactor.PeriodicCompactor(self.member)
        supervisor.every("history retention", compactor.HISTORY_RETENTION_S, periodic_compactor.compact)

    def application(self, tasks: TaskReport = NO_TASKS) -> Any:
        """Return the HTTP application."""
        etcd = api.EtcdApi(self.gateway, self.member, self.watches)
        maintenance = MaintenanceApi(
            self.status,
            self._snapshot,
            self._metrics,
            self._change_membership,
            tasks,
            keyring=self.member.keyring,
            reencrypt=self.member.reencrypt,
        )
        return api.make_application(etcd, api.ServicesApi(self.services, self.catalog), maintenance)

    def status(self) -> StoreStatus:
        """Return the member's status."""
        member, raft_status, (service_count, instance_count) = self.member, self.member.status(), self.catalog.counts()
        members = [
            StoreMember(
                id=peer.id, address=peer.address, is_voter=peer.is_voter, is_leader=peer.id == raft_status.leader_id
            )
            for peer in raft_status.members
        ]
        return StoreStatus(
            member_id=member.member_id,
            store_id=f"{member.cluster_id:x}" if member.cluster_id else "",
            role="leader" if member.is_leader else "learner" if raft_status.is_learner else "follower",
            leader_id=raft_status.leader_id,
            leader_address=raft_status.leader_address,
            term=raft_status.term,
            revision=member.state.revision,
            compacted_revision=member.state.compacted_revision,
            applied_index=raft_status.applied_index,
            log_entry_count=len(member.core.wal.entries),
            disk_bytes=member.disk_bytes(),
            key_count=member.state.key_count,
            history_event_count=member.state.history_event_count,
            history_bytes=member.state.history_bytes,
            lease_count=member.state.lease_count,
            watch_count=self.watches.count,
            service_count=service_count,
            instance_count=instance_count,
            members=members or [StoreMember(id=member.member_id, is_leader=member.is_leader)],
        )

    def is_ready(self) -> bool:
        """Return whether this member is ready to serve reads."""
        try:
            self.member.check_ready()
        except Unavailable:
            return False
        return True

    def _metrics(self) -> list[MetricReading]:
        member = self.member
        return [
            MetricReading("discovery_proposals_total", "Proposals made by this process.", member.proposals.total_count),
            MetricReading("discovery_proposals_pending", "Proposals in flight.", len(member.proposals)),
            MetricReading("discovery_leader_changes_total", "Leader changes observed.", member.leader_change_count),
            MetricReading(
                "discovery_log_sync_seconds", "Duration of fdatasync on the Raft log.", member.core.wal.sync_histogram
            ),
        ]

    async def _change_membership(self, verb: str, member_id: str, address: str, uuid: str) -> None:
        await self.member.change_membership(MembershipChange(verb, member_id, address, uuid))

    async def _snapshot(self) -> tuple[StateSnapshot, int, int]:
        await self.member.catch_up()  # Never take a snapshot of stale state.
        return self.member.state.snapshot(), self.member.applied_index, self.member.term


def _parse_address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not host or not port.isdigit():
        raise Invalid(f"invalid address {text!r}", hint="use the form HOST:PORT")
    return host.strip("[]"), int(port)


def _raft_config(settings: dict[str, Any]) -> RaftConfig | None:
    """Return the Raft configuration, or `None` in standalone mode.

    Raises:
        Invalid: A setting is missing or invalid.
    """
    ca, certificate, key = (settings[name] for name in ("tls_ca", "tls_cert", "tls_key"))
    if not ca and not certificate and not settings["initial_members"]:
        return None
    if not ca or not certificate:
        raise Invalid("a cluster member requires tls_ca and tls_cert")
    address = settings["raft_address"]
    member_id = settings["member_id"] or address
    initial_members = {}
    for entry in filter(None, settings["initial_members"].split(",")):
        id, _, peer_address = entry.strip().partition("=")
        _parse_address(peer_address)
        initial_members[id] = peer_address
    _parse_address(address)
    if initial_members.setdefault(member_id, address) != address:
        raise Invalid(
            f"initial_members lists {member_id} at {initial_members[member_id]}, but raft_address is {address}"
        )
    return RaftConfig(
        address, initial_members, Path(ca), Path(certificate), Path(key or certificate), settings["node_uuid"]
    )


def _listener_config(settings: dict[str, Any]) -> tls_listener.TlsListenerConfig | None:
    """Return the configuration of the TLS listener, or `None` if only the Unix socket is served.

    Raises:
        Invalid: A setting is missing or invalid.
    """
    if not settings["api_listen"]:
        return None
    if not settings["api_ca"] or not settings["api_cert"]:
        raise Invalid("api_listen requires api_ca and api_cert")
    host, port = _parse_address(settings["api_listen"])
    url = settings["api_url"] or "https://" + settings["api_listen"]
    return tls_listener.TlsListenerConfig(host, port, Path(settings["api_ca"]), Path(settings["api_cert"]), url)


async def run(settings: dict[str, Any]) -> None:
    """Run until SIGTERM or SIGINT."""
    stop_requested = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, stop_requested.set)
    if settings["members"]:
        return await _run_agent(settings, stop_requested)
    if result := offline.apply_pending(Path(settings["state_dir"])):
        log.warning("%s", result)
    cluster = _raft_config(settings)
    member_id, election_timeout_s = settings["member_id"] or settings["raft_address"], settings["election_timeout_s"]
    timeouts = RaftTimeouts(heartbeat_interval_s=election_timeout_s / 5, election_timeout_s=election_timeout_s)
    daemon = Daemon.create(Path(settings["state_dir"]), member_id, cluster, timeouts)
    socket = Path(settings["socket"])
    socket.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        async with asyncio.TaskGroup() as tasks, supervise() as supervisor:
            member_task = tasks.create_task(daemon.member.run())
            # After the timeout, API errors explain why the member is not ready.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if cluster is None else _READY_TIMEOUT_S):
                    await daemon.member.wait_ready()
            daemon.start(supervisor)
            make_app = partial(daemon.application, _task_report(supervisor.health))
            _start_dns(supervisor, settings, daemon.catalog, daemon.is_ready)
            async with server.listen_unix(make_app(), socket):
                _start_tls_listener(supervisor, settings, make_app, daemon.member)
                gc.freeze()
                log.info("ready on %s", socket)
                await stop_requested.wait()
                await daemon.member.transfer_leadership()
            member_task.cancel()
    finally:
        daemon.member.close()


async def _run_agent(settings: dict[str, Any], stop_requested: asyncio.Event) -> None:
    """Run as an agent. The socket opens immediately, but DNS serves the zone only after the first snapshot."""
    addresses = [address.strip().rstrip("/") for address in settings["members"].split(",")]
    for address in addresses:
        if not address.startswith(("https://", "http://", "unix://")):
            raise Invalid(f"invalid URL {address!r} in members", hint="use the form https://HOST:PORT,…")
    tls = _client_tls(settings)
    keyring = Keyring.beside(Path(settings["state_dir"]))
    agent = Agent.create(addresses, settings["member_id"] or "agent", tls)
    socket = Path(settings["socket"])
    socket.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    async with asyncio.TaskGroup() as tasks, supervise() as supervisor:
        mirror_task = tasks.create_task(agent.run())
        if tls is not None:
            reload = partial(_reload_certificate, tls, settings)
            supervisor.every("certificate reload", _CERTIFICATE_RELOAD_INTERVAL_S, reload)
        make_app = partial(agent.application, _task_report(supervisor.health), keyring)
        _start_dns(supervisor, settings, agent.catalog, agent.mirror.is_ready)
        async with server.listen_unix(make_app(), socket):
            _start_tls_listener(supervisor, settings, make_app, agent.mirror)
            log.info("running as an agent of %s on %s", ", ".join(addresses), socket)
            await stop_requested.wait()
        mirror_task.cancel()


def _client_tls(settings: dict[str, Any]) -> ssl.SSLContext | None:
    if not settings["tls_cert"]:
        return None
    try:
        key, ca_pem = settings["tls_key"] or settings["tls_cert"], Path(settings["tls_ca"]).read_text()
        return client_context(settings["tls_cert"], key, ca_pem)
    except (OSError, ValueError) as error:
        raise Invalid(f"cannot load tls_ca, tls_cert or tls_key: {error}", hint="they must be PEM files") from error


async def _reload_certificate(tls: ssl.SSLContext, settings: dict[str, Any]) -> None:
    """Make new connections use a renewed certificate."""
    tls.load_cert_chain(settings["tls_cert"], settings["tls_key"] or None)


def _task_report(health: TaskHealth) -> TaskReport:
    return TaskReport(
        failing=lambda: {failure.task: failure.reason for failure in health.problems()},
        metrics=partial(task_metrics, "discovery", health),
    )


def _start_tls_listener(
    supervisor: Supervisor, settings: dict[str, Any], make_app: Callable[[], server.Application], member: Replica
) -> None:
    """Serve the API over TCP, if that is enabled. The certificates may be created after the daemon starts."""
    if listener := _listener_config(settings):
        supervisor.start("TLS listener", partial(tls_listener.serve_forever, listener, make_app), backoff=_BACKOFF)
        supervisor.loop("client URL", partial(tls_listener.publish_client_url, member, listener.url))


def _start_dns(
    supervisor: Supervisor, settings: dict[str, Any], catalog: Catalog, is_ready: Callable[[], bool]
) -> None:
    if not settings["dns_address"]:
        return
    from discovery.registry.dns import DnsServer  # Imported lazily because it takes 40 ms.
    from discovery.registry.resolvers import Resolvers

    host, port = _parse_address(settings["dns_address"])
    hosts_dir = Path(settings["socket"]).with_name(CLIENT_HOSTS_DIR)
    dns_server = DnsServer(catalog, Resolvers(Path(settings["resolv_conf"]), host), is_ready, hosts_dir)
    supervisor.start("DNS server", partial(dns_server.run, host, port), backoff=_BACKOFF)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the daemon and return its exit status."""
    return run_cli(_command, arguments)


@click.command("discovery")
@config.setting_options(SETTINGS)
def _command(**flags: str | None) -> int:
    """Run a node's key-value store, service registry and DNS server."""
    wire_logging.configure()
    os.umask(0o077)
    try:
        settings = config.load(SETTINGS, prefix="DISCOVERY", flags=flags)
        asyncio.run(with_heap_trimming(run(settings)))
    except Exception as error:  # noqa: BLE001  # report any error and exit with a status
        return _report_fatal(first_leaf(error))
    return 0


def _report_fatal(error: BaseException) -> int:
    """Log the fatal error and return the exit status."""
    if isinstance(error, (CorruptFile, CodecError)):
        log.critical("the store's files cannot be used: %s", error)
        log.critical("to recover a cluster member from its peers, run `python -m discovery.raft.rebuild`")
    elif isinstance(error, ServiceError):
        log.critical("%s%s", error.message, f" ({error.hint})" if error.hint else "")
        return error.exit_code
    elif isinstance(error, OSError):
        log.critical("stopped by an operating system error: %s", error)
    else:
        log.critical("stopped by an unexpected error", exc_info=error)
    return Internal.exit_code


if __name__ == "__main__":
    sys.exit(main())
