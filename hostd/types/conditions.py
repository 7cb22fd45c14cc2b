"""The conditions that a node publishes, and the silences that cover them."""

from __future__ import annotations

import msgspec

from discovery.wire.errors import Remedy


class Condition(msgspec.Struct, frozen=True):
    """A problem with a node, an app or the cluster.

    `kind` is a stable name for programs, such as `disk` or `clock`. `message` names the object and the reason, and
    `hint` gives the next step. The scheduler avoids a node that has a condition with `blocks_placement`.
    `node` and `app` are names, and are empty if the condition concerns no single node or app.
    `subject` distinguishes conditions with the same kind, node and app, for example by a volume's name.
    `causes` names what could explain it. It gets no alert of its own while one of those is down or has planned work.
    """

    kind: str
    message: str
    hint: str = ""
    blocks_placement: bool = False
    node: str = ""
    app: str = ""
    subject: str = ""
    causes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    is_outage: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the app serves nothing, which makes a problem of any kind critical."""
    remedies: tuple[Remedy, ...] | msgspec.UnsetType = msgspec.UNSET
    """The commands of the hint that can end the problem as they are, without a placeholder."""

    def offering(self, *remedies: Remedy) -> Condition:
        """Return this condition with further remedies, each of which also adds a sentence to the hint."""
        hint = " ".join(filter(None, [self.hint, *map(Remedy.inline_sentence, remedies)]))
        return msgspec.structs.replace(self, hint=hint, remedies=(*(self.remedies or ()), *remedies) or msgspec.UNSET)


def node_cause(node: str) -> str:
    """Return the cause that stands for the absence of a node."""
    return f"node/{node}"


def server_cause(appliance_id: str) -> str:
    """Return the cause that stands for an outage of a database server."""
    return f"server/{appliance_id}"


def restart_cause(appliance_id: str) -> str:
    """Return the cause that stands for a planned restart of a database server."""
    return f"restart/{appliance_id}"


class Silence(msgspec.Struct, frozen=True, kw_only=True):
    """An order to send no new alerts about some problems until `expires_at`.

    `work` is `drain`, `join`, `restart`, `restore`, `rotate` or `update`, or empty for a user's silence. `app` (a
    name), `kind` and `cause` each narrow it, unless they are empty.
    """

    id: str
    reason: str
    work: str = ""
    app: str = ""
    kind: str = ""
    cause: str = ""
    created_by: str = ""
    expires_at: float = 0

    @property
    def scope(self) -> str:
        """A description of what it covers."""
        if self.work:
            return f"effects of the {self.work}" + (f" of app {self.app}" if self.app else "")
        parts = (self.app and f"app {self.app}", self.cause.replace("/", " "), self.kind and f"kind {self.kind}")
        return ", ".join(filter(None, parts)) or "all problems"


def serious_conditions(meta: dict[str, str]) -> tuple[Condition, ...]:
    """Return the conditions in the metadata of a `hostd` service instance: the blocking ones, and `clock`."""
    try:
        return msgspec.json.decode(meta.get("conditions", "[]"), type=tuple[Condition, ...])
    except msgspec.MsgspecError:
        return ()
