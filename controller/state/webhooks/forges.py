"""Authenticate and interpret webhook requests from GitHub, GitLab and Forgejo (or Gitea). All functions are pure.

Forgejo sends GitHub's headers and payload fields. A payload only selects a branch. Its URLs and commits are never used.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from datetime import datetime
from fnmatch import fnmatchcase
from urllib.parse import parse_qs

import msgspec

from controller.model.builds import GitBranch, is_branch
from controller.model.ci import Delivery, PullRequest
from controller.model.errors import TlsRequired
from discovery.wire.errors import Invalid, Unauthorized

_UPDATE_ACTIONS = ("opened", "reopened", "synchronize", "synchronized", "open", "reopen")
FORM_MAX_BYTES = 1024 * 1024
"""Decoding a form takes far more time and memory than JSON."""
_CLOSE_ACTIONS = ("closed", "close", "merge")


class _ForgeRepository(msgspec.Struct, frozen=True):
    id: int = 0
    full_name: str = ""
    path_with_namespace: str = ""  # GitLab


class _GitHubBranch(msgspec.Struct, frozen=True):
    ref: str
    repo: _ForgeRepository | None = None  # A deleted fork is null.


class _GitHubPullRequest(msgspec.Struct, frozen=True):
    number: int
    updated_at: str
    head: _GitHubBranch
    base: _GitHubBranch


class _GitLabMergeRequest(msgspec.Struct, frozen=True):
    iid: int
    updated_at: str
    source_branch: str
    source_project_id: int | None
    target_project_id: int
    action: str = ""
    oldrev: str | None = None  # Set if an update added commits.


class _ForgePayload(msgspec.Struct, frozen=True):
    ref: str = ""
    after: str = ""
    action: str = ""
    repository: _ForgeRepository = _ForgeRepository()
    project: _ForgeRepository = _ForgeRepository()
    pull_request: _GitHubPullRequest | None = None
    object_attributes: _GitLabMergeRequest | None = None


def authenticate(headers: Mapping[str, str], body: bytes, secret: str) -> None:
    """Raise `Unauthorized` unless the request has the body's HMAC-SHA256 or, from GitLab, the secret itself."""
    if "x-gitlab-token" in headers and "x-hub-signature-256" not in headers:
        if headers.get("x-forwarded-proto") == "http":
            raise TlsRequired("a secret token is not accepted over plain HTTP", hint="use https:// and a new secret")
        received, expected = headers["x-gitlab-token"], secret
    else:
        received = headers.get("x-hub-signature-256", "")
        expected = "sha256=" + hmac.new(secret.encode(), body, "sha256").hexdigest()
    if not hmac.compare_digest(received.encode(), expected.encode()):
        raise Unauthorized(
            "the webhook's signature or token is wrong" if received else "the webhook request is not signed",
            hint="enter the secret from `flynn webhook add` in the webhook settings of the repository",
        )


def interpret(
    headers: Mapping[str, str], body: bytes, git: GitBranch, tag_pattern: str = "", deployed_commit: str = ""
) -> tuple[Delivery, PullRequest | None]:
    """Return what an authenticated request asks for, and the pull request that it updates. Raises `Invalid`.

    A push of `deployed_commit` is ignored.
    """
    event = headers.get("x-github-event") or headers.get("x-gitlab-event") or "unknown"
    is_push = event in ("push", "Push Hook", "Tag Push Hook")
    if not is_push and event not in ("pull_request", "Merge Request Hook"):
        return _ignored(event[:40], "the secret is correct, but only pushes and pull requests are deployed")
    try:
        is_form = body.startswith(b"payload=")  # GitHub's default content type
        if is_form and len(body) > FORM_MAX_BYTES:
            raise ValueError(f"the form has more than {FORM_MAX_BYTES} bytes")
        document = parse_qs(body.decode(), max_num_fields=8)["payload"][0] if is_form else body
        payload = msgspec.json.decode(document, type=_ForgePayload)
        name = payload.project.path_with_namespace or payload.repository.full_name
        if not git.url.lower().rstrip("/").removesuffix(".git").endswith(f"/{name.lower()}"):
            return _ignored("push" if is_push else "pull request", f"it is from another repository: {name[:100]!r}")
        if is_push and tag_pattern:
            return _interpret_tag(payload, tag_pattern)
        return _interpret_push(payload, git, deployed_commit) if is_push else _interpret_pull_request(payload, git)
    except (msgspec.MsgspecError, ValueError, KeyError, RecursionError) as error:
        raise Invalid(f"malformed {event} payload: {error}", hint="use the content type application/json") from error


def _interpret_push(payload: _ForgePayload, git: GitBranch, deployed_commit: str) -> tuple[Delivery, None]:
    if payload.ref != f"refs/heads/{git.branch}":
        return _ignored("push", f"{payload.ref[:100]!r} is not the deployed branch")
    if not payload.after.strip("0"):
        return _ignored("push", f"{git.branch} was deleted")
    if payload.after == deployed_commit:
        return _ignored("push", "the hook works, and this commit already has a deploy")
    return Delivery(event="push", action="deploy", branch=git.branch), None


def _interpret_tag(payload: _ForgePayload, pattern: str) -> tuple[Delivery, None]:
    """The delivery names only the pattern, so that a late or replayed one cannot deploy an old tag."""
    tag = payload.ref.removeprefix("refs/tags/")
    if not is_branch(tag) or not fnmatchcase(payload.ref, f"refs/tags/{pattern}"):
        return _ignored("push", f"{payload.ref[:100]!r} is not a tag that matches {pattern}")
    if not payload.after.strip("0"):
        return _ignored("push", f"{tag} was deleted")
    return Delivery(event=f"tag {tag}", action="deploy", branch=pattern), None


def _interpret_pull_request(payload: _ForgePayload, git: GitBranch) -> tuple[Delivery, PullRequest | None]:
    if pull := payload.pull_request:
        number, branch, updated_at, action = pull.number, pull.head.ref, pull.updated_at, payload.action
        is_fork = pull.head.repo is None or pull.head.repo != pull.base.repo
    elif merge := payload.object_attributes:
        number, branch, updated_at = merge.iid, merge.source_branch, merge.updated_at.replace(" UTC", "Z")
        action = "synchronize" if merge.action == "update" and merge.oldrev else merge.action
        is_fork = merge.source_project_id != merge.target_project_id
    else:
        raise ValueError("it has no pull request")
    event, is_closed = f"pull request {number}", action in _CLOSE_ACTIONS
    if is_fork:
        return _ignored(event, "pull requests from forks are never deployed")
    if not is_closed and action not in _UPDATE_ACTIONS:
        return _ignored(event, f"the action {action[:40]!r} changes no code")
    if branch == git.branch or not (is_closed or is_branch(branch)):
        return _ignored(event, f"{branch[:100]!r} cannot have a review app")
    updated_at_s = datetime.fromisoformat(updated_at).timestamp()
    state = PullRequest(number=number, branch=branch[:255], is_closed=is_closed, updated_at=updated_at_s)
    return Delivery(event=event, action="close" if is_closed else "review", branch=state.branch), state


def _ignored(event: str, reason: str) -> tuple[Delivery, None]:
    return Delivery(event=event, state="ignored", message=reason), None
