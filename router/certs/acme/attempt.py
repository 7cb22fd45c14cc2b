"""One attempt for one name: decide whether a certificate is due, check the name, and order from each CA in turn.

The CA's clock decides whether a renewal is due. A node with a wrong clock therefore causes a check, but no order.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import TypeVar

from acme import challenges, messages
from cryptography import x509
from msgspec.structs import replace

from discovery import clock
from discovery.wire.errors import ServiceError, Unavailable
from discovery.wire.tls.certificates import create_key_pem
from router.certificates import certificate_record
from router.certs.acme import dns01, precheck, renewal
from router.certs.acme.ca import CaSession, describe_problem
from router.certs.acme.work import NameWork
from router.errors import CaRefused, CaUnavailable, DnsUpdateFailed, InvalidCertificate, NameNotReady
from router.routes import lookup_name
from router.types import AcmeCa, AcmeErrorKind, AcmeJobRequest, AcmeResult, AcmeTask, CertificateRecord, PendingOrder

log = logging.getLogger(__name__)
POLL_TIMEOUT_S = 90.0
"""How long an attempt waits for a validation or a certificate. The next attempt resumes the order."""
POLL_INTERVAL_S, POLL_INTERVAL_MAX_S = 1.0, 10.0
"""The default and the limit for a poll's `Retry-After`. Some CAs send a whole day for an order that takes seconds."""
RESUME_ATTEMPTS = 3
"""How often an order at an unavailable CA is resumed before the other CA is tried."""
PolledT = TypeVar("PolledT", messages.Order, messages.Authorization)


class CertificateAttempt:
    """The processing of one `AcmeTask`."""

    def __init__(self, request: AcmeJobRequest, task: AcmeTask, work: NameWork, dns: dns01.ChallengeRecords) -> None:
        self._request, self._task, self._work, self._dns = request, task, work, dns
        self._cas = {ca.directory: ca for ca in request.settings.cas}
        self._current = x509.load_pem_x509_certificate(task.certificate.encode()) if task.certificate else None
        self._result = AcmeResult(settings_serial=request.settings.serial, renew_at=task.renew_at)
        self._order: PendingOrder | None = None
        self._txt_record = ""
        self._sessions: dict[str, CaSession | CaUnavailable] = {}
        self._cleanup = ExitStack()

    async def run(self) -> None:
        """Process the task and store its result. Raises `WorkLost`."""
        order = await self._work.load_order()
        self._order = order if order and order.directory in self._cas else None
        with self._cleanup:
            try:
                if self._order or await self._is_due():
                    await self._check_name()
                    await self._order_from_any_ca()
            except NameNotReady as error:
                self._fail("precheck", error)
            except DnsUpdateFailed as error:
                self._fail("unavailable", error)
        outcome = "issued" if self._result.record else self._result.error or "no renewal is due"
        log.info("%s: %s", self._task.name, outcome)
        await self._work.finish(self._result, self._order)

    def _fail(self, kind: AcmeErrorKind, error: ServiceError) -> None:
        """Add an error to the result. A refusal by any CA selects the longer backoff."""
        text = "; ".join(filter(None, (self._result.error, error.message, error.hint)))
        kind = "refused" if self._result.error_kind == "refused" else kind
        self._result = replace(self._result, error=text, error_kind=kind)

    async def _session(self, ca: AcmeCa) -> CaSession:
        """Return the open session with a CA. Raises `CaUnavailable`, without contacting a failed CA again."""
        if ca.directory not in self._sessions:
            session = self._cleanup.enter_context(closing(CaSession(ca, self._request.settings.account_key)))
            try:
                if ca.directory in self._task.blocked_directories:
                    raise CaUnavailable(f"{session.host} asked for a pause (Retry-After)")
                await asyncio.to_thread(session.open)
                self._sessions[ca.directory] = session
            except (CaUnavailable, CaRefused) as error:
                self._sessions[ca.directory] = CaUnavailable(error.message, **error.detail)
        if isinstance(outcome := self._sessions[ca.directory], CaUnavailable):
            raise outcome
        return outcome

    async def _now_s(self) -> float:
        """Return the time of the first CA that responds, or else of this node."""
        for ca in sorted(self._cas.values(), key=lambda ca: ca.directory not in self._sessions):
            with suppress(CaUnavailable):
                return (await self._session(ca)).now_s()
        return clock.now_s()

    async def _is_due(self) -> bool:
        if self._current is None or self._task.directory not in ("", *self._cas):
            return True  # A certificate from a CA that is no longer configured, such as a staging CA, is replaced.
        await self._plan_renewal(self._current, self._task.directory, is_new=False)
        return self._result.wait_s <= 0

    async def _plan_renewal(self, certificate: x509.Certificate, directory: str, *, is_new: bool) -> None:
        """Put the renewal time, and the time until it or the next ARI request, into the result."""
        by_lifetime = renewal.time_by_lifetime(certificate)
        renew_at, poll_s = by_lifetime if is_new else self._task.renew_at or by_lifetime, math.inf
        try:
            session = await self._session(self._cas[directory]) if directory else None
            if session and session.has_ari and (certificate_id := renewal.certificate_id(certificate)):
                window = await asyncio.to_thread(session.renewal_window, certificate_id)
                renew_at, poll_s = renewal.time_in_window(certificate, *window), session.retry_after_s
                poll_s = renewal.poll_interval_s(poll_s)
        except (CaUnavailable, CaRefused) as error:
            log.warning("%s: no renewal information: %s", self._task.name, error.message)
            poll_s = renewal.poll_interval_s(error.detail.get("retry_after_s", 0))
        now_s = await self._now_s()
        if is_new and renew_at <= now_s:  # Following this window would renew in a loop.
            renew_at = by_lifetime
        self._result = replace(self._result, renew_at=renew_at, wait_s=min(renew_at - now_s, poll_s))

    async def _check_name(self) -> None:
        name, settings = self._task.name, self._request.settings
        is_wildcard = name.startswith("*.")
        if not is_wildcard and (self._order or not settings.has_precheck):
            return
        try:
            answers = await lookup_name(name, settings.resolver)
        except Unavailable as error:
            raise NameNotReady(error.message, hint=error.hint) from error
        self._result = replace(self._result, dns_answers=answers)
        if not is_wildcard:
            await precheck.check_addresses(name, answers, self._request, is_renewal=self._current is not None)
        elif settings.dns_provider is None:
            raise NameNotReady("a wildcard needs DNS-01", hint="the operator can set it up with `hostd acme dns`")
        else:
            self._txt_record = dns01.writable_record(name, answers, settings.dns_domains or self._task.cluster_domains)

    async def _order_from_any_ca(self) -> None:
        resumed = self._order.directory if self._order else ""
        for ca in sorted(self._cas.values(), key=lambda ca: ca.directory != resumed):
            try:
                record = await self._complete_order(await self._session(ca))
            except (CaRefused, InvalidCertificate) as error:
                self._order = None
                self._fail("refused", error)
            except CaUnavailable as error:
                self._fail("unavailable", error)
                if delay_s := error.detail.get("retry_after_s"):
                    delays_s = self._result.retry_after_s | {ca.directory: delay_s}
                    self._result = replace(self._result, retry_after_s=delays_s)
                if self._order and self._task.failure_count < RESUME_ATTEMPTS:
                    return
            else:
                self._order = None
                self._result = replace(self._result, record=record, error="", error_kind="")
                leaf = x509.load_pem_x509_certificate(record.certificate.encode())
                await self._plan_renewal(leaf, ca.directory, is_new=True)
                return

    async def _ensure_order(self, session: CaSession) -> PendingOrder:
        """Return the name's order at this CA. Create it only if no earlier attempt did, even one that crashed."""
        name, directory, url = self._task.name, session.ca.directory, ""
        if self._order and self._order.directory == directory:
            if self._order.url:
                return self._order
            order, url = self._order, await asyncio.to_thread(session.find_order, name)
        else:
            order = PendingOrder(directory=directory, private_key=create_key_pem())
        if not url:
            self._order = order
            await self._work.save_order(order)
            can_replace = session.has_ari and directory == self._task.directory
            replaces = renewal.certificate_id(self._current) if self._current and can_replace else ""
            try:
                url = await asyncio.to_thread(session.create_order, name, replaces)
            except CaUnavailable as error:
                if error.detail["status"]:  # The CA answered, so there is no order to resume.
                    self._order = None
                raise
        self._order, self._result = replace(order, url=url), replace(self._result, has_ordered=True)
        await self._work.save_order(self._order)
        return self._order

    async def _complete_order(self, session: CaSession) -> CertificateRecord:
        """Advance the order from any state (RFC 8555, section 7.1.6) to its certificate."""
        name, pending = self._task.name, await self._ensure_order(session)
        order = await asyncio.to_thread(session.order, pending.url)
        if order.status != messages.STATUS_VALID:
            for url in order.authorizations:
                await self._authorize(session, url)
            order = await self._poll(session, session.order, pending.url)
        if order.status == messages.STATUS_READY:
            await asyncio.to_thread(session.finalize, order, name, pending.private_key)
            order = await self._poll(session, session.order, pending.url)
        if order.status != messages.STATUS_VALID:
            raise CaRefused(f"{session.host} did not issue the certificate: {describe_problem(order.error)}")
        chain = await asyncio.to_thread(session.download, order)
        record = certificate_record(name, "acme", chain, pending.private_key, now_s=None)
        return replace(record, directory=session.ca.directory)

    async def _authorize(self, session: CaSession, url: str) -> None:
        authorization = await asyncio.to_thread(session.authorization, url)
        kind = challenges.DNS01 if self._txt_record else challenges.HTTP01
        challenge = next((item for item in authorization.challenges if isinstance(item.chall, kind)), None)
        if authorization.status == messages.STATUS_PENDING:
            if challenge is None:
                raise CaRefused(f"{session.host} does not offer the {kind.typ} challenge")
            if self._txt_record:
                authorization = await self._validate_by_dns(session, url, challenge)
            else:
                authorization = await self._validate(session, url, challenge)
        elif challenge and self._txt_record:  # An attempt that crashed may have left its record.
            async with self._dns.lock:
                await self._dns.withdraw(self._txt_record, challenge.chall.validation(session.key))
        if authorization.status != messages.STATUS_VALID:
            problem = next((item.error for item in authorization.challenges if item.error), None)
            reason = describe_problem(problem) if problem else f"the authorization is {authorization.status.name}"
            raise CaRefused(f"{session.host} failed to validate the name: {reason}")

    async def _validate_by_dns(
        self, session: CaSession, url: str, challenge: messages.ChallengeBody
    ) -> messages.Authorization:
        value = challenge.chall.validation(session.key)
        async with self._dns.lock:
            try:
                await self._dns.publish(self._txt_record, value)
                authorization = await self._validate(session, url, challenge)
            except ServiceError:  # After any other error, the record stays for the job's successor.
                await self._dns.withdraw(self._txt_record, value)
                raise
            await self._dns.withdraw(self._txt_record, value)
            return authorization

    async def _validate(
        self, session: CaSession, url: str, challenge: messages.ChallengeBody
    ) -> messages.Authorization:
        if challenge.status == messages.STATUS_PENDING:
            try:
                await asyncio.to_thread(session.answer, challenge)
            except CaRefused:  # A CA refuses a second answer, and the first may just have been validated.
                if (await asyncio.to_thread(session.authorization, url)).status == messages.STATUS_PENDING:
                    raise
        return await self._poll(session, session.authorization, url)

    async def _poll(self, session: CaSession, fetch: Callable[[str], PolledT], url: str) -> PolledT:
        """Fetch an order or authorization until it is neither pending nor processing."""
        deadline_s = clock.monotonic_s() + POLL_TIMEOUT_S
        while True:
            resource = await asyncio.to_thread(fetch, url)
            if resource.status not in (messages.STATUS_PENDING, messages.STATUS_PROCESSING):
                return resource
            delay_s = min(session.retry_after_s or POLL_INTERVAL_S, POLL_INTERVAL_MAX_S)
            if clock.monotonic_s() + delay_s > deadline_s:
                raise CaUnavailable(f"{session.host} is still processing the order")
            await asyncio.sleep(delay_s)
