"""Decide which members should be voters. This module does no I/O.

The target is 1, 3 or 5 voters, also after members are removed. An even number tolerates no more failures than the odd
number below it, and is more likely to lose quorum. For example, two voters need both to be up, so a cluster of two has
one voter and one learner.

A lost voter remains a voter until a learner can replace it. Two of three voters are still a quorum, so every change
is still on two disks. The third voter counts again as soon as it reconnects. If two of five are lost, both are demoted,
so that the remaining three can tolerate another failure.
"""

from __future__ import annotations

from collections.abc import Collection

from discovery.raft.membership.config import Membership, Peer

VOTERS_MAX = 5


def next_change(
    current_membership: Membership, leader_id: str, ready_ids: Collection[str], lost_ids: Collection[str]
) -> Peer | None:
    """Return the next learner to promote or voter to demote, or `None` if no change is needed.

    `ready_ids` holds the IDs of responsive members that have caught up. `lost_ids` holds the IDs of members that have
    been unreachable for too long. If the ready members form a quorum before the change, they also form one after it.
    """

    def rank(peer: Peer) -> tuple[bool, bool, bool, str]:
        """Sort the best candidates first. Current voters are preferred, so that the choice is stable."""
        return peer.id != leader_id, not peer.is_voter, peer.id not in ready_ids, peer.id

    voters = current_membership.voters()
    learners = [
        peer for peer in current_membership.peers if not peer.is_voter and peer.is_promotable and peer.id in ready_ids
    ]
    live_voters = [peer for peer in voters if peer.id not in lost_ids or peer.id == leader_id]
    retained_lost_voters = [peer for peer in voters if peer not in live_voters][:1]
    candidates = sorted(live_voters + learners, key=rank) + retained_lost_voters
    voter_count = min(VOTERS_MAX, len(candidates))
    target_voters = candidates[: voter_count - (voter_count + 1) % 2]
    # Demote first, because a lost voter raises the quorum size without contributing to it.
    surplus_voters = [peer for peer in voters if peer not in target_voters]
    if surplus_voters:
        return max(surplus_voters, key=lambda peer: (peer.id in lost_ids, rank(peer)))
    return next((peer for peer in target_voters if not peer.is_voter), None)
