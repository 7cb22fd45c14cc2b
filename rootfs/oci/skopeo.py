"""Run skopeo, which handles all communication with image registries.

Build jobs use this module too, so it imports no third-party library. All functions block.

Source: skopeo(1), containers-transports(5).
"""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from rootfs.errors import AccessDenied, BlobMismatch, FetchFailed, ImageInvalid, ImageMissing, OutOfSpace, RootfsError
from rootfs.oci.reference import Reference

_POLL_INTERVAL_S = 0.25
_FAILURES: tuple[tuple[str, type[RootfsError], str], ...] = (
    ("no space left|disk quota", OutOfSpace, "free some disk space"),
    ("toomanyrequests|too many requests", FetchFailed, "the registry limits downloads; wait, or run `{login}`"),
    (
        "unauthorized|authentication required|invalid username/password|denied:|is denied|403 .?forbidden"
        "|StatusCode: 40[13]",
        AccessDenied,
        "check the image's name; if it is private, run `{login}` with a valid password",
    ),
    ("manifest unknown|name unknown|repository name not known", ImageMissing, "check the image's name and tag"),
    ("no image found in", ImageInvalid, "use an image that was built for this node's architecture"),
    ("digest did not match|does not match", BlobMismatch, "the registry's copy is damaged; push the image again"),
    ("x509: |HTTP response to HTTPS", FetchFailed, "{tls}"),
    ("dial tcp|pinging|proxyconnect", FetchFailed, "check the registry's address, and that this node can reach it"),
)
"""skopeo's exit status does not identify the cause of a failure, so its message selects the error and the hint."""


@dataclass(frozen=True, kw_only=True)
class Skopeo:
    """A configured skopeo. Every method raises a `RootfsError` that quotes skopeo's message.

    `environment` names the auth file, so passwords never appear in a command line. `login_command` and `tls_hint` are
    used in hints. A command is killed after `stall_timeout_s` without progress.
    """

    environment: Mapping[str, str]
    login_command: str
    tls_hint: str
    is_insecure: bool = False
    stall_timeout_s: float = 90.0

    def manifest(self, reference: Reference) -> bytes:
        """Return the manifest or index exactly as the registry serves it, verified against the reference's digest."""
        args = ["inspect", "--raw", "--retry-times=1", *self._tls_option("--"), _location(reference)]
        content = self._run(args, f"cannot pull {reference}", reference.registry)
        if reference.digest not in ("", f"sha256:{hashlib.sha256(content).hexdigest()}"):
            raise BlobMismatch(f"cannot pull {reference}: the registry sent a manifest with another digest")
        return content

    def digest(self, reference: Reference) -> str:
        """Return the digest of what the registry serves for a reference now."""
        return f"sha256:{hashlib.sha256(self.manifest(reference)).hexdigest()}"

    def copy(self, reference: Reference, directory: Path, max_bytes: int) -> None:
        """Copy an image unchanged into a new directory: `manifest.json`, and one file per blob, named by its digest.

        From an index, skopeo selects this machine's platform. It does not check the platform of a single image.
        """

        def received_bytes() -> int:
            total_bytes = 0
            for path in directory.iterdir():
                with suppress(FileNotFoundError):  # skopeo renames a blob when it is complete
                    total_bytes += path.stat().st_size
            if total_bytes > max_bytes:
                raise ImageInvalid(f"cannot pull {reference}: the download exceeds {max_bytes} bytes")
            return total_bytes

        directory.mkdir()
        args = ["copy", "--quiet", "--remove-signatures", "--retry-times=2", *self._tls_option("--src-")]
        args += [_location(reference), f"dir:{directory}"]
        self._run(args, f"cannot pull {reference}", reference.registry, progress=received_bytes)

    def check_login(self, registry: str, user: str, password: str) -> None:
        """Verify credentials without storing them."""
        with tempfile.TemporaryDirectory() as directory:
            args = ["login", f"--authfile={directory}/auth.json", f"--username={user}", "--password-stdin"]
            args += [*self._tls_option("--"), "--", registry]
            try:
                self._run(args, f"cannot log in to {registry}", registry, stdin=password.encode())
            except AccessDenied as error:
                hint = "check the user name and the password; some registries need an access token instead"
                raise AccessDenied(f"{registry} refused the login of {user}", hint=hint) from error

    def _tls_option(self, prefix: str) -> list[str]:
        return [f"{prefix}tls-verify=false"] if self.is_insecure else []

    def _run(
        self,
        args: list[str],
        failure: str,
        registry: str,
        *,
        stdin: bytes | None = None,
        progress: Callable[[], int] = lambda: 0,
    ) -> bytes:
        if shutil.which("skopeo") is None:
            raise FetchFailed(f"{failure}: skopeo is not installed", hint="run `apt-get install skopeo`")
        command, pipe = ["setpriv", "--pdeathsig=KILL", "skopeo", "--insecure-policy", *args], subprocess.PIPE
        with subprocess.Popen(command, env=self.environment, stdin=pipe, stdout=pipe, stderr=pipe) as process:
            last_progress, progress_at_s = 0, time.monotonic()
            try:
                while time.monotonic() - progress_at_s < self.stall_timeout_s:
                    with suppress(subprocess.TimeoutExpired):
                        stdout, stderr = process.communicate(stdin, timeout=_POLL_INTERVAL_S)
                        if process.returncode != 0:
                            raise self._error(failure, registry, _last_message(stderr, process.returncode))
                        return stdout
                    stdin = None
                    if (current_progress := progress()) != last_progress:
                        last_progress, progress_at_s = current_progress, time.monotonic()
            finally:
                process.kill()
        hint = "check the registry and this node's network, then try again"
        raise FetchFailed(f"{failure}: no data arrived for {self.stall_timeout_s:g} s", hint=hint)

    def _error(self, failure: str, registry: str, message: str) -> RootfsError:
        login = f"{self.login_command} {registry} -u USER"
        for pattern, error_type, hint in _FAILURES:
            if re.search(pattern, message, re.IGNORECASE):
                return error_type(f"{failure}: {message}", hint=hint.format(login=login, tls=self.tls_hint))
        return FetchFailed(f"{failure}: {message}")


def _location(reference: Reference) -> str:
    """Skopeo refuses a reference with both a tag and a digest. Docker ignores the tag in that case."""
    return f"docker://{replace(reference, tag='') if reference.digest else reference}"


def _last_message(stderr: bytes, status: int) -> str:
    """Extract the reason from skopeo's last log line, without the queries of URLs, which may contain signatures."""
    line = stderr.decode("utf-8", "replace").strip().rpartition("\n")[2]
    message = (line.partition(' msg="')[2].removesuffix('"') or line).replace('\\"', '"')
    message = re.sub(r"^(?:Error parsing image name|initializing source) \S+ |\?[^\s\"]+", "", message)
    return message[:600] or f"skopeo exited with status {status}"
