"""The job's keys in the store. Every write is fenced, so a job that was replaced can neither order nor report."""

from __future__ import annotations

import msgspec

from discovery.client import Store, compare_exists, compare_value
from discovery.types import Delete, Put, WriteOperation
from discovery.wire.errors import ServiceError
from router.client import ACME_JOB_KEY, ACME_ORDERS_PREFIX, ACME_RESULTS_PREFIX, ACME_TASKS_PREFIX
from router.types import AcmeResult, PendingOrder


class WorkLost(Exception):
    """The job was replaced or lost the store. It must exit, and its successor resumes from the stored state."""


class NameWork:
    """The stored state of one name's task. All methods raise `WorkLost`."""

    def __init__(self, store: Store, job_id: str, name: str) -> None:
        self._store = store
        self._job_id = job_id
        self._name = name

    async def load_order(self) -> PendingOrder | None:
        """Return the unfinished order, if there is one."""
        try:
            item = await self._store.get(ACME_ORDERS_PREFIX + self._name)
        except ServiceError as error:
            raise WorkLost(error.message) from error
        return msgspec.json.decode(item.value, type=PendingOrder) if item else None

    async def save_order(self, order: PendingOrder) -> None:
        """Store the unfinished order."""
        await self._write(self._order_write(order))

    async def finish(self, result: AcmeResult, order: PendingOrder | None) -> None:
        """Replace the task with its result, and keep `order` for the next attempt, in one transaction."""
        put_result = Put(ACME_RESULTS_PREFIX + self._name, msgspec.json.encode(result))
        await self._write(Delete(ACME_TASKS_PREFIX + self._name), put_result, self._order_write(order))

    def _order_write(self, order: PendingOrder | None) -> WriteOperation:
        key = ACME_ORDERS_PREFIX + self._name
        return Put(key, msgspec.json.encode(order)) if order else Delete(key)

    async def _write(self, *writes: WriteOperation) -> None:
        fence = [compare_value(ACME_JOB_KEY, self._job_id.encode()), compare_exists(ACME_TASKS_PREFIX + self._name)]
        try:
            result = await self._store.txn(fence, writes)
        except ServiceError as error:
            raise WorkLost(error.message) from error
        if not result.succeeded:
            raise WorkLost("this job was replaced")
