"""One attempt for one name: ordering, resuming, falling back to another CA, and planning the renewal."""

from __future__ import annotations

from collections.abc import Iterator
from email.utils import formatdate

import pytest
from msgspec.structs import replace

from discovery import clock
from router.certs.acme.attempt import POLL_TIMEOUT_S, RESUME_ATTEMPTS
from router.certs.acme.ca import NONCE_ATTEMPTS
from tests.router.certs.acme.conftest import NAME, AcmeJobHarness
from tests.router.certs.acme.stand_in_ca import (
    DAY_S,
    HOUR_S,
    NOW_S,
    StandInCa,
    StandInOrder,
    issue,
    json_response,
    running_ca,
)
from tests.support.acme import CannedResponse, problem
from tests.support.ports import free_port

NO_RESPONSE: CannedResponse = (0, {}, b"")
CERTIFICATE_ID = "a2V5.BOI"
ORDER = {"identifiers": [{"type": "dns", "value": NAME}]}


def retry_after(value: object) -> dict[str, str]:
    return {"Retry-After": str(value)}


def window(start_day: float, end_day: float) -> tuple[float, float]:
    return NOW_S + start_day * DAY_S, NOW_S + end_day * DAY_S


@pytest.fixture
def fallback_ca(job: AcmeJobHarness, ca: StandInCa) -> Iterator[StandInCa]:
    with running_ca() as server:
        job.configure(cas=(ca.settings, server.settings))
        yield server


async def test_new_name_is_issued_despite_bad_nonces(job: AcmeJobHarness, ca: StandInCa) -> None:
    job.configure(cas=(replace(ca.settings, profile="short"),))
    ca.faults["finalize"] = [problem(400, "badNonce", "stale")] * 5
    result = await job.attempt()
    assert result.record is not None
    assert (result.record.name, result.record.source, result.record.directory) == (NAME, "acme", ca.directory)
    assert result.record.certificate == ca.orders[0].certificate
    assert (result.settings_serial, result.has_ordered, result.error, result.error_kind) == (7, True, "", "")
    assert (result.renew_at, result.wait_s) == pytest.approx((NOW_S + 60 * DAY_S, 60 * DAY_S), abs=2)
    assert ca.payloads["newOrder"] == [ORDER | {"profile": "short"}]
    assert await job.order() is None


@pytest.mark.parametrize(
    ("response", "kind", "message", "delay_s"),
    [
        (problem(403, "caa", "CAA\n forbids it"), "refused", "refused: CAA forbids it (caa)", 0),
        (problem(429, "rateLimited", "wait"), "unavailable", "is rate limiting: wait (rateLimited)", HOUR_S),
        (problem(429, "rateLimited", "", **retry_after(10**9)), "unavailable", "is rate limiting", 7 * DAY_S),
        (problem(500, "serverInternal", "bug", **retry_after(120)), "unavailable", "response: bug", 120),
        ((503, retry_after(formatdate(NOW_S + 300, usegmt=True)), b""), "unavailable", "HTTP status 503", 300),
        ((404, {}, b"<html>"), "unavailable", "sent no valid ACME response: HTTP status 404", 0),
    ],
)
async def test_rejected_order_is_classified_and_not_kept(
    job: AcmeJobHarness, ca: StandInCa, response: CannedResponse, kind: str, message: str, delay_s: int
) -> None:
    ca.faults["newOrder"] = [response]
    result = await job.attempt()
    assert (result.record, result.has_ordered, result.error_kind) == (None, False, kind)
    assert message in result.error
    assert result.retry_after_s == pytest.approx({ca.directory: delay_s} if delay_s else {}, abs=1)
    assert await job.order() is None


@pytest.mark.parametrize(
    ("attribute", "value", "message"),
    [
        ("validate", lambda _: False, "failed to validate the name: wrong answer (unauthorized)"),
        ("challenge_types", ["dns-01"], "does not offer the http-01 challenge"),
        ("finalized_status", "invalid", "did not issue the certificate: no reason given"),
        ("faults", {"challenge": [problem(400, "malformed", "no")]}, "refused: no (malformed)"),
    ],
)
async def test_failed_order_is_counted_and_abandoned(
    job: AcmeJobHarness, ca: StandInCa, attribute: str, value: object, message: str
) -> None:
    setattr(ca, attribute, ca.faults | value if isinstance(value, dict) else value)
    result = await job.attempt()
    assert (result.error, result.error_kind, result.has_ordered) == (f"{ca.host} {message}", "refused", True)
    assert await job.order() is None


async def test_certificate_for_another_key_is_refused(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.faults["certificate"] = [(200, {}, issue(NAME, NOW_S).encode())]
    result = await job.attempt()
    assert (result.record, result.error_kind, await job.order()) == (None, "refused", None)


@pytest.mark.parametrize("resource", ["newOrder", "challenge", "finalize", "certificate"])
async def test_interrupted_order_is_resumed_with_its_key(
    job: AcmeJobHarness, ca: StandInCa, fallback_ca: StandInCa, resource: str
) -> None:
    ca.faults[resource] = [NO_RESPONSE]
    assert (await job.attempt(failure_count=RESUME_ATTEMPTS - 1)).error.startswith(f"cannot reach {ca.host}")
    order = await job.order()
    assert order is not None
    job.configure(cas=(fallback_ca.settings, ca.settings))
    result = await job.attempt(certificate=issue(NAME, NOW_S))
    assert result.record is not None
    assert result.record.private_key == order.private_key
    assert (len(ca.orders), fallback_ca.orders, await job.order()) == (1, [], None)


async def test_order_whose_response_was_lost_is_found_in_the_accounts_list(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.faults["newOrder"] = [NO_RESPONSE]
    await job.attempt()
    ca.orders = [StandInOrder(NAME), StandInOrder(NAME), StandInOrder(NAME, "invalid"), StandInOrder("other.test")]
    assert (await job.attempt()).has_ordered
    assert [order.status for order in ca.orders] == ["pending", "valid", "invalid", "pending"]


async def test_slow_order_is_polled_until_the_timeout_and_then_resumed(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.finalized_status, ca.retry_after, started_s = "processing", str(DAY_S), clock.monotonic_s()
    result = await job.attempt()
    assert (result.error, result.error_kind) == (f"{ca.host} is still processing the order", "unavailable")
    assert POLL_TIMEOUT_S - 10 <= clock.monotonic_s() - started_s <= POLL_TIMEOUT_S
    ca.orders[0].status = "valid"
    result = await job.attempt()
    assert (bool(result.record), result.has_ordered, len(ca.orders)) == (True, False, 1)


async def test_order_at_a_removed_ca_is_dropped(job: AcmeJobHarness, ca: StandInCa, fallback_ca: StandInCa) -> None:
    ca.faults["challenge"] = [NO_RESPONSE]
    await job.attempt()
    job.configure(cas=(fallback_ca.settings,))
    result = await job.attempt(certificate=issue(NAME, NOW_S))
    assert (result.record, result.error, await job.order()) == (None, "", None)


@pytest.mark.parametrize(
    ("resource", "response", "failure_count"),
    [
        ("directory", json_response({"newNonce": "x"}), 0),
        ("newOrder", problem(403, "caa", "forbidden"), 0),
        ("challenge", NO_RESPONSE, RESUME_ATTEMPTS),
    ],
)
async def test_next_ca_issues_when_the_first_fails(
    job: AcmeJobHarness,
    ca: StandInCa,
    fallback_ca: StandInCa,
    resource: str,
    response: CannedResponse,
    failure_count: int,
) -> None:
    ca.faults[resource] = [response]
    result = await job.attempt(failure_count=failure_count)
    assert result.record is not None
    assert (result.record.directory, result.error, result.error_kind) == (fallback_ca.directory, "", "")


async def test_blocked_ca_is_not_contacted_and_a_refusal_outranks_it(
    job: AcmeJobHarness, ca: StandInCa, fallback_ca: StandInCa
) -> None:
    ca.faults["newOrder"] = [problem(403, "caa", "forbidden")]
    result = await job.attempt(blocked_directories=(fallback_ca.directory,))
    assert result.error == f"{ca.host} refused: forbidden (caa); {fallback_ca.host} asked for a pause (Retry-After)"
    assert (result.error_kind, fallback_ca.payloads) == ("refused", {})


@pytest.mark.parametrize(
    ("suggested", "retry_after_s", "planned_day", "renewal_day", "wait_s"),
    [
        (None, 0, 0, 50, 50 * DAY_S),
        (None, 0, 45, 45, 45 * DAY_S),
        (window(40, 44), 0, 45, 41, 6 * HOUR_S),
        (window(40, 44), 1, 0, 41, 60),
        (window(40, 44), 3 * DAY_S, 0, 41, DAY_S),
        (window(0, 0.5), 0, 0, 0.125, 3 * HOUR_S),
        (window(-1, -2), 0, 45, 45, 6 * HOUR_S),
    ],
)
async def test_certificate_that_is_not_due_gets_only_its_next_check(
    job: AcmeJobHarness,
    ca: StandInCa,
    suggested: tuple[float, float] | None,
    retry_after_s: int,
    planned_day: int,
    renewal_day: float,
    wait_s: int,
) -> None:
    ca.renewal_window, ca.retry_after = suggested, str(retry_after_s)
    renew_at = planned_day and NOW_S + planned_day * DAY_S
    result = await job.attempt(certificate=issue(NAME, NOW_S - 10 * DAY_S), directory=ca.directory, renew_at=renew_at)
    assert (result.renew_at, result.wait_s) == pytest.approx((NOW_S + renewal_day * DAY_S, wait_s), abs=2)
    assert (result.error, ca.orders) == ("", [])


@pytest.mark.parametrize(("age_days", "ca_offset_days", "is_renewed"), [(61, -2, False), (59, 2, True)])
async def test_clock_of_the_ca_decides_whether_a_renewal_is_due(
    job: AcmeJobHarness, ca: StandInCa, age_days: int, ca_offset_days: int, is_renewed: bool
) -> None:
    ca.clock_offset_s = ca_offset_days * DAY_S
    result = await job.attempt(certificate=issue(NAME, NOW_S - age_days * DAY_S), directory=ca.directory)
    assert (bool(result.record), ca.payloads["newOrder"]) == (is_renewed, [ORDER] * is_renewed)


async def test_renewal_names_its_predecessor_unless_the_ca_rejects_that(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.renewal_window, ca.faults["newOrder"] = window(-2, -1), [problem(409, "alreadyReplaced", "", Location="x")]
    result = await job.attempt(certificate=issue(NAME, NOW_S - DAY_S), directory=ca.directory, renew_at=NOW_S + DAY_S)
    assert ca.payloads["newOrder"] == [ORDER | {"replaces": CERTIFICATE_ID}, ORDER]
    # The window is in the past for the new certificate too. Following it would renew in a loop.
    assert (result.renew_at, result.wait_s) == pytest.approx((NOW_S + 60 * DAY_S, 6 * HOUR_S), abs=2)


async def test_certificate_from_a_removed_ca_is_replaced_at_once(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.renewal_window = window(40, 44)
    result = await job.attempt(certificate=issue(NAME, NOW_S), directory="https://staging.test/directory")
    assert (ca.payloads["newOrder"], result.renew_at) == ([ORDER], NOW_S + 41 * DAY_S)


async def test_persistent_bad_nonces_are_not_a_refusal(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.faults["newOrder"] = [problem(400, "badNonce", "stale")] * 2 * NONCE_ATTEMPTS
    assert (await job.attempt()).error_kind == "unavailable"


async def test_rate_limit_of_each_ca_is_recorded(job: AcmeJobHarness, ca: StandInCa, fallback_ca: StandInCa) -> None:
    ca.faults["directory"] = [problem(429, "rateLimited", "", **retry_after(100))]
    fallback_ca.faults["newOrder"] = [problem(429, "rateLimited", "", **retry_after(200))]
    result = await job.attempt(certificate=issue(NAME, NOW_S - 80 * DAY_S), directory=ca.directory)
    assert result.retry_after_s == {ca.directory: 100, fallback_ca.directory: 200}


async def test_empty_renewal_window_is_ignored(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.renewal_window = window(-1, -1)
    result = await job.attempt(certificate=issue(NAME, NOW_S), directory=ca.directory)
    assert (result.error, ca.orders) == ("", [])


async def test_resumed_order_skips_the_precheck(job: AcmeJobHarness, ca: StandInCa) -> None:
    ca.faults["finalize"] = [NO_RESPONSE]
    await job.attempt()
    job.configure(has_precheck=True, resolver=("127.0.0.1", free_port()))
    assert (await job.attempt()).record
