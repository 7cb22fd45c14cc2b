"""The cluster version, which holds back each new kind of data until every node can read it.

It is a number that never falls, as in etcd. `hostd.node.compatibility` raises it after an update. A writer can
therefore check it once, outside its transaction.
"""

from __future__ import annotations

from msgspec.structs import replace

from discovery.client import Store
from discovery.wire.errors import Conflict
from hostd.tables import CLUSTER_VERSION
from hostd.types.cluster import ClusterVersion

BASELINE = 1
"""No version is stored: the cluster is seconds old, or has not finished its update to release 1.0.0."""
OLDEST_SUPPORTED = 2
"""Release 1.0.0. This code never runs beside older code, so the data of this version needs no `require`."""
RELEASE_1_1 = 3
"""Release 1.1. Its new kinds of changes, records and job settings wait for this version."""
RELEASE_1_2 = 4
"""Release 1.2. Its new kinds of records and job settings wait for this version."""


def number_of(record: ClusterVersion | None) -> int:
    """Return the cluster version, given the record in `CLUSTER_VERSION`."""
    return record.number if record else BASELINE


async def current(store: Store) -> int:
    """Return the cluster version. Raises `RecordUnreadable` or `Unavailable`."""
    return number_of(await CLUSTER_VERSION.get(store))


async def require(store: Store, minimum: int, feature: str) -> None:
    """Raise `Conflict` if the cluster version is below `minimum`. `feature` is a noun, such as "team quotas"."""
    number = await current(store)
    if number < minimum:
        raise Conflict(
            f"cannot use {feature} until every node is updated: the cluster version is {number}, and must be {minimum}",
            hint="as root on an updated node, run `hostd update`, which finishes the update or says what it waits for",
        )


async def advance(store: Store, number: int) -> None:
    """Raise the cluster version to at least `number`. Every node must be able to read it."""

    def raised(record: ClusterVersion | None) -> ClusterVersion:
        return replace(record, number=max(record.number, number)) if record else ClusterVersion(number=number)

    await CLUSTER_VERSION.update(store, "", raised)
