"""Report what SSH clients do to the controller's audit log."""

from __future__ import annotations

import asyncio
import logging

from controller.client.asynchronous import ControllerClient
from controller.model.builds import GitAccess
from controller.model.endpoints.audit import REPORT_GIT_ACCESS
from discovery.wire.errors import ServiceError

log = logging.getLogger(__name__)
REPORT_TIMEOUT_S = 5.0


async def report_access(controller: ControllerClient, access: GitAccess) -> None:
    """Record an access. If the controller cannot, write it to this daemon's log."""
    try:
        async with asyncio.timeout(REPORT_TIMEOUT_S):
            await controller.send(REPORT_GIT_ACCESS(body=access.shortened()))
    except (ServiceError, TimeoutError) as error:
        log.warning("failed to add %r to the audit log: %r", access, error)
