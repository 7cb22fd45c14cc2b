"""A real OpenID Connect provider (npm's oidc-provider) behind a private CA."""

from __future__ import annotations

import json
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import parse_qsl, urlencode, urlsplit
from urllib.request import HTTPCookieProcessor, HTTPRedirectHandler, HTTPSHandler, ProxyHandler, Request, build_opener  # noqa: TID251

from controller.model.signin import OidcProvider
from discovery.wire.tls import certificates
from tests.support import npm
from tests.support.ports import free_ports


@contextmanager
def running_oidc_provider(directory: Path, origin: str) -> Iterator[OidcProvider]:
    """Run a provider that knows the dashboard at `origin`. Its CA is in `directory / "ca.pem"`."""
    (port,) = free_ports(1)
    ca = certificates.create_ca("identity provider")
    names = [certificates.host_alt_name("127.0.0.1")]
    server = certificates.issue(ca, certificates.subject_name("provider"), [certificates.SERVER_AUTH], names)
    (directory / "ca.pem").write_bytes(ca.certificate_pem)
    (directory / "server.pem").write_bytes(server.pem)
    login = {"client_id": "flynn", "client_secret": "client-secret"}
    client = json.dumps({**login, "redirect_uris": [f"{origin}/signin/oidc/callback"]})
    script = Path(__file__).with_name("oidc_provider.mjs")
    command = [npm.node_program(), script, npm.tools_dir(), port, directory / "server.pem", client]
    with subprocess.Popen([str(part) for part in command], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            assert "ready\n" in process.stdout
            yield OidcProvider(
                name="Example ID", issuer=f"https://127.0.0.1:{port}", ca_pem=ca.certificate_pem.decode(), **login
            )
        finally:
            process.kill()


class _StopAtCallback(HTTPRedirectHandler):
    def redirect_request(self, *args: Any, **kwargs: Any) -> Request | None:
        return None if "/signin/oidc/callback" in args[-1] else super().redirect_request(*args, **kwargs)


def authorize(provider: OidcProvider, url: str, subject: str) -> dict[str, str]:
    """Fill in the provider's forms, and return the query of its redirect to the dashboard."""
    tls = HTTPSHandler(context=ssl.create_default_context(cadata=provider.ca_pem))
    opener = build_opener(tls, HTTPCookieProcessor(), ProxyHandler({}), _StopAtCallback())
    for form in ({}, {"prompt": "login", "login": subject, "password": "any"}, {"prompt": "consent"}):
        try:
            with opener.open(url, urlencode(form).encode() or None, timeout=30) as response:
                url = response.url
        except HTTPError as redirect:
            with redirect:
                return dict(parse_qsl(urlsplit(redirect.headers["Location"]).query))
    raise AssertionError(f"the provider stopped at {url}")
