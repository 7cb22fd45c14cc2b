"""Import a store snapshot into an empty etcd cluster: `python -m discovery.proxy.migrate FILE URLS CA CERT [KEYS]`.

Leased keys are skipped. They describe live state, and the lease holders write them again.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Iterator
from pathlib import Path

from discovery.etcd import replies
from discovery.proxy import encode
from discovery.proxy.upstream import Upstream
from discovery.raft import offline
from discovery.store.operations import KeyVersion, PutRequest, RangeRequest, RequestRefused, TxnRequest
from discovery.wire.errors import Conflict, Invalid, ServiceError
from discovery.wire.tls.contexts import client_context

_TXN_KEYS_MAX, _TXN_MAX_BYTES = 100, 1024 * 1024
"""Limits for one transaction. By default, etcd accepts 128 operations and 1.5 MiB."""


async def import_snapshot(file: Path, upstream: Upstream, key_file: Path | None = None) -> dict[str, int]:
    """Write the keys of a snapshot file to etcd, and return the snapshot's `revision` and the number of `keys`.

    Raises:
        Conflict: etcd is not empty.
        ServiceError: The file cannot be read, or etcd failed. Some keys may already have been written.
    """
    state = offline.read_snapshot(file, key_file).state
    path, body = encode.gateway_request(RangeRequest(key=b"\0", range_end=b"\0", limit=1))
    if replies.decode(await upstream.request(path, body, is_write=False), replies.Reply).kvs:
        raise Conflict("the configured etcd cluster is not empty", hint="empty it with `etcdctl del --prefix ''`")
    unleased_records = [
        record for record in state.read(RangeRequest(key=b"\0", range_end=b"\0")).records if not record.lease
    ]
    for records in _batches(unleased_records):
        puts = tuple(PutRequest(key=record.key, value=record.value) for record in records)
        await upstream.request(*encode.gateway_request(TxnRequest(success=puts)), is_write=True)
    return {"revision": state.revision, "keys": len(unleased_records)}


def _batches(records: list[KeyVersion]) -> Iterator[list[KeyVersion]]:
    batch: list[KeyVersion] = []
    size_bytes = 0
    for record in records:
        size_bytes += len(record.key) + len(record.value)
        if batch and (len(batch) == _TXN_KEYS_MAX or size_bytes > _TXN_MAX_BYTES):
            yield batch
            batch, size_bytes = [], len(record.key) + len(record.value)
        batch.append(record)
    if batch:
        yield batch


async def _run(file: str, urls: str, ca: str, certificate: str, key_file: str = "") -> int:
    try:
        upstream = Upstream(urls.split(","), client_context(certificate, certificate, Path(ca).read_text()))
        try:
            print(json.dumps(await import_snapshot(Path(file), upstream, Path(key_file) if key_file else None)))
        finally:
            await upstream.close()
        return 0
    except RequestRefused as refusal:
        return offline.report_error(Invalid(refusal.message))
    except OSError as error:
        return offline.report_error(Invalid(f"cannot load store_ca or store_cert: {error}"))
    except ServiceError as error:
        return offline.report_error(error)


if __name__ == "__main__":
    sys.exit(asyncio.run(_run(*sys.argv[1:])))
