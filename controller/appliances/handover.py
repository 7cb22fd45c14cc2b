"""What an agent leaves to `controller.appliances.idle`, and gets back from it. It never leaves the job's memory."""

from __future__ import annotations

import os
from typing import NoReturn

import msgspec

from controller.appliances import idle
from controller.appliances.providers.base import IdleServer
from controller.model.resources import ApplianceConfig, DatabaseStatus, MemberReport
from discovery.client import Store


class WatchedRange(msgspec.Struct, frozen=True):
    """A range of keys in the store, and their revisions in key order."""

    key: bytes
    range_end: bytes
    revisions: tuple[int, ...]


class Handover(msgspec.Struct, frozen=True, kw_only=True):
    """The state of an idle member. The agent resumes after `duration_s` at the latest."""

    server: IdleServer
    duration_s: float
    lease: int
    report: MemberReport
    watched_ranges: tuple[WatchedRange, ...]
    data_dir: str
    run_dir: str
    config: ApplianceConfig
    has_database_records: bool
    statuses: dict[str, DatabaseStatus]
    admin_password: str


async def read_range(store: Store, prefix: str) -> WatchedRange:
    """Return the revisions under a prefix that ends with a slash. Raises `ServiceError`."""
    revisions = tuple(item.mod_revision for item in (await store.range(prefix)).items)
    return WatchedRange(prefix.encode(), prefix.encode().removesuffix(b"/") + b"0", revisions)


def go_idle(handover: Handover) -> NoReturn:
    """Replace the agent with `controller.appliances.idle`."""
    with os.fdopen(os.memfd_create("handover"), "wb") as file:
        file.write(msgspec.json.encode(handover))
        file.flush()
        if not handover.server.pid:
            os.set_inheritable(handover.server.listener_fd, True)
        idle.replace_process(idle.__name__, file.fileno())


def resume(handover_fd: int) -> Handover:
    """Read and close the descriptor that `go_idle` has created."""
    handover = msgspec.json.decode(idle.read_handover(handover_fd), type=Handover)
    os.close(handover_fd)
    return handover
