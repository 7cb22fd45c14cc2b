"""The controller's client for command-line tools, which avoids the import time of asyncio."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import IO, TYPE_CHECKING, Generic, TypeVar

import msgspec

from controller.client.lock_wait import LOCK_TIMEOUT_S, LockWait
from controller.model import legacy_text
from controller.model.api_version import (
    API_VERSION,
    API_VERSION_HEADER,
    SERVER_VERSION_HEADER,
    UPDATE_CLIENT_HINT,
    ClientOutdated,
    parse_api_version,
)
from controller.model.errors import DeploymentInProgress
from discovery.wire.errors import Internal, Invalid, NotFound
from discovery.wire.http.sync_client import READ_TIMEOUT_S, SyncHttpClient

if TYPE_CHECKING:
    from controller.model.endpoints.base import EndpointCall, JsonCall, StreamCall

T = TypeVar("T")
TransportT = TypeVar("TransportT", bound=SyncHttpClient)


class SyncControllerClient(Generic[TransportT]):
    """Sends requests over `http`. Errors from the controller are raised as the same class."""

    def __init__(self, http: TransportT) -> None:
        self.http = http
        http.extra_headers[API_VERSION_HEADER] = str(API_VERSION)

    @property
    def server_version(self) -> str:
        """The release of the controller that sent the last response, or an empty string if it stated none."""
        return self.http.response_headers.get(SERVER_VERSION_HEADER, "")

    @property
    def server_api_version(self) -> int:
        """The API version of the controller that sent the last response."""
        return parse_api_version(self.http.response_headers.get(API_VERSION_HEADER))

    def send(
        self, call: JsonCall[T], *, timeout_s: float | None = None, report_wait: Callable[[str], object] | None = None
    ) -> T:
        """Send a request and return its response. `timeout_s` is for each attempt.

        The request is repeated while its app is busy, and `report_wait` receives a line that names the reason.
        """
        wait = LockWait(LOCK_TIMEOUT_S, report_wait)
        while True:
            try:
                return self._send_once(call, timeout_s)
            except DeploymentInProgress as refusal:
                time.sleep(wait.delay_s(refusal))

    def _send_once(self, call: JsonCall[T], timeout_s: float | None) -> T:
        with self._explain_version_mismatch(call):
            raw = self.http.request(call.method, call.path, body=call.body, query=call.query, timeout_s=timeout_s)
            return call.decode(raw)

    def stream(
        self, call: StreamCall[T], *, upload: IO[bytes] | None = None, read_timeout_s: float = READ_TIMEOUT_S
    ) -> Generator[T, None, None]:
        """Yield the events of a stream. `upload` is a seekable file, for an endpoint that reads a raw body."""
        with self._explain_version_mismatch(call):
            yield from self.http.events(
                call.path,
                call.result_type,
                call.query,
                method=call.method,
                body=call.body,
                upload=upload,
                read_timeout_s=read_timeout_s,
            )

    @contextmanager
    def _explain_version_mismatch(self, call: EndpointCall[T]) -> Iterator[None]:
        """If one side cannot understand the other because it is older, raise an error that says which to update."""
        try:
            yield
        except (Invalid, NotFound) as error:
            is_unknown = error.detail.get("is_unknown_request") or legacy_text.is_unknown_request(error.hint)
            if not is_unknown or self.server_api_version == API_VERSION:
                raise
            if self.server_api_version > API_VERSION:
                reason, hint = "this client is older than the cluster", UPDATE_CLIENT_HINT
            else:
                reason = "the cluster is older than this client"
                hint = "update the cluster, or use the flynn of the cluster's release"
            # The class stays, because a command may do without an endpoint that is not found.
            raise type(error)(f"{reason}: {error.message}", hint=hint) from error
        except msgspec.DecodeError as error:
            problem = f"cannot decode the response to {call.method} {call.path}: {error}"
            if self.server_api_version > API_VERSION:
                raise ClientOutdated(
                    f"this client is older than the cluster, and {problem}", hint=UPDATE_CLIENT_HINT
                ) from error
            raise Internal(problem, hint=f"check that {self.http.address} is a controller") from error
