"""Problems, alerts, alert channels and the state of the nodes."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from discovery.wire.errors import Remedy
from discovery.wire.limits import LineStr, NameStr

ProblemSeverity = Literal["critical", "warning"]
SILENCE_DURATION_MAX_S = 7 * 86400


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """Something that is wrong now. `message` names the object and the reason, and `hint` gives the next step.

    `id` stays the same while the problem lasts and when it recurs, even if its message changes. `node` and `app` are
    names, or empty. `log_at` is the time at which the app's log explains the problem, or 0. `job_id` may be empty.
    `causes` and `remedies` are as in `Condition`. The API sets `silenced_until_at` while a silence covers the problem.
    """

    id: str
    kind: str
    severity: ProblemSeverity
    message: str
    hint: str = ""
    node: str = ""
    app: str = ""
    app_id: str = ""
    job_id: str = ""
    started_at: float = 0
    log_at: float = 0
    causes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    silenced_until_at: float | msgspec.UnsetType = msgspec.UNSET
    remedies: tuple[Remedy, ...] | msgspec.UnsetType = msgspec.UNSET


class Alert(msgspec.Struct, frozen=True, kw_only=True):
    """The latest message about one problem for one channel. Every attempt to deliver it has the same `id`."""

    id: str
    event: Literal["started", "ended", "test"]
    problem: Problem
    created_at: float
    is_delivered: bool = False
    consequences: tuple[Problem, ...] | msgspec.UnsetType = msgspec.UNSET
    """The problems that this one had caused when it was reported."""


class NewSilence(msgspec.Struct, frozen=True, kw_only=True):
    """A request to send no new alerts about the problems that match all of `app`, `node` and `kind` that are set."""

    reason: Annotated[str, msgspec.Meta(max_length=200)]
    duration_s: Annotated[float, msgspec.Meta(ge=1, le=SILENCE_DURATION_MAX_S)]
    app: NameStr = ""
    node: NameStr = ""
    kind: NameStr = ""


class NewAlertChannel(msgspec.Struct, frozen=True, kw_only=True):
    """A request to add a channel.

    `url` is `https://...` or `http://...` for a webhook. For e-mail it is `smtp://HOST[:587]` (STARTTLS),
    `smtps://HOST[:465]` (TLS) or `smtp+insecure://HOST[:25]`. `ca_pem` replaces the system's CAs. Unless `skips_test`
    is set, the channel is added only if it accepts a test message.
    """

    name: NameStr
    url: Annotated[str, msgspec.Meta(max_length=2000)]
    recipients: Annotated[tuple[NameStr, ...], msgspec.Meta(max_length=20)] = ()
    sender: LineStr = ""
    username: Annotated[str, msgspec.Meta(max_length=256)] = ""
    password: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    ca_pem: Annotated[str, msgspec.Meta(max_length=65536)] = ""
    skips_test: bool = False

    @property
    def is_webhook(self) -> bool:
        return self.url.lower().startswith("http")


class AlertChannel(NewAlertChannel, frozen=True, kw_only=True):
    """A stored channel. `url`, `password` and `signing_secret` are secrets."""

    id: str
    signing_secret: str = ""


class AlertChannelInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A channel as clients see it. `signing_secret` is set only in the response to the request that adds it.

    `error` describes the last delivery if it failed, and `pending_count` is the number of undelivered messages.
    """

    name: str
    kind: Literal["email", "webhook"]
    destination: str
    error: str = ""
    pending_count: int = 0
    signing_secret: str = ""


class SendRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The input of one delivery attempt. `cluster` is the cluster's domain. `dashboard_url` may be empty."""

    channel: AlertChannel
    alert: Alert
    cluster: str
    dashboard_url: str = ""


class SendResult(msgspec.Struct, frozen=True):
    """The result of one attempt. A message that only some recipients accepted is delivered, and has an `error`."""

    is_delivered: bool
    error: str = ""


class NodeJob(msgspec.Struct, frozen=True, kw_only=True):
    """An active job. `pin_reason` explains why it would stay on a draining node, and is empty if it would move."""

    id: str
    app: str
    type: str
    state: str
    started_at: float
    pin_reason: str


class NodeUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The size and usage of a node's disk and memory, sampled about once a minute."""

    disk_bytes: int
    disk_percent: int
    memory_bytes: int
    memory_percent: int
    job_memory_bytes: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    """By job ID, for the largest jobs. It excludes their page cache."""


class NodeSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A node. `state` is `up`, `draining`, `down`, `unreachable` or `superseded`. `conditions` are problem kinds."""

    id: str
    address: str
    state: str
    is_draining: bool
    is_controller_leader: bool
    store_role: str
    version: str
    tags: dict[str, str]
    conditions: tuple[str, ...]
    usage: NodeUsage | None
    jobs: tuple[NodeJob, ...] = ()


class NodeList(msgspec.Struct, frozen=True, kw_only=True):
    """All nodes, and a sentence that says how many of them may fail."""

    nodes: tuple[NodeSummary, ...] = ()
    fault_tolerance: str = "The nodes have not been checked yet."


class JoinCommand(msgspec.Struct, frozen=True, kw_only=True):
    """A shell command that joins one machine to the cluster. It is equivalent to root on every node."""

    command: str
    expires_at: float
