"""Writes what a snapshot holds into an empty etcd, which the nodes are to follow from then on.

Keys that belong to a lease are left out: they say what lives now, and whoever holds such a lease writes them again.
`hostd discovery snapshot restore` is the caller: `python -m discovery.proxy.migrate FILE URLS CA CERT`.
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

_KEYS_MAX, _BYTES_MAX = 100, 1024 * 1024
"""How much goes into a transaction: etcd takes 128 keys and 1.5 MiB if it is not told otherwise."""


async def move(file: Path, upstream: Upstream) -> dict[str, int]:
    """Write the keys of a snapshot file; return their number.

    Raises:
        Conflict: etcd has keys already.
        ServiceError: the file cannot be read, or etcd fails; some keys may be there then.
    """
    state = offline.read_snapshot(file).state
    path, body = encode.request(RangeRequest(key=b"\0", range_end=b"\0", limit=1))
    if replies.decode(await upstream.ask(path, body, is_change=False), replies.Reply).kvs:
        raise Conflict("the etcd in the settings has keys already", hint="`etcdctl del --prefix ''` empties it")
    lasting = [one for one in state.read(RangeRequest(key=b"\0", range_end=b"\0")).records if not one.lease]
    for records in _batches(lasting):
        puts = tuple(PutRequest(key=record.key, value=record.value) for record in records)
        await upstream.ask(*encode.request(TxnRequest(success=puts)), is_change=True)
    return {"revision": state.revision, "keys": len(lasting)}


def _batches(records: list[KeyVersion]) -> Iterator[list[KeyVersion]]:
    batch: list[KeyVersion] = []
    size = 0
    for record in records:
        size += len(record.key) + len(record.value)
        if batch and (len(batch) == _KEYS_MAX or size > _BYTES_MAX):
            yield batch
            batch, size = [], len(record.key) + len(record.value)
        batch.append(record)
    if batch:
        yield batch


async def _run(file: str, urls: str, ca: str, certificate: str) -> int:
    try:
        upstream = Upstream(urls.split(","), client_context(certificate, certificate, Path(ca).read_text()))
        try:
            print(json.dumps(await move(Path(file), upstream)))
        finally:
            await upstream.close()
        return 0
    except RequestRefused as refused:
        return offline.fail(Invalid(refused.message))
    except OSError as error:
        return offline.fail(Invalid(f"store_ca, store_cert: {error}"))
    except ServiceError as error:
        return offline.fail(error)


if __name__ == "__main__":
    sys.exit(asyncio.run(_run(*sys.argv[1:])))
