"""Tell whether the cluster is a copy that `hostd restore --drill` created."""

from __future__ import annotations

from discovery.client import Store
from discovery.wire.errors import Conflict
from hostd.tables import DRILL


async def is_drill(store: Store) -> bool:
    """Return whether the cluster is a drill."""
    return await store.get(DRILL.key()) is not None


async def refuse_in_drill(store: Store, action: str) -> None:
    """Raise `Conflict` in a drill. `action` completes "it cannot ..."."""
    if await is_drill(store):
        raise Conflict(
            f"this cluster is a drill, so it cannot {action}",
            hint="to replace it with a real restore, run `hostd restore` with --remove-apps and without --drill",
        )
