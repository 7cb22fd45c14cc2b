"""The ACME job: `python3 -m router.certs.acme.job`. It processes the tasks in the store and exits when none are left.

The controller decides which names are processed and when. The job reads its `AcmeJobRequest` from a secret file, and
reaches the store through STORE_URL, STORE_CERT, STORE_KEY and STORE_CA. It can be killed at any point.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.logging import configure
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.supervisor import supervise
from discovery.wire.errors import ServiceError
from discovery.wire.tls.contexts import client_context
from router import tables
from router.certs.acme.attempt import CertificateAttempt
from router.certs.acme.dns01 import ChallengeRecords
from router.certs.acme.work import NameWork, WorkLost
from router.names import is_host_name
from router.types import ACME_REQUEST_PATH, AcmeJobRequest, AcmeResult

log = logging.getLogger(__name__)
SYNC_TIMEOUT_S = 30.0
LINGER_S = 3.0
"""How long the job waits for further tasks."""
_THREADS_MAX = 16


async def process_tasks(store: Store, request: AcmeJobRequest) -> None:
    """Process all tasks concurrently until none are left or the job is replaced.

    Raises:
        WorkLost: The store is unavailable or rejected a write.
    """
    dns, changes, errors = ChallengeRecords(request), ChangeNotifier(), list[WorkLost]()

    async def reconcile(name: str) -> None:
        try:
            await _process(store, request, name, dns)
        except WorkLost as error:
            errors.append(error)
            changes.notify()

    async with supervise() as supervisor:
        informers = Informers(store, supervisor)
        informers.watch_together(tables.ACME_JOB, tables.ACME_TASKS)
        job, tasks = informers.of(tables.ACME_JOB), informers.of(tables.ACME_TASKS)
        try:
            await asyncio.wait_for(job.synced.wait(), SYNC_TIMEOUT_S)
        except TimeoutError:
            raise WorkLost("the store did not answer") from None
        tasks.subscribe(supervisor.queue("orders", reconcile, concurrency=_THREADS_MAX).add)
        for informer in (job, tasks):
            informer.subscribe(lambda _: changes.notify())
        while job.readable.get("") == request.job_id:
            if not await changes.wait(changes.version, None if tasks.revisions else LINGER_S):
                return
            for error in errors:
                raise error


async def _process(store: Store, request: AcmeJobRequest, name: str, dns: ChallengeRecords) -> None:
    work = NameWork(store, request.job_id, name)
    try:
        task = await work.load_task()  # The cache may still have a task that was just finished.
        if task is None:
            return
        if not is_host_name(task.name):
            raise ValueError("invalid host name")
        await CertificateAttempt(request, task, work, dns).run()
    except WorkLost:
        raise
    except Exception as error:  # One name must not stop the others.
        log.exception("unexpected error")
        message = f"unexpected {type(error).__name__}; see the log of the last `acme` job in `hostd ps -a`"
        await work.finish(
            AcmeResult(settings_serial=request.settings.serial, error=message, error_kind="refused"), None
        )


async def _serve(request: AcmeJobRequest) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_THREADS_MAX))
    env, tls = os.environ, None
    if "STORE_CERT" in env:
        tls = client_context(env["STORE_CERT"], env["STORE_KEY"], Path(env["STORE_CA"]).read_text(encoding="ascii"))
    async with Store(env["STORE_URL"], tls=tls) as store:
        await process_tasks(store, request)


def main() -> None:
    """Run the request in `ACME_REQUEST_PATH`, or in the file that the argument names."""
    configure()
    path = Path(sys.argv[1] if sys.argv[1:] else ACME_REQUEST_PATH)
    try:
        asyncio.run(_serve(msgspec.json.decode(path.read_bytes(), type=AcmeJobRequest)))
    except* (WorkLost, ServiceError) as errors:
        log.error("stopping: %s", errors.exceptions[0])
        sys.exit(1)


if __name__ == "__main__":
    main()
