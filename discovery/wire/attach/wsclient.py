"""The asking end of an attach connection, without what carries its bytes: bytes in, messages out.

`wire.websocket` carries them over asyncio's streams, `wire.terminal` over a socket of its own.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from wsproto import ConnectionType, WSConnection
from wsproto.events import (
    AcceptConnection,
    BytesMessage,
    CloseConnection,
    Ping,
    RejectConnection,
    RejectData,
    Request,
    TextMessage,
)
from wsproto.utilities import ProtocolError

from discovery.wire.attach import frames as attach
from discovery.wire.errors import error_from_response


class WebSocketProtocol:
    """One WebSocket: `outgoing` has to be sent, `messages` have come and wait to be taken."""

    def __init__(self, address: str, target: str, headers: Mapping[str, str]) -> None:
        """Begin with the request for `target`; `address` names the server in errors."""
        more = [(name.encode(), value.encode()) for name, value in headers.items() if name != "Host"]
        self._protocol = WSConnection(ConnectionType.CLIENT)
        request = Request(host=headers["Host"], target=target, extra_headers=more)
        self.outgoing = bytearray(self._protocol.send(request))
        self.messages: deque[bytes] = deque()
        self.is_open = False
        self.is_closed = False
        self.address = address
        self._partial = bytearray()
        self._refusal = 0, b""

    def send_message(self, data: bytes | str) -> None:
        """Queue a message. Raises `ConnectionResetError`: the other side has closed."""
        if self.is_closed:
            raise ConnectionResetError("the other side has closed")
        self.outgoing += self._protocol.send(TextMessage(data) if isinstance(data, str) else BytesMessage(data))

    def ping(self) -> None:
        """Queue a ping: its answer proves that the other side is alive."""
        self.outgoing += self._protocol.send(Ping())

    def send_close(self) -> None:
        """Queue the end."""
        self.is_closed = True
        self.outgoing += self._protocol.send(CloseConnection(code=1000))

    def receive_data(self, data: bytes) -> None:
        """Take what has come; nothing is the end of the connection.

        Raises:
            ServiceError: the server's refusal of the request.
            ConnectionResetError: the connection has ended, or is no WebSocket's.
        """
        try:
            self._protocol.receive_data(data or None)
            self._handle_events()
        except ProtocolError as error:
            raise ConnectionResetError(f"that is no WebSocket: {error}") from error
        if not data and not self.is_closed:
            raise ConnectionResetError("the connection was closed")

    def _handle_events(self) -> None:
        for event in self._protocol.events():
            match event:
                case AcceptConnection():
                    self.is_open = True
                case RejectConnection():
                    self._refusal = event.status_code, b""
                    if not event.has_body:
                        raise error_from_response(*self._refusal, self.address)
                case RejectData():
                    self._refusal = self._refusal[0], self._refusal[1] + event.data
                    if event.body_finished:
                        raise error_from_response(*self._refusal, self.address)
                case BytesMessage():
                    self._partial += event.data
                    if len(self._partial) > attach.FRAME_BYTES_MAX:
                        raise ProtocolError("a message that is too long")
                    if event.message_finished:
                        self.messages.append(bytes(self._partial))
                        self._partial.clear()
                case TextMessage():
                    raise ProtocolError("a text message")
                case Ping():
                    self.outgoing += self._protocol.send(event.response())
                case CloseConnection():
                    self.outgoing += self._protocol.send(event.response())
                    self.is_closed = True
