"""What clients send and receive about an app's source, and about the attempts to deploy it."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from controller.model.builds import CommitInfo, CommitStr, DeployProgress, GitBranch
from controller.model.ci import AttemptState, AttemptTrigger, WebhookInfo, WebhookOptions
from controller.model.compose import ComposePlan, UnsetVariable
from controller.model.errors import ApprovalRequired, ChangeCancelled, ChangeFailed
from controller.model.projects import Approval, CheckoutOptions
from controller.model.rehearsals import RehearsalReport
from discovery.wire.errors import Remedy, ServiceError
from discovery.wire.limits import LineStr, NameStr, TextStr, max_entries, max_items

SOURCES_API_VERSION = 4
"""The first version of the API that has stored sources, attempts and the settings of projects."""
SET_SOURCE_TIMEOUT_S = 120.0
"""How long a client waits while the controller talks to the forge."""
FIRST_DEPLOY_TIMEOUT_S = 600.0
"""How long a client waits while jobs fetch a repository and read its compose files."""
REPORT_INTERVAL_S = 1.0
"""How often the log of a running attempt is stored, and how soon a cancellation is noticed."""
REPORT_LINES_MAX = 200


class NewSource(Struct, frozen=True, kw_only=True):
    """A request to store either a branch or an image as the source. With `options.forge`, it creates the forge's hook.

    Attributes:
        token_from: The app whose stored token to use, if `git` has none. By default, the source keeps its own.
        uses_team_token: Whether to use the token of the team's connection to the same server, if `git` has none.
        has_private_submodules: Whether the token also fetches submodules, and thus any repository that a commit names.
        checkout: Where the compose files are. It turns an app without code into the source app of a new project.
    """

    git: GitBranch | None = None
    image_reference: LineStr = ""
    options: WebhookOptions = WebhookOptions()
    token_from: NameStr = ""
    uses_team_token: bool = False
    has_private_submodules: bool = False
    checkout: CheckoutOptions | None = None


class SourceInfo(Struct, frozen=True, kw_only=True):
    """The source of an app, or of its project. It never has the token.

    Attributes:
        app: The app that holds the source. For a project, that is its source app.
        webhook: Describes the repository, if the source is one.
        path: The app's directory in the repository, which its variable `APP_BASE` selects.
        is_default: See `StoredSource`.
        has_private_submodules: See `NewSource`.
        has_hook: Whether the controller has created the hook in the forge.
        hook_problem: Why pushes may not arrive, or an empty string.
    """

    app: str
    project: str = ""
    webhook: WebhookInfo | None = None
    path: str = ""
    image_reference: str = ""
    is_default: bool = False
    has_private_submodules: bool = False
    has_hook: bool = False
    hook_problem: str = ""


class NewAttempt(Struct, frozen=True, kw_only=True):
    """A request to deploy the stored source, or to deploy a project from an upload of its repository.

    Repeating its `request_id` returns the attempt of the first request.
    """

    request_id: NameStr = ""
    upload_id: NameStr = ""
    is_rehearsed: bool = False
    discards_files: bool = False


class PushedAttempt(Struct, frozen=True, kw_only=True):
    """git-receive's request to record a deploy that it runs, or with `archive_digest` to deploy a pushed project.

    `fingerprint` is that of the pusher's SSH key. An upload or an image has none.
    """

    requester: LineStr
    fingerprint: NameStr = ""
    branch: LineStr = ""
    is_review: bool = False
    commit: CommitStr = ""
    commit_info: CommitInfo = CommitInfo()
    image_reference: LineStr = ""
    archive_digest: Annotated[NameStr, Meta(pattern=r"^(sha256:[0-9a-f]{64})?\Z")] = ""
    is_rehearsed: bool = False
    discards_files: bool = False


class ReportedResult(Struct, frozen=True, kw_only=True):
    """How a deploy has ended: either with the reason of a `failure`, or with the fields of a `BuildOutcome`."""

    failure: LineStr = ""
    is_cancelled: bool = False
    release_number: int = 0
    is_running: bool = False


class AttemptReport(Struct, frozen=True, kw_only=True):
    """git-receive's report on an attempt that it runs. Only the last one has a `result`.

    `position` counts the lines before `lines`, so that a repeated report adds nothing twice.
    """

    position: Annotated[int, Meta(ge=0)] = 0
    lines: Annotated[tuple[LineStr, ...], max_items(REPORT_LINES_MAX)] = ()
    progress: DeployProgress = DeployProgress()
    result: ReportedResult | None = None


class ApprovalRequest(Struct, frozen=True, kw_only=True):
    """A request to continue an attempt. `plan_digest` is that of the `Approval` that the user has seen."""

    plan_digest: NameStr
    declines_proposal: bool = False


class AttemptStep(Struct, frozen=True):
    """A step of an attempt. One that is `done` may have been undone, if a later one has failed."""

    description: str
    state: Literal["done", "running", "failed", "cancelled", "pending"]


class DeployAttempt(Struct, frozen=True, kw_only=True):
    """One attempt to deploy an app or a project. `app` holds its record, and numbers its attempts from 1.

    `detail` is the result in one line, or what the attempt waits for. `approval` is set while it needs one.
    `DeployReport` describes `release_ids`, `has_restore_point` and `has_data_at_risk`. Only lists have `rehearsal`.
    """

    app: str
    number: int
    trigger: AttemptTrigger
    requester: str
    state: AttemptState
    detail: str
    branch: str
    is_review: bool
    commit: str
    commit_info: CommitInfo
    image_reference: str
    created_at: float
    finished_at: float
    is_cancelled: bool
    approval: Approval | None
    can_retry: bool = False
    steps: tuple[AttemptStep, ...] = ()
    release_ids: tuple[str, ...] = ()
    has_restore_point: bool = False
    has_data_at_risk: bool = False
    remedies: tuple[Remedy, ...] = ()
    rehearsal: RehearsalReport | None = None

    @property
    def is_pending(self) -> bool:
        """Whether it continues without anyone's help."""
        return self.state in ("queued", "running")

    def failure(self) -> ServiceError | None:
        """Return the error for an attempt that has ended without deploying its code, with the next step."""
        command = f"flynn -a {self.app} deploys"
        if self.approval:
            reasons = "".join(f"\n  {reason}" for reason in self.approval.reasons)
            hint = f"the running version is unchanged; to continue: {command} approve {self.number}"
            return ApprovalRequired(f"deploy {self.number} waits for approval:{reasons}", hint=hint)
        if self.state == "cancelled":
            return ChangeCancelled(f"deploy {self.number} was cancelled", hint=f"see `{command}`")
        if self.state == "failed":
            hint = f"fix the cause, and deploy again; `{command} log {self.number}` repeats the log"
            return ChangeFailed(f"deploy {self.number} failed: {self.detail}", hint=hint)
        return None


class FirstDeploy(Struct, frozen=True, kw_only=True):
    """A request to plan or to start the first deploy of an app. With `source.checkout`, it becomes a project.

    Attributes:
        variables: Those of the app, or those of the project.
        domain: A further domain for an app.
        published: The addresses of a project's services, as in `ProjectOptions`.
        commit, approval: Those of the `FirstDeployPlan` that the user has seen. They are ignored for a plan.
    """

    source: NewSource
    variables: Annotated[dict[str, TextStr], max_entries(1024)] = {}
    domain: NameStr = ""
    published: Annotated[tuple[LineStr, ...], max_items(256)] = ()
    commit: Annotated[NameStr, Meta(pattern=r"^([0-9a-f]{40})?\Z")] = ""
    approval: Approval | None = None


class FirstDeployPlan(Struct, frozen=True, kw_only=True):
    """The latest commit of a branch. It has a `project` if a checkout was requested, and a compose file was found.

    `approval` covers all of the project's plan. It is `None` if the plan cannot be applied.
    """

    commit: str
    project: ComposePlan | None = None
    unset_variables: tuple[UnsetVariable, ...] = ()
    approval: Approval | None = None


class StartedDeploy(Struct, frozen=True, kw_only=True):
    """The first attempt of an app or a project. `hook_problem` says why pushes may not arrive, if a hook was wanted."""

    attempt: DeployAttempt
    hook_problem: str = ""


class AttemptEvent(Struct, frozen=True, kw_only=True):
    """An attempt's current state, and the next lines of its log. `position` counts the lines before them.

    A position beyond the lines that the client has means that older lines were dropped.
    """

    attempt: DeployAttempt
    position: int
    lines: tuple[str, ...]


def failure_lines(error: ServiceError) -> list[str]:
    """Return an error with its advice, as the last lines of an attempt's log."""
    return [f" !     {line}" for line in f"{error.message}\n{error.hint}".strip().splitlines()]
