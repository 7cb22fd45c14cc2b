"""Shared helpers for the tests in tests/discovery/wire/tls."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from discovery.wire.http.server import Endpoint, RequestContext, application, listen_tcp
from discovery.wire.tls.services import TlsFiles
from hostd.node.ca import ensure_node_certificates


def ensure_tls_dir(directory: Path) -> Path:
    """Create or refresh a node's TLS directory as hostd does."""
    ensure_node_certificates(directory, "a", ["127.0.0.1"])
    return directory


def job_environment(directory: Path, service: str) -> dict[str, str]:
    return {"TLS_DIR": str(directory / "services" / service)}


@asynccontextmanager
async def serving(directory: Path, service: str, auth_headers: list[str] | None = None) -> AsyncIterator[int]:
    """Serve with a service's certificate and yield the port. `auth_headers` collects the Authorization headers."""

    async def handle(ctx: RequestContext) -> str:
        if auth_headers is not None:
            auth_headers.append(ctx.raw.headers.get("Authorization", ""))
        return service

    files = TlsFiles.from_environment(job_environment(directory, service), is_server=True)
    assert files is not None
    app = application("test", "1", [Endpoint("GET", "/", handle, "Return the service's name")])
    async with listen_tcp(app, "127.0.0.1", 0, context=files.server_context) as port:
        yield port
