"""Pure functions over a `Roster`, and the copy of it that each node keeps on disk for a cold start."""

from __future__ import annotations

import errno
import logging
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hostd.config import HostdConfig
from hostd.types.cluster import ClusterRecord, MembershipStatus, Node, Roster
from rootfs.files import write_durably

log = logging.getLogger(__name__)

REMOVED_NODES_MAX = 64
"""The number of removed nodes that the roster retains, so that they can be notified when they return."""


def _load(path: Path) -> Roster | None:
    """Return the roster in a file, or `None` if the file is missing or corrupt."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Roster)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EIO):
            return None
        raise


def read(config: HostdConfig) -> Roster:
    """Return the saved roster, from the backup if necessary. It is empty if neither file is usable."""
    return _load(config.nodes_file) or _load(config.nodes_backup_file) or Roster()


def write(config: HostdConfig, roster: Roster) -> None:
    """Replace the roster file and its backup, each atomically. Raises `OSError`.

    The backup is written first, so it is never older than the main file, even after a crash. Falling back to it
    therefore cannot restore a removed node or a previous cluster.
    """
    for path in (config.nodes_backup_file, config.nodes_file):
        write_durably(path, msgspec.json.encode(roster))


def repair(config: HostdConfig) -> None:
    """Restore the roster file from its backup or vice versa. Failures are logged, because `read` needs only one."""
    main_file, backup_file = config.nodes_file, config.nodes_backup_file
    main_roster, backup_roster = _load(main_file), _load(backup_file)
    if main_roster == backup_roster:
        if main_roster is None and (main_file.exists() or backup_file.exists()):
            log.error(
                "%s and its backup are both unusable. If this node does not reconnect to its cluster, run "
                "`hostd down`, copy that file from another node, and run `hostd up`",
                main_file,
            )
        return
    # If both are valid, a write was interrupted or the operator replaced the main file. Use the main file.
    source, target = (backup_file, main_file) if main_roster is None else (main_file, backup_file)
    try:
        write_durably(target, source.read_bytes())
    except OSError as error:
        log.warning("cannot restore %s from %s: %s", target, source, error.strerror)
    else:
        log.warning("%s was missing, corrupt or out of date; restored it from %s", target, source)


def read_nodes(config: HostdConfig) -> dict[str, Node]:
    """Return the members in the saved roster, by name."""
    return read(config).members


def membership_status(roster: Roster, name: str, uuid: str) -> MembershipStatus:
    """Return the membership status of the node with this name and UUID."""
    if any(node.uuid == uuid for node in roster.cluster.removed_nodes):
        return "removed"
    node = roster.nodes.get(name)
    if node is None:
        return "unknown"
    if node.uuid != uuid:
        return "replaced"
    return "superseded" if node.is_superseded else "member"


def with_node(roster: Roster, node: Node) -> Roster:
    """Return the roster with a node added, or its record replaced."""
    return replace(roster, nodes=roster.nodes | {node.id: node})


def without_node(roster: Roster, node: Node) -> Roster:
    """Return the roster with a node marked as removed. It is unchanged if another node now has that name."""
    if node.id not in roster.nodes or roster.nodes[node.id].uuid != node.uuid:
        return roster
    cluster = replace(roster.cluster, removed_nodes=(*roster.cluster.removed_nodes, node)[-REMOVED_NODES_MAX:])
    return replace(
        roster,
        cluster=cluster,
        nodes={name: other_node for name, other_node in roster.nodes.items() if name != node.id},
    )


def with_addresses(roster: Roster, candidates: Collection[Node]) -> Roster:
    """Return the roster with every address from `candidates` that is newer than the recorded one."""
    for candidate in candidates:
        node = roster.nodes.get(candidate.id)
        if node is not None and node.uuid == candidate.uuid and candidate.address_serial > node.address_serial:
            roster = with_node(
                roster, replace(node, address=candidate.address, address_serial=candidate.address_serial)
            )
    return roster


def with_new_address(node: Node, address: str) -> Node:
    """Return a node's record with a new address. Only that node may call this, which keeps its serials in order."""
    return node if node.address == address else replace(node, address=address, address_serial=node.address_serial + 1)


def after_forced_recovery(
    roster: Roster, local_node: Node, store_members: Collection[str], cluster: ClusterRecord
) -> Roster:
    """Return the roster of a new generation, `cluster`, in which nodes outside the new store are superseded."""
    nodes = {
        name: node if name in store_members else replace(node, is_superseded=True)
        for name, node in roster.nodes.items()
    }
    cluster = replace(
        cluster, removed_nodes=tuple(node for node in cluster.removed_nodes if node.uuid != local_node.uuid)
    )
    roster = replace(roster, cluster=cluster, nodes=nodes)
    if membership_status(roster, local_node.id, local_node.uuid) == "replaced":
        # A snapshot was restored on a new node with an old name.
        roster = without_node(roster, nodes[local_node.id])
    return with_node(roster, replace(local_node, is_superseded=False))
