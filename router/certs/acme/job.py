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
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from discovery.wire.logging import configure
from discovery.wire.tls.contexts import client_context
from router.certs.acme.attempt import CertificateAttempt
from router.certs.acme.dns01 import ChallengeRecords
from router.certs.acme.work import NameWork, WorkLost
from router.client import ACME_JOB_KEY, ACME_REQUEST_PATH, ACME_TASKS_PREFIX, is_host_name
from router.types import AcmeJobRequest, AcmeResult, AcmeTask

log = logging.getLogger(__name__)
POLL_INTERVAL_S = 0.25
LINGER_S = 3.0
"""How long the job waits for further tasks."""
_THREADS_MAX = 16


async def process_tasks(store: Store, request: AcmeJobRequest) -> None:
    """Process all tasks concurrently until none are left or the job is replaced.

    Raises:
        ExceptionGroup: With `WorkLost` or `ServiceError`, if the store is unavailable or rejected a write.
    """
    dns, started_revisions = ChallengeRecords(request), set[tuple[str, int]]()
    busy_at_s, workers = clock.monotonic_s(), list[asyncio.Task[None]]()
    async with asyncio.TaskGroup() as group:
        while clock.monotonic_s() - busy_at_s < LINGER_S:
            current_job = await store.get(ACME_JOB_KEY)
            if current_job is None or current_job.value.decode() != request.job_id:
                break
            for item in (await store.range(ACME_TASKS_PREFIX)).items:
                busy_at_s = clock.monotonic_s()
                if (item.key, item.mod_revision) not in started_revisions:
                    started_revisions.add((item.key, item.mod_revision))
                    work = NameWork(store, request.job_id, item.key.removeprefix(ACME_TASKS_PREFIX))
                    workers.append(group.create_task(_process(request, item.value, work, dns)))
            await asyncio.sleep(POLL_INTERVAL_S)
        for worker in workers:
            worker.cancel()


async def _process(request: AcmeJobRequest, encoded_task: bytes, work: NameWork, dns: ChallengeRecords) -> None:
    try:
        task = msgspec.json.decode(encoded_task, type=AcmeTask)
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
