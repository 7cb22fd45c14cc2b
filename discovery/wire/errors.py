"""The base class of all errors that cross a package or network boundary, and the standard error families.

An error has a code, a message, a hint, a retry flag and details. The message and the hint are for people. Programs use
the fields `reason`, `log` and `remedies`, which hold the same facts as data. An error's class sets the HTTP status and
a command's exit status, which `detail["exit_code"]` can override. The server encodes an error as JSON and the client
raises the same class, so callers never match on text. Packages define subclasses such as `JobNotFound` in their
`errors.py`. A subclass that the receiver has not imported is decoded as its family.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, ClassVar, Self

import msgspec


class RemedyRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to the controller's API. `body` is its JSON document, if it has one."""

    method: str
    path: str
    body: dict[str, Any] | None = None

    def __hash__(self) -> int:
        """Omit the body, which is not hashable. The conditions that have remedies are kept in sets."""
        return hash((self.method, self.path))


class Remedy(msgspec.Struct, frozen=True, kw_only=True):
    """One way to end a failure, which each client presents in its own way.

    Attributes:
        purpose: What the remedy achieves, in a form that can follow "To", such as "keep these files".
        command: A complete shell command.
        request: The API request that has the same effect, if there is one. A page can offer it as a button.
        loses_data: Whether a client must ask for more than a plain confirmation.
        needs_cluster_role: Whether a role on the app is not enough, because the request affects other teams.
    """

    purpose: str
    command: str = ""
    request: RemedyRequest | None = None
    loses_data: bool | msgspec.UnsetType = msgspec.UNSET
    needs_cluster_role: bool | msgspec.UnsetType = msgspec.UNSET

    def sentence(self) -> str:
        """Return the line that offers the command in a hint."""
        return f"To {self.purpose}, run: {self.command}"

    def inline_sentence(self) -> str:
        """Return the sentence that offers the command within a paragraph, such as a problem's hint."""
        return f"To {self.purpose}, run `{self.command}`."


def quote_log(lines: Sequence[str]) -> str:
    """Return the last lines of a job's output as a suffix for an error's message."""
    return "".join(["; its last lines:", *(f"\n  {line}" for line in lines)]) if lines else ""


class ErrorBody(msgspec.Struct, frozen=True, kw_only=True):
    """The JSON representation of an error. The last three fields are omitted while they are empty.

    See `ServiceError` for the meaning of the fields.
    """

    code: str
    message: str
    hint: str = ""
    retry: bool = False
    detail: dict[str, Any] = {}
    family: str = "internal"
    reason: str | msgspec.UnsetType = msgspec.UNSET
    log: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    remedies: tuple[Remedy, ...] | msgspec.UnsetType = msgspec.UNSET


class ServiceError(Exception):
    """An error to report to the caller. Programming errors use Python's built-in exceptions instead.

    Attributes:
        message: The whole description for people. It may quote a job's output.
        hint: The next steps for people, including the commands of the `remedies`.
        reason: What went wrong, without any quoted output. For most errors, it equals the message.
        log: The lines of a job's output that the message quotes. An app wrote them, so they are untrusted.
        remedies: The ways to end the failure, with the recommended one last.
    """

    code: ClassVar[str] = "internal"
    family: ClassVar[str] = "internal"
    http_status: ClassVar[int] = 500
    exit_code: int = 70
    retry: bool = False
    _by_code: ClassVar[dict[str, type[ServiceError]]] = {}

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        ServiceError._by_code[cls.code] = cls

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        retry: bool | None = None,
        reason: str = "",
        log: Iterable[str] = (),
        remedies: Iterable[Remedy] = (),
        **detail: Any,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self._reason = reason
        self.log = tuple(log)
        self.remedies = tuple(remedies)
        self.detail = detail
        if retry is not None:
            self.retry = retry

    @property
    def reason(self) -> str:
        return self._reason or self.message

    @classmethod
    def wrapping(cls, cause: ServiceError, prefix: str = "", *, hint: str | None = None) -> Self:
        """Return an error of this class that reports `cause`, with its reason, its log and its remedies.

        `prefix` precedes the message and the reason. `hint` replaces the hint of `cause`. The retry flag and the
        details belong to the class of `cause`, so they are not copied.
        """
        return cls(
            prefix + cause.message,
            hint=cause.hint if hint is None else hint,
            reason=cause._reason and prefix + cause._reason,
            log=cause.log,
            remedies=cause.remedies,
        )

    def to_body(self) -> ErrorBody:
        """Return the JSON representation of this error."""
        return ErrorBody(
            code=self.code,
            message=self.message,
            hint=self.hint,
            retry=self.retry,
            detail=self.detail,
            family=self.family,
            reason=self._reason or msgspec.UNSET,
            log=self.log or msgspec.UNSET,
            remedies=self.remedies or msgspec.UNSET,
        )

    @staticmethod
    def from_body(body: ErrorBody) -> ServiceError:
        """Create an error of the class named by the body's code, falling back to its family and then to `Internal`."""
        classes_by_code = ServiceError._by_code
        cls = classes_by_code.get(body.code) or classes_by_code.get(body.family) or Internal
        error = cls(body.message, hint=body.hint, retry=body.retry)
        error._reason = body.reason or ""
        error.log = body.log or ()
        error.remedies = body.remedies or ()
        error.detail = body.detail
        error.exit_code = body.detail.get("exit_code", cls.exit_code)
        return error


class Invalid(ServiceError):
    """The request is invalid, so a retry cannot succeed."""

    code = family = "invalid"
    http_status = 400
    exit_code = 64


class Unauthorized(ServiceError):
    """The caller could not be authenticated."""

    code = family = "unauthorized"
    http_status = 401
    exit_code = 77


class Forbidden(ServiceError):
    """The caller is authenticated, but lacks the permission for this request."""

    code = family = "forbidden"
    http_status = 403
    exit_code = 77


class NotFound(ServiceError):
    code = family = "not_found"
    http_status = 404
    exit_code = 66


class AlreadyExists(ServiceError):
    code = family = "already_exists"
    http_status = 409
    exit_code = 73


class Conflict(ServiceError):
    """The object was changed concurrently, or its current state does not allow the operation."""

    code = family = "conflict"
    http_status = 412
    exit_code = 75


class Unavailable(ServiceError):
    """The service is unreachable or not ready. A retry may succeed."""

    code = family = "unavailable"
    http_status = 503
    exit_code = 69
    retry = True


class NotLeader(Unavailable):
    """Another member is the leader. `detail["leader"]` holds its address, if known."""

    code = family = "not_leader"
    http_status = 421


class DeadlineExceeded(Unavailable):
    code = "deadline_exceeded"
    family = "unavailable"
    http_status = 504


class Internal(ServiceError):
    code = family = "internal"


class _EtcdError(msgspec.Struct):
    """The human-readable part of an error from etcd's JSON gateway."""

    message: str


def error_from_response(status: int, raw: bytes, address: str) -> ServiceError:
    """Convert an error response to its error class. `address` names the server in the message.

    A body that is not an `ErrorBody` results in `Unavailable` (5xx), `NotFound` (404) or `Internal`.
    """
    try:
        return ServiceError.from_body(msgspec.json.decode(raw, type=ErrorBody))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        title = raw.partition(b"<title>")[2].partition(b"</title>")[0]  # A router or a proxy sends a whole page.
        text = (title or raw)[:200].decode("utf-8", "replace").strip()
        with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            text = msgspec.json.decode(raw, type=_EtcdError).message[:200]
        if status >= 500:
            return Unavailable(f"{address} returned status {status}: {text}")
        return (
            NotFound(f"{address}: {text}") if status == 404 else Internal(f"{address} returned status {status}: {text}")
        )
