"""Install the `flynn` command from a cluster with uv or pipx, and sign in.

The controller serves this file, and Python reads it from a pipe. It therefore uses only the standard library, is
ASCII, and does nothing before its last line. It also runs on Python 3.9, because uv can find a newer one.

The certificate must match the pin, and every file its digest, before anything is installed. The client is installed
by its path, so no package index is ever asked for its name.
"""

from __future__ import annotations

import argparse
import base64
import hashlib
import http.client
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import closing
from pathlib import Path

TIMEOUT_S = 30.0
_WHEEL_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.+-]*\.whl")
_CLIENT_WHEEL_PREFIX = "hostd_client-"
_SYSTEM_TAG = {"darwin": "macosx", "win32": "win"}.get(sys.platform, "manylinux")


class InstallFailed(Exception):
    """The message gives the reason and the next step."""


class PinnedConnection(http.client.HTTPConnection):
    """An HTTPS connection that accepts only the certificate with the given pin."""

    default_port = 443

    def __init__(self, host: str, address: str, pin: str) -> None:
        super().__init__(host)
        self._address = address or self.host
        self._pin = pin

    def connect(self) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE  # The pin is verified instead.
        tcp_socket = socket.create_connection((self._address, self.port), TIMEOUT_S)
        tls_socket = context.wrap_socket(tcp_socket, server_hostname=self.host)
        digest = hashlib.sha256(tls_socket.getpeercert(binary_form=True) or b"").digest()
        if base64.b64encode(digest).decode() != self._pin:
            tls_socket.close()
            raise InstallFailed(f"the certificate of {self.host} does not match the pin; copy the command again")
        self.sock = tls_socket

    def get(self, path: str) -> bytes:
        """Return a response body. Raises `InstallFailed`."""
        try:
            self.request("GET", path)
            response = self.getresponse()
            body = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise InstallFailed(f"cannot download {path} from {self._address}: {error}; try again") from error
        if response.status != 200:
            raise InstallFailed(f"{self.host} answered {path} with status {response.status}; try again")
        return body


def download_wheels(connection: PinnedConnection) -> dict[str, bytes]:
    """Return the verified wheels for this operating system, by file name. Raises `InstallFailed`."""
    wheels = {}
    for name, digest in json.loads(connection.get("/client/files")).items():
        if _WHEEL_NAME_PATTERN.fullmatch(name) and name.rpartition("-")[2].startswith(("any.", _SYSTEM_TAG)):
            wheels[name] = connection.get(f"/client/files/{name}")
            if hashlib.sha256(wheels[name]).hexdigest() != digest:
                raise InstallFailed(f"{name} does not match its digest; if the cluster is updating, try again later")
    return wheels


def store_wheels(wheels: dict[str, bytes]) -> Path:
    """Replace the stored wheels, and return the client's. uv and pipx read them again to upgrade or repair a tool."""
    client_name = next((name for name in wheels if name.startswith(_CLIENT_WHEEL_PREFIX)), None)
    if client_name is None:
        raise InstallFailed("the cluster has no client to serve; run `make up` or the release file on a node")
    data_dir = os.environ.get("LOCALAPPDATA" if sys.platform == "win32" else "XDG_DATA_HOME")
    directory = Path(data_dir or Path.home() / ".local/share", "hostd-client").absolute()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for old_wheel in directory.glob("*.whl"):
        old_wheel.unlink()
    for name, content in wheels.items():
        (directory / name).touch(mode=0o600)
        (directory / name).write_bytes(content)
    return directory / client_name


def install_wheel(wheel: Path, *, has_mcp: bool) -> Path:
    """Install the client, without a package index if possible, and return its command. Raises `InstallFailed`."""
    requirement = f"{wheel}[mcp]" if has_mcp else str(wheel)
    find_links = f"--find-links={wheel.parent.as_uri()}"
    if sys.platform == "win32":
        os.chdir(wheel.parent)  # Windows looks for programs in the working directory first.
    # Two builds can have the same version number, so the installed one is always replaced.
    if uv := shutil.which("uv"):
        with_index = [uv, "tool", "install", "--force", "--reinstall", "--python", ">=3.11", find_links, requirement]
        without_index = [*with_index, "--no-index"]
        print_bin_dir = [uv, "--color=never", "tool", "dir", "--bin"]
    elif pipx := shutil.which("pipx"):
        pip_args = f"--pip-args=--force-reinstall {find_links}"
        with_index = [pipx, "install", "--force", requirement, pip_args]
        without_index = [pipx, "install", "--force", requirement, f"{pip_args} --no-index"]
        print_bin_dir = [pipx, "environment", "--value", "PIPX_BIN_DIR"]
    else:
        raise InstallFailed("neither uv nor pipx is on the PATH; install one of them, and run this command again")

    # Do not try without pip's wheel: a new pipx that fails to update its pip stays unusable.
    has_libraries = not has_mcp and any(wheel.parent.glob("pip-*.whl"))
    if not has_libraries or subprocess.call(without_index) != 0:
        print("Using your package index for the libraries that the cluster does not have.", file=sys.stderr)
        if subprocess.call(with_index) != 0:
            raise InstallFailed(f"{with_index[0]} failed, as shown above; flynn needs Python 3.11 or later")
    bin_dir = subprocess.check_output(print_bin_dir, encoding="utf-8", env={**os.environ, "PYTHONUTF8": "1"})
    return Path(bin_dir.strip(), "flynn.exe" if sys.platform == "win32" else "flynn")


def main() -> int:
    """Run the installer and return its exit status."""
    parser = argparse.ArgumentParser(prog="install.py", description="Install flynn from a cluster, and sign in.")
    parser.add_argument("domain", help="the cluster's domain")
    parser.add_argument("-p", "--pin", required=True, help="base64 SHA-256 digest of the controller's certificate")
    parser.add_argument("--address", default="", help="connect to this IP address instead of resolving the domain")
    parser.add_argument("--cluster", help="save the cluster under this name")
    parser.add_argument("--mcp", action="store_true", help="also install the libraries of `flynn mcp`")
    parser.add_argument("--no-login", action="store_true", help="only install")
    args = parser.parse_args()
    try:
        with closing(PinnedConnection(f"controller.{args.domain}", args.address, args.pin)) as connection:
            wheels = download_wheels(connection)
        flynn = install_wheel(store_wheels(wheels), has_mcp=args.mcp)
        if args.no_login:
            return 0
        selection = ["--cluster", args.cluster] if args.cluster else []
        return subprocess.call([flynn, *selection, "login", "-p", args.pin, f"--address={args.address}", args.domain])
    except (InstallFailed, OSError, subprocess.CalledProcessError) as error:
        print(f"cannot install flynn: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
