"""Errors of the blob store."""

from __future__ import annotations

from discovery.wire.errors import AlreadyExists, Invalid, NotFound, Unauthorized, Unavailable


class BlobNotFound(NotFound):
    code = "blob_not_found"


class BlobExists(AlreadyExists):
    """A temporary blob of this name exists."""

    code = "blob_exists"


class BlobTooLarge(Invalid):
    code = "blob_too_large"
    http_status = 413


class DigestMismatch(Invalid):
    """The content is not what its name says: it was cut or changed on the way."""

    code = "digest_mismatch"


class BlobCorrupt(Unavailable):
    """A blob is no longer what its name says: the disk has changed it. Another instance may have a good one."""

    code = "blob_damaged"


class TicketRefused(Unauthorized):
    """A ticket is unknown, has expired, was already used, or is for something else."""

    code = "ticket_refused"


class TooManyTransfers(Unavailable):
    """A ticket has as many downloads in progress as it may."""

    code = "too_many_transfers"
    http_status = 429


class QuotaExceeded(Invalid):
    """An app has stored as much as it may."""

    code = "quota_exceeded"
    http_status = 413


class InsufficientStorage(Unavailable):
    """There is no space for another blob or push, until somebody frees some."""

    code = "disk_full"
    http_status = 507
    retry = False
