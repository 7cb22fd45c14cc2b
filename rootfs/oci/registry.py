"""Pull images from an OCI or Docker registry into the store.

Supports bearer tokens and Basic authentication. TLS uses the host's trusted CAs, and plain HTTP must be requested
explicitly. An interrupted download resumes from the store's `partial/` directory, even in another process.

Oversized responses, very slow servers, redirect loops and redirects from HTTPS to HTTP are rejected. Credentials are
sent only to the registry and its token service, and never in clear text over a network. All functions block. Layers
are downloaded in a small thread pool.

Source: OCI distribution-spec, "Pull"; distribution `token.md`.
"""

from __future__ import annotations

import errno
import fcntl
import http.client
import os
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode, urljoin, urlsplit
from urllib.request import HTTPRedirectHandler, HTTPSHandler, ProxyHandler, Request, build_opener

from rootfs.errors import AccessDenied, BlobMismatch, BlobMissing, DiskFull, FetchFailed, ImageInvalid, ImageMissing
from rootfs.oci import documents
from rootfs.oci.credentials import Credentials, challenge_of
from rootfs.oci.documents import DOCUMENT_BYTES_MAX, INDEX_TYPES, MANIFEST_TYPES, Descriptor
from rootfs.oci.importer import Intake, Progress, checked, resolve
from rootfs.oci.reference import Reference, is_loopback, local_name
from rootfs.oci.store import Store
from rootfs.types import Image, parse_image_name

T = TypeVar("T")
_PARALLEL = 4
_REDIRECTS_MAX = 5
_CHUNK_BYTES = 256 * 1024
_PROGRESS_BYTES = 1024 * 1024  # An attempt that downloads this much resets the retry count.
_TOKEN_BYTES_MAX = 64 * 1024
_RETRIED = (408, 425, 429, 500, 502, 503, 504)
_WRONG_RANGE, _PARTIAL = 416, 206
_LOGIN_HINT = "run `hostd image login REGISTRY`"


@dataclass(frozen=True, kw_only=True)
class Patience:
    """Timeouts and retries for registry requests."""

    stall_timeout_s: float = 30.0
    attempts: int = 5
    pause_s: float = 1.0
    pause_max_s: float = 30.0
    trickle_bytes: int = 32 * 1024
    """A response is abandoned if it delivers fewer bytes than this within `stall_timeout_s`."""


def pull(
    store: Store,
    reference: Reference,
    *,
    name: str = "",
    credentials: Credentials | None = None,
    is_insecure: bool = False,
    is_replacing: bool = False,
    patience: Patience | None = None,
    progress: Progress = lambda text: None,
) -> Image:
    """Pull an image and store it as `name`, by default the reference's `local_name`.

    Raises `AccessDenied`, `ImageMissing`, `FetchFailed` and the errors of `import_images`. After `FetchFailed`, the
    downloaded data is kept for the next attempt.
    """
    chosen = parse_image_name(name or local_name(str(reference)))
    registry = _Registry(store, reference, credentials, is_insecure, patience or Patience())
    with store.busy():
        progress(f"{reference}: contacting {registry.base}")
        first = registry.manifest(reference.wanted)

        def read(entry: Descriptor) -> bytes:
            return checked(registry.manifest(entry.digest)[0], entry)

        manifest = resolve(first[0], read, first[1])
        Intake(store, progress=progress).take(manifest, registry.fetch, registry.for_each)
        return store.add_image(chosen, manifest, reference=str(reference), is_replacing=is_replacing)


def check_login(store: Store, registry: str, credentials: Credentials, *, is_insecure: bool) -> None:
    """Verify credentials with a registry. Raises `AccessDenied` or `FetchFailed`."""
    reference = Reference(registry=registry, name="")
    _Registry(store, reference, credentials, is_insecure, Patience(attempts=2)).ping()


class _NoRedirects(HTTPRedirectHandler):
    def redirect_request(self, *_: Any) -> None:
        return None


class _Broken(Exception):
    """An attempt failed and may be retried. `delay_s` is the registry's Retry-After value."""

    def __init__(self, what: str, pause_s: float = 0.0) -> None:
        super().__init__(what)
        self.pause_s = pause_s


class _Registry:
    """A client for one repository in one registry."""

    def __init__(
        self, store: Store, reference: Reference, credentials: Credentials | None, is_insecure: bool, patience: Patience
    ) -> None:
        self._store = store
        self._reference = reference
        self._credentials = credentials
        self._is_insecure = is_insecure
        self._patience = patience
        self._authorization = ""
        self._stop = threading.Event()
        self._is_loopback = is_loopback(reference.registry)
        self.base = f"{'http' if is_insecure else 'https'}://{reference.registry}"
        # Never use a proxy for loopback addresses.
        proxies = [ProxyHandler({})] if self._is_loopback else []
        self._open = build_opener(*proxies, _NoRedirects(), HTTPSHandler(context=ssl.create_default_context())).open

    def ping(self) -> None:
        def act() -> None:
            with self._answer(f"{self.base}/v2/", {}) as response:
                if response.status != 200:
                    raise FetchFailed(
                        f"{self.base} returned HTTP {response.status}", hint="check the registry's address"
                    )

        self._patiently(act)

    def manifest(self, wanted: str) -> tuple[bytes, str]:
        """Return a manifest or index, and its Content-Type."""
        url = f"{self.base}/v2/{self._reference.name}/manifests/{wanted}"

        def act() -> tuple[bytes, str]:
            with self._answer(url, {"Accept": ", ".join((*MANIFEST_TYPES, *INDEX_TYPES))}) as response:
                if response.status != 200:
                    raise ImageMissing(
                        f"{self._reference.registry} has no image {self._reference.name} with tag or digest {wanted}"
                    )
                content = self._read_all(response, DOCUMENT_BYTES_MAX)
                said = response.headers.get("Docker-Content-Digest", "")
            expected = wanted if wanted.startswith("sha256:") else said if said.startswith("sha256:") else ""
            if expected:
                checked(content, Descriptor(digest=expected, size=len(content)))
            return content, response.headers.get_content_type()

        return self._patiently(act)

    def for_each(self, act: Callable[[Descriptor], None], parts: list[Descriptor]) -> None:
        """Run `action` for several descriptors concurrently. The first failure cancels the rest."""
        pool = ThreadPoolExecutor(_PARALLEL, thread_name_prefix="pull")
        futures = [pool.submit(act, part) for part in parts]
        try:
            done, _ = wait(futures, return_when=FIRST_EXCEPTION)
            failed = [error for future in done if (error := future.exception())]
            if failed:
                raise failed[0]
        finally:
            self._stop.set()  # Abort the remaining downloads.
            pool.shutdown(cancel_futures=True)
            self._stop.clear()

    def fetch(self, part: Descriptor, inspect: Callable[[Path], None]) -> None:
        """Download a blob into the store, resuming a partial download."""
        with _partial(self._store, part) as (file, path):
            while True:
                begun = os.fstat(file.fileno()).st_size
                try:
                    self._complete(file, part)
                    return self._store.keep_file(path, part.digest, part.size, inspect=inspect)
                except BlobMismatch:
                    file.truncate(0)  # The partial download may have been corrupt.
                    if not begun:
                        path.unlink(missing_ok=True)
                        raise

    def _complete(self, file: Any, part: Descriptor) -> None:
        url = f"{self.base}/v2/{self._reference.name}/blobs/{part.digest}"
        gained = 0

        def act() -> None:
            nonlocal gained
            before = os.fstat(file.fileno()).st_size
            if before > part.size:
                file.truncate(0)
                before = 0
            if before == part.size:
                return
            try:
                self._continue(url, file, part, before)
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise DiskFull(
                        f"not enough disk space in {self._store.path}", hint="free some disk space"
                    ) from error
                raise
            finally:
                file.flush()
                gained = os.fstat(file.fileno()).st_size - before

        self._patiently(act, is_worth_it=lambda: gained >= _PROGRESS_BYTES)

    def _continue(self, url: str, file: Any, part: Descriptor, begun: int) -> None:
        with self._answer(url, {"Range": f"bytes={begun}-"} if begun else {}) as response:
            if response.status == _WRONG_RANGE:
                file.truncate(0)
                raise _Broken("the server rejected the range request")
            if response.status not in (200, _PARTIAL):
                raise BlobMissing(f"{self._reference.registry} has no blob {part.digest} (HTTP {response.status})")
            if response.status == 200:
                file.truncate(0)
                begun = 0
            elif not response.headers.get("Content-Range", "").startswith(f"bytes {begun}-"):
                file.truncate(0)
                raise _Broken("the server sent the wrong range")
            file.seek(begun)
            for chunk in self._chunks(response):
                begun += len(chunk)
                if begun > part.size:
                    raise BlobMismatch(f"blob {part.digest} is longer than the expected {part.size} bytes")
                file.write(chunk)
            if begun < part.size:
                raise _Broken(f"download interrupted after {begun} of {part.size} bytes")

    @contextmanager
    def _answer(self, url: str, headers: dict[str, str]) -> Iterator[Any]:
        """Send a request, authenticate if challenged, follow redirects and yield the final response."""
        proofs = 0
        for _ in range(_REDIRECTS_MAX + 3):
            response = self._ask(url, headers, self._authorization if self._is_ours(url) else "")
            try:
                if response.status in _RETRIED:
                    wanted = response.headers.get("Retry-After", "")
                    raise _Broken(
                        f"the server returned HTTP {response.status}", float(wanted) if wanted.isdecimal() else 0.0
                    )
                if response.status == 401 and self._is_ours(url) and proofs < 2:
                    proofs += 1
                    self._prove(response.headers.get("WWW-Authenticate", ""))
                    continue
                if response.status in (401, 403):
                    raise AccessDenied(
                        f"{urlsplit(url).netloc} denied access (HTTP {response.status})", hint=_LOGIN_HINT
                    )
                if response.status in (301, 302, 303, 307, 308):
                    url = self._next(url, response.headers.get("Location", ""))
                    continue
                yield response
                return
            finally:
                response.close()
        raise FetchFailed(f"{self.base} redirected too many times")

    def _ask(self, url: str, headers: dict[str, str], authorization: str) -> Any:
        request = Request(url, headers={"User-Agent": "hostd", **headers})  # noqa: S310 — callers check the scheme
        if authorization:
            request.add_unredirected_header("Authorization", authorization)
        try:
            return self._open(request, timeout=self._patience.stall_timeout_s)
        except HTTPError as answer:
            return answer
        except (URLError, OSError, http.client.HTTPException, ValueError) as error:
            raise _Broken(str(getattr(error, "reason", error))) from error

    def _is_ours(self, url: str) -> bool:
        return url.startswith(self.base + "/")

    def _next(self, url: str, location: str) -> str:
        found = urljoin(url, location)
        scheme = urlsplit(found).scheme
        if not location or scheme not in ("https", "http") or (scheme == "http" and not url.startswith("http:")):
            raise FetchFailed(f"refusing to follow the redirect from {urlsplit(url).netloc} to {found[:200]!r}")
        return found

    def _prove(self, header: str) -> None:
        scheme, challenge = challenge_of(header)
        if self._credentials is not None and self._is_insecure and not self._is_loopback:
            raise AccessDenied("refusing to send credentials in clear text over a network", hint="omit --insecure")
        if scheme == "basic":
            if self._credentials is None:
                raise AccessDenied(f"{self._reference.registry} requires credentials", hint=_LOGIN_HINT)
            self._authorization = self._credentials.basic()
        elif scheme == "bearer":
            self._authorization = "Bearer " + self._token(challenge)
        else:
            raise AccessDenied(
                f"{self._reference.registry} requires the unsupported authentication scheme {scheme[:40]!r}"
            )

    def _token(self, challenge: dict[str, str]) -> str:
        realm = challenge.get("realm", "")
        parts = urlsplit(realm)
        is_clear = parts.scheme == "http"
        if parts.scheme not in ("http", "https") or (
            is_clear and not (self._is_insecure and is_loopback(parts.netloc))
        ):
            raise AccessDenied(f"{self._reference.registry} names an insecure token service: {realm[:200]!r}")
        scope = f"repository:{self._reference.name}:pull" if self._reference.name else ""
        query = {key: value for key, value in (("service", challenge.get("service")), ("scope", scope)) if value}
        url = realm + ("&" if parts.query else "?") + urlencode(query)
        with closing(self._ask(url, {}, self._credentials.basic() if self._credentials else "")) as response:
            if response.status in _RETRIED:
                raise _Broken(f"{parts.netloc} returned HTTP {response.status}")
            if not 200 <= response.status < 300:
                raise AccessDenied(
                    f"{parts.netloc} refused to issue a token (HTTP {response.status})", hint=_LOGIN_HINT
                )
            content = self._read_all(response, _TOKEN_BYTES_MAX)
        found = documents.decode(content, dict[str, Any], "the token")
        token = found.get("token") or found.get("access_token")
        if not isinstance(token, str) or not token.isascii() or not token.isprintable() or " " in token:
            raise AccessDenied(f"{parts.netloc} returned no valid token")
        return token

    def _chunks(self, response: Any) -> Iterator[bytes]:
        """Yield the response body in chunks. Raises `_RetryableError` if the server is too slow."""
        window_s, at, came = self._patience.stall_timeout_s, time.monotonic(), 0
        while not self._stop.is_set():
            try:
                chunk = response.read1(_CHUNK_BYTES)
            except (OSError, http.client.HTTPException, ValueError) as error:
                raise _Broken(f"download interrupted: {error}") from error
            if not chunk:
                return
            yield chunk
            came += len(chunk)
            if time.monotonic() - at > window_s:
                if came < self._patience.trickle_bytes:
                    raise _Broken(f"download too slow: {came} bytes in {window_s:g} s")
                at, came = time.monotonic(), 0
        raise FetchFailed("cancelled because another download failed")

    def _read_all(self, response: Any, bytes_max: int) -> bytes:
        content = b""
        for chunk in self._chunks(response):
            content += chunk
            if len(content) > bytes_max:
                raise ImageInvalid(f"{self.base} sent a response larger than {bytes_max} bytes")
        promised = response.headers.get("Content-Length", "")
        if promised.isdigit() and int(promised) != len(content):
            raise _Broken(f"download interrupted after {len(content)} of {promised} bytes")
        return content

    def _patiently(self, act: Callable[[], T], is_worth_it: Callable[[], bool] = lambda: False) -> T:
        """Retry `action` with exponential backoff. An attempt that made progress resets the retry count."""
        left, pause_s = self._patience.attempts, self._patience.pause_s
        while True:
            try:
                return act()
            except _Broken as error:
                left = self._patience.attempts if is_worth_it() else left - 1
                if left <= 0 or self._stop.is_set():
                    raise FetchFailed(f"{self.base}: {error}", hint="try again to resume the download") from error
                self._stop.wait(min(max(pause_s, error.pause_s), self._patience.pause_max_s))
                pause_s *= 2


@contextmanager
def _partial(store: Store, part: Descriptor) -> Iterator[tuple[Any, Path]]:
    """Open and lock a blob's partial download."""
    path = store.partial(part.digest)
    path.parent.mkdir(parents=True, exist_ok=True)
    while True:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "r+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                if os.fstat(fd).st_ino != path.stat().st_ino:
                    continue
            except FileNotFoundError:  # Another pull has just completed the blob.
                continue
            yield file, path
            return
