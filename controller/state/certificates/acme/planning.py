"""Decide when each name is processed, and what a result means for its status. All functions are pure.

The limits follow Let's Encrypt's: 5 failed validations per name and hour, and 300 orders per account in 3 hours.
Stored times are on the leader's wall clock. A status from the future shows that this clock was wrong or is wrong now.
Its deadlines are then void, and the name is checked again.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from msgspec.structs import replace

from hostd.types.conditions import Condition
from router.names import covering_names
from router.types import AcmeErrorKind, AcmeResult, AcmeSettings, AcmeStatus, CertificateRecord

HOUR_S = 3600.0
TASKS_MAX, TASKS_PER_APP_MAX = 8, 2
ORDERS_PER_NAME_AND_HOUR_MAX = 4
ORDER_WINDOW_S, ORDERS_PER_APP_MAX = 3 * HOUR_S, 100
CLOCK_TOLERANCE_S = 60.0
WAIT_MIN_S = 5.0
BACKOFF_S: Mapping[AcmeErrorKind, tuple[float, float]] = {
    "precheck": (60.0, HOUR_S),
    "unavailable": (10.0, HOUR_S / 2),
    "refused": (300.0, 6 * HOUR_S),
}
"""The first and the longest delay after each kind of failure. The delay doubles with every failure."""
DNS_POLL_MIN_S, DNS_POLL_MAX_S = 3.0, 300.0
PROBLEMS_MAX = 20


@dataclass(frozen=True, kw_only=True)
class AcmeSnapshot:
    """The input of planning, with all mappings by name.

    `owners` has the names that should have a certificate, and `records` the certificates from any source. `busy` names
    have a task or an unprocessed result. The DNS answers of `dns_changed` names differ from those of their precheck.
    """

    now_s: float
    settings: AcmeSettings
    owners: Mapping[str, str]
    records: Mapping[str, CertificateRecord]
    statuses: Mapping[str, AcmeStatus]
    busy: Collection[str] = ()
    dns_changed: Collection[str] = ()

    def status(self, name: str) -> AcmeStatus:
        """Return the status of a name in `owners`, with its current owner."""
        return replace(self.statuses.get(name) or AcmeStatus(name=name), owner=self.owners[name])

    def certificate(self, name: str) -> CertificateRecord | None:
        """Return the name's certificate if it is from ACME."""
        return record if (record := self.records.get(name)) and record.source == "acme" else None


def recent_orders(status: AcmeStatus, now_s: float, window_s: float = ORDER_WINDOW_S) -> tuple[float, ...]:
    """Return the times of the name's orders within the window."""
    return tuple(time for time in status.ordered_at if -CLOCK_TOLERANCE_S <= now_s - time < window_s)


def blocked_directories(status: AcmeStatus, now_s: float) -> dict[str, float]:
    """Return the CAs whose `Retry-After` has not passed, with its end."""
    if now_s < status.attempted_at - CLOCK_TOLERANCE_S:
        return {}
    return {directory: time for directory, time in status.blocked_until.items() if time > now_s}


def due_at(snapshot: AcmeSnapshot, name: str) -> float:
    """Return the time of a name's next attempt. No trigger overrides the CAs' limits."""
    status, now_s = snapshot.statuses.get(name), snapshot.now_s
    if status is None:
        return 0.0
    is_triggered = (
        status.settings_serial != snapshot.settings.serial
        or now_s < status.attempted_at - CLOCK_TOLERANCE_S
        or name in snapshot.dns_changed
        or not (status.error or snapshot.certificate(name))
    )
    orders, blocked = recent_orders(status, now_s, HOUR_S), blocked_directories(status, now_s)
    return max(
        0.0 if is_triggered else status.next_attempt_at,
        min(orders) + HOUR_S if len(orders) >= ORDERS_PER_NAME_AND_HOUR_MAX else 0.0,
        min((blocked.get(ca.directory, 0.0) for ca in snapshot.settings.cas), default=0.0),
    )


def next_due_at(snapshot: AcmeSnapshot) -> float:
    """Return the earliest future time at which a name becomes due, or infinity."""
    times = (due_at(snapshot, name) for name in snapshot.owners)
    return min((time for time in times if time > snapshot.now_s), default=math.inf)


def choose_tasks(snapshot: AcmeSnapshot) -> tuple[list[str], list[AcmeStatus]]:
    """Return the names to process now, and the new statuses of names whose app has used up its share of orders.

    Apps take turns, starting with the one that was served least recently. An app's renewals precede its new names.
    """
    now_s, served_at, order_counts = snapshot.now_s, defaultdict[str, float](float), Counter[str]()
    for status in snapshot.statuses.values():
        served_at[status.owner] = max(served_at[status.owner], min(status.attempted_at, now_s))
        order_counts[status.owner] += len(recent_orders(status, now_s))
    task_counts = Counter(snapshot.statuses[name].owner for name in snapshot.busy if name in snapshot.statuses)
    due = [snapshot.status(n) for n in snapshot.owners if n not in snapshot.busy and due_at(snapshot, n) <= now_s]
    due.sort(key=lambda s: (served_at[s.owner], not snapshot.certificate(s.name), s.failure_count, s.name))
    chosen: list[str] = []
    postponed = []
    for status in due:
        if order_counts[status.owner] >= ORDERS_PER_APP_MAX and not snapshot.certificate(status.name):
            postponed.append(_postpone(status, snapshot))
        elif len(snapshot.busy) + len(chosen) < TASKS_MAX and task_counts[status.owner] < TASKS_PER_APP_MAX:
            task_counts[status.owner] += 1
            chosen.append(status.name)
    return chosen, postponed


def _postpone(status: AcmeStatus, snapshot: AcmeSnapshot) -> AcmeStatus:
    return replace(
        status,
        error=f"postponed, because the app has ordered {ORDERS_PER_APP_MAX} certificates within 3 hours",
        error_kind="unavailable",
        attempted_at=snapshot.now_s,
        next_attempt_at=snapshot.now_s + ORDER_WINDOW_S,
        settings_serial=snapshot.settings.serial,
    )


def apply_result(status: AcmeStatus, result: AcmeResult, now_s: float) -> AcmeStatus:
    """Return a name's status after an attempt."""
    failure_count = 0
    if result.error_kind:
        failure_count = status.failure_count + 1 if result.error_kind == status.error_kind else 1
        first_s, longest_s = BACKOFF_S[result.error_kind]
        next_attempt_at = now_s + min(first_s * 2 ** min(failure_count - 1, 20), longest_s)
    elif result.wait_s >= 2 * HOUR_S:  # Checks at full hours share one job.
        next_attempt_at = math.ceil((now_s + result.wait_s) / HOUR_S) * HOUR_S
    else:
        next_attempt_at = now_s + max(result.wait_s, WAIT_MIN_S)
    newly_blocked = {directory: now_s + delay_s for directory, delay_s in result.retry_after_s.items()}
    return replace(
        status,
        error=result.error,
        error_kind=result.error_kind,
        failure_count=failure_count,
        attempted_at=now_s,
        next_attempt_at=next_attempt_at,
        renew_at=result.renew_at or status.renew_at,
        ordered_at=recent_orders(status, now_s) + (now_s,) * result.has_ordered,
        blocked_until=blocked_directories(status, now_s) | newly_blocked,
        dns_answers=result.dns_answers if result.error_kind == "precheck" else (),
        settings_serial=result.settings_serial,
    )


def dns_poll_interval_s(status: AcmeStatus) -> float:
    """Return how often the DNS answers of a name that failed its precheck are looked up."""
    return min(DNS_POLL_MIN_S + status.failure_count**2, DNS_POLL_MAX_S)


def obsolete_certificates(snapshot: AcmeSnapshot) -> Iterator[str]:
    """Yield the ACME certificates that a wildcard has replaced. They would hide it, and may be from a staging CA."""
    for name in snapshot.records.keys() - snapshot.owners.keys():
        wildcard = covering_names(name)[-1]
        if snapshot.certificate(name) and wildcard in snapshot.owners and snapshot.certificate(wildcard):
            yield name


def obsolete_statuses(snapshot: AcmeSnapshot) -> Iterator[tuple[str, AcmeStatus | None]]:
    """Yield the names that are no longer processed, each with a status without its error, or `None` to delete it."""
    for name, status in snapshot.statuses.items():
        if name in snapshot.owners or name in snapshot.busy:
            continue
        is_limited = recent_orders(status, snapshot.now_s) or blocked_directories(status, snapshot.now_s)
        if not is_limited and not snapshot.certificate(name):
            yield name, None
        elif status.error:
            yield name, replace(status, error="", error_kind="", failure_count=0, next_attempt_at=0)


def find_problems(snapshot: AcmeSnapshot) -> list[Condition]:
    """Report overdue renewals, expired certificates, and a failing wildcard for the cluster's domain.

    A renewal is overdue after a twentieth of the certificate's lifetime, or a day at most.
    """
    problems, hint = [], "Fix the cause and run `hostd acme retry`. `hostd acme status` lists all names."
    for name in sorted(snapshot.owners):
        status, record = snapshot.statuses.get(name) or AcmeStatus(name=name), snapshot.certificate(name)
        cause = f" Last error: {status.error}." if status.error else ""
        if record:
            lifetime_s = record.expires_at - record.issued_at
            renew_at = status.renew_at or record.expires_at - lifetime_s / 3
            if snapshot.now_s > renew_at + min(lifetime_s / 20, 24 * HOUR_S):
                verb = "expired" if snapshot.now_s > record.expires_at else "expires"
                expiry = f"It {verb} at {format_time(record.expires_at)}."
                message = f"The renewal of the certificate for {name} is overdue. {expiry}{cause}"
                problems.append(Condition("certificate-overdue", message, hint, subject=name))
        elif cause and 0 < status.renew_at < snapshot.now_s:  # The cluster CA has replaced the expired certificate.
            message = f"The certificate for {name} has expired and was not renewed.{cause}"
            problems.append(Condition("certificate-overdue", message, hint, subject=name))
        elif cause and not snapshot.owners[name]:
            problems.append(
                Condition("certificate-missing", f"There is no certificate for {name} yet.{cause}", hint, subject=name)
            )
    if (omitted_count := len(problems) - PROBLEMS_MAX) > 0:
        summary = Condition("certificate-overdue", f"Another {omitted_count} renewals are overdue.", hint)
        return [*problems[:PROBLEMS_MAX], summary]
    return problems


def format_time(time: float) -> str:
    """Format a Unix time as `2026-11-23 08:18 UTC`."""
    return f"{datetime.fromtimestamp(time, UTC):%Y-%m-%d %H:%M} UTC"
