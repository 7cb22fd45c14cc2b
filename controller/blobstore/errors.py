"""Errors of the blob store."""

from __future__ import annotations

from discovery.wire.errors import AlreadyExists, Invalid, NotFound, Unauthorized, Unavailable


class BlobNotFound(NotFound):
    code = "blob_not_found"


class BlobExists(AlreadyExists):
    """A temporary blob with this name already exists."""

    code = "blob_exists"


class BlobTooLarge(Invalid):
    code = "blob_too_large"
    http_status = 413


class DigestMismatch(Invalid):
    """The uploaded content does not match its digest."""

    code = "digest_mismatch"


class RangeNotSatisfiable(Invalid):
    """The blob exists, but has no byte in the requested range."""

    code = "range_not_satisfiable"
    http_status = 416


class BlobMalformed(Invalid):
    """A temporary blob is not the JSON document that its reader expects."""

    code = "blob_malformed"


class BlobCorrupt(Unavailable):
    """A stored blob no longer matches its digest. Another instance may have an intact replica."""

    code = "blob_corrupt"


class BlobKeyMissing(Unavailable):
    """A blob in the bucket is encrypted with a key that the cluster does not have."""

    code = "blob_key_missing"
    retry = False


class TicketRefused(Unauthorized):
    """A ticket is unknown, has expired, was already used, or does not permit the request."""

    code = "ticket_refused"


class TooManyTransfers(Unavailable):
    """A ticket has reached its limit of concurrent downloads."""

    code = "too_many_transfers"
    http_status = 429


class QuotaExceeded(Invalid):
    """An app has used up its storage quota."""

    code = "quota_exceeded"
    http_status = 413


class InsufficientStorage(Unavailable):
    """The disk has no space for another blob or push. Retrying does not help until space is freed."""

    code = "disk_full"
    http_status = 507
    retry = False
