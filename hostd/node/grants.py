"""Give a job access to the store's key prefixes that its spec lists, for as long as the job runs.

hostd issues a certificate that names the job and its prefixes. The job receives it as secret files. The store accepts
the certificate only while a matching grant key exists (`discovery.etcd.access`). That key is written before the job
starts and deleted when the job ends. If the store or hostd is down at that moment, a periodic sweep deletes the key
later. Running jobs keep their access while hostd is down.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import re
import secrets
from collections.abc import Callable, Collection
from functools import partial

from discovery import clock
from discovery.client import Store
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import Supervisor
from discovery.tables import GRANTS
from discovery.wire.errors import Internal, ServiceError, Unavailable
from hostd.admission import STORE_FILES, user_of
from hostd.config import HostdConfig
from hostd.node.tls_listener import run_ca, split_address
from hostd.types.jobs import JobSpec, SecretFile

log = logging.getLogger(__name__)

READY_TIMEOUT_S = 20.0
"""The time that a job's start waits for the store, which starts together with hostd."""
_REVOCATION_WAIT_S = 2.0
"""How long the end of a job waits for its revocation, before it leaves that to the sweep."""
_BACKOFF = Backoff(max_s=2.0)
_READY_BACKOFF = Backoff(min_s=0.05, max_s=0.1)
_SWEEP_INTERVAL_S = 60.0
_PEM_BLOCK_PATTERN = re.compile(rb"-----BEGIN [A-Z ]+-----.*?-----END [A-Z ]+-----\n", re.DOTALL)


class StoreGrants:
    """The launch step that grants and revokes the store access of this host's jobs."""

    def __init__(self, config: HostdConfig) -> None:
        self.url = config.store_url
        self._address = split_address(config.store_address)
        self._tls_dir = str(config.tls_dir)
        self._host_id = config.host_id
        self._store = Store(f"unix://{config.discovery_socket}")
        self._granted_ids: set[str] = set()
        self._pending_revocations: set[str] = set()
        self._wake_sweep: Callable[[], None] = lambda: None

    async def close(self) -> None:
        """Close the connections. Existing grants stay valid."""
        await self._store.close()

    async def apply(self, spec: JobSpec) -> tuple[SecretFile, ...]:
        """Grant the spec's prefixes, if it has any, and return the job's secret files.

        Raises:
            Unavailable: the store is down, or does not listen on its address for jobs.
        """
        if not spec.store_prefixes:
            return ()
        serial = secrets.randbits(158) | 1 << 158  # always 20 bytes, so the hex form has no leading zero
        args = ("job", self._tls_dir, self._host_id, spec.id, str(serial), *spec.store_prefixes)
        bundle = await run_ca(*args)
        self._pending_revocations.discard(spec.id)
        self._granted_ids.add(spec.id)
        deadline_s = clock.monotonic_s() + READY_TIMEOUT_S
        for attempt in itertools.count(1):
            try:
                await self._store.put(self._grant_key(spec.id), f"{serial:X}".encode())
                await self._check_listener()
                break
            except Unavailable:
                if clock.monotonic_s() > deadline_s:
                    raise
            await asyncio.sleep(_READY_BACKOFF.delay_s(attempt))
        return secret_files(bundle, *user_of(spec))

    async def undo(self, job_id: str) -> None:
        """Revoke a job's grant. If the store is down, the revocation is retried until it succeeds."""
        if job_id not in self._granted_ids:
            return  # if the first sweep has not run yet, it will revoke the grant
        try:
            async with asyncio.timeout(_REVOCATION_WAIT_S):
                await self._store.delete(self._grant_key(job_id))
            self._granted_ids.discard(job_id)
        except (ServiceError, TimeoutError) as error:
            log.info("cannot revoke the grant of job %s, will retry: %r", job_id, error)
            self._pending_revocations.add(job_id)
            self._wake_sweep()

    def start(self, supervisor: Supervisor, active_jobs: Callable[[], Collection[str]]) -> None:
        """Revoke the grants of jobs that are no longer active."""
        self._wake_sweep = supervisor.loop("grant sweep", partial(self._sweep, active_jobs), backoff=_BACKOFF).wake

    async def _sweep(self, active_jobs: Callable[[], Collection[str]]) -> float:
        prefix = self._grant_key("")
        keys = [item.key for item in (await self._store.range(prefix)).items]
        for job_id in (key.removeprefix(prefix) for key in keys):
            if job_id in active_jobs() and job_id not in self._pending_revocations:
                self._granted_ids.add(job_id)
                continue
            await self._store.delete(prefix + job_id)
            log.info("revoked the grant of job %s", job_id)
            self._granted_ids.discard(job_id)
            self._pending_revocations.discard(job_id)
        return clock.until_tick_s(_SWEEP_INTERVAL_S)

    def _grant_key(self, job_id: str) -> str:
        return GRANTS.key(f"{self._host_id}/{job_id}")

    async def _check_listener(self) -> None:
        try:
            async with asyncio.timeout(READY_TIMEOUT_S):
                _, writer = await asyncio.open_connection(*self._address)
        except (OSError, TimeoutError) as error:
            raise Unavailable(f"the store is not listening at {self.url}", hint="see discovery.log") from error
        writer.close()


def secret_files(bundle: bytes, uid: int, gid: int) -> tuple[SecretFile, ...]:
    """Split a PEM bundle into certificate, key and CA files owned by the job's user. Raises `Internal`."""
    parts = _PEM_BLOCK_PATTERN.findall(bundle)
    if len(parts) < 3:
        raise Internal(f"the job's certificate bundle has {len(parts)} PEM blocks, expected at least 3")
    named_parts = zip(("STORE_CERT", "STORE_KEY", "STORE_CA"), (*parts[:2], b"".join(parts[2:])), strict=True)
    return tuple(
        SecretFile(path=STORE_FILES[name], content=part.decode(), mode=0o440, uid=uid, gid=gid)
        for name, part in named_parts
    )
