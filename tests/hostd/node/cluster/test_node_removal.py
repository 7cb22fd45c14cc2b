"""A node refuses to remove itself, and names the command to use instead."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from discovery.wire.errors import Conflict
from hostd.node.cluster.nodes import ClusterView


@pytest.mark.parametrize(("node_ids", "hint"), [(["a"], "hostd purge"), (["a", "b"], "on another node")])
async def test_node_cannot_remove_itself(node_ids: list[str], hint: str) -> None:
    view = Mock(_config=Mock(host_id="a"))
    view.membership.roster.nodes = {id: Mock() for id in node_ids}
    with pytest.raises(Conflict) as refusal:
        await ClusterView.remove(view, "a")
    assert hint in refusal.value.hint
