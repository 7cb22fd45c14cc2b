"""An unused feature costs no memory: daemons do not import its modules when they start."""

from __future__ import annotations

import subprocess
import sys

import pytest

UNUSED_BY_ALL = {
    "authlib",
    "dns.resolver",
    "httpcore2",
    "markdown_it",
    "obstore",
    "prometheus_client",
    "webauthn",
    "wsproto",
    "zxcvbn",
}
UNUSED_BY_DAEMON = {
    "hostd.daemon": {"cryptography.x509"},
    "discovery.daemon": {"cryptography.x509"},
    "controller.daemon": {
        "cryptography",
        "controller.server.changes.kinds.compose.planner",
        "controller.server.changes.kinds.catalog",
    },
    "controller.blobstore.daemon": {"cryptography", "controller.client"},
    "router.daemon": {"cryptography", "uvicorn"},
}


@pytest.mark.parametrize("daemon", UNUSED_BY_DAEMON)
def test_daemon_does_not_import_unused_features(daemon: str) -> None:
    output = subprocess.check_output([sys.executable, "-c", f"import sys, {daemon}; print(*sys.modules)"], text=True)
    assert not set(output.split()) & (UNUSED_BY_ALL | UNUSED_BY_DAEMON[daemon])
