"""The job's keys in the store. Every write is fenced, so a job that was replaced can neither order nor report."""

from __future__ import annotations

from typing import TypeVar

from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Table, Transaction, transact
from discovery.wire.errors import ServiceError
from router import tables
from router.types import AcmeResult, AcmeTask, PendingOrder

T = TypeVar("T")


class WorkLost(Exception):
    """The job was replaced or lost the store. It must exit, and its successor resumes from the stored state."""


class NameWork:
    """The stored state of one name's task. All methods raise `WorkLost`, and reads also `RecordUnreadable`."""

    def __init__(self, store: Store, job_id: str, name: str) -> None:
        self._store = store
        self._job_id = job_id
        self._name = name

    async def load_order(self) -> PendingOrder | None:
        """Return the unfinished order, if there is one."""
        return await self._read(tables.ACME_ORDERS)

    async def load_task(self) -> AcmeTask | None:
        """Return the task, unless it was finished or withdrawn."""
        return await self._read(tables.ACME_TASKS)

    async def _read(self, table: Table[T]) -> T | None:
        try:
            return await table.get(self._store, self._name)
        except RecordUnreadable:
            raise
        except ServiceError as error:
            raise WorkLost(error.message) from error

    async def save_order(self, order: PendingOrder) -> None:
        """Store the unfinished order."""
        await self._write(None, order)

    async def finish(self, result: AcmeResult, order: PendingOrder | None) -> None:
        """Replace the task with its result, and keep `order` for the next attempt, in one transaction."""
        await self._write(result, order)

    async def _write(self, result: AcmeResult | None, order: PendingOrder | None) -> None:
        async def write(transaction: Transaction) -> None:
            is_current = await transaction.get(tables.ACME_JOB) == self._job_id
            if not is_current or not await transaction.exists(tables.ACME_TASKS, self._name):
                raise WorkLost("this job was replaced")
            if result:
                transaction.delete(tables.ACME_TASKS, self._name)
                await transaction.put(tables.ACME_RESULTS, self._name, result)
            if order:
                await transaction.put(tables.ACME_ORDERS, self._name, order)
            else:
                transaction.delete(tables.ACME_ORDERS, self._name)

        try:
            await transact(self._store, write)
        except ServiceError as error:
            raise WorkLost(error.message) from error
