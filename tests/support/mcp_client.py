"""Call the tools of a real `flynn mcp` process with the official SDK's client."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mcp import Client, StdioServerParameters, stdio_client
from mcp.types import TextContent

from controller.cli.mcp.call import ANSWER_MAX_BYTES
from vagrant.lab.sandbox import ROOT


@dataclass
class CodingAgent:
    client: Client
    answers: list[str] = field(default_factory=list)
    progress: list[str] = field(default_factory=list)
    remedies: list[dict[str, Any]] = field(default_factory=list)
    """Those of the last call."""

    async def call(self, tool: str, *, fails: bool = False, **arguments: Any) -> str:
        result = await self.client.call_tool(tool, arguments, progress_callback=self._on_progress)
        self.answers.append(result.model_dump_json())
        content, *more = result.content
        assert isinstance(content, TextContent)
        self.remedies = [
            remedy for block in more if isinstance(block, TextContent) for remedy in json.loads(block.text)["remedies"]
        ]
        print(f"> {tool}\n{content.text[-3000:]}")
        assert result.is_error == fails, content.text
        assert len(content.text.encode()) <= ANSWER_MAX_BYTES
        assert "internal error" not in content.text
        return content.text

    async def _on_progress(self, progress: float, total: float | None, message: str | None) -> None:
        self.progress.append(message or "")

    def seen(self, *secrets: str) -> list[str]:
        """Return the secrets that appeared in an answer or a progress notification."""
        return [secret for secret in secrets if any(secret in text for text in (*self.answers, *self.progress))]


@asynccontextmanager
async def coding_agent(
    directory: Path, env: dict[str, str], *options: str, wrapper: Sequence[str] = ()
) -> AsyncIterator[CodingAgent]:
    argv = [*wrapper, sys.executable, "-m", "controller.cli.main", "mcp", *options]
    server = StdioServerParameters(command=argv[0], args=argv[1:], env=env | {"PYTHONPATH": str(ROOT)}, cwd=directory)
    assert sys.__stderr__
    async with Client(stdio_client(server, errlog=sys.__stderr__)) as client:
        yield CodingAgent(client)
