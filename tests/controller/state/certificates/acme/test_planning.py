"""Tests of the pure decisions about ACME: which names, when, and in which order."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime
from typing import Any

import pytest
from acme import messages
from cryptography import x509
from msgspec.structs import replace

from controller.state.certificates.acme import planning
from controller.state.certificates.acme.names import ineligibility, select_names
from controller.state.certificates.acme.planning import HOUR_S, AcmeSnapshot
from discovery.wire.tls import certificates
from router.certs.acme import precheck, renewal
from router.certs.acme.ca import describe_problem
from router.certs.acme.dns01 import writable_record
from router.errors import NameNotReady
from router.types import (
    AcmeCa,
    AcmeJobRequest,
    AcmeResult,
    AcmeStatus,
    EdgeSettings,
    Route,
)
from tests.controller.state.certificates.acme.support import DAY_S, EDGE, NOW_S, PUBLIC, WITH_DNS, failed, record
from tests.router.helpers import route


def snapshot(owners: dict[str, str], *statuses: AcmeStatus, **fields: Any) -> AcmeSnapshot:
    defaults: dict[str, Any] = {"now_s": NOW_S, "settings": PUBLIC, "records": {}}
    return AcmeSnapshot(owners=owners, statuses={status.name: status for status in statuses}, **defaults | fields)


def certificate(lifetime_s: float, serial: int = 0) -> x509.Certificate:
    start, end = (datetime.fromtimestamp(time, UTC) for time in (NOW_S, NOW_S + lifetime_s))
    ca, subject = certificates.create_ca("ca"), certificates.subject_name("a")
    return certificates.issue(
        ca, subject, [certificates.SERVER_AUTH], not_before=start, not_after=end, serial=serial
    ).certificate


@pytest.mark.parametrize(
    "name",
    ["localhost", "a.localhost", "a.test", "a.example.com", "intranet", "8.8.8.8", "a.10.0.0.1.sslip.io",
     "a.192-168-1-2.sslip.io", "*.shop.org"],
)  # fmt: skip
def test_names_that_a_public_ca_cannot_validate_are_skipped(name: str) -> None:
    assert ineligibility(name, PUBLIC)


@pytest.mark.parametrize(
    "name", ["shop.org", "test.org", "a.8.8.8.8.sslip.io", "app-1.8-8-8-8.sslip.io", "myexample.com"]
)
def test_public_names_are_eligible(name: str) -> None:
    assert not ineligibility(name, PUBLIC)


def test_selection_covers_tls_routes_but_not_own_certificates_or_aliases() -> None:
    routes = [
        route("web", "a.apps.org"),
        route("web", "controller.apps.org", certificate="pinned"),
        route("web", "x.custom.org"),
        Route(id="1", kind="tcp", service="db", port=3000, domain="db.org", tls_mode="terminate"),
        Route(id="2", kind="tcp", service="db", port=3000, domain="raw.org", tls_mode="passthrough"),
    ]
    records = {"*.custom.org": record("*.custom.org", "custom"), "db.org": record("db.org", "cluster_ca")}
    assert set(select_names(routes, EDGE, PUBLIC, records).owners) == {"a.apps.org", "db.org"}
    assert set(select_names(routes, EDGE, WITH_DNS, records).owners) == {"*.apps.org", "db.org"}


def test_certificates_under_an_earlier_domain_are_renewed_but_not_ordered() -> None:
    edge = EdgeSettings(domain="apps.org", alias_domains=("old.org",), previous_domains=("old.org",))
    routes = [route("web", "a.apps.org"), route("web", "b.apps.org")]
    records = {name: record(name) for name in ("a.old.org", "deleted.old.org")}
    assert set(select_names(routes, edge, PUBLIC, records).owners) == {"a.apps.org", "b.apps.org", "a.old.org"}
    assert set(select_names(routes, edge, WITH_DNS, {"*.old.org": record("*.old.org")}).owners) == {
        "*.apps.org",
        "*.old.org",
    }
    assert "a.old.org" not in select_names(routes, EDGE, PUBLIC, records).owners


def test_default_routes_do_not_wait_for_a_wildcard_that_dns_01_may_not_validate() -> None:
    routes = [route("web", "a.apps.org")]
    for domains, name in ((("other.org",), "a.apps.org"), (("other.org", "apps.org"), "*.apps.org")):
        assert list(select_names(routes, EDGE, replace(WITH_DNS, dns_domains=domains), {}).owners) == [name]


def test_doctor_still_warns_after_the_cluster_ca_has_replaced_an_expired_certificate() -> None:
    expired = AcmeStatus(name="a.org", error="broken", renew_at=NOW_S - 40 * DAY_S)
    records = {"a.org": record("a.org", "cluster_ca")}
    state = snapshot(
        {"a.org": "app", "new.org": "app"}, expired, AcmeStatus(name="new.org", error="x"), records=records
    )
    assert [problem.message for problem in planning.find_problems(state)] == [
        "The certificate for a.org has expired and was not renewed. Last error: broken."
    ]


def test_own_certificate_is_renewed_until_the_wildcard_exists() -> None:
    routes, records = [route("web", "a.apps.org")], {"a.apps.org": record("a.apps.org")}
    assert "a.apps.org" in select_names(routes, EDGE, WITH_DNS, records).owners
    records["*.apps.org"] = record("*.apps.org")
    owners = select_names(routes, EDGE, WITH_DNS, records).owners
    assert list(planning.obsolete_certificates(snapshot(owners, records=records))) == ["a.apps.org"]
    assert list(select_names(routes, EDGE, PUBLIC, records).owners) == ["a.apps.org"]


@pytest.mark.parametrize("dns_changed", [(), ("a.org",)])
def test_no_trigger_causes_five_failed_orders_in_an_hour(dns_changed: tuple[str, ...]) -> None:
    status, times = AcmeStatus(name="a.org"), [NOW_S]
    for _ in range(30):
        status = planning.apply_result(status, failed("refused", has_ordered=True), times[-1])
        state = snapshot({"a.org": "app"}, status, now_s=times[-1], dns_changed=dns_changed)
        times.append(max(planning.due_at(state, "a.org"), times[-1] + 1))
    assert min(later - earlier for earlier, later in zip(times, times[4:], strict=False)) >= HOUR_S
    assert times[-1] - times[-2] <= 6 * HOUR_S


def test_retry_after_outlasts_a_retry_command_but_not_a_clock_correction() -> None:
    result = failed("unavailable", retry_after_s={"https://ca": DAY_S})
    status = planning.apply_result(AcmeStatus(name="a.org"), result, NOW_S)
    retried = snapshot({"a.org": "app"}, status, settings=replace(PUBLIC, serial=1))
    assert planning.due_at(retried, "a.org") == NOW_S + DAY_S
    assert planning.due_at(snapshot({"a.org": "app"}, status, now_s=NOW_S - 365 * DAY_S), "a.org") == 0


def test_many_broken_names_of_several_apps_do_not_delay_another_app() -> None:
    owners = {f"{index}.bad{app}.org": f"bad{app}" for app in range(5) for index in range(200)} | {"zzz.org": "good"}
    statuses, rounds = dict[str, AcmeStatus](), list[list[str]]()
    for step in range(2):
        state = snapshot(owners, *statuses.values(), now_s=NOW_S + step)
        rounds.append(planning.choose_tasks(state)[0])
        assert len(rounds[-1]) == planning.TASKS_MAX
        assert max(Counter(owners[name] for name in rounds[-1]).values()) <= planning.TASKS_PER_APP_MAX
        statuses |= {n: planning.apply_result(state.status(n), failed("precheck"), state.now_s) for n in rounds[-1]}
    assert "zzz.org" in rounds[0] + rounds[1]


def test_app_that_used_its_share_of_orders_still_renews() -> None:
    removed = [
        AcmeStatus(name=f"{i}.org", owner="app", ordered_at=(NOW_S,)) for i in range(planning.ORDERS_PER_APP_MAX)
    ]
    owners = {"new.org": "app", "old.org": "app", "other.org": "other"}
    state = snapshot(owners, *removed, records={"old.org": record("old.org")})
    chosen, postponed = planning.choose_tasks(state)
    assert (sorted(chosen), [status.name for status in postponed]) == (["old.org", "other.org"], ["new.org"])
    assert not list(planning.obsolete_statuses(state))
    assert len(list(planning.obsolete_statuses(snapshot({}, *removed, now_s=NOW_S + 3 * HOUR_S)))) == len(removed)


@pytest.mark.parametrize(("lifetime_days", "renewal_day"), [(90, 60), (45, 30), (6, 3)])
def test_doctor_warns_only_when_a_renewal_is_overdue(lifetime_days: int, renewal_day: int) -> None:
    renew_at = renewal.time_by_lifetime(certificate(lifetime_days * DAY_S))
    assert renew_at == NOW_S + renewal_day * DAY_S
    status, records = (
        AcmeStatus(name="a.org", renew_at=renew_at),
        {"a.org": record("a.org", "acme", lifetime_days * DAY_S)},
    )
    for delay_s, kinds in ((2 * HOUR_S, []), (DAY_S + 1, ["certificate-overdue"])):
        state = snapshot({"a.org": "app"}, status, records=records, now_s=renew_at + delay_s)
        assert [problem.kind for problem in planning.find_problems(state)] == kinds


def test_ari_window_cannot_postpone_a_renewal_beyond_the_expiry() -> None:
    leaf = certificate(10 * DAY_S, serial=0x87654321)
    assert renewal.certificate_id(leaf).endswith(".AIdlQyE")  # the example in RFC 9773
    assert NOW_S + DAY_S <= renewal.time_in_window(leaf, NOW_S + DAY_S, NOW_S + 2 * DAY_S) <= NOW_S + 2 * DAY_S
    assert renewal.time_in_window(leaf, NOW_S + 20 * DAY_S, NOW_S + 21 * DAY_S) == NOW_S + 9 * DAY_S


def test_link_that_unpauses_an_account_is_reported_whole() -> None:
    link = "https://portal.ca.org/sfe/v1/unpause?jwt=" + "x" * 500
    assert link in describe_problem(messages.Error.with_code("rateLimited", detail=f"Please visit: {link}"))


def test_tenant_cannot_choose_the_dns_record() -> None:
    assert writable_record("*.apps.org", ["x.auth.org"], ["apps.org"]) == "x.auth.org"
    assert writable_record("*.tenant.org", ["_acme-challenge.apps.org"], ["apps.org"]) == "_acme-challenge.apps.org"
    for wildcard, aliases in (("*.mail.apps.org", []), ("*.tenant.org", ["www.apps.org"])):
        with pytest.raises(NameNotReady):
            writable_record(wildcard, aliases, ["apps.org"])


@pytest.mark.parametrize("address", ["127.0.0.1", "10.0.0.1", "169.254.169.254", "::1", "::ffff:169.254.169.254"])
async def test_precheck_sends_nothing_to_internal_addresses(address: str) -> None:
    with pytest.raises(NameNotReady, match="which the CA cannot reach"):
        await precheck.check_addresses("a.org", [address], AcmeJobRequest(job_id="", settings=PUBLIC), is_renewal=True)


def state_with(*statuses: AcmeStatus, **fields: Any) -> AcmeSnapshot:
    defaults: dict[str, Any] = {
        "now_s": NOW_S,
        "settings": PUBLIC,
        "records": {},
        "owners": {item.name: item.owner for item in statuses},
    }
    return AcmeSnapshot(statuses={item.name: item for item in statuses}, **(defaults | fields))


@pytest.mark.parametrize(
    ("old_count", "fields", "count", "delay_s"),
    [
        (2, {"error_kind": "refused"}, 3, 1200),
        (50, {"error_kind": "refused"}, 51, 21600),
        (2, {"error_kind": "precheck"}, 1, 60),
        (2, {}, 0, 5),
        (2, {"wait_s": 7199}, 0, 7199),
        (2, {"wait_s": 7201}, 0, 10800),
    ],
)
def test_delay_doubles_while_the_same_error_repeats(
    old_count: int, fields: dict[str, Any], count: int, delay_s: float
) -> None:
    old = AcmeStatus(
        name="a.org",
        error_kind="refused",
        failure_count=old_count,
        renew_at=7,
        ordered_at=(1, NOW_S - 1, NOW_S + DAY_S),
        blocked_until={"past": NOW_S, "kept": NOW_S + 1},
    )
    new = planning.apply_result(old, AcmeResult(settings_serial=3, retry_after_s={"new": 2}, **fields), NOW_S)
    assert (new.failure_count, new.next_attempt_at, new.attempted_at) == (count, NOW_S + delay_s, NOW_S)
    assert (new.renew_at, new.settings_serial, new.ordered_at, new.blocked_until) == (
        7,
        3,
        (NOW_S - 1,),
        {"kept": NOW_S + 1, "new": NOW_S + 2},
    )


def test_each_trigger_makes_a_name_due_while_one_ca_is_available() -> None:
    status = AcmeStatus(name="a.org", error="x", next_attempt_at=NOW_S + 9, settings_serial=PUBLIC.serial)
    assert (
        planning.next_due_at(
            state_with(
                status,
                replace(status, name="b.org", next_attempt_at=NOW_S),
                replace(status, name="c.org", next_attempt_at=NOW_S + 99),
            )
        )
        == NOW_S + 9
    )
    two_cas = replace(PUBLIC, cas=(*PUBLIC.cas, AcmeCa(directory="https://other")))
    for state in (
        state_with(replace(status, settings_serial=9)),
        state_with(replace(status, attempted_at=NOW_S + 61)),
        state_with(status, dns_changed={"a.org"}),
        state_with(replace(status, error=""), records={"a.org": record("a.org", "cluster_ca")}),
        state_with(replace(status, next_attempt_at=NOW_S, blocked_until={"https://ca": NOW_S + 9}), settings=two_cas),
    ):
        assert planning.choose_tasks(state) == (["a.org"], [])


def test_busy_names_count_against_the_limits_and_renewals_go_first() -> None:
    statuses = [AcmeStatus(name=name, owner="app", failure_count=int(name == "a")) for name in "abcdefghij"]
    assert planning.choose_tasks(state_with(*statuses, records={"d": record("d")}))[0] == ["d", "b"]
    assert planning.choose_tasks(state_with(*statuses, busy={"b"}))[0] == ["c"]
    assert planning.choose_tasks(state_with(*(replace(item, owner=item.name) for item in statuses), busy={"a"}))[
        0
    ] == list("bcdefgh")


def test_status_of_an_unrouted_name_is_kept_only_while_it_matters() -> None:
    ordered = AcmeStatus(name="ordered", ordered_at=(NOW_S,))
    state = state_with(
        *(AcmeStatus(name=name) for name in ("routed", "busy", "certified", "unused")),
        AcmeStatus(name="blocked", blocked_until={"ca": NOW_S + 1}),
        replace(ordered, error="x", error_kind="refused", failure_count=1, next_attempt_at=1),
        owners={"routed": ""},
        busy={"busy"},
        records={"certified": record("certified")},
    )
    assert dict(planning.obsolete_statuses(state)) == {"unused": None, "ordered": ordered}


def test_certificate_is_obsolete_only_under_an_issued_and_renewed_wildcard() -> None:
    records = {name: record(name) for name in ("x.a.org", "own.a.org", "*.a.org", "x.b.org", "*.b.org", "x.c.org")}
    records["y.a.org"] = record("y.a.org", "custom")
    state = state_with(records=records, owners=dict.fromkeys(("*.a.org", "own.a.org", "*.c.org"), ""))
    assert list(planning.obsolete_certificates(state)) == ["x.a.org"]


def test_missing_certificate_is_a_problem_only_for_a_failing_name_of_the_cluster() -> None:
    failing = [AcmeStatus(name=f"n{index}", error="x") for index in range(planning.PROBLEMS_MAX + 2)]
    state = state_with(*failing[2:], AcmeStatus(name="new"), AcmeStatus(name="tenant", owner="app", error="x"))
    assert [item.kind for item in planning.find_problems(state)] == ["certificate-missing"] * planning.PROBLEMS_MAX
    assert planning.find_problems(state_with(*failing))[planning.PROBLEMS_MAX].message.startswith("Another 2 ")
