"""Errors raised by the store and the service registry."""

from __future__ import annotations

from discovery.wire.errors import Conflict, Internal, Invalid, NotFound, Unavailable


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


class RecordUnreadable(Internal):
    """A record exists but cannot be decoded. `detail["key"]` is its key. Never treat the record as absent."""

    code = "record_unreadable"


class NotSynced(Unavailable):
    """An informer has not loaded its table, so it cannot say which records exist."""

    code = "not_synced"


class KeyUnavailable(Unavailable):
    """The key of an encrypted file is missing. The file is intact, and must not be discarded."""

    code = "key_unavailable"
    retry = False


class DecryptionFailed(Internal):
    """Encrypted data fails authentication with its own key."""

    code = "decryption_failed"
