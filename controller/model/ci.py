"""Webhooks and their deliveries."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from controller.model import legacy_text
from controller.model.builds import GitBranch
from discovery.wire.limits import NameStr

DeliveryAction = Literal["none", "deploy", "review", "close"]
DeliveryState = Literal["queued", "running", "deployed", "released", "deleted", "skipped", "ignored", "failed"]
ForgeKind = Literal["github", "gitlab", "gitea"]

CHECKS_TIMEOUT_MAX_S = 12 * 3600


class WebhookOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that make the controller contact the forge.

    With `forge`, deploys post commit statuses. With `checks_timeout_s`, they wait that long for the commit's checks.
    With `tag_pattern`, a glob, the app gets the matching tag with the highest version instead of the branch.
    """

    forge: ForgeKind | None = None
    checks_timeout_s: Annotated[int, msgspec.Meta(ge=0)] = 0
    tag_pattern: NameStr = ""


class NewWebhook(GitBranch, frozen=True, kw_only=True):
    """A request to add a webhook or to replace its settings."""

    options: WebhookOptions | msgspec.UnsetType = msgspec.UNSET


class Webhook(msgspec.Struct, frozen=True, kw_only=True):
    """An app's stored webhook: the branch to deploy, and the secret that authenticates the forge."""

    git: GitBranch
    secret: str
    options: WebhookOptions | msgspec.UnsetType = msgspec.UNSET


class ForgeProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a delivery to a webhook with options. It is not built until it `is_released`.

    `ended_at` is when that wait ended. `target_id` is the app or review app, once that has the commit.
    """

    is_released: bool = False
    ended_at: float = 0
    tag: str = ""
    target_id: str = ""


class Delivery(msgspec.Struct, frozen=True, kw_only=True):
    """An authenticated request from the forge, and its result. The deliveries of an app are numbered from 1.

    `action` deploys `branch` to the app (`deploy`) or to its review app (`review`), or deletes that (`close`).
    """

    number: int = 0
    received_at: float = 0
    event: str
    action: DeliveryAction = "none"
    branch: str = ""
    state: DeliveryState = "queued"
    message: str = ""
    commit: str = ""
    attempt_count: int = 0
    forge: ForgeProgress | msgspec.UnsetType = msgspec.UNSET
    reason: str | msgspec.UnsetType = msgspec.UNSET
    """Why a failed delivery has failed, without the output and the advice that `message` adds."""

    @property
    def headline(self) -> str:
        """The result in one line, for a list."""
        return self.reason or legacy_text.reason_in(self.message)

    @property
    def ref_name(self) -> str:
        """The chosen tag, or else the branch or the tag pattern."""
        return (self.forge or ForgeProgress()).tag or self.branch

    @property
    def is_waiting(self) -> bool:
        """Whether the delivery waits for the forge to name its commit, or for that commit's checks."""
        return self.state == "queued" and self.forge is not msgspec.UNSET and not self.forge.is_released

    @property
    def is_review(self) -> bool:
        return self.action != "deploy"

    @property
    def is_pending(self) -> bool:
        return self.state in ("queued", "running")


class PullRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a pull request. `updated_at` is from the forge's clock, and is compared only with that clock."""

    number: int
    branch: str
    is_closed: bool
    updated_at: float


class DeliveryQueue(msgspec.Struct, frozen=True, kw_only=True):
    """An app's pending and recent deliveries, oldest first, and what is needed to recognize a replayed one.

    `commits` has the last commit that a delivery deployed, by the ID of the app or review app. `posted_statuses`
    identifies the commit statuses that the forge has accepted, and `status_error` says why it lacks the others.
    """

    deliveries: tuple[Delivery, ...] = ()
    pull_requests: tuple[PullRequest, ...] = ()
    commits: dict[str, str] = {}
    posted_statuses: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    status_error: str | msgspec.UnsetType = msgspec.UNSET


class WebhookInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A webhook as clients see it. `secret` is set only in the response to the request that configures it."""

    url: str
    has_public_certificate: bool
    repository_url: str
    branch: str
    has_token: bool
    has_review_apps: bool
    secret: str = ""
    deliveries: tuple[Delivery, ...] = ()
    options: WebhookOptions | msgspec.UnsetType = msgspec.UNSET
    status_error: str | msgspec.UnsetType = msgspec.UNSET


class DeliveryLog(msgspec.Struct, frozen=True, kw_only=True):
    """A delivery and the end of its build output."""

    delivery: Delivery
    output: str
