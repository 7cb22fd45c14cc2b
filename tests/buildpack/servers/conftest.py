"""A fixture that builds apps in the real images, and serves them behind a real HAProxy."""

from __future__ import annotations

import http.client
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from discovery.types import Instance
from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy
from router.table import build_table
from router.types import RESPONSE_TIMEOUT_MAX_S
from tests.buildpack.conftest import GitTestServer
from tests.buildpack.image_chroot import ImageChroot, push, running_web, unpack_slug
from tests.router.helpers import route
from tests.support.ports import free_port
from tests.support.web import INSECURE_TLS

VISITOR_ADDRESS = "127.0.0.9"


@dataclass(frozen=True)
class SiteResponse:
    status: int
    headers: http.client.HTTPMessage
    body: bytes


@dataclass(frozen=True)
class RoutedSite:
    """A running app. It listens on `port`, and sees `shared_dir` as /cache."""

    host: str
    port: int
    router: HaproxySettings
    shared_dir: Path
    slug: Path
    build_output: str

    @contextmanager
    def open(
        self, path: str, headers: Mapping[str, str] = {}, body: bytes | Iterable[bytes] | None = None
    ) -> Iterator[http.client.HTTPResponse]:
        """Send a request through the router, from `VISITOR_ADDRESS`. One with a body is a POST."""
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.router.https_port, timeout=60, source_address=(VISITOR_ADDRESS, 0), context=INSECURE_TLS
        )
        with closing(connection):
            host = f"{self.host}:{self.router.https_port}"
            connection.request("GET" if body is None else "POST", path, body, {"Host": host, **headers})
            with connection.getresponse() as response:
                yield response

    def fetch(
        self, path: str, headers: Mapping[str, str] = {}, body: bytes | Iterable[bytes] | None = None
    ) -> SiteResponse:
        with self.open(path, headers, body) as response:
            return SiteResponse(response.status, response.headers, response.read())


class SiteDeployer:
    """Pushes apps, and routes `NAME.test` to the newest version of each. Routes have the longest response timeout."""

    def __init__(self, server: GitTestServer, chroot: ImageChroot, haproxy: Haproxy, stack: AsyncExitStack) -> None:
        self._server = server
        self._chroot = chroot
        self._haproxy = haproxy
        self._stack = stack
        self._instances: dict[str, list[Instance]] = {}

    async def deploy(self, files: Mapping[str, str], name: str = "site", **variables: str) -> RoutedSite:
        """Commit `files` on top of the app's earlier ones, and run the result with `variables`."""
        status, output = await push(self._server, files, name)
        assert status == 0, output
        slug = unpack_slug(self._server, self._server.scratch_dir / f"slug-{len(self._server.controller.releases)}")
        port = await self._stack.enter_async_context(running_web(self._chroot, slug, **variables))
        self._instances[name] = [Instance(id=name, service=name, host="127.0.0.1", port=port)]
        routes = [route(app, f"{app}.test", response_timeout_s=RESPONSE_TIMEOUT_MAX_S) for app in self._instances]
        await self._haproxy.apply(build_table(routes, self._instances))
        return RoutedSite(
            f"{name}.test", port, self._haproxy.settings, self._chroot.scratch_dir / "cache", slug, output
        )


@pytest.fixture
async def sites(image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path) -> AsyncIterator[SiteDeployer]:
    directory = tmp_path / "router"
    directory.mkdir()
    haproxy = Haproxy(HaproxySettings(directory, free_port(), free_port(), bind_address="127.0.0.1"))
    async with AsyncExitStack() as stack:
        stack.push_async_callback(haproxy.stop)
        yield SiteDeployer(image_server, image_chroot, haproxy, stack)
