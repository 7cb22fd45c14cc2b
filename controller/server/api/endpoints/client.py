"""Endpoints that distribute the `flynn` command."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import subprocess
from collections.abc import AsyncGenerator
from functools import cache, lru_cache
from pathlib import Path

from starlette.responses import Response

from controller import tables
from controller.model.cluster import InstallCommands
from controller.model.endpoints.client import GET_CLIENT_FILE, GET_INSTALL_COMMANDS, LIST_CLIENT_FILES
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.domains import PLACEHOLDER_DOMAINS, choose_address
from discovery.wire.errors import NotFound
from discovery.wire.http.server import send_stream
from hostd.client import NodeRecords

_CHUNK_BYTES = 64 * 1024
_OPENSSL_TIMEOUT_S = 20.0

endpoints = EndpointGroup()


@endpoints.add(GET_INSTALL_COMMANDS)
async def get_install_commands(request: ApiRequest[None]) -> InstallCommands:
    """Get the command lines that install this cluster's client and sign in."""
    backend = request.backend
    cluster = await tables.BOOTSTRAP_OUTPUTS.get(backend.store.raw, "cluster")
    certificate = await tables.BOOTSTRAP_OUTPUTS.get(backend.store.raw, "controller-cert")
    if cluster is None or certificate is None:
        raise NotFound("the controller has no public route yet", hint="run `hostd bootstrap` on a node")
    domain = cluster["domain"]  # The controller keeps its name under the initial domain.
    key_pin = await asyncio.to_thread(_public_key_pin, certificate["certificate"])
    # -k skips only the CAs. curl still refuses any server that does not have the pinned key.
    curl_args = f"-fsSk --pinnedpubkey 'sha256//{key_pin}'"
    python_args = f"-I - -p '{certificate['pin']}'"
    client_choice = request.http.query.get("address", "")
    if client_choice or domain in PLACEHOLDER_DOMAINS or domain != (await backend.provisioner.edge_settings()).domain:
        address = choose_address(await NodeRecords(backend.store.raw).list(), backend.hosts.by_id, client_choice)
        curl_args += f" --connect-to '::{address}:'"
        python_args += f" --address {address}"
    url = f"https://controller.{domain}{GET_CLIENT_FILE('install.py').path}"
    return InstallCommands(
        posix=f"(curl {curl_args} {url} || echo 'exit(1)') | python3 {python_args} {domain}",
        powershell=f"curl.exe {curl_args} {url} | py {python_args} {domain}",
    )


@endpoints.add(LIST_CLIENT_FILES)
async def list_client_files(request: ApiRequest[None]) -> dict[str, str]:
    """List the client's installer and wheels, each with its SHA-256 digest."""
    directory = request.backend.client_dir
    return _digests(directory) if directory else {}


@endpoints.add(GET_CLIENT_FILE)
async def get_client_file(request: ApiRequest[None]) -> Response:
    """Download the client's installer or a wheel."""
    directory, name = request.backend.client_dir, request.http.path["file"]
    if directory is None or name not in _digests(directory):
        raise NotFound(f"the client has no file {name[:100]!r}", hint="GET /client/files lists the files")
    return await send_stream(request.http, _chunks(directory / name), "application/octet-stream", b"")


async def _chunks(path: Path) -> AsyncGenerator[bytes, None]:
    """Read a file in parts, so that a slow unauthenticated client holds little memory."""
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk


@cache  # The files are part of the image.
def _digests(directory: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in sorted(directory.iterdir())}


@lru_cache(maxsize=1)
def _public_key_pin(certificate_pem: str) -> str:
    """Return the pin for `curl --pinnedpubkey`. Importing `cryptography` instead would cost memory permanently."""
    command = ["openssl", "x509", "-pubkey", "-noout"]
    key_pem = subprocess.check_output(
        command, input=certificate_pem, text=True, timeout=_OPENSSL_TIMEOUT_S, start_new_session=True
    )
    key_der = base64.b64decode("".join(key_pem.splitlines()[1:-1]))
    return base64.b64encode(hashlib.sha256(key_der).digest()).decode()
