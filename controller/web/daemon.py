"""The dashboard, which runs as an unprivileged job: `python3 -m controller.start dashboard`.

Environment variables, all required:
    PORT: Port to serve HTTPS on.
    CONTROLLER_URL: Address of the controller's API.
    DASHBOARD_KEY: Comma-separated keys. The first lets the dashboard state a browser's address to the controller.
    TLS_DIR: Directory with the service certificate and the cluster's CA.
    ASSETS_DIR: Directory with the pinned npm packages.
    GUIDES_DIR: Directory with the guides.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from controller.client.asynchronous import ControllerClient
from controller.web.app import WebFrontend
from discovery.kit.logging import configure
from discovery.wire.http.server import listen_tcp
from discovery.wire.tls.services import ServicePeer, TlsFiles

log = logging.getLogger(__name__)
PING_VALID_S = 1.0
LOCK_TIMEOUT_S = 10.0
"""A browser cannot show what its request waits for. After this time, the page names the holder of the app's lock."""


@asynccontextmanager
async def listen(environment: Mapping[str, str], bind_address: str) -> AsyncIterator[int]:
    """Serve the dashboard, and yield its port."""
    tls = TlsFiles.from_environment(environment, is_server=True)
    assert tls is not None
    peer = ServicePeer.from_environment("controller", environment)
    # All sessions share these connections, so the client has no credentials of its own.
    controller = ControllerClient(
        environment["CONTROLLER_URL"],
        peer=peer,
        connect_timeout_s=0,
        ping_valid_s=PING_VALID_S,
        lock_timeout_s=LOCK_TIMEOUT_S,
    )
    key, assets_dir = environment["DASHBOARD_KEY"].split(",")[0], Path(environment["ASSETS_DIR"])
    async with controller:
        application = WebFrontend(controller, key, assets_dir, Path(environment["GUIDES_DIR"])).application()
        async with listen_tcp(application, bind_address, int(environment["PORT"]), tls.server_context) as port:
            yield port


async def serve() -> None:
    """Run until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    async with listen(os.environ, "0.0.0.0") as port:  # noqa: S104 — in the job's network namespace
        log.info("dashboard listening on port %d", port)
        gc.freeze()  # Startup objects are long-lived, so later collections can skip them.
        await stop.wait()


def main() -> None:
    """Start the daemon from the environment."""
    configure()
    for name in ("PORT", "CONTROLLER_URL", "DASHBOARD_KEY", "TLS_DIR", "ASSETS_DIR", "GUIDES_DIR"):
        if not os.environ.get(name):
            raise SystemExit(f"dashboard: {name} is not set (start the dashboard with `hostd bootstrap`)")
    asyncio.run(serve())


if __name__ == "__main__":
    main()
