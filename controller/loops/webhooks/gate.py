"""Choose the commit of a waiting delivery, and release the delivery to the runner once its checks have passed.

The commit and the time of the delivery are stored, so a new leader continues with the same deadline. A waiting delivery
is still queued. It therefore occupies no build slot, and a newer push replaces it.
"""

from __future__ import annotations

import asyncio
import re
import sys
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial

from msgspec.structs import replace

from controller import tables
from controller.model.ci import Delivery, DeliveryQueue, ForgeProgress, WebhookOptions
from controller.model.errors import ForgeError
from controller.state.alerts.problems import single_line
from controller.state.desired import DesiredState
from controller.state.webhooks.attempts import DeployAttempts
from controller.state.webhooks.forge_client import CommitCheck, ForgeClient
from controller.state.webhooks.queue import with_delivery
from controller.state.webhooks.service import WebhookService
from controller.state.webhooks.transport import ForgeTransport
from discovery import clock
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.text import join_first

POLL_MIN_S = 10.0
POLL_MAX_S = 60.0
TAG_TIMEOUT_S = 300
"""How long a delivery that waits for no checks tries to list the tags."""


@dataclass
class _CheckPoll:
    due_s: float = 0
    has_passed: bool = False


class DeliveryGate:
    """Polls the forges for waiting deliveries during one leader term."""

    def __init__(
        self, webhooks: WebhookService, attempts: DeployAttempts, transport: ForgeTransport, desired: DesiredState
    ) -> None:
        self._webhooks = webhooks
        self._attempts = attempts
        self._transport = transport
        self._desired = desired
        self._polls: dict[str, dict[float, _CheckPoll]] = {}
        """By app ID and `received_at`."""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        work = supervisor.queue("commit checks", self._reconcile, concurrency=sys.maxsize)
        self._queues = informers.of(tables.WEBHOOK_QUEUES)
        self._queues.subscribe(work.add)
        self._desired.subscribe(lambda app_id: work.add(app_id) if app_id in self._queues.revisions else None)

    async def _reconcile(self, app_id: str) -> float | None:
        earlier_polls = self._polls.pop(app_id, {})
        if not any(item.is_waiting for item in (self._queues.get(app_id) or DeliveryQueue()).deliveries):
            return None
        await self._desired.wait_synced()
        if self._desired.is_held(app_id) or (app := self._desired.apps.get(app_id)) is None:
            return None
        waiting = [item for item in (await self._attempts.queue(app_id)).deliveries if item.is_waiting]
        if not waiting:
            return None
        polls = {item.received_at: earlier_polls.get(item.received_at, _CheckPoll()) for item in waiting}
        self._polls[app_id] = polls
        delivery = min(waiting, key=lambda item: polls[item.received_at].due_s)
        poll = polls[delivery.received_at]
        if poll.due_s > clock.monotonic_s():
            return poll.due_s - clock.monotonic_s()
        source, git = await self._webhooks.get(app_id)
        options = source.options or WebhookOptions()
        client = ForgeClient(partial(self._transport.send, app), git, options.forge)
        result = await _advance(client, options, delivery, poll)
        await self._attempts.change_queue(
            app_id, lambda queue: with_delivery(queue, result) if delivery in queue.deliveries else queue
        )
        return 0


async def _advance(client: ForgeClient, options: WebhookOptions, delivery: Delivery, poll: _CheckPoll) -> Delivery:
    """Ask the forge once. Return the delivery as released, failed or still waiting, and update `poll`."""
    tag_pattern = options.tag_pattern if delivery.action == "deploy" else ""
    had_passed, poll.has_passed = poll.has_passed, False
    try:
        if not delivery.commit:
            delivery = await _with_commit(client, delivery, tag_pattern)
        if not options.checks_timeout_s:
            return _released(delivery)
        checks = await client.checks(delivery.commit)
    except ForgeError as error:
        if not options.checks_timeout_s and not tag_pattern:
            return _released(delivery)  # Only the status needs the commit. The build can find it by itself.
        return _waiting(delivery, options, poll, f"the forge: {error}")
    if failed := [check for check in checks if check.has_failed]:
        return _failed(delivery, f"checks failed: {_names(failed)}")
    if pending := [check for check in checks if not check.has_passed]:
        return _waiting(delivery, options, poll, f"checks: {_names(pending)}")
    if not checks:
        return _waiting(delivery, options, poll, "the commit's first check")
    if had_passed:
        return _released(delivery)
    # One check can end before the next one is registered, so the result must hold twice in a row.
    poll.has_passed, poll.due_s = True, clock.monotonic_s() + POLL_MIN_S
    return replace(delivery, message="the checks have passed; confirming that no others start")


async def _with_commit(client: ForgeClient, delivery: Delivery, tag_pattern: str) -> Delivery:
    if not tag_pattern:
        branches = await client.refs("heads", delivery.branch)
        if delivery.branch not in branches:
            raise ForgeError(f"the repository has no branch {delivery.branch}")
        return replace(delivery, commit=branches[delivery.branch])
    literal_prefix, *_ = re.split(r"[*?\[]", tag_pattern)
    tags = await client.refs("tags", literal_prefix)
    tag = ""
    for name in tags:
        if fnmatchcase(name, tag_pattern):
            tag = max(tag or name, name, key=version_order)
        await asyncio.sleep(0)  # Thousands of long names would otherwise stall the leader.
    if not tag:
        raise ForgeError(f"the repository has no tag that matches {tag_pattern}")
    return replace(delivery, commit=tags[tag], forge=ForgeProgress(tag=tag))


def version_order(tag: str) -> tuple[list[int], bool, str]:
    """Return a sort key by which v1.9 < v1.10-rc2 < v1.10-rc10 < v1.10 < v1.10.1."""
    prerelease = re.match(r"(.*?[0-9]\.[0-9]+)[-.]?[A-Za-z]", tag)
    numbers = [int(digits) for digits in re.findall(r"[0-9]+", prerelease[1] if prerelease else tag)]
    return numbers, not prerelease, re.sub(r"[0-9]+", lambda digits: digits[0].zfill(10), tag)


def _released(delivery: Delivery) -> Delivery:
    progress = replace(delivery.forge or ForgeProgress(), is_released=True, ended_at=clock.now_s())
    return replace(delivery, message="", forge=progress)


def _failed(delivery: Delivery, reason: str) -> Delivery:
    progress = replace(delivery.forge or ForgeProgress(), ended_at=clock.now_s())
    hint = "nothing was deployed; fix the cause, then push again, or use `flynn deploys retry`"
    return replace(delivery, state="failed", message=f"{reason}\n{hint}", reason=reason, forge=progress)


def _waiting(delivery: Delivery, options: WebhookOptions, poll: _CheckPoll, subject: str) -> Delivery:
    timeout_s, waited_s = options.checks_timeout_s or TAG_TIMEOUT_S, clock.now_s() - delivery.received_at
    if waited_s >= timeout_s:
        return _failed(delivery, f"timed out after {timeout_s} s waiting for {subject}")
    poll.due_s = clock.monotonic_s() + min(max(waited_s / 10, POLL_MIN_S), POLL_MAX_S, timeout_s - waited_s)
    return replace(delivery, message=f"waiting for {subject}")


def _names(checks: list[CommitCheck]) -> str:
    return join_first(sorted(single_line(check.name[:60]) for check in checks), 5)
