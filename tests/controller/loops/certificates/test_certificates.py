"""The cluster CA and users' certificates, with a real controller and store."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

import msgspec
import pytest
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder
from cryptography.x509.verification import Store as TrustStore
from msgspec.json import encode
from msgspec.structs import replace

from controller import tables
from controller.loops.certificates.manager import CertificateManager
from controller.model.apps import App, NewApp
from controller.model.routes import NewCertificate, NewRoute, RouteChange
from controller.server.certificates import CertificateService
from controller.state.certificates import plan
from controller.state.certificates.cluster_ca import ensure_ca
from controller.state.certificates.plan import DAY_S
from controller.state.desired import DesiredState
from controller.state.store import ControllerStore
from discovery import clock
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from hostd.tables import PROBLEMS
from router.certificates import Certificates
from router.errors import CertificateNotFound, InvalidCertificate, InvalidRoute
from router.routes import Routes
from router.settings import update_acme_settings, update_settings
from router.tables import ACME_STATUSES, CERTIFICATES, ROUTES
from router.types import AcmeCa, AcmeSettings, AcmeStatus, CertificateRecord, CertificateSource, EdgeSettings, Route
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN
from tests.controller.loops.certificates.support import PUBLIC_CA, new_certificate
from tests.controller.state.support import APP
from tests.support.virtual_time import step_wall_clock
from tests.support.waiting import async_wait_until

SETTINGS = EdgeSettings(domain="c.test", alias_domains=("localhost", "1-2-3-4.sslip.io"))


def record(name: str, source: CertificateSource, owner: str = "", expires_at: float = 90 * DAY_S) -> CertificateRecord:
    return CertificateRecord(
        name=name,
        source=source,
        certificate="",
        private_key="",
        issuer="",
        issued_at=expires_at - 90 * DAY_S,
        expires_at=expires_at,
        owner=owner,
    )


def by_name(*records: CertificateRecord) -> dict[str, CertificateRecord]:
    return {record.name: record for record in records}


async def wait_for_record(store: Store, name: str, is_expected: Callable[[CertificateRecord], bool]) -> None:
    async def has_record() -> bool:
        return (found := await Certificates(store).get(name)) is not None and is_expected(found)

    await async_wait_until(f"{name} has the expected record", has_record, 90)


async def wait_for_names(store: Store, *names: str) -> dict[str, CertificateRecord]:
    async def has_names() -> bool:
        return (await Certificates(store).list()).keys() == set(names)

    await async_wait_until(f"the records are {names}", has_names, 90)
    return await Certificates(store).list()


def test_names_share_a_wildcard_only_where_clients_accept_it() -> None:
    routes = [
        Route(id="1", kind="http", service="s", owner="a", domain="a.c.test"),
        Route(id="2", kind="http", service="s", owner="b", domain="b.c.test"),
        Route(id="3", kind="http", service="s", owner="b", domain="*.b.test"),
        Route(id="4", kind="http", service="s", owner="b", domain="192.0.2.1"),
        Route(id="5", kind="tcp", service="s", owner="b", domain="db.test", port=1, tls_mode="terminate"),
        Route(id="6", kind="tcp", service="s", owner="b", domain="own.test", port=1, tls_mode="passthrough"),
    ]
    owners = plan.name_owners(routes, SETTINGS)
    needed = {"*.c.test", "*.1-2-3-4.sslip.io", "a.localhost", "b.localhost", "*.b.test", "db.test"}
    assert plan.needed_names(owners, SETTINGS, {}) == needed
    public = by_name(record("*.c.test", "acme"), record("db.test", "custom", "b"))
    assert plan.needed_names(owners, SETTINGS, public) == needed - public.keys()
    one_apps_wildcard = by_name(record("*.c.test", "custom", "b"))
    assert plan.needed_names(owners, SETTINGS, one_apps_wildcard) == needed - {"*.c.test"} | {"a.c.test"}


def test_alias_domain_with_a_route_or_a_public_record_is_planned_name_by_name() -> None:
    aliases = ("localhost", "old.test", "plain.test", "routed.test", "custom.test", "wildcard.test")
    settings = EdgeSettings(domain="a.test", alias_domains=aliases, previous_domains=("old.test",))
    routes = [Route(id=name, kind="http", service="web", domain=name) for name in ("x.a.test", "x.routed.test")]
    records = by_name(
        record("x.custom.test", "custom"), record("*.wildcard.test", "acme"), record("*.plain.test", "cluster_ca")
    )
    assert plan.wildcard_only_domains(routes, settings, records) == {"plain.test"}
    assert plan.wildcard_only_domains(routes[1:], settings, records) == set()


def test_public_records_are_not_removed_at_once_because_of_the_calendar() -> None:
    owners, acme = {"a.c.test": "a"}, record("a.c.test", "acme")
    newer_wildcard = by_name(record("*.c.test", "acme", expires_at=150 * DAY_S))
    assert plan.grace_period_s(acme, {}, {}, 89 * DAY_S) == math.inf
    assert plan.grace_period_s(acme, owners, {}, 91 * DAY_S) == plan.EXPIRED_GRACE_S
    assert plan.grace_period_s(acme, owners, newer_wildcard, 60 * DAY_S) == math.inf
    assert plan.grace_period_s(acme, owners, newer_wildcard, 85 * DAY_S) == 0
    assert plan.grace_period_s(record("a.c.test", "custom", "a"), owners, newer_wildcard, 999 * DAY_S) == math.inf
    assert plan.grace_period_s(record("a.c.test", "custom", "a"), {}, {}, 0) == plan.UNROUTED_GRACE_S


@pytest.mark.parametrize("signer_in_process", [None], ids=["real_signer"])
async def test_cluster_ca_certifies_routed_names_until_a_public_certificate_covers_them(
    client: FullControllerClient, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await raw_store.get(tables.CLUSTER_CA.key()) is None
    await client.create_app(NewApp(name="shop"))
    long_name = f"{'x' * 63}.shop.test"
    route = await client.add_route("shop", NewRoute(domain=long_name))
    default_names = (f"*.{DOMAIN}", "shop.localhost")
    records = await wait_for_names(raw_store, *default_names, long_name)
    ca = await ensure_ca(raw_store)
    policy = PolicyBuilder().store(TrustStore([x509.load_pem_x509_certificate(ca.certificate.encode())]))
    for name, info in (await client.certificates("shop")).items():
        leaf = x509.load_pem_x509_certificate(records[info.certificate_name].certificate.encode())
        policy.build_server_verifier(x509.DNSName(name)).verify(leaf, [])

    acme = record("*.shop.test", "acme", expires_at=clock.now_s() + DAY_S)
    await Certificates(raw_store).put(acme)
    await wait_for_names(raw_store, *default_names, acme.name)
    monkeypatch.setattr(plan, "EXPIRED_GRACE_S", 0)
    await Certificates(raw_store).put(replace(acme, expires_at=1))
    await wait_for_names(raw_store, *default_names, long_name)
    await client.remove_route("shop", route.id)
    await wait_for_names(raw_store, *default_names)

    await raw_store.delete(tables.CLUSTER_CA.key())
    await wait_for_record(raw_store, "shop.localhost", lambda found: found.issuer != ca.name)


@pytest.mark.parametrize("offset_days", [-3650, 3650])
async def test_wrong_clock_is_recovered_from_and_spares_public_certificates(
    client: FullControllerClient, raw_store: Store, offset_days: int
) -> None:
    await client.create_app(NewApp(name="shop"))
    await Certificates(raw_store).put(acme := record(f"shop.{DOMAIN}", "acme", expires_at=clock.now_s() + DAY_S))
    for step_days in (0, offset_days, -offset_days):
        step_wall_clock(step_days * DAY_S)
        await wait_for_record(raw_store, "shop.localhost", lambda r: r.issued_at < clock.now_s() < r.expires_at)
    assert await Certificates(raw_store).get(acme.name) == acme


async def test_app_manages_certificates_only_for_its_own_names(client: FullControllerClient, raw_store: Store) -> None:
    for name in ("shop", "blog"):
        await client.create_app(NewApp(name=name))
        route = await client.add_route(name, NewRoute(domain=f"{name}.site.test"))
    wildcard = new_certificate("*.site.test")
    assert await client.add_certificate("blog", wildcard) == ["blog.site.test"]
    for app, new in (
        ("blog", replace(wildcard, names=("shop.site.test",))),
        ("blog", replace(wildcard, names=("*.site.test",))),
        ("blog", new_certificate("shop.site.test")),
        ("", wildcard),
    ):
        with pytest.raises(InvalidCertificate, match=r"routed to blog|cluster's domains"):
            await client.add_certificate(app, new)
    for app in ("shop", ""):
        with pytest.raises(CertificateNotFound):
            await client.remove_certificate(app, "blog.site.test")

    await client.remove_route("blog", route.id)
    await client.add_route("shop", NewRoute(domain="blog.site.test"))
    assert (await client.certificates("shop"))["blog.site.test"].source != "custom"
    with pytest.raises(InvalidCertificate):  # The former owner's key is not reused.
        await client.add_certificate("shop", replace(wildcard, private_key="", names=("blog.site.test",)))
    await wait_for_record(raw_store, "blog.site.test", lambda found: found.source == "cluster_ca")


async def test_certificate_of_a_route_becomes_a_record(client: FullControllerClient, raw_store: Store) -> None:
    await client.create_app(NewApp(name="shop"))
    first, second = new_certificate("a.test"), new_certificate("a.test")
    with pytest.raises(InvalidCertificate, match="does not belong"):
        await client.add_route(
            "shop", NewRoute(domain="a.test", certificate=first.certificate, private_key=second.private_key)
        )
    route = await client.add_route(
        "shop", NewRoute(domain="A.test", certificate=first.certificate, private_key=first.private_key)
    )
    assert not (await Routes(raw_store).get(route.id)).certificate
    with pytest.raises(InvalidCertificate, match="does not belong"):
        await client.change_route("shop", route.id, RouteChange(certificate=second.certificate, is_sticky=True))
    assert not (await Routes(raw_store).get(route.id)).is_sticky
    with_chain = first.certificate + PUBLIC_CA.certificate_pem.decode()
    await client.change_route("shop", route.id, RouteChange(certificate=with_chain))
    await wait_for_record(raw_store, "a.test", lambda found: found.certificate == with_chain)
    await client.change_route("shop", route.id, RouteChange(certificate="", private_key=""))
    await wait_for_record(raw_store, "a.test", lambda found: found.source == "cluster_ca")
    with pytest.raises(InvalidRoute, match="does not terminate TLS"):
        await client.add_route("shop", NewRoute(kind="tcp", certificate=first.certificate))


async def test_inline_certificate_is_listed_warned_about_replaced_and_removed(
    client: FullControllerClient, raw_store: Store
) -> None:
    async def warned_names() -> list[str]:
        reports = (await PROBLEMS.list(raw_store, "certificates/")).complete().values()
        return [problem.message for report in reports for problem in report]

    async def wait_for_warnings(*messages: str) -> None:
        async def has_warnings() -> bool:
            return await warned_names() == [f"The certificate that was added for {message}." for message in messages]

        await async_wait_until(f"the warnings are {messages}", has_warnings, 60)

    await client.create_app(NewApp(name="shop"))
    for name, days in (("a.test", 6), ("b.test", -1)):
        route, new = await client.add_route("shop", NewRoute(domain=name)), new_certificate(name, days=days)
        await Routes(raw_store).update(route.id, certificate=new.certificate, private_key=new.private_key)
    info = (await client.certificates("shop"))["a.test"]
    assert (info.source, info.issuer) == ("custom", "Public CA")
    await wait_for_warnings("a.test expires in 5 days", "b.test has expired")
    await client.add_certificate("shop", new_certificate("a.test", days=11))
    await client.remove_certificate("shop", "b.test")
    assert not any(route.certificate for route in await Routes(raw_store).list())
    await wait_for_warnings("a.test expires in 10 days")
    await client.add_certificate("shop", new_certificate("a.test"))
    await wait_for_warnings()


async def test_cluster_ca_does_not_hide_the_inline_wildcard_of_an_updated_cluster(
    client: FullControllerClient, raw_store: Store
) -> None:
    await client.create_app(NewApp(name="shop"))
    route, new = await client.add_route("shop", NewRoute(domain="*.shop.test")), new_certificate("*.shop.test")
    await Routes(raw_store).update(route.id, certificate=new.certificate, private_key=new.private_key)
    for name in ("www.shop.test", "other.test"):
        await client.add_route("shop", NewRoute(domain=name))
    await wait_for_names(raw_store, f"*.{DOMAIN}", "shop.localhost", "*.shop.test", "other.test")
    assert (await client.certificates("shop"))["www.shop.test"].issuer == "Public CA"


@pytest.mark.parametrize("wildcard", ["none", "inline", "unreadable", "shared", "own", "unrouted"])
async def test_route_that_is_added_later_gets_a_certificate_unless_a_served_wildcard_covers_it(
    client: FullControllerClient, raw_store: Store, wildcard: str
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    if wildcard in ("inline", "own"):
        route, new = await client.add_route("shop", NewRoute(domain="*.shop.test")), new_certificate("*.shop.test")
    if wildcard == "inline":
        await Routes(raw_store).update(route.id, certificate=new.certificate, private_key=new.private_key)
    elif wildcard == "unreadable":
        await raw_store.put(CERTIFICATES.key("*.shop.test"), b"{")
    elif wildcard != "none":
        await Certificates(raw_store).put(record("*.shop.test", "custom", "" if wildcard == "shared" else app.id))
    await wait_for_record(raw_store, "shop.localhost", bool)
    await asyncio.sleep(5)
    for name in ("www.shop.test", "www.z.test"):
        await client.add_route("shop", NewRoute(domain=name))
    await wait_for_record(raw_store, "www.z.test", bool)
    assert bool(await Certificates(raw_store).get("www.shop.test")) == (wildcard in ("none", "unrouted"))


async def test_listing_shows_the_end_of_a_rate_limit_and_why_a_wildcard_is_not_ordered(
    client: FullControllerClient, raw_store: Store
) -> None:
    await client.create_app(NewApp(name="shop"))
    for name in ("shop.org", "*.shop.org"):
        await client.add_route("shop", NewRoute(domain=name))
    end_s = clock.now_s() + DAY_S
    status = AcmeStatus(name="shop.org", error="rate limited", next_attempt_at=5, blocked_until={"https://ca": end_s})
    await raw_store.put(ACME_STATUSES.key(status.name), msgspec.json.encode(status))
    await update_acme_settings(raw_store, lambda _: AcmeSettings(cas=(AcmeCa(directory="https://ca"),)))
    infos = await client.certificates("shop")
    assert infos["shop.org"].next_attempt_at == end_s
    assert "needs DNS-01" in infos["*.shop.org"].error


async def test_listing_shows_the_last_acme_error(client: FullControllerClient, raw_store: Store) -> None:
    await client.create_app(NewApp(name="shop"))
    await wait_for_names(raw_store, f"*.{DOMAIN}", "shop.localhost")
    status = AcmeStatus(name=f"*.{DOMAIN}", error="refused", error_kind="refused", next_attempt_at=5)
    await raw_store.put(ACME_STATUSES.key(status.name), msgspec.json.encode(status))
    errors = {name: (info.error, info.next_attempt_at) for name, info in (await client.certificates("shop")).items()}
    assert errors == {f"shop.{DOMAIN}": ("refused", 5), "shop.localhost": ("", 0)}


def test_cluster_ca_renews_120_days_early_and_replaces_any_other_record() -> None:
    own = replace(record("a.test", "cluster_ca", expires_at=200 * DAY_S), issued_at=0)
    assert [plan.is_due(own, "", day * DAY_S) for day in (-1, 0, 79, 80)] == [True, False, False, True]
    assert plan.is_due(replace(own, source="acme"), "", 0)


def test_shared_certificate_and_the_last_days_of_a_wildcard_are_kept() -> None:
    wildcard = record("*.c.test", "acme")
    assert plan.grace_period_s(wildcard, {}, by_name(wildcard), 89 * DAY_S) == math.inf
    assert plan.grace_period_s(record("*.c.test", "custom"), {}, {}, 999 * DAY_S) == math.inf
    assert plan.grace_period_s(record("a.test", "custom", "a"), {"a.test": "b"}, {}, 0) == 0


@pytest.mark.parametrize(
    ("lifetime_days", "days", "state"),
    [
        (90, 22, ""),
        (90, 21, "expires in 21 days."),
        (8, 3, ""),
        (8, 2, "expires in 2 days."),
        (8, 1.5, "expires within two days."),
        (8, 0.5, "expires within two days."),
    ],
)
def test_warning_starts_in_the_last_three_weeks_or_the_last_quarter(
    lifetime_days: int, days: float, state: str
) -> None:
    shared = replace(record("a.test", "custom", expires_at=0), issued_at=-lifetime_days * DAY_S)
    warning = plan.expiry_warning(shared, "", -days * DAY_S)
    assert (warning.message.partition("a.test ")[2] if warning else "") == state
    assert not warning or "`flynn cert add --shared" in warning.hint


async def test_shared_certificate_in_one_file_serves_apps_and_acme_records_cannot_be_removed(raw_store: Store) -> None:
    await update_settings(raw_store, lambda _: EdgeSettings(domain="c.test"))
    for owner in "abc":
        await Routes(raw_store).add(Route(id=owner, kind="http", service="s", owner=owner, domain=f"{owner}.c.test"))
    service, new = CertificateService(raw_store), new_certificate("*.c.test")
    await service.add(
        None, NewCertificate(certificate=new.certificate + new.private_key, names=("*.C.test.",)), lambda _: True
    )
    await Certificates(raw_store).put(record("b.c.test", "acme"))
    for name in ("*.c.test", "b.c.test"):
        await raw_store.put(ACME_STATUSES.key(name), encode(AcmeStatus(name=name, error="x", renew_at=5)))
    infos = await service.describe([App(id=id, name=id) for id in "ab"], includes_shared=True)
    assert [(info.app, info.certificate_name, info.error, info.renew_at) for info in infos] == [
        ("", "*.c.test", "", 0),
        ("a", "*.c.test", "", 0),
        ("b", "b.c.test", "x", 5),
    ]
    with pytest.raises(CertificateNotFound):
        await service.remove("", "b.c.test")


def test_alias_yields_to_any_route_with_that_domain() -> None:
    default = Route(id="1", kind="http", service="s", owner="a", domain="a.c.test")
    other = replace(default, id="2", owner="b", domain="a.localhost")
    assert plan.name_owners([default, other], SETTINGS)["a.localhost"] == "b"
    assert "a.localhost" not in plan.name_owners(
        [default, replace(other, kind="tcp", tls_mode="passthrough")], SETTINGS
    )


async def test_manager_recovers_from_a_broken_ca_and_keeps_an_unrouted_certificate_for_a_while(
    store: ControllerStore,
) -> None:
    await store.create_app(APP)
    await store.create_app(App(id="system", name="router", meta={"system": "true"}))
    for name, owner in (("new.test", APP.id), ("own.test", APP.id), ("system.test", "system")):
        await Routes(store.raw).add(Route(id=name, kind="http", service="s", owner=owner, domain=name))
    kept = by_name(
        record("own.test", "custom", APP.id),
        record("system.test", "custom", "system"),
        record("*.c.test", "custom"),
        record("acme.test", "acme"),
    )
    for item in (*kept.values(), record("unrouted.test", "custom", APP.id)):
        await Certificates(store.raw).put(item)
    await store.raw.put(tables.CLUSTER_CA.key(), b"malformed")
    async with supervise() as supervisor:
        informers = Informers(store.raw, supervisor)
        CertificateManager(store.raw, DesiredState(informers)).start(supervisor, informers)
        await asyncio.sleep(1)
        reports = (await PROBLEMS.list(store.raw)).complete()
        assert [(source, item.app, item.subject) for source, (item,) in reports.items()] == [
            ("certificates", "", "*.c.test"),
            (f"certificates/{APP.id}", "shop", "own.test"),
        ]
        await store.raw.delete(tables.CLUSTER_CA.key())
        issued = (await wait_for_names(store.raw, *kept, "new.test", "unrouted.test"))["new.test"]
        assert (issued.issued_at, issued.expires_at) == pytest.approx(
            (clock.now_s() - 365 * DAY_S, clock.now_s() + 365 * DAY_S), abs=3600
        )
        await asyncio.sleep(plan.UNROUTED_GRACE_S)
        step_wall_clock(3600)
        assert await wait_for_names(store.raw, *kept, "new.test") == kept | by_name(issued)


async def test_renewal_reuses_the_inline_key_and_leaves_other_routes_alone(raw_store: Store) -> None:
    service, new = CertificateService(raw_store), new_certificate("a.test", "b.test")
    for id in "ab":
        await Routes(raw_store).add(
            Route(
                id=id,
                kind="http",
                service="s",
                owner=APP.id,
                domain=f"{id}.test",
                certificate=new.certificate,
                private_key=new.private_key,
            )
        )
    with pytest.raises(CertificateNotFound):
        await service.remove("other", "a.test")
    with pytest.raises(InvalidCertificate, match="no DNS names"):
        await service.add(APP, NewCertificate(certificate=PUBLIC_CA.certificate_pem.decode()), lambda _: True)
    assert await service.add(APP, replace(new, private_key="", names=("a.test",)), lambda _: True) == ["a.test"]
    assert [route.domain for route in await Routes(raw_store).list() if route.private_key] == ["b.test"]
    assert [round((info.expires_at - clock.now_s()) / DAY_S) for info in await service.describe([APP])] == [90, 90]


async def test_only_an_apps_wildcard_that_acme_should_cover_has_an_eligibility_error(raw_store: Store) -> None:
    async def failing_names() -> list[str]:
        return [
            info.name
            for info in await CertificateService(raw_store).describe([APP], includes_shared=True)
            if info.error
        ]

    await update_settings(raw_store, lambda _: EdgeSettings(domain="c.org"))
    for name in ("*.a.org", "*.own.org", "a.test"):
        await Routes(raw_store).add(Route(id=name.lstrip("*."), kind="http", service="s", owner=APP.id, domain=name))
    for item in (record("*.own.org", "custom", APP.id), record("*.a.org", "cluster_ca")):
        await Certificates(raw_store).put(item)
    assert await failing_names() == []
    await update_acme_settings(raw_store, lambda _: AcmeSettings(cas=(AcmeCa(directory="https://ca"),)))
    assert await failing_names() == ["*.a.org"]


async def test_new_leader_neither_removes_nor_hides_a_certificate_behind_an_unreadable_record(raw_store: Store) -> None:
    kept = by_name(record("own.test", "custom", "a"), record("*.own.test", "custom", "a"))
    for item in kept.values():
        await Certificates(raw_store).put(item)
    for name in (*kept, "www.own.test"):
        await raw_store.put(ROUTES.key(f"http/{name}/"), b"{")
    await raw_store.put(CERTIFICATES.key("*.broken.test"), b"{")
    for name in ("*.broken.test", "www.broken.test", "new.test"):
        await Routes(raw_store).add(Route(id=name, kind="http", service="s", owner="b", domain=name))
    async with supervise() as supervisor:
        informers = Informers(raw_store, supervisor)
        CertificateManager(raw_store, DesiredState(informers)).start(supervisor, informers)
        await asyncio.sleep(3 * plan.UNROUTED_GRACE_S)
        assert (await wait_for_names(raw_store, *kept, "new.test")).items() > kept.items()
        assert not supervisor.health.failure_counts
