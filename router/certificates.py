"""Keep certificates in the store."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping

import msgspec

from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.types import Put
from router import tables
from router.errors import InvalidCertificate
from router.names import covering_names, is_host_name
from router.types import CertificateRecord, CertificateSource, Route
from router.validation import CERTIFICATE_PEM_MAX_BYTES, validate_key_pair


def covering_record(name: str, records: Mapping[str, CertificateRecord]) -> CertificateRecord | None:
    """Return the record for exactly `name`, or else the wildcard record that covers it. `records` is keyed by name."""
    return next((records[candidate] for candidate in covering_names(name) if candidate in records), None)


def certificate_record(
    name: str, source: CertificateSource, certificate: str, private_key: str, *, now_s: float | None, owner: str = ""
) -> CertificateRecord:
    """Validate a PEM chain and its key, and return the record that serves them for `name`. Loads `cryptography`.

    Text around the PEM blocks and CRLF line endings are removed. `now_s` is the Unix time at which the certificate must
    be valid, or `None` to accept any validity period.

    Raises:
        InvalidCertificate: The pair cannot be served, or clients would reject it for this name.
    """
    from router import pem

    if not is_host_name(name):
        raise InvalidCertificate(f"invalid host name {name[:80]!r}", hint="use a name such as www.example.com")
    chain = pem.read_chain(certificate)
    record = pem.build_record(name, source, chain, private_key, now_s)
    if set(names := pem.dns_names(chain[0])).isdisjoint(covering_names(name)):
        listed = ", ".join(filter(is_host_name, names[:5])) or "no DNS names"
        hint = "use a certificate that lists the name as a subject alternative name"
        raise InvalidCertificate(f"the certificate does not cover {name}: it has {listed}", hint=hint)
    if len(record.pem) > CERTIFICATE_PEM_MAX_BYTES:
        raise InvalidCertificate(
            f"the chain and its key have {len(record.pem)} bytes, more than the limit of {CERTIFICATE_PEM_MAX_BYTES}",
            hint="remove the root certificate from the chain, or use a certificate with fewer names",
        )
    validate_key_pair(record.pem)
    return msgspec.structs.replace(record, owner=owner)


def certificate_names(certificate: str) -> list[str]:
    """Return the host names of the first certificate in a PEM text. Loads `cryptography`.

    Raises:
        InvalidCertificate: The text contains no well-formed certificate.
    """
    from router import pem

    return list(filter(is_host_name, pem.dns_names(pem.read_chain(certificate)[0])))


def inline_record(route: Route) -> CertificateRecord | None:
    """Describe a route's own certificate as a record without a key, unless it is malformed. Loads `cryptography`."""
    from router import pem

    try:
        record = pem.unchecked_record(route.domain, "custom", pem.read_chain(route.certificate), "")
    except InvalidCertificate:
        return None
    return msgspec.structs.replace(record, owner=route.owner)


def is_record_for(name: str, record: CertificateRecord) -> bool:
    """Return whether a certificate record belongs under the name at which it is stored."""
    return record.name == name and is_host_name(name)


class Certificates:
    """The cluster's certificate records, one per name. All methods raise `Unavailable`."""

    _PRECEDENCE = ("cluster_ca", "acme", "custom")

    def __init__(self, store: Store) -> None:
        self._store = store

    async def list(self) -> dict[str, CertificateRecord]:
        """Return all well-formed records by name."""
        records = (await tables.CERTIFICATES.list(self._store)).readable
        return {name: record for name, record in records.items() if is_record_for(name, record)}

    async def get(self, name: str) -> CertificateRecord | None:
        """Return the record for exactly this name, if there is one. Raises `RecordUnreadable`."""
        record = await tables.CERTIFICATES.get(self._store, name)
        return record if record and is_record_for(name, record) else None

    async def select(self, names: Iterable[str]) -> dict[str, CertificateRecord]:
        """Like `list`, but read only these names."""
        records = {}
        for name in names:
            with contextlib.suppress(RecordUnreadable):
                if record := await self.get(name):
                    records[name] = record
        return records

    async def put(self, record: CertificateRecord) -> bool:
        """Store a record, unless the name has one of higher precedence: `custom`, then `acme`, then `cluster_ca`.

        Returns whether the record was stored. Only a `custom` record replaces an unreadable one, and any other raises
        `RecordUnreadable`.
        """
        rank = self._PRECEDENCE.index
        return await self._swap(record.name, record, lambda old: not old or rank(old.source) <= rank(record.source))

    async def replace(self, old: CertificateRecord, new: CertificateRecord) -> bool:
        """Replace exactly `old`, regardless of precedence. Return `False` if the name's record has changed."""
        return await self._swap(old.name, new, lambda current: current == old)

    async def remove(self, record: CertificateRecord) -> bool:
        """Remove exactly this record. Return `False` if the name's record has changed."""
        return await self._swap(record.name, None, lambda current: current == record)

    async def _swap(
        self, name: str, new: CertificateRecord | None, may_replace: Callable[[CertificateRecord | None], bool]
    ) -> bool:
        async def swap(transaction: Transaction) -> bool:
            try:
                old = await transaction.get(tables.CERTIFICATES, name)
            except RecordUnreadable:
                if new is None or new.source != "custom" or not may_replace(None):
                    raise
                transaction.add(Put(tables.CERTIFICATES.key(name), tables.CERTIFICATES.encode(new)))
                return True
            if not may_replace(old if old and is_record_for(name, old) else None):
                return False
            if new:
                await transaction.put(tables.CERTIFICATES, name, new)
            else:
                transaction.delete(tables.CERTIFICATES, name)
            return True

        return await transact(self._store, swap)
