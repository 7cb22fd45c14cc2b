"""Blocking requests to one ACME CA, through certbot's `acme` library.

The library's order methods can neither resume an order from its URL nor send `replaces`, so orders use its message
types and its signing transport directly.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from email.utils import parsedate_to_datetime
from typing import Any, TypeVar
from urllib.parse import urlsplit

import josepy
from acme import challenges, client, crypto_util, errors, messages
from cryptography import x509

from discovery import clock
from discovery.wire.version import VERSION
from router.errors import CaRefused, CaUnavailable
from router.types import AcmeCa

REQUEST_TIMEOUT_S = 20
NONCE_ATTEMPTS = 20
RATE_LIMIT_DEFAULT_S = 3600.0
RETRY_AFTER_MAX_S = 7 * 86400.0
_SEARCHED_ORDERS_MAX = 50
_MESSAGE_LENGTH_MAX = 1000
"""Let's Encrypt's message for a paused account contains a long URL, which must stay whole."""
STATUS_EXPIRED = messages.Status("expired")
"""RFC 8555, section 7.1.4 has this status, but the library decodes only those that have been instantiated."""
T = TypeVar("T")


class _ReplacingOrder(messages.NewOrder):
    """An order that names the certificate it renews (RFC 9773, section 5)."""

    replaces: str = josepy.field("replaces", omitempty=True)


def load_account_key(pem: str) -> josepy.JWK:
    """Return an account key in the form that signs requests."""
    return josepy.JWKEC.load(pem.encode())


def describe_problem(problem: messages.Error | None) -> str:
    """Return a CA's problem document (RFC 8555, section 6.7) as one line of bounded length."""
    if problem is None:
        return "no reason given"
    details = [part.detail for part in (problem, *(problem.subproblems or ())) if part.detail]
    text = " ".join("; ".join(details).split())[:_MESSAGE_LENGTH_MAX]
    return f"{text} ({str(problem.typ).rpartition(':')[2][:40]})"


class CaSession:
    """A connection to a CA, for one thread at a time. Call `open` first.

    All requests raise `CaRefused` for a client error, and `CaUnavailable` for a rate limit or any other failure.
    """

    def __init__(self, ca: AcmeCa, account_key: str) -> None:
        self.ca = ca
        self.host = urlsplit(ca.directory).netloc
        self.key = load_account_key(account_key)
        self.directory = messages.Directory({})
        self.retry_after_s = 0.0
        """The `Retry-After` of the last response, or 0."""
        self._status = 0
        self._clock_offset_s = clock.now_s() - clock.monotonic_s()
        self._cleanup = ExitStack()
        trusted: Any = True  # `requests` also accepts the path of a CA file.
        if ca.ca_pem:
            file = self._cleanup.enter_context(tempfile.NamedTemporaryFile(buffering=0))
            file.write(ca.ca_pem.encode())
            trusted = file.name
        account = messages.RegistrationResource(uri=ca.account_url) if ca.account_url else None
        self._network = client.ClientNetwork(
            self.key, account, josepy.ES256, trusted, user_agent=f"hostd/{VERSION}", timeout=REQUEST_TIMEOUT_S
        )
        self._network.session.hooks["response"].append(self._observe)
        self._cleanup.callback(self._network.session.close)

    def close(self) -> None:
        """Close the connection."""
        self._cleanup.close()

    def now_s(self) -> float:
        """Return the Unix time according to the CA, or according to this node until the CA has responded."""
        return clock.monotonic_s() + self._clock_offset_s

    def _observe(self, response: Any, **_: object) -> None:
        """Record the status and headers, which the library's exceptions omit."""
        self._status, self.retry_after_s = response.status_code, 0.0
        with suppress(ValueError):
            self._clock_offset_s = parsedate_to_datetime(response.headers.get("Date")).timestamp() - clock.monotonic_s()
        with suppress(ValueError):
            text = response.headers.get("Retry-After", "")
            delay_s = int(text) if text.isdecimal() else parsedate_to_datetime(text).timestamp() - self.now_s()
            self.retry_after_s = min(max(delay_s, 0.0), RETRY_AFTER_MAX_S)

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        self._status, self.retry_after_s = 0, 0.0
        try:
            yield
        except OSError as error:  # includes the errors of `requests`
            raise CaUnavailable(f"cannot reach {self.host}: {_root_cause(error)}", status=0) from error
        except (errors.Error, josepy.Error, ValueError, KeyError, TypeError) as error:
            is_problem = isinstance(error, messages.Error)
            reason = describe_problem(error) if isinstance(error, messages.Error) else f"HTTP status {self._status}"
            if self._status == 429:
                delay_s = self.retry_after_s or RATE_LIMIT_DEFAULT_S
                message = f"{self.host} is rate limiting: {reason}"
                raise CaUnavailable(message, status=429, retry_after_s=delay_s) from error
            if self._status == 409 or (is_problem and self._status < 500 and not _is_bad_nonce(error)):
                raise CaRefused(f"{self.host} refused: {reason}", status=self._status) from error
            message = f"{self.host} sent no valid ACME response: {reason}"
            raise CaUnavailable(message, status=self._status, retry_after_s=self.retry_after_s) from error

    def _call(self, request: Callable[[], T]) -> T:
        """Send a request, repeating it after bad nonces. The library repeats it only once."""
        with self._translating_errors():
            for _ in range(NONCE_ATTEMPTS - 1):
                try:
                    return request()
                except messages.Error as error:
                    if not _is_bad_nonce(error):
                        raise
            return request()

    def _post(self, url: str, message: Any = None) -> Any:
        return self._network.post(url, message, new_nonce_url=self.directory["newNonce"])

    def open(self) -> None:
        """Fetch the directory."""
        directory = self._call(lambda: client.ClientV2.get_directory(self.ca.directory, self._network))
        if not {"newNonce", "newAccount", "newOrder"} <= directory.to_partial_json().keys():
            raise CaUnavailable(f"{self.ca.directory} is not an ACME directory", status=self._status)
        self.directory = directory

    def register(self, email: str, binding: tuple[str, str] | None) -> str:
        """Accept the terms, create the account or update its contact, and return its URL."""
        proof = binding and messages.ExternalAccountBinding.from_data(self.key.public_key(), *binding, self.directory)
        request = messages.NewRegistration.from_data(
            email=email, terms_of_service_agreed=True, external_account_binding=proof
        )
        try:  # A binding is often valid only once, so an existing account must not need it.
            lookup = messages.NewRegistration(only_return_existing=True)
            url = self._call(lambda: self._post(self.directory["newAccount"], lookup).headers["Location"])
        except CaRefused:
            return str(self._call(lambda: self._post(self.directory["newAccount"], request).headers["Location"]))
        self._network.account = messages.RegistrationResource(uri=url)
        self._call(lambda: self._post(url, messages.UpdateRegistration(contact=request.contact)))
        return str(url)

    @property
    def has_ari(self) -> bool:
        """Whether the CA suggests renewal times (RFC 9773)."""
        return "renewalInfo" in self.directory.to_partial_json()

    def renewal_window(self, certificate_id: str) -> tuple[float, float]:
        """Return the start and end of the suggested renewal window as Unix times."""
        url = f"{self.directory['renewalInfo'].rstrip('/')}/{certificate_id}"
        window = self._call(lambda: messages.RenewalInfo.from_json(self._network.get(url).json())).suggested_window
        if not window.start or not window.end or window.end <= window.start:
            raise CaUnavailable(f"{self.host} suggested an invalid renewal window", status=self._status)
        return window.start.timestamp(), window.end.timestamp()

    def create_order(self, name: str, replaces: str) -> str:
        """Create an order and return its URL. If the CA rejects `replaces`, the order is created without it."""
        identifier = messages.Identifier(typ=messages.IDENTIFIER_FQDN, value=name)
        order = _ReplacingOrder(identifiers=(identifier,), profile=self.ca.profile or None, replaces=replaces or None)
        try:
            return str(self._call(lambda: self._post(self.directory["newOrder"], order).headers["Location"]))
        except CaRefused:
            if not replaces:
                raise
            return self.create_order(name, "")

    def find_order(self, name: str) -> str:
        """Return the URL of the account's unfinalized order for a name, or "" (RFC 8555, section 7.1.2.1).

        Let's Encrypt does not list orders, but answers a repeated request with the existing order.
        """
        with suppress(CaRefused):
            list_url = self._call(lambda: self._post(self.ca.account_url).json()).get("orders")
            for url in self._list_orders(list_url)[::-1][:_SEARCHED_ORDERS_MAX]:
                order = self.order(url)
                is_open = order.status in (messages.STATUS_PENDING, messages.STATUS_READY)
                if is_open and [identifier.value for identifier in order.identifiers] == [name]:
                    return url
        return ""

    def _list_orders(self, page_url: str | None) -> list[str]:
        def read_page() -> tuple[list[str], str | None]:
            response = self._post(str(page_url))
            return response.json()["orders"] or [], response.links.get("next", {}).get("url")

        urls: list[str] = []
        for _ in range(_SEARCHED_ORDERS_MAX):
            if page_url:
                page, page_url = self._call(read_page)
                urls += page
        return urls

    def order(self, url: str) -> messages.Order:
        """Fetch an order."""
        return self._call(lambda: messages.Order.from_json(self._post(url).json()))

    def authorization(self, url: str) -> messages.Authorization:
        """Fetch an authorization."""
        return self._call(lambda: messages.Authorization.from_json(self._post(url).json()))

    def answer(self, challenge: messages.ChallengeBody) -> None:
        """Ask the CA to validate a pending challenge."""
        assert isinstance(challenge.chall, challenges.KeyAuthorizationChallenge)
        response = challenge.chall.response(self.key)
        self._call(lambda: self._post(challenge.uri, response))

    def finalize(self, order: messages.Order, name: str, private_key: str) -> None:
        """Request the certificate of an order that is ready."""
        csr = x509.load_pem_x509_csr(crypto_util.make_csr(private_key.encode(), [name]))
        self._call(lambda: self._post(order.finalize, messages.CertificateRequest(csr=csr)))

    def download(self, order: messages.Order) -> str:
        """Return the PEM chain of a valid order."""
        return str(self._call(lambda: self._post(str(order.certificate)).text))


def _is_bad_nonce(error: BaseException) -> bool:
    return isinstance(error, messages.Error) and error.code == "badNonce"


def _root_cause(error: BaseException) -> str:
    while cause := error.__cause__ or error.__context__:
        error = cause
    reason = getattr(error, "verify_message", None) or getattr(error, "strerror", None) or error
    return str(reason)[:_MESSAGE_LENGTH_MAX]
