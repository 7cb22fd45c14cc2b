"""Define an endpoint once, for the server and for every client.

    RUN_JOB = JsonEndpoint("POST", UrlPath[str]("/apps/{app}/jobs"), Permission.JOB_RUN, body=NewJob, response=AppJob)

The server registers a handler for the definition. A caller calls the definition, and gives the result to a client:

    job = await client.send(RUN_JOB("shop", body=NewJob(args=("date",))))

mypy checks the handler, the path arguments, the body and the response. Query parameters are checked at run time.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import NoneType
from typing import Any, ClassVar, Generic, Literal, LiteralString, TypeVar, TypeVarTuple, cast, overload
from urllib.parse import quote, urlencode

import msgspec

from controller.model.permissions import Permission
from discovery.wire.errors import Invalid

SegmentsT = TypeVarTuple("SegmentsT")
BodyT = TypeVar("BodyT")
ResultT = TypeVar("ResultT")
ResultT_co = TypeVar("ResultT_co", covariant=True)
HttpMethod = Literal["GET", "POST", "PUT", "PATCH", "DELETE"]

SEGMENT_LENGTH_MAX = 512
REDACT_QUERY = {"redact": "hide secret values, even if the caller may read them"}
_PLACEHOLDER = re.compile(r"\{(\w+)\}")


def quote_segment(value: object) -> str:
    """Quote a value as one segment of a path. Raises `Invalid` for a value that would change the path."""
    text = str(value)
    if text in ("", ".", "..") or len(text) > SEGMENT_LENGTH_MAX or not text.isprintable():
        raise Invalid(f"{text[:60]!r} is not a valid name")
    return quote(text, safe="")


class UrlPath(Generic[*SegmentsT]):
    """A path with one type argument for each `{placeholder}`. A path without any is a `UrlPath[()]`."""

    def __init__(self, template: LiteralString) -> None:
        self.template = template
        self.placeholders: list[str] = _PLACEHOLDER.findall(template)

    def by_placeholder(self, *segments: *SegmentsT) -> dict[str, str]:
        return dict(zip(self.placeholders, map(str, segments), strict=True))

    def fill(self, *segments: *SegmentsT) -> str:
        """Replace each placeholder with one quoted segment. Raises `Invalid`."""
        values = self.by_placeholder(*segments)
        return self.template.format_map({name: quote_segment(text) for name, text in values.items()})


class EndpointDefinition(Generic[*SegmentsT]):
    """What all kinds of endpoints have in common. `query` maps query parameters to their descriptions."""

    kind: ClassVar[Literal["json", "sse", "websocket"]]

    def __init__(
        self,
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        query: Mapping[str, str],
        body_type: Any = None,
        result_type: Any = NoneType,
    ) -> None:
        self.method = method
        self.path = path
        self.permission = permission
        self.query = query
        self.body_type = body_type
        self.result_type = result_type


class EndpointCall(Generic[ResultT_co]):
    """A request that is ready to be sent. It can be sent more than once."""

    def __init__(
        self,
        endpoint: EndpointDefinition[*SegmentsT],
        segments: tuple[*SegmentsT],
        query: Mapping[str, str],
        body: object = None,
    ) -> None:
        if unknown_names := query.keys() - endpoint.query.keys():
            raise TypeError(f"{endpoint.path.template} has no query parameter {', '.join(sorted(unknown_names))}")
        self.endpoint: EndpointDefinition[*tuple[Any, ...]] = endpoint
        self.method = endpoint.method
        self.path = endpoint.path.fill(*segments)
        self.segments = endpoint.path.by_placeholder(*segments)
        self.query = dict(query)
        self.body = body
        self.result_type: type[ResultT_co] = endpoint.result_type

    @property
    def target(self) -> str:
        """The quoted path together with the query."""
        return f"{self.path}?{urlencode(self.query)}" if self.query else self.path


class JsonCall(EndpointCall[ResultT_co]):
    """The argument of a client's `send`."""

    def decode(self, raw: bytes) -> ResultT_co:
        """Decode the body of the response. Raises `msgspec.DecodeError`."""
        if self.result_type is NoneType:
            return cast(ResultT_co, None)
        if self.result_type is bytes:
            return cast(ResultT_co, raw)
        return msgspec.json.decode(raw, type=self.result_type)


class StreamCall(EndpointCall[ResultT_co]):
    """The argument of a client's `stream`."""


class WebSocketCall(EndpointCall[None]):
    """The argument of a client's `websocket`."""


class JsonEndpoint(EndpointDefinition[*SegmentsT], Generic[BodyT, ResultT, *SegmentsT]):
    """An endpoint with one response. Without `response` it is empty, and with `response=bytes` it is not decoded."""

    kind = "json"

    # The overloads say that an omitted `body` or `response` has the type `None`.
    @overload
    def __init__(
        self: JsonEndpoint[None, None, *SegmentsT],
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        *,
        query: Mapping[str, str] = ...,
    ) -> None: ...
    @overload
    def __init__(
        self: JsonEndpoint[None, ResultT, *SegmentsT],
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        *,
        response: type[ResultT],
        query: Mapping[str, str] = ...,
    ) -> None: ...
    @overload
    def __init__(
        self: JsonEndpoint[BodyT, None, *SegmentsT],
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        *,
        body: type[BodyT],
        query: Mapping[str, str] = ...,
    ) -> None: ...
    @overload
    def __init__(
        self,
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        *,
        body: type[BodyT],
        response: type[ResultT],
        query: Mapping[str, str] = ...,
    ) -> None: ...

    def __init__(
        self,
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        *,
        body: Any = None,
        response: Any = NoneType,
        query: Mapping[str, str] = {},
    ) -> None:
        super().__init__(method, path, permission, query, body, response)

    @overload
    def __call__(
        self: JsonEndpoint[None, ResultT, *SegmentsT], *segments: *SegmentsT, query: Mapping[str, str] = ...
    ) -> JsonCall[ResultT]: ...
    @overload
    def __call__(self, *segments: *SegmentsT, body: BodyT, query: Mapping[str, str] = ...) -> JsonCall[ResultT]: ...

    def __call__(self, *segments: *SegmentsT, body: object = None, query: Mapping[str, str] = {}) -> JsonCall[ResultT]:
        return JsonCall(self, segments, query, body)


class StreamEndpoint(EndpointDefinition[*SegmentsT], Generic[BodyT, ResultT, *SegmentsT]):
    """An endpoint that responds with Server-Sent Events of the type `event`."""

    kind = "sse"

    @overload
    def __init__(
        self: StreamEndpoint[None, ResultT, *SegmentsT],
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        *,
        event: type[ResultT],
        query: Mapping[str, str] = ...,
    ) -> None: ...
    @overload
    def __init__(
        self,
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        *,
        body: type[BodyT],
        event: type[ResultT],
        query: Mapping[str, str] = ...,
    ) -> None: ...

    def __init__(
        self,
        method: HttpMethod,
        path: UrlPath[*SegmentsT],
        permission: Permission,
        *,
        body: Any = None,
        event: Any,
        query: Mapping[str, str] = {},
    ) -> None:
        super().__init__(method, path, permission, query, body, event)

    @overload
    def __call__(
        self: StreamEndpoint[None, ResultT, *SegmentsT], *segments: *SegmentsT, query: Mapping[str, str] = ...
    ) -> StreamCall[ResultT]: ...
    @overload
    def __call__(self, *segments: *SegmentsT, body: BodyT, query: Mapping[str, str] = ...) -> StreamCall[ResultT]: ...

    def __call__(
        self, *segments: *SegmentsT, body: object = None, query: Mapping[str, str] = {}
    ) -> StreamCall[ResultT]:
        return StreamCall(self, segments, query, body)


class WebSocketEndpoint(EndpointDefinition[*SegmentsT]):
    """An endpoint that upgrades the connection to a WebSocket."""

    kind = "websocket"

    def __init__(self, path: UrlPath[*SegmentsT], permission: Permission, *, query: Mapping[str, str] = {}) -> None:
        super().__init__("GET", path, permission, query)

    def __call__(self, *segments: *SegmentsT, query: Mapping[str, str] = {}) -> WebSocketCall:
        return WebSocketCall(self, segments, query)
