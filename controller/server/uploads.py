"""Keep uploaded source archives, so that a change can build them after its client or its leader has gone.

An archive is a replicated blob that nothing references, so git-receive's cleanup deletes it after two hours. Its record
expires with a lease, and makes it usable only by its uploader. The blob store limits the bytes of each uploader.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

from controller import tables
from controller.model.auth import Principal
from controller.model.builds import StoredUpload, UploadInfo, upload_not_found
from controller.model.changes import Submitter
from controller.model.errors import BudgetExceeded
from controller.server.auth.authenticator import submitter_of
from controller.state.builds import BuildClient
from discovery.client import Store

LIFETIME_S = 7200
UPLOADS_PER_OWNER_MAX = 200


def owner_of(principal: Principal) -> str:
    """Return the ID under which a caller's uploads are stored and counted."""
    return principal.account or submitter_owner(submitter_of(principal))


def submitter_owner(submitter: Submitter) -> str:
    """Return the same for the submitter of a change, unless that is the token of a fork."""
    if submitter.project_app_id:
        return f"commit-{submitter.project_app_id}"
    return submitter.user_id or submitter.token_id or "cluster"


async def add_upload(
    store: Store, builds: BuildClient, principal: Principal, info: UploadInfo, archive: AsyncIterator[bytes]
) -> str:
    """Store an archive durably, and return its ID. Raises `ServiceError`."""
    owner, id = owner_of(principal), secrets.token_hex(16)
    lease = await store.lease_grant(LIFETIME_S)
    async with AsyncExitStack() as undo:
        undo.push_async_callback(store.lease_revoke, lease)
        # The record comes first, so that concurrent uploads count each other.
        await tables.UPLOADS.put(store, f"{owner}/{id}", StoredUpload(info=info), lease=lease)
        if len((await tables.UPLOADS.list(store, f"{owner}/")).names()) > UPLOADS_PER_OWNER_MAX:
            message = f"{principal.name} has stored {UPLOADS_PER_OWNER_MAX} uploads within {LIFETIME_S // 3600} hours"
            raise BudgetExceeded(message, hint="try again later")
        upload = StoredUpload(info=info, blob_digest=await builds.store(owner, archive))
        await tables.UPLOADS.put(store, f"{owner}/{id}", upload, lease=lease)
        undo.pop_all()
    return id


async def find_upload(store: Store, principal: Principal, id: str) -> StoredUpload:
    """Return one of the caller's complete uploads. Raises `NotFound`."""
    upload = await tables.UPLOADS.get(store, f"{owner_of(principal)}/{id}")
    if upload is None or not upload.blob_digest:
        raise upload_not_found()
    return upload
