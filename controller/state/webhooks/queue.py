"""Decide how a delivery changes an app's queue. All functions are pure.

Forges neither order their deliveries nor sign a nonce, so any delivery may arrive late or twice. That is harmless for
code: a build takes the branch's latest commit, and is skipped if a delivery has already deployed it. Opening and
closing a pull request are ordered by the time in the signed payload. Within one second, closing wins.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.ci import Delivery, DeliveryQueue, PullRequest
from discovery.wire.errors import Unavailable

PENDING_MAX = 50
FINISHED_MAX = 20
IGNORED_MAX = 10
"""A separate limit, so that pull requests from forks cannot displace the results of builds."""
PULL_REQUESTS_MAX = 200


def enqueue(queue: DeliveryQueue, delivery: Delivery, pull: PullRequest | None) -> DeliveryQueue:
    """Number a delivery and append it. It replaces a queued one for its branch. Raises `Unavailable` if full."""
    if pull:
        queue, delivery = _track_pull_request(queue, delivery, pull)
    delivery = replace(delivery, number=queue.deliveries[-1].number + 1 if queue.deliveries else 1)
    deliveries = [
        replace(old, state="skipped", message=f"replaced by delivery {delivery.number}")
        if _replaces(delivery, old)
        else old
        for old in queue.deliveries
    ] + [delivery]
    deliveries = _without_outdated_approvals(deliveries)
    pending = [item for item in deliveries if item.is_pending or item.needs_approval]
    if sum(item.is_review == delivery.is_review for item in pending) > PENDING_MAX:
        raise Unavailable(f"{PENDING_MAX} deliveries are waiting", hint="redeliver this one later")
    ignored = [item for item in deliveries if item.state == "ignored"][-IGNORED_MAX:]
    finished = [item for item in deliveries if item not in pending and item.state != "ignored"][-FINISHED_MAX:]
    return replace(queue, deliveries=tuple(sorted(pending + ignored + finished, key=lambda item: item.number)))


def _replaces(new: Delivery, old: Delivery) -> bool:
    """Return whether an older delivery would deploy the same as a new one. An attempt that a user awaits is kept."""
    are_from_forge = new.attempt.trigger == old.attempt.trigger == "webhook" and not old.attempt.approver
    return are_from_forge and new.is_pending and old.state == "queued" and _target(old) == _target(new)


def _without_outdated_approvals(deliveries: Sequence[Delivery]) -> list[Delivery]:
    """End the wait of an attempt that a later one follows. Its approval would put older code over newer code."""
    last_number = max(
        (item.number for item in deliveries if item.action == "deploy" and item.state != "ignored"), default=0
    )
    return [
        replace(item.with_details(approval=None), message=f"replaced by deploy {last_number}")
        if item.needs_approval and item.number < last_number
        else item
        for item in deliveries
    ]


def without_source(queue: DeliveryQueue) -> DeliveryQueue:
    """Return the queue for after a change of the repository or the branch. Its attempts remain as history.

    Those that would still fetch the old source are stopped, and none reports a status to the new forge.
    """

    def detached(item: Delivery) -> Delivery:
        if item.uses_repository and (item.is_pending or item.needs_approval):
            item = item.with_details(approval=None) if item.details else item
            item = replace(item, state="skipped", message="the source was changed")
        return replace(item, forge=UNSET)

    return DeliveryQueue(deliveries=tuple(map(detached, queue.deliveries)))


def _target(delivery: Delivery) -> tuple[bool, str]:
    return delivery.action == "deploy", delivery.branch  # A tag pattern can equal the branch of a review app.


def _track_pull_request(queue: DeliveryQueue, delivery: Delivery, pull: PullRequest) -> tuple[DeliveryQueue, Delivery]:
    others = {item.number: item for item in queue.pull_requests}
    if known := others.pop(pull.number, None):
        is_outdated = (pull.updated_at, pull.is_closed) < (known.updated_at, known.is_closed)
    else:  # A pull request that was dropped from a full list is older than all that remain.
        is_outdated = len(others) >= PULL_REQUESTS_MAX and pull.updated_at <= queue.pull_requests[0].updated_at
    if is_outdated:
        return queue, replace(delivery, state="ignored", message="a later event has already been received")
    if pull.is_closed:
        if known:  # Forgejo sends refs/pull/N/head once the branch is deleted.
            pull, delivery = replace(pull, branch=known.branch), replace(delivery, branch=known.branch)
        if any(other.branch == pull.branch and not other.is_closed for other in others.values()):
            delivery = replace(delivery, state="ignored", message="another open pull request has this branch")
    pull_requests = sorted([*others.values(), pull], key=lambda item: item.updated_at)
    return replace(queue, pull_requests=tuple(pull_requests[-PULL_REQUESTS_MAX:])), delivery


def with_delivery(queue: DeliveryQueue, delivery: Delivery) -> DeliveryQueue:
    """Return the queue with a new version of one of its deliveries."""
    items = [delivery if item.number == delivery.number else item for item in queue.deliveries]
    return replace(queue, deliveries=tuple(_without_outdated_approvals(items)))


def next_delivery(queue: DeliveryQueue, *, is_review: bool) -> Delivery | None:
    """Return the running delivery of the app or of its review apps, or else the next one to run.

    Nothing starts while a command such as `flynn compose up` deploys the app. That command stores the project's
    variables at its end, and the next commit must be read with them.
    """
    pending = [item for item in queue.deliveries if item.is_pending and not item.is_waiting]
    if not is_review and any(item.attempt.runs_in == "change" for item in pending):
        pending = [item for item in pending if item.state == "running"]
    own = (item for item in pending if item.is_review == is_review and item.attempt.runs_in == "leader")
    return min(own, key=lambda item: item.state != "running", default=None)


def start_next(queue: DeliveryQueue, *, is_review: bool) -> DeliveryQueue:
    """Mark `next_delivery` as running, and count the attempt."""
    if delivery := next_delivery(queue, is_review=is_review):
        return with_delivery(queue, replace(delivery, state="running", attempt_count=delivery.attempt_count + 1))
    return queue
