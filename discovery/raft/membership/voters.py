"""How many members have a vote, and who: the leader's next step towards that. Pure; `forming` carries it out.

There are 1, 3 or 5 votes. An even number survives no more losses than the odd one below it, and stops the store more
often: of two members with a vote each, either one's loss stops it, so one of the two has the vote, and the other
follows. It is the same after members have been removed.

A member that is lost keeps its vote for as long as nobody can take its place: two living voters of three are still a
majority, every change is on two disks, and the third counts again when it is back. Of two lost ones among five, both
lose their votes, since the three others can then do without one more.
"""

from __future__ import annotations

from collections.abc import Collection

from discovery.raft.membership.config import Membership, Peer

VOTES_MAX = 5


def next_change(current: Membership, leader_id: str, ready: Collection[str], lost: Collection[str]) -> Peer | None:
    """Return the member that should now get a vote if it has none, or lose the one that it has; `None`: all is well.

    `ready` are the members that answer and have caught up, `lost` those that have been away for too long. As long as
    the leader's present majority is among the ready, so is a majority after the change.
    """

    def rank(peer: Peer) -> tuple[bool, bool, bool, str]:
        """Sort those first who should have a vote; who has one keeps it, or votes would go round in circles."""
        return peer.id != leader_id, not peer.is_voter, peer.id not in ready, peer.id

    voters = current.voters()
    learners = [peer for peer in current.peers if not peer.is_voter and peer.is_wanted and peer.id in ready]
    living = [peer for peer in voters if peer.id not in lost or peer.id == leader_id]
    kept = [peer for peer in voters if peer not in living][:1]
    able = sorted(living + learners, key=rank) + kept
    count = min(VOTES_MAX, len(able))
    chosen = able[: count - (count + 1) % 2]
    # First the votes that are too many: a lost one counts against the majority until it is gone.
    surplus = [peer for peer in voters if peer not in chosen]
    if surplus:
        return max(surplus, key=lambda peer: (peer.id in lost, rank(peer)))
    return next((peer for peer in chosen if not peer.is_voter), None)
