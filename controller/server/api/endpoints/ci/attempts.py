"""Handlers that start, list, follow, retry, cancel and approve the attempts to deploy an app or a project."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.builds import BuildOutcome
from controller.model.ci import AttemptDetails, Delivery, ForgeProgress
from controller.model.endpoints.sources import (
    ADD_PUSHED_ATTEMPT,
    APPROVE_ATTEMPT,
    CANCEL_ATTEMPT,
    GET_ATTEMPT,
    LIST_ATTEMPTS,
    LIST_AWAITED_ARCHIVES,
    REPORT_ATTEMPT,
    RETRY_ATTEMPT,
    START_ATTEMPT,
    WATCH_ATTEMPT,
)
from controller.model.errors import ChangeCancelled, ChangeFailed
from controller.model.permissions import Permission, is_allowed
from controller.model.projects import deployed_project
from controller.model.sources import (
    ApprovalRequest,
    AttemptEvent,
    AttemptReport,
    DeployAttempt,
    NewAttempt,
    PushedAttempt,
    ReportedResult,
)
from controller.server.api.endpoints.ci.projects import permitted_holder, permitted_members
from controller.server.api.routing import ApiRequest, EndpointGroup, SentEvents
from controller.server.auth.authenticator import user_principal
from controller.server.uploads import find_upload
from controller.state.webhooks.attempts import describe_attempt, with_failure, with_outcome, with_progress
from controller.state.webhooks.service import latest_code
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound
from hostd import cluster_version

_REQUESTER_CHARS_MAX = 200
_REQUEST_ID_CHARS_MAX = 64

endpoints = EndpointGroup()


async def _add(request: ApiRequest[Any], app: App, delivery: Delivery) -> DeployAttempt:
    await cluster_version.require(request.backend.store.raw, cluster_version.RELEASE_1_2, "recorded deploys")
    delivery = await request.backend.attempts.add(app.id, delivery)
    request.audit.details["deploy"] = str(delivery.number)
    return describe_attempt(app, delivery)


@endpoints.add(LIST_ATTEMPTS)
async def list_attempts(request: ApiRequest[None]) -> list[DeployAttempt]:
    """List the pending and recent attempts to deploy an app or its project, newest first."""
    app = await permitted_holder(request, Permission.ATTEMPT_READ)
    queue = await request.backend.attempts.queue(app.id)
    deploys = [item for item in queue.deliveries if item.action in ("deploy", "review") and item.state != "ignored"]
    return await asyncio.gather(*(_list_entry(request, app, item) for item in reversed(deploys)))


async def _list_entry(request: ApiRequest[None], app: App, delivery: Delivery) -> DeployAttempt:
    delivery = await request.backend.attempts.with_current_step(delivery)
    attempt = describe_attempt(app, delivery)
    name = delivery.attempt.report.rehearsal
    with suppress(RecordUnreadable):
        if name and (report := await tables.REHEARSALS.get(request.backend.store.raw, name)):
            return replace(attempt, rehearsal=replace(report, output=()))  # The output can quote rows.
    return attempt


@endpoints.add(GET_ATTEMPT)
async def get_attempt(request: ApiRequest[None]) -> AttemptEvent:
    """Get an attempt with the end of its log."""
    app = await permitted_holder(request, Permission.ATTEMPT_READ)
    return await request.backend.attempts.event(app, request.http.path["number"])


@endpoints.add(WATCH_ATTEMPT)
async def watch_attempt(request: ApiRequest[None]) -> SentEvents[AttemptEvent]:
    """Stream the log and the state of an attempt, until it has ended or waits for an approval."""
    attempts = request.backend.attempts
    app = await permitted_holder(request, Permission.ATTEMPT_READ)
    delivery = await attempts.get(app.id, request.http.path["number"])
    return await request.send_events(attempts.watch(app, delivery.number, request.http.query_int("position", 0)))


@endpoints.add(START_ATTEMPT)
async def start_attempt(request: ApiRequest[NewAttempt]) -> DeployAttempt:
    """Deploy the stored source of an app or its project, or deploy a project from an upload of its repository."""
    new = request.body
    app = await permitted_holder(request, Permission.BUILD_CREATE)
    if new.upload_id:
        if not deployed_project(app):
            raise Invalid(f"{app.name} is not part of a compose project", hint="deploy its upload as a build")
        upload = await find_upload(request.backend.store.raw, request.principal, new.upload_id)
        delivery = Delivery(event="deploy", action="deploy", commit=upload.info.commit)
        delivery = delivery.with_details(archive_digest=upload.blob_digest)
    elif source := await request.backend.webhooks.find(app.id):
        delivery = latest_code(source)
    else:
        raise NotFound(f"{app.name} has no stored source", hint="to connect one: flynn source set URL")
    delivery = delivery.with_details(
        trigger="deploy",
        requester=request.principal.name,
        is_rehearsed=new.is_rehearsed,
        discards_files=new.discards_files,
        request_id=new.request_id,
    )
    return await _add(request, app, delivery)


@endpoints.add(RETRY_ATTEMPT)
async def retry_attempt(request: ApiRequest[None]) -> DeployAttempt:
    """Deploy the code of an earlier attempt again, with the current settings. Its approval does not carry over."""
    app = await permitted_holder(request, Permission.BUILD_CREATE)
    old = await request.backend.attempts.get(app.id, request.http.path["number"])
    _check_retry(app, old)
    delivery = Delivery(
        event=f"retry of {old.number}",
        action=old.action,
        branch=old.branch,
        commit=old.commit,
        details=AttemptDetails(
            trigger="retry",
            requester=request.principal.name,
            commit_info=old.attempt.commit_info,
            image_reference=old.attempt.image_reference,
            archive_digest=old.attempt.archive_digest,
            is_rehearsed=old.attempt.is_rehearsed,
            discards_files=request.http.query_flag("discards_files"),
            request_id=request.http.query.get("request_id", "")[:_REQUEST_ID_CHARS_MAX],
        ),
    )
    if delivery.uses_repository:
        source, _ = await request.backend.webhooks.get(app.id)
        if not old.commit and not old.is_review:  # It never reached the repository, so its branch may have been wrong.
            delivery = replace(delivery, branch=latest_code(source).branch)
        if source.options:  # The commit's checks must pass for a retry too.
            delivery = replace(delivery, forge=ForgeProgress(tag=old.forge.tag if old.forge else ""))
    return await _add(request, app, delivery)


def _check_retry(app: App, old: Delivery) -> None:
    """Raise `Conflict` unless the cluster can get an attempt's code again."""
    attempt = old.attempt
    if old.is_pending:
        raise Conflict(f"deploy {old.number} has not ended", hint=f"see `flynn -a {app.name} deploys log {old.number}`")
    if old.state == "ignored" or old.action not in ("deploy", "review"):
        raise Conflict(f"delivery {old.number} was not a deploy", hint=f"see `flynn -a {app.name} deploys`")
    if not old.has_code:
        push = f"git push flynn {old.commit[:12]}:refs/heads/{old.branch}"
        hint = f"push it again: {push}" if attempt.trigger == "push" else "repeat the command that started it"
        raise Conflict(f"the cluster has not kept the files of deploy {old.number}", hint=hint)


@endpoints.add(CANCEL_ATTEMPT)
async def cancel_attempt(request: ApiRequest[None]) -> DeployAttempt:
    """Stop an attempt, or reject one that waits for an approval. A deploy that is not verified yet is undone."""
    app = await permitted_holder(request, Permission.BUILD_CREATE)
    await cluster_version.require(request.backend.store.raw, cluster_version.RELEASE_1_2, "recorded deploys")

    def cancelled(delivery: Delivery) -> Delivery:
        if not (delivery.is_pending or delivery.needs_approval):
            hint = f"see `flynn -a {app.name} deploys log {delivery.number}`"
            raise Conflict(f"deploy {delivery.number} has already ended", hint=hint)
        if delivery.state == "running" or delivery.attempt.change_id:
            # The leader or git-receive has to stop the running deploy, and then stores its outcome.
            return delivery.with_details(is_cancelled=True)
        return with_failure(delivery.with_details(approval=None), ChangeCancelled("cancelled"))

    return describe_attempt(app, await request.backend.attempts.update(app.id, request.http.path["number"], cancelled))


@endpoints.add(APPROVE_ATTEMPT)
async def approve_attempt(request: ApiRequest[ApprovalRequest]) -> DeployAttempt:
    """Continue an attempt with the caller's rights, for its one commit and the plan that the caller has seen."""
    app = await permitted_holder(request, Permission.DEPLOYMENT_CREATE)

    def approved(delivery: Delivery) -> Delivery:
        approval = delivery.attempt.approval
        hint = f"see `flynn -a {app.name} deploys`"
        if approval is None or not delivery.needs_approval:
            raise Conflict(f"deploy {delivery.number} does not wait for an approval: {delivery.headline}", hint=hint)
        if approval.plan_digest != request.body.plan_digest:
            raise Conflict(f"the plan of deploy {delivery.number} has changed since you saw it", hint=hint)
        request.audit.details["commit"] = delivery.commit[:12]
        approval = replace(
            approval, is_proposal_declined=approval.is_proposal_declined or request.body.declines_proposal
        )
        delivery = delivery.with_details(approval=approval, approver=request.submitter, finished_at=0)
        return replace(delivery, state="queued", message=f"approved by {request.principal.name}", attempt_count=0)

    return describe_attempt(app, await request.backend.attempts.update(app.id, request.http.path["number"], approved))


@endpoints.add(ADD_PUSHED_ATTEMPT)
async def add_pushed_attempt(request: ApiRequest[PushedAttempt]) -> DeployAttempt:
    """Record a deploy that git-receive runs, or queue the deploy of a project that was pushed."""
    request.audit.kind = "read"  # The push or the request that has caused this has an entry of its own.
    pushed = request.body
    members = await permitted_members(request, Permission.CODE_DEPLOY)
    if bool(pushed.archive_digest) != bool(deployed_project(request.app)):
        raise Conflict(f"{request.app.name} has joined or left a compose project", hint="try again")
    if pushed.archive_digest:
        await _check_pusher(request, members)
    details = AttemptDetails(
        trigger="push" if pushed.fingerprint else "deploy",
        requester=pushed.requester[:_REQUESTER_CHARS_MAX],
        runs_in="leader" if pushed.archive_digest else "gitreceive",
        commit_info=pushed.commit_info,
        image_reference=pushed.image_reference,
        archive_digest=pushed.archive_digest,
        is_rehearsed=pushed.is_rehearsed,
        discards_files=pushed.discards_files,
    )
    delivery = Delivery(
        event=details.trigger,
        action="review" if pushed.is_review else "deploy",
        branch=pushed.branch,
        state="queued" if pushed.archive_digest else "running",
        commit=pushed.commit,
        details=details,
    )
    return await _add(request, members[0], delivery)


async def _check_pusher(request: ApiRequest[PushedAttempt], members: list[App]) -> None:
    """Raise `Forbidden` unless the SSH key may push to every app that its commit will deploy."""
    key = await request.backend.store.ssh_key(request.body.fingerprint)
    user = (await request.backend.directory.read()).users.get(key.user_id or "")
    for app in members:
        is_within_key = not key.apps or app.id in key.apps
        has_role = not key.user_id or (user and is_allowed(user_principal(user), Permission.BUILD_CREATE, app))
        if not (is_within_key and has_role):
            message = f"a push to {request.app.name} deploys the project {deployed_project(request.app)}"
            hint = (
                "it needs the deployer role on all apps of the project, and a key that is not limited to some of them"
            )
            raise Forbidden(f"{message}, which this key may not do", hint=hint)


@endpoints.add(REPORT_ATTEMPT)
async def report_attempt(request: ApiRequest[AttemptReport]) -> DeployAttempt:
    """Store the progress of a deploy that git-receive runs. The response tells it whether to stop."""
    request.audit.kind = "read"  # It is sent every second.
    attempts = request.backend.attempts
    app = request.app
    report = request.body
    delivery = await attempts.get(app.id, request.http.path["number"])
    if delivery.attempt.runs_in != "gitreceive":
        raise Forbidden(f"git-receive does not run deploy {delivery.number}")
    log = await attempts.log(app.id, delivery.number)
    log.add_from(report.position, report.lines)
    await attempts.save_log(app.id, delivery.number, log)  # Even without new lines, this shows that git-receive lives.

    def reported(latest: Delivery) -> Delivery:
        latest = with_progress(latest, report.progress)
        return _with_result(app, latest, report.result) if report.result else latest

    return describe_attempt(app, await attempts.update(app.id, delivery.number, reported))


def _with_result(app: App, delivery: Delivery, result: ReportedResult) -> Delivery:
    if result.is_cancelled:
        return with_failure(delivery, ChangeCancelled("cancelled"))
    if result.failure:
        return with_failure(delivery, ChangeFailed(result.failure))
    outcome = BuildOutcome(release_number=result.release_number, is_running=result.is_running)
    return with_outcome(replace(delivery.with_details(is_cancelled=False), reason=UNSET), app.name, outcome)


@endpoints.add(LIST_AWAITED_ARCHIVES)
async def list_awaited_archives(request: ApiRequest[None]) -> list[str]:
    """List the digests of the archives that unfinished attempts need, so that the blob store keeps them."""
    queues = (await tables.WEBHOOK_QUEUES.list(request.backend.store.raw)).readable.values()
    unfinished = (item for queue in queues for item in queue.deliveries if item.is_pending or item.needs_approval)
    return sorted({item.attempt.archive_digest for item in unfinished} - {""})
