"""Change the servers and route map of a running HAProxy through its admin socket.

Source: HAProxy 2.6 management manual, section 9.3.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping

from discovery.wire.errors import Internal, Unavailable
from router.haproxy import config
from router.haproxy.maps import MapChange
from router.table import ServerChange

COMMAND_TIMEOUT_S = 3.0
BATCH_MAX_BYTES = 8000
_SAFE_MAP_TEXT = re.compile(r"[\]\[A-Za-z0-9._~!$&'()*+,;=:@%/|-]+")


class RuntimeApi:
    """A client for HAProxy's runtime API.

    Commands raise `Unavailable` if HAProxy does not respond, and `Internal` if it rejects them. `backend_names` maps
    the routing table's backend names to those in the running process.
    """

    def __init__(self, settings: config.HaproxySettings) -> None:
        self._settings = settings
        self._draining_servers: set[str] = set()

    def reset(self) -> None:
        """Forget the draining servers, after a new process has taken over the socket."""
        self._draining_servers.clear()

    async def pid(self) -> int:
        """Return the pid of the process that serves the socket, or 0 if none responds."""
        try:
            response = await self.command("show info")
        except Unavailable:
            return 0
        return next((int(line[4:]) for line in response.splitlines() if line.startswith("Pid:")), 0)

    async def change_server(self, change: ServerChange, backend_names: Mapping[str, str]) -> None:
        """Add a server, or start draining it."""
        server = change.server
        name = f"{backend_names[change.backend]}/{server.name}"
        if change.verb == "remove":
            # In maintenance state, a server gets no new requests but finishes those in flight.
            await self.expect(f"set server {name} state maint", "")
            self._draining_servers.add(name)
        elif name in self._draining_servers:
            self._draining_servers.discard(name)
            await self.expect(f"set server {name} state ready", "")
        else:
            # HAProxy 2.6 computes a server's cookie only when its address changes, so set the address separately.
            await self.expect(
                f"add server {name} 0.0.0.0:1 {config.server_options(server, self._settings)}", "registered"
            )
            await self.expect(f"set server {name} addr {server.host} port {server.port}", "changed")
            await self.expect(f"enable server {name}", "")

    async def change_maps(self, changes: Iterable[MapChange]) -> None:
        """Apply changes to maps in order, many per connection."""
        commands = []
        for change in changes:
            if not _SAFE_MAP_TEXT.fullmatch(change.key + change.value):
                raise Internal(f"the entry {change.key!r} has characters that are unsafe in a runtime API command")
            command = f"{change.verb} map {self._settings.map_file(change.map_name)} {change.key} {change.value}"
            commands.append(command.rstrip().replace(";", r"\;"))
        batch = ""
        for command in commands:
            if batch and len(batch) + len(command) > BATCH_MAX_BYTES:
                await self.expect(batch, "")
                batch = ""
            batch += f";{command}" if batch else command
        if batch:
            await self.expect(batch, "")

    @property
    def draining_backends(self) -> set[str]:
        """HAProxy's names of the backends with removed servers that have not been deleted yet."""
        return {name.partition("/")[0] for name in self._draining_servers}

    async def delete_drained_servers(self) -> None:
        """Delete removed servers that have no requests left. The others remain for the next call."""
        for name in sorted(self._draining_servers):
            response = (await self.command(f"del server {name}")).lower()
            if "deleted" in response or "no such" in response:
                self._draining_servers.discard(name)

    async def command(self, command: str) -> str:
        """Send one command and return the response."""
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                reader, writer = await asyncio.open_unix_connection(str(self._settings.socket))
                try:
                    writer.write(command.encode() + b"\n")
                    await writer.drain()
                    return (await reader.read()).decode("utf-8", "replace")
                finally:
                    writer.close()
        except (OSError, TimeoutError) as error:
            raise Unavailable(f"HAProxy's admin socket is unavailable: {str(error) or 'timed out'}") from error

    async def expect(self, command: str, expected: str) -> None:
        """Send a command whose response must contain `expected`, or must be empty if `expected` is."""
        response = (await self.command(command)).strip()
        if expected not in response.lower() or (not expected and response):
            # Quote only the verb and its object, because the arguments may be secrets.
            raise Internal(f"HAProxy responded to {' '.join(command.split()[:3])!r} with {response[:200]!r}")
