"""Run commands on a Valkey server through `valkey-cli`, or in a lasting session. They raise `EngineFailed`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from urllib.parse import unquote

from controller.appliances.providers.base import LocalMember, wait_for_exit
from controller.appliances.providers.commands import run_program, running_process
from controller.appliances.providers.snapshots import split_url
from controller.model.errors import EngineFailed

_LAST_REPLICATION_FIELD = "repl_backlog_histlen"
_COMMAND_TIMEOUT_S = 120.0


def parse_info(text: str) -> dict[str, str]:
    """Return the fields of a reply to INFO."""
    return dict(line.partition(":")[::2] for line in text.splitlines())


@dataclass(frozen=True)
class ValkeyCli:
    """The command line and environment with which `valkey-cli` reaches one server."""

    args: tuple[str, ...]
    env: dict[str, str] = field(default_factory=dict, repr=False)

    @classmethod
    def for_url(cls, url: str) -> ValkeyCli:
        """Return a client for a URL. Raises `Invalid` unless it is a Redis URL."""
        parts = split_url(url, ("redis", "rediss"), "use redis://:PASSWORD@HOST:PORT")
        assert parts.hostname
        args = ["valkey-cli", "-h", parts.hostname, "-p", str(parts.port or 6379)]
        args += ["--user", unquote(parts.username)] if parts.username else []
        args += ["--tls", "--sni", parts.hostname] if parts.scheme == "rediss" else []
        return cls(tuple(args), {"REDISCLI_AUTH": unquote(parts.password)} if parts.password else {})

    @classmethod
    def for_admin(cls, member: LocalMember) -> ValkeyCli:
        """Return the administrator's client for the server in this job."""
        args = ("valkey-cli", "-s", str(member.run_dir / "valkey.sock"), "--user", "admin")
        return cls(args, {"REDISCLI_AUTH": member.admin_password})

    async def call(self, *command: str, secret: str = "", timeout_s: float = _COMMAND_TIMEOUT_S) -> str:
        """Run a command and return its reply. `secret` is appended as an argument that `ps` does not show."""
        args = [*self.args, "-e", *(["-x"] if secret else []), *command]
        return (await run_program(args, env=self.env, input_text=secret, timeout_s=timeout_s)).strip()

    async def info(self, section: str) -> dict[str, str]:
        """Return the fields of a section of INFO."""
        return parse_info(await self.call("INFO", section))

    async def watch_info(self, on_sample: Callable[[dict[str, str]], Awaitable[bool]], interval_s: float) -> None:
        """Pass the sections `persistence` and `replication` of INFO to `on_sample`, until it returns false.

        One client repeats the command, because starting one each time would cost more than the server does.
        """
        args = [*self.args, "-r", "-1", "-i", str(interval_s), "INFO", "persistence", "replication"]
        async with running_process(args, env=self.env, stdout=asyncio.subprocess.PIPE) as client:
            assert client.stdout
            fields: dict[str, str] = {}
            async for line in client.stdout:
                name, _, value = line.decode(errors="replace").strip().partition(":")
                fields[name] = value
                if name == _LAST_REPLICATION_FIELD:
                    if not await on_sample(fields):
                        return
                    fields = {}
            await wait_for_exit(client, "valkey-cli")


class AdminSession:
    """The administrator's connection to the server in this job. It stays open, because an app can take all others.

    Only commands whose reply is a string or a number work. Source: Valkey's protocol specification, RESP2.
    """

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()

    async def call(self, *command: str) -> str:
        """Run a command and return its reply. After a failure, the next call connects again."""
        async with self._lock:
            try:
                async with asyncio.timeout(_COMMAND_TIMEOUT_S):
                    if self._streams is None:
                        self._streams = await asyncio.open_unix_connection(self._member.run_dir / "valkey.sock")
                        await _exchange(*self._streams, "AUTH", "admin", self._member.admin_password)
                    return await _exchange(*self._streams, *command)
            except (OSError, EOFError) as error:
                self.close()
                raise EngineFailed(f"Valkey did not answer {command[0]}: {error!r}") from None
            except BaseException:  # A reply may be pending.
                self.close()
                raise

    def close(self) -> None:
        """Close the connection, if it is open."""
        if self._streams:
            self._streams[1].close()
        self._streams = None


async def _exchange(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *command: str) -> str:
    words = [word.encode() for word in command]
    writer.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))
    line = await reader.readuntil(b"\r\n")
    kind, reply = line[:1], line[1:]
    if kind == b"$":
        reply = await reader.readexactly(int(reply) + 2)
    elif kind not in (b"+", b":"):
        raise EngineFailed(f"Valkey refused {command[0]}: {reply.decode(errors='replace').strip()}")
    return reply.decode(errors="replace").strip()
