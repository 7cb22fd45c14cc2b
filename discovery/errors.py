"""Errors raised by the store and the service registry."""

from __future__ import annotations

from discovery.wire.errors import Conflict, Invalid, NotFound


class ServiceNotFound(NotFound):
    code = "service_not_found"


class LeaseNotFound(NotFound):
    code = "lease_not_found"


class Compacted(Invalid):
    """The requested revision was compacted. `detail["compact_revision"]` is the oldest available revision."""

    code = "compacted"


class TransactionFailed(Conflict):
    """A comparison in the transaction failed, usually because of a concurrent write."""

    code = "transaction_failed"
