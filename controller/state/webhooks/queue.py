"""Decide how a delivery changes an app's queue. All functions are pure.

Forges neither order their deliveries nor sign a nonce, so any delivery may arrive late or twice. That is harmless for
code: a build takes the branch's latest commit, and is skipped if a delivery has already deployed it. Opening and
closing a pull request are ordered by the time in the signed payload. Within one second, closing wins.
"""

from __future__ import annotations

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
        if delivery.is_pending and old.state == "queued" and _target(old) == _target(delivery)
        else old
        for old in queue.deliveries
    ] + [delivery]
    pending = [item for item in deliveries if item.is_pending]
    if sum(item.is_review == delivery.is_review for item in pending) > PENDING_MAX:
        raise Unavailable(f"{PENDING_MAX} deliveries are waiting", hint="redeliver this one later")
    ignored = [item for item in deliveries if item.state == "ignored"][-IGNORED_MAX:]
    finished = [item for item in deliveries if not item.is_pending and item.state != "ignored"][-FINISHED_MAX:]
    return replace(queue, deliveries=tuple(sorted(pending + ignored + finished, key=lambda item: item.number)))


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
    items = (delivery if item.number == delivery.number else item for item in queue.deliveries)
    return replace(queue, deliveries=tuple(items))


def next_delivery(queue: DeliveryQueue, *, is_review: bool) -> Delivery | None:
    """Return the running delivery of the app or of its review apps, or else the next one to run."""
    pending = (item for item in queue.deliveries if item.is_pending and not item.is_waiting)
    own = (item for item in pending if item.is_review == is_review)
    return min(own, key=lambda item: item.state != "running", default=None)


def start_next(queue: DeliveryQueue, *, is_review: bool) -> DeliveryQueue:
    """Mark `next_delivery` as running, and count the attempt."""
    if delivery := next_delivery(queue, is_review=is_review):
        return with_delivery(queue, replace(delivery, state="running", attempt_count=delivery.attempt_count + 1))
    return queue
