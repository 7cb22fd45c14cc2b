"""The stored source of an app, its webhook, and the stored record of each attempt to deploy.

That record is a `Delivery`, because release 1.1.0 stored it only for the requests of a forge, and its clients still
read it under that name. `controller.model.sources` has the types that newer clients use.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from controller.model import legacy_text
from controller.model.builds import CommitInfo, GitBranch
from controller.model.changes import DeployReport, Submitter
from controller.model.projects import Approval
from discovery.wire.errors import Remedy
from discovery.wire.limits import NameStr

DeliveryAction = Literal["none", "deploy", "review", "close"]
DeliveryState = Literal["queued", "running", "deployed", "released", "deleted", "skipped", "ignored", "failed"]
ForgeKind = Literal["github", "gitlab", "gitea"]
AttemptTrigger = Literal["webhook", "push", "deploy", "retry"]
AttemptState = Literal[
    "queued",
    "running",
    "needs_approval",
    "deployed",
    "released",
    "deleted",
    "skipped",
    "ignored",
    "cancelled",
    "failed",
]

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


class ForgeHook(msgspec.Struct, frozen=True, kw_only=True):
    """A hook that the controller has created in the forge. It `is_confirmed` once a delivery has arrived.

    The test delivery of Gitea and GitLab looks like a push of the latest commit. If that is `deployed_commit`, which
    a user's own attempt already deploys, the delivery only confirms the hook.
    """

    url: str
    forge: ForgeKind
    is_confirmed: bool = False
    deployed_commit: str = ""


class StoredSource(msgspec.Struct, frozen=True, kw_only=True):
    """Where the code of an app or a project comes from: either a branch or an image.

    Attributes:
        secret: Authenticates the forge's deliveries.
        is_default: Whether `flynn deploy` without an argument deploys this source. `flynn webhook add` does not set it,
            because a CI job may rely on that command to upload its directory, as it did in release 1.1.0.
    """

    git: GitBranch | None
    secret: str
    options: WebhookOptions | msgspec.UnsetType = msgspec.UNSET
    image_reference: str | msgspec.UnsetType = msgspec.UNSET
    hook: ForgeHook | msgspec.UnsetType = msgspec.UNSET
    is_default: bool | msgspec.UnsetType = msgspec.UNSET


class AttemptDetails(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What release 1.2 adds to a `Delivery`.

    Attributes:
        runs_in: The leader takes an attempt from the queue and runs it. The push or upload of a single app is run by
            git-receive, and a command such as `flynn compose up` by its change. Those two are only recorded.
        image_reference: The image to deploy. Without it and `archive_digest`, the code is in the source's repository.
        archive_digest: The blob with the files that were pushed or uploaded for a project.
        change_id: The change that deploys the code, once it has been submitted.
        is_cancelled: Whether a user has asked to stop the attempt.
        approval: What the plan needs an approval for. The attempt waits for it until it has an `approver`.
        request_id: Identifies the request that has added the attempt, so that repeating it adds no second one.
        report, remedies: Copied from the change when the attempt ends, because a change is removed after a day.
    """

    trigger: AttemptTrigger = "webhook"
    requester: str = ""
    runs_in: Literal["leader", "gitreceive", "change"] = "leader"
    commit_info: CommitInfo = CommitInfo()
    image_reference: str = ""
    archive_digest: str = ""
    is_rehearsed: bool = False
    discards_files: bool = False
    change_id: str = ""
    is_cancelled: bool = False
    approval: Approval | None = None
    approver: Submitter | None = None
    finished_at: float = 0
    request_id: str = ""
    report: DeployReport = DeployReport()
    remedies: tuple[Remedy, ...] = ()


class ForgeProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a delivery to a webhook with options. It is not built until it `is_released`.

    `ended_at` is when that wait ended. `target_id` is the app or review app, once that has the commit.
    """

    is_released: bool = False
    ended_at: float = 0
    tag: str = ""
    target_id: str = ""


class Delivery(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt to deploy, or another request from the forge, with its result. An app numbers them from 1.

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
    details: AttemptDetails | msgspec.UnsetType = msgspec.UNSET

    @property
    def attempt(self) -> AttemptDetails:
        """The details, or those of a plain webhook delivery."""
        return self.details or AttemptDetails()

    def with_details(self, **changes: Any) -> Delivery:
        """Return a copy with other values for some fields of `details`."""
        return msgspec.structs.replace(self, details=msgspec.structs.replace(self.attempt, **changes))

    @property
    def needs_approval(self) -> bool:
        """Whether the attempt has stopped before changing anything, and continues if someone approves its plan."""
        return self.state == "skipped" and self.attempt.approval is not None and self.attempt.approver is None

    @property
    def attempt_state(self) -> AttemptState:
        """The state for newer clients. Two of their states are stored as `skipped`, which older clients can decode."""
        if self.needs_approval:
            return "needs_approval"
        return "cancelled" if self.state == "skipped" and self.attempt.is_cancelled else self.state

    @property
    def uses_repository(self) -> bool:
        """Whether the code is fetched from the repository of the stored source."""
        attempt = self.attempt
        return attempt.runs_in == "leader" and not (attempt.image_reference or attempt.archive_digest)

    @property
    def has_code(self) -> bool:
        """Whether the cluster can get the code again. It does not keep the files that git-receive or a command sent."""
        return self.attempt.runs_in == "leader" or bool(self.attempt.image_reference)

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
