"""Run this node's steps of `hostd rotate`, which replaces the cluster's CA without interrupting trust between nodes.

Every node must finish a step before any node begins the next:

    trust    add the new CA to `ca.pem`
    issue    sign the certificates of new jobs with it, so that one restart prepares a job for all later steps
    switch   replace `ca.key`, and reissue the node's certificates
    drop     remove every other CA from `ca.pem`, so that listeners close the connections authenticated by those CAs
    verify   check that each listener presents a new certificate and refuses an old one

Invariant: every node trusts the signing CA of every node. `trust` only adds to `ca.pem`, so a rotation to yet another
CA may begin from any intermediate state. That is how an interrupted rotation is completed.
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
import subprocess
import sys
from pathlib import Path

import msgspec

from discovery.client import Store
from discovery.wire.errors import Conflict, NotFound, Unavailable
from hostd.config import ANY_ADDRESS, HostdConfig
from hostd.node.tls_listener import certificate_names, run_ca, split_address
from hostd.tables import JOIN_TOKENS
from hostd.types.cluster import NewCa

log = logging.getLogger(__name__)

_PROBE_TIMEOUT_S = 10.0
_CLI_TIMEOUT_S = 120.0
_PING_REQUEST = b"GET /ping HTTP/1.1\r\nHost: probe\r\n\r\n"


async def generate(config: HostdConfig) -> NewCa:
    """Return a new CA without storing it. Raises `Unavailable`."""
    return msgspec.json.decode(await run_ca("generate", str(config.tls_dir)), type=NewCa)


async def run_step(config: HostdConfig, step: str, new_ca: NewCa) -> None:
    """Run one step on this node.

    Raises:
        Conflict: the previous step has not run, or the verification failed.
        NotFound: there is no such step.
        Unavailable: the files cannot be written, or the store or a listener does not respond.
    """
    if step == "verify":
        return await _verify(config, new_ca)
    if step not in ("trust", "issue", "switch", "drop"):
        raise NotFound(f"no rotation step {step[:40]!r}", hint="use trust, issue, switch, drop or verify")
    args = ("rotate", str(config.tls_dir), step, config.host_id, *certificate_names(config))
    await run_ca(*args, stdin=msgspec.json.encode(new_ca))
    log.info("CA rotation: finished the step %s", step)
    if config.has_discovery:
        await _revoke_tokens(config)  # A join token can be exchanged for the CA key.


async def _revoke_tokens(config: HostdConfig) -> None:
    async with Store(f"unix://{config.discovery_socket}") as store:
        for item in (await store.range(JOIN_TOKENS.prefix)).items:
            await store.delete(item.key)


async def _verify(config: HostdConfig, new_ca: NewCa) -> None:
    if (config.tls_dir / "ca.pem").read_text() != new_ca.certificate:
        raise Conflict("the new CA is not the only CA that this node trusts")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(cadata=new_ca.certificate)
    with os.fdopen(os.memfd_create("probe"), "w") as file:  # `ssl` loads a key only from a path
        file.write(new_ca.probe_certificate)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    has_raft = config.has_discovery and not config.store
    for name, listen_address, request in (
        ("hostd's API", config.resolve_listen_address(config.api_listen), _PING_REQUEST),
        ("the store's API", config.discovery_api, _PING_REQUEST),
        # On the Raft port, the server sends the first message.
        ("the Raft port", config.resolve_listen_address(config.raft_address) if has_raft else "", b""),
    ):
        if listen_address:
            host, port = split_address(listen_address)
            await check_refused(name, config.host_ip if host == ANY_ADDRESS else host, port, context, request)


async def check_refused(name: str, host: str, port: int, context: ssl.SSLContext, request: bytes) -> None:
    """Check that `context` accepts a listener's certificate, and that the listener rejects its client certificate.

    Raises:
        Conflict: either check failed.
        Unavailable: the listener does not respond.
    """
    writer = None
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host, port, ssl=context)
            writer.write(request)
            response = await reader.read(1)  # in TLS 1.3 the client detects a refusal only after its handshake
    except ssl.SSLCertVerificationError as error:
        raise Conflict(f"{name} does not present a certificate from the new CA: {error.verify_message}") from error
    except (ssl.SSLError, ConnectionResetError, BrokenPipeError):
        return
    except OSError as error:
        raise Unavailable(f"{name} at {host}:{port} cannot be verified: {str(error) or 'timeout'}") from error
    finally:
        if writer is not None:
            writer.transport.abort()
    if response:
        raise Conflict(f"{name} still accepts a certificate from the old CA")


async def configure_cli(config: HostdConfig) -> None:
    """Write the cluster's current key and pin to root's `flynn` configuration. Raises `Unavailable`."""
    program = Path(sys.executable).with_name("hostd-bootstrap")
    command = (program, f"--run-dir={config.run_dir}", "--no-steps", "--configure-cli")
    environment = {"HOME": "/root", **os.environ, "HOSTD_CGROUP_PARENT": config.cgroup_parent}
    try:
        result = await asyncio.to_thread(
            subprocess.run, command, env=environment, capture_output=True, text=True, timeout=_CLI_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Unavailable(f"cannot update root's flynn configuration: {error}") from error
    if result.returncode:
        raise Unavailable(f"cannot update root's flynn configuration: {result.stderr.strip()[-500:]}")
