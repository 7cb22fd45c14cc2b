"""Keeps one HAProxy serving a table: starts it, reloads it without a gap, changes servers at run time.

We are the master ourselves: a reload starts a new process on the same listening sockets (`router.haproxy.ports`) and,
once it
serves, asks the old one to finish. Until then nobody touches the old one, whatever is wrong with the new.
The configuration on disk always says what runs: servers added at run time would else vanish with the next
reload. Source: HAProxy 2.6 management manual, sections 3, 4 and 9.3.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pwd
import re
import signal
from asyncio.subprocess import Process
from dataclasses import replace
from pathlib import Path

from discovery.wire.clock import monotonic_s
from discovery.wire.errors import Internal, Unavailable
from router import certs
from router.haproxy import config
from router.haproxy.ports import Ports
from router.table import RuleChange, ServerChange, Table, rule_changes, server_changes, within
from router.types import Route

log = logging.getLogger(__name__)

START_TIMEOUT_S = 10.0
COMMAND_TIMEOUT_S = 3.0
OLD_PROCESSES_MAX = 8
"""While so many old processes wait for their last connections, there is no reload. Each has some 6 MiB and wakes up for
every new connection: epoll goes on telling it of the sockets that it shared. That takes as much CPU as serving the
connection (measured)."""
_PLAIN_KEY = re.compile(r"[a-z0-9.*/A-Z_~:@%+=-]+")


class Haproxy:
    """One data plane. Not safe for concurrent callers: the daemon's loop is the only one."""

    def __init__(self, settings: config.Settings) -> None:
        self.settings = settings
        self.running = Table()
        self._process: Process | None = None
        self._old: list[Process] = []
        self._names: dict[str, str] = {}
        """What the running process calls each backend that it has: services that came later have a spare one."""
        self._removed: set[str] = set()
        self._ports = Ports(settings.bind_address)
        self.taken: dict[int, str] = {}
        self.is_late = False
        """Whether changes wait for a reload, because too many old processes still have connections."""

    @property
    def is_alive(self) -> bool:
        """Whether a process is there that has not ended."""
        return self._process is not None and self._process.returncode is None

    @property
    def pid(self) -> int:
        return self._process.pid if self._process is not None else 0

    async def apply(self, table: Table) -> None:
        """Make HAProxy serve `table`: at run time where that is possible, else by a reload. See `is_late`.

        Raises:
            Internal: HAProxy refuses the configuration; what ran before goes on, and takes the changes that it can.
            Unavailable: it does not come up, such as when its own two ports are taken.
        """
        table = self._take_ports(table)
        if self.is_alive:
            has_backends = self._name_backends(table)
            if has_backends and table.shape == self.running.shape and await self._change_to(table):
                self.is_late = False
                return
            self._old = [process for process in self._old if process.returncode is None]
            was_late, self.is_late = self.is_late, len(self._old) >= OLD_PROCESSES_MAX
            if self.is_late:
                if not was_late:
                    log.warning("the next reload waits for one of %d old processes to end", len(self._old))
                await self._change_what_it_can(table)
                return
        self._write(table)
        try:
            await self._start()
        except BaseException:
            await self._change_what_it_can(table)
            raise
        self.running = table
        self._names = {backend.name: backend.name for backend in table.backends}
        self._removed.clear()
        self._ports.keep(self._serving())

    async def _change_what_it_can(self, table: Table) -> None:
        """Bring the running process as near to a table as it can come without a reload."""
        self._ports.keep(self._serving() if self.is_alive else ())  # whether the new ones are free is asked anew
        if self.is_alive:
            await self._change_to(within(self.running, table, self._names))

    def _name_backends(self, table: Table) -> bool:
        """Give each new backend a spare one; tell whether all have one."""
        new = [backend for backend in table.backends if backend.name not in self._names]
        plain = [backend.name for backend in new if backend.mode == "http" and not backend.is_sticky]
        spares = [name for name in config.SPARES if name not in self._names.values()]
        self._names |= zip(plain, spares, strict=False)
        return all(backend.name in self._names for backend in new)

    async def _change_to(self, table: Table) -> bool:
        """Bring the running process there without a reload; tell whether that worked."""
        if table == self.running:
            return True
        try:
            for change in server_changes(self.running, table):
                await self._change(change)
            for step in rule_changes(self.running, table):
                await self._change_rule(step)
        except (Internal, Unavailable) as error:
            log.warning("runtime API: %s", error)
            return False
        self.running = table
        self._write(table)
        return True

    def serves(self, route: Route) -> bool:
        """Tell whether a route has been taken in, perhaps with an older certificate."""
        ports, keys = ({rule.port for rule in self.running.tcp}, {rule.key for rule in self.running.http})
        return route.port in ports if route.kind == "tcp" else route.domain + route.path in keys

    def _serving(self) -> set[int]:
        return {self.settings.http_port, self.settings.https_port, *(rule.port for rule in self.running.tcp)}

    def tcp_ports(self) -> list[int]:
        """Return the ports that the router holds for TCP routes."""
        return sorted(self._ports.descriptors().keys() - {self.settings.http_port, self.settings.https_port})

    def _take_ports(self, table: Table) -> Table:
        """Take the ports of a table, and leave out the TCP routes whose port somebody else has: see `taken`."""
        settings = self.settings
        own = (settings.http_port, settings.https_port)
        for port in own:
            try:
                self._ports.open(port)
            except OSError as error:
                raise Unavailable(f"port {port}: {error.strerror}", hint="free that port: it tries again") from error
        owner = pwd.getpwnam(settings.user).pw_uid if settings.user else -1
        self.taken = {port: "the router's own" for port in own if any(rule.port == port for rule in table.tcp)}
        for rule in table.tcp:
            try:
                self._ports.open(rule.port, owner)
            except OSError as error:
                self.taken[rule.port] = error.strerror or str(error)
        return replace(table, tcp=tuple(rule for rule in table.tcp if rule.port not in self.taken))

    async def wait_ended(self) -> int:
        """Wait until the current process ends; return its exit status (negative: signal)."""
        assert self._process is not None
        return await self._process.wait()

    async def drain(self, timeout_s: float) -> None:
        """Stop listening and wait until all that is under way has ended, but not for ever."""
        self._ports.keep(())
        left = [process for process in [*self._old, *filter(None, [self._process])] if process.returncode is None]
        for process in left:
            self._finish(process)
        try:
            async with asyncio.timeout(timeout_s):
                for process in left:
                    await process.wait()
        except TimeoutError:
            log.warning("connections were still open after %g s", timeout_s)

    def _finish(self, process: Process) -> None:
        """Have a process end with its last connection."""
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signal.SIGUSR1)

    async def _until_deaf(self, old: Process) -> None:
        """Wait until an old process has let go of the listening sockets: it answers by the old table.

        Under a user of its own the kernel does not show us its files: then it may do so for some milliseconds more.
        """
        ours = self._ports.descriptors()[self.settings.http_port]
        deadline = monotonic_s() + START_TIMEOUT_S
        with contextlib.suppress(OSError):
            while os.path.samestat(Path(f"/proc/{old.pid}/fd/{ours}").stat(), os.fstat(ours)):
                if monotonic_s() > deadline:
                    log.warning("the old HAProxy %d does not react: killed", old.pid)
                    await _kill(old)
                    return
                await asyncio.sleep(0.002)

    async def stop(self) -> None:
        """End all processes at once."""
        self._ports.keep(())
        for process in [*self._old, *([self._process] if self._process else [])]:
            await _kill(process)
        self._old.clear()
        self._process = None

    async def forget_removed(self) -> None:
        """Delete servers that were taken out and have no request left; those that have stay for the next turn."""
        for name in sorted(self._removed):
            answer = await self._command(f"del server {name}")
            if "deleted" in answer.lower() or "no such" in answer.lower():
                self._removed.discard(name)

    def _write(self, table: Table) -> None:
        settings = self.settings
        certs.write_all(settings.directory, settings.crt_list, table.certificates)
        certs.write_private(settings.ca_file, table.ca_pem)
        certs.write_private(settings.map_file, config.render_map(table))
        certs.write_private(settings.unavailable_file, config.UNAVAILABLE)
        certs.write_private(settings.config_file, config.render(table, settings, self._ports.descriptors()))

    async def _start(self) -> None:
        old = self._process if self.is_alive else None
        if old is None:
            self.settings.socket.unlink(missing_ok=True)
        said = self.settings.directory / "haproxy.err"
        with said.open("wb") as stderr:
            process = await asyncio.create_subprocess_exec(
                *("haproxy", "-db", "-f", str(self.settings.config_file)),
                stdin=asyncio.subprocess.DEVNULL,
                stderr=stderr,
                start_new_session=True,  # a SIGTERM of the job is for us: clients are served to their end
                pass_fds=tuple(self._ports.descriptors().values()),
            )
        try:
            await self._wait_serving(process, said)
        except BaseException:
            await _kill(process)
            raise
        self._process = process
        if old is not None:
            self._old.append(old)
            self._finish(old)
            await self._until_deaf(old)

    async def _wait_serving(self, process: Process, said: Path) -> None:
        deadline = monotonic_s() + START_TIMEOUT_S
        while monotonic_s() < deadline:
            if process.returncode is not None:
                text = said.read_text(errors="replace").strip() or f"exit status {process.returncode}"
                raise Internal(f"HAProxy refuses its configuration: {text[-2000:]}")
            if await self._answering_pid() == process.pid:
                return
            await asyncio.sleep(0.02)
        raise Unavailable(f"HAProxy did not answer within {START_TIMEOUT_S:g} s")

    async def _answering_pid(self) -> int:
        try:
            answer = await self._command("show info")
        except Unavailable:
            return 0
        return next((int(line[4:]) for line in answer.splitlines() if line.startswith("Pid:")), 0)

    async def _change(self, change: ServerChange) -> None:
        server = change.server
        name = f"{self._names[change.backend]}/{server.name}"
        if change.verb == "remove":
            # maint: no new request; what is in flight ends by itself
            await self._expect(f"set server {name} state maint", "")
            self._removed.add(name)
        elif name in self._removed:
            self._removed.discard(name)
            await self._expect(f"set server {name} state ready", "")
        else:
            # the address afterwards: HAProxy 2.6 makes a server's cookie only then
            await self._expect(f"add server {name} 0.0.0.0:1 {config.options_of(server, self.settings)}", "registered")
            await self._expect(f"set server {name} addr {server.host} port {server.port}", "changed")
            await self._expect(f"enable server {name}", "")

    async def _change_rule(self, change: RuleChange) -> None:
        key = change.rule.key
        if not _PLAIN_KEY.fullmatch(key):  # such as a `;`, which begins a new command on HAProxy's socket
            raise Internal(f"the rule {key!r} cannot be said at run time")
        backend = "" if change.verb == "del" else f" {self._names[change.rule.backend]}"
        await self._expect(f"{change.verb} map {self.settings.map_file} {key}{backend}", "")

    async def _expect(self, command: str, wanted: str) -> None:
        answer = (await self._command(command)).strip()
        if wanted not in answer.lower() or (not wanted and answer):
            raise Internal(f"HAProxy answered {answer[:200]!r} to {command!r}")

    async def _command(self, command: str) -> str:
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                reader, writer = await asyncio.open_unix_connection(str(self.settings.socket))
                try:
                    writer.write(command.encode() + b"\n")
                    await writer.drain()
                    return (await reader.read()).decode("utf-8", "replace")
                finally:
                    writer.close()
        except (OSError, TimeoutError) as error:
            raise Unavailable(f"HAProxy's socket: {str(error) or 'no answer'}") from error


async def _kill(process: Process) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    await process.wait()
