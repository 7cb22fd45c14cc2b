"""Run commands on a Valkey server through `valkey-cli`. They raise `EngineFailed`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from urllib.parse import unquote

from controller.appliances.providers.base import LocalMember, wait_for_exit
from controller.appliances.providers.commands import run_program, running_process
from controller.appliances.providers.snapshots import split_url

_LAST_REPLICATION_FIELD = "repl_backlog_histlen"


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

    async def call(self, *command: str, secret: str = "", timeout_s: float = 120.0) -> str:
        """Run a command and return its reply. `secret` is appended as an argument that `ps` does not show."""
        args = [*self.args, "-e", *(["-x"] if secret else []), *command]
        return (await run_program(args, env=self.env, input_text=secret, timeout_s=timeout_s)).strip()

    async def info(self, section: str) -> dict[str, str]:
        """Return the fields of a section of INFO."""
        return dict(line.partition(":")[::2] for line in (await self.call("INFO", section)).splitlines())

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
