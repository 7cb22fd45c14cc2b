"""The contract suite must know every default server, and the servers' limits must follow the router's."""

from __future__ import annotations

from buildpack.builder import detect, limits
from buildpack.builder.packs import pythonweb
from buildpack.builder.packs.node import servers
from router.haproxy.config import BUFFER_BYTES
from router.types import RESPONSE_TIMEOUT_MAX_S
from tests.buildpack.servers.default_servers import OWN_PROGRAMS, SAME_SERVER, SERVERS


def test_every_default_server_has_an_entry() -> None:
    names = set(detect.BUILT_IN_BUILDPACKS) - {"nodejs", "python", "ruby"}  # These three have several servers.
    names |= {*pythonweb._WSGI_SERVERS, *pythonweb._ASGI_SERVERS}
    names |= {server.framework for server in servers._SERVERS}
    assert not names - {*SERVERS, *SAME_SERVER, *OWN_PROGRAMS}, "add it to tests/buildpack/servers/default_servers.py"


def test_default_servers_allow_as_much_as_the_router() -> None:
    assert limits.HEAD_MAX_BYTES >= BUFFER_BYTES
    assert limits.SILENCE_MAX_S > RESPONSE_TIMEOUT_MAX_S
