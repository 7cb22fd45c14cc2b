"""Shared helpers for the tests in tests/controller/loops/certificates/acme."""

from __future__ import annotations

import asyncio

from controller.loops.certificates.acme.manager import AcmeJobRunner, AcmeManager
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise


async def manage_certificates(store: Store, runner: AcmeJobRunner) -> None:
    async with supervise() as supervisor:
        AcmeManager(store, runner).start(supervisor, Informers(store, supervisor))
        await asyncio.Future()
