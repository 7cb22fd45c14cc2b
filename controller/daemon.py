"""Runs one controller: `python3 -m controller.daemon`, a job like any other. Wiring only.

Everything comes from the environment: CONTROLLER_KEY (comma list of keys), DISCOVERD (discovery's socket), HOSTD_NODES
(the folder with a socket for each host), PORT, CLUSTER_DOMAIN, GIT_ADDRESS, APP_VOLUME_MIB (10240: the size of an app's
volume), TLS_DIR (with it the API is served over TLS only). Any number may run: each answers the API, and the elected
one schedules and deploys. PUSH_KEY is a comma-separated list of the restricted keys that git-receive uses.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import socket
from collections.abc import Mapping
from dataclasses import dataclass

from controller.api.app import create_application
from controller.api.routing import ApiBackend
from controller.apps.cron import Cron
from controller.apps.jobs import Jobs
from controller.apps.rollout import Deployer
from controller.auth.authenticator import Authenticator, parse_keys
from controller.scheduler.desired import Wanted
from controller.scheduler.hosts import Hosts
from controller.scheduler.loop import Scheduler
from controller.scheduler.problems import AppProblems
from controller.state.leader import FencedStore, Leadership
from controller.state.missing_blobs import MissingBlobs
from controller.state.store import VOLUME_BYTES, ControllerStore
from discovery.client import Services
from discovery.wire.errors import Invalid
from discovery.wire.http.server import listen_tcp
from discovery.wire.logging import configure
from discovery.wire.tls.services import TlsFiles
from hostd.client import Nodes
from hostd.types import ENDED, MIB, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN
from router.client import Routes

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Settings:
    """What a controller is told by its environment."""

    keys: tuple[str, ...]
    push_keys: tuple[str, ...] = ()
    discoverd: str
    port: int
    domain: str = ""
    git_address: str = ""
    bind_address: str = "0.0.0.0"  # noqa: S104 — the job's own namespace; hostd's firewall decides who gets in
    holder: str = ""
    volume_bytes: int = VOLUME_BYTES
    hosts_dir: str = ""
    tls: TlsFiles | None = None


def read_settings(environment: Mapping[str, str]) -> Settings:
    """Read the settings. Raises `Invalid`, naming the one that is missing or wrong."""
    if missing := [name for name in ("CONTROLLER_KEY", "DISCOVERD", "PORT") if not environment.get(name)]:
        raise Invalid(f"{missing[0]} is not set", hint="the controller is started by hostd bootstrap")
    if not environment["PORT"].isdecimal():
        raise Invalid(f"PORT={environment['PORT']!r} is not a port")
    volume_mib = environment.get("APP_VOLUME_MIB", str(VOLUME_BYTES // MIB))
    if not volume_mib.isdecimal() or not VOLUME_BYTES_MIN <= int(volume_mib) * MIB <= VOLUME_BYTES_MAX:
        raise Invalid(f"APP_VOLUME_MIB={volume_mib!r}", hint="how much an app's volume can hold, in MiB")
    return Settings(
        keys=parse_keys(environment["CONTROLLER_KEY"]),
        push_keys=parse_keys(environment["PUSH_KEY"], "PUSH_KEY") if "PUSH_KEY" in environment else (),
        discoverd=environment["DISCOVERD"],
        port=int(environment["PORT"]),
        domain=environment.get("CLUSTER_DOMAIN", ""),
        git_address=environment.get("GIT_ADDRESS", ""),
        bind_address=environment.get("BIND_ADDRESS", "0.0.0.0"),  # noqa: S104 — as above
        holder=environment.get("CONTROLLER_ID") or socket.gethostname(),
        volume_bytes=int(volume_mib) * MIB,
        hosts_dir=environment.get("HOSTD_NODES", ""),
        tls=TlsFiles.from_environment(environment, is_server=True),
    )


class Controller:
    """One controller's parts, put together."""

    def __init__(self, settings: Settings, store: FencedStore, services: Services) -> None:
        self._settings = settings
        self._missing_blobs = MissingBlobs(store, services, settings.tls) if settings.tls else None
        self.store = ControllerStore(store, volume_bytes=settings.volume_bytes)
        self.routes = Routes(store)
        self.hosts = Hosts(services, Nodes(store), folder=settings.hosts_dir)
        self.wanted = Wanted(store)
        self.jobs = Jobs(self.store, self.hosts)
        self.backend = ApiBackend(
            self.store,
            self.hosts,
            self.jobs,
            self.routes,
            domain=settings.domain,
            git_address=settings.git_address,
        )
        self.application = create_application(self.backend, Authenticator(settings.keys, settings.push_keys))
        self.leadership = Leadership(
            store, settings.holder, has_ended=self._has_ended, reason_to_defer=self._reason_to_defer
        )

    def _has_ended(self, job_id: str) -> bool:
        job = self.hosts.job(job_id)
        return job is not None and job.status in ENDED

    def _reason_to_defer(self) -> str:
        """Return what is wrong with this controller's node, if another controller runs on a healthy one."""
        own = self.hosts.fleet.jobs.get(self._settings.holder)
        if own is None or not (conditions := self.hosts.all[own.host_id].conditions):
            return ""
        peers = [self.hosts.all[job.host_id] for job in self.hosts.fleet.jobs_of(own.group.app_id) if job.state == "up"]
        return conditions[0].message if any(host.is_current and not host.conditions for host in peers) else ""

    async def run(self, *, started: asyncio.Event | None = None) -> None:
        """Serve and, when elected, act; until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.hosts.run(), name="hosts")
            context = self._settings.tls.server_context if self._settings.tls else None
            async with listen_tcp(self.application, self._settings.bind_address, self._settings.port, context) as port:
                log.info("controller answers on port %d", port)
                self.port = port
                gc.collect()
                gc.freeze()  # what is here now stays; later collections need not look at it
                if started is not None:
                    started.set()
                while True:
                    await self._lead()

    async def _lead(self) -> None:
        """Act for as long as elected."""
        async with self.leadership.held() as term, asyncio.TaskGroup() as group:
            await self.hosts.fence()
            scheduler = Scheduler(self.store, self.wanted, self.hosts, self.routes)
            deployer = Deployer(self.store, self.wanted, self.hosts, scheduler)
            problems = AppProblems(self.store, self.wanted, self.hosts, lambda: scheduler.waiting)
            acting = [
                # Loaded for each term: a watch from before the election may lag behind the previous leader.
                group.create_task(self.wanted.run(), name="wanted"),
                group.create_task(scheduler.run(), name="scheduler"),
                group.create_task(deployer.run(), name="deployer"),
                group.create_task(problems.run(), name="app problems"),
                group.create_task(Cron(self.store, self.wanted, self.hosts, self.jobs).run(), name="cron"),
            ]
            if self._missing_blobs:
                acting.append(group.create_task(self._missing_blobs.run(), name="missing blobs"))
            await term.lost.wait()
            for task in acting:
                task.cancel()


async def serve(settings: Settings) -> None:
    """Run a controller until SIGTERM or SIGINT."""
    loop = asyncio.get_running_loop()
    async with FencedStore(settings.discoverd) as store, Services(settings.discoverd) as services:
        async with asyncio.TaskGroup() as group:
            running = group.create_task(Controller(settings, store, services).run(), name="controller")
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, running.cancel)


def main() -> None:
    """Start the daemon from the environment."""
    configure()
    try:
        settings = read_settings(os.environ)
    except Invalid as error:
        raise SystemExit(f"controller: {error.message} ({error.hint})") from error
    asyncio.run(serve(settings))


if __name__ == "__main__":
    main()
