"""Confirm to hostd that HAProxy no longer sends new requests to the ports of jobs that are about to stop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from discovery.kit.notifier import ChangeNotifier
from hostd.types.network import PortWithdrawal
from hostd.types.platform import WITHDRAWAL_TIMEOUT_S
from router.table import RoutingTable

_REQUEST_MAX_BYTES = 1024 * 1024


class WithdrawalServer:
    """Serves `ROUTER_WITHDRAWAL_SOCKET`. Notify `table_applied` after `running_table` may have changed."""

    def __init__(self, running_table: Callable[[], RoutingTable]) -> None:
        self._running_table = running_table
        self.table_applied = ChangeNotifier()

    async def serve(self, socket: Path) -> None:
        """Listen on a Unix socket that only this user can use, until cancelled."""
        server = await asyncio.start_unix_server(self._reply, socket, limit=_REQUEST_MAX_BYTES, start_serving=False)
        with closing(server):
            socket.chmod(0o600)
            await server.start_serving()
            await asyncio.Future()

    def _is_applied(self, withdrawal: PortWithdrawal) -> bool:
        ports = set(withdrawal.ports)
        servers = (server for backend in self._running_table().backends for server in backend.servers)
        return not any(server.port in ports and server.host == withdrawal.host for server in servers)

    async def _reply(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, msgspec.DecodeError):  # hostd reports the missing confirmation.
            async with asyncio.timeout(WITHDRAWAL_TIMEOUT_S):
                withdrawal = msgspec.json.decode(await reader.readline(), type=PortWithdrawal)
                await self.table_applied.wait_until(lambda: self._is_applied(withdrawal), None)
            writer.write(b"\n")
