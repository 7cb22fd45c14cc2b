"""The cluster CA, which certifies routed names that have no public certificate.

It is separate from the CA of the nodes, because users add it to their browsers, and because tenants choose the names
that it signs. It never expires, so a wrong clock cannot invalidate it.
"""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import TypeVar

import msgspec

from controller import tables
from controller.model.cluster import ClusterCa
from discovery.client import Store
from discovery.wire.errors import Internal
from router.types import CertificateRecord

T = TypeVar("T")

VALIDITY_S = 365 * 86400
"""A certificate is valid for this long before and after it is issued, so it tolerates a clock that is wrong by months.

Apple's clients reject a total of more than 825 days, even from a CA that the user has added.
"""
SIGNER_TIMEOUT_S = 120.0


async def ensure_ca(store: Store) -> ClusterCa:
    """Return the CA, and create it if there is none. Raises `Unavailable` or `Internal`."""
    if ca := await tables.CLUSTER_CA.get(store):
        return ca
    name = f"Flynn cluster CA {secrets.token_hex(6)}"
    certificate, private_key = await _run_signer({"name": name}, tuple[str, str])
    new = ClusterCa(name=name, certificate=certificate, private_key=private_key)
    # Another controller may have been first.
    return await tables.CLUSTER_CA.update(store, "", lambda stored: stored or new) or new


async def issue_records(ca: ClusterCa, names: Sequence[str], now_s: float) -> list[CertificateRecord]:
    """Create a key and a certificate for each name. Raises `Internal`."""
    not_before, not_after = max(0, int(now_s) - VALIDITY_S), int(now_s) + VALIDITY_S
    request = {"certificate": ca.certificate, "private_key": ca.private_key, "names": names}
    pairs = await _run_signer(request | {"not_before": not_before, "not_after": not_after}, list[tuple[str, str]])
    return [
        CertificateRecord(
            name=name,
            source="cluster_ca",
            certificate=certificate,
            private_key=private_key,
            issuer=ca.name,
            issued_at=not_before,
            expires_at=not_after,
        )
        for name, (certificate, private_key) in zip(names, pairs, strict=True)
    ]


async def _run_signer(request: Mapping[str, object], into: type[T]) -> T:
    def run() -> bytes:
        command = [sys.executable, "-P", "-m", "controller.state.certificates.signer"]
        stdin = msgspec.json.encode(request)
        return subprocess.check_output(command, input=stdin, timeout=SIGNER_TIMEOUT_S, start_new_session=True)

    try:
        return msgspec.json.decode(await asyncio.to_thread(run), type=into)
    except (OSError, subprocess.SubprocessError) as error:
        raise Internal(f"the cluster CA failed to sign: {error}", hint="see `flynn -a controller log`") from error
