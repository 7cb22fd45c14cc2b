"""The replicated state machine: takes the store from one committed command to the next, the same on every member."""

from __future__ import annotations

import logging

from discovery.raft.dedup import Requests
from discovery.raft.listeners import Listeners
from discovery.raft.membership import config as membership
from discovery.raft.storage.snapshot import Snapshot
from discovery.store import codec
from discovery.store.operations import Event, LeaseGrant, Outcome, Refused
from discovery.store.state import State
from discovery.wire.errors import DeadlineExceeded, Internal, Unavailable

log = logging.getLogger(__name__)


class Machine:
    """The state of a snapshot (`None`: an empty state), and the commands applied to it since.

    Raises:
        Unreadable: the snapshot is of a version that this one cannot read.
    """

    def __init__(self, stored: Snapshot | None) -> None:
        meta, image = codec.decode_snapshot(stored.chunks) if stored else (codec.Meta(b"", []), None)
        self.place = (stored.index, stored.term) if stored else (0, 0)
        """Index and term of the snapshot."""
        self.membership = membership.decode(meta.membership) if meta.membership else None
        """The members as of the snapshot."""
        self.state = State() if image is None else State.from_image(image)
        self.requests = Requests(meta.requests)
        self.on_applied = Listeners[list[Event]]()
        """Notified of the changes of every command, before its proposer is answered."""
        self.on_reset = Listeners[int]()
        """Notified when a snapshot has replaced the state, with the revision before it: changes were missed."""
        self.on_grant = Listeners[LeaseGrant]()
        """Notified of every lease that is made."""

    def apply(self, payload: bytes, index: int) -> tuple[int, Outcome | Exception]:
        """Apply a committed command; return its id and its outcome, which may be an error but is never raised.

        Raises:
            Unreadable: a newer version wrote it; the member stops rather than go on without it.
        """
        command = codec.decode_command(payload)
        if self.requests.is_done(command.id):
            return command.id, answer_lost()
        if self.requests.is_void(command.after, index):
            return command.id, Unavailable(
                "the change reached the log too late to be applied", hint="nothing was changed"
            )
        self.requests.add(command.id, index)
        try:
            outcome = self.state.apply(command.body)
        except Refused as refused:
            return command.id, refused
        except Exception:
            log.exception("a committed command could not be applied: %r", payload[:200])
            hint = "the discovery daemon's log has the cause"
            return command.id, Internal("the store could not apply this", hint=hint)
        if outcome.events:
            self.on_applied.notify(outcome.events)
        if isinstance(command.body, LeaseGrant):
            self.on_grant.notify(command.body)
        return command.id, outcome

    def become(self, other: Machine) -> None:
        """Replace the state by that of a snapshot; `other` must not be used any more."""
        before = self.state.revision
        self.state.become(other.state)
        self.requests = other.requests
        self.on_reset.notify(before)


def answer_lost() -> DeadlineExceeded:
    """Return the answer for a change that is done, but whose result a snapshot has replaced."""
    return DeadlineExceeded("the change is done, but its result is not known any more", hint="read what is there")
