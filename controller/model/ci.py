"""Webhooks and their deliveries."""

from __future__ import annotations

from typing import Literal

import msgspec

from controller.model.builds import GitBranch

DeliveryAction = Literal["none", "deploy", "review", "close"]
DeliveryState = Literal["queued", "running", "deployed", "released", "deleted", "skipped", "ignored", "failed"]


class Webhook(msgspec.Struct, frozen=True, kw_only=True):
    """An app's stored webhook: the branch to deploy, and the secret that authenticates the forge."""

    git: GitBranch
    secret: str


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

    `commits` has the last commit that a delivery deployed, by the ID of the app or review app.
    """

    deliveries: tuple[Delivery, ...] = ()
    pull_requests: tuple[PullRequest, ...] = ()
    commits: dict[str, str] = {}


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


class DeliveryLog(msgspec.Struct, frozen=True, kw_only=True):
    """A delivery and the end of its build output."""

    delivery: Delivery
    output: str
