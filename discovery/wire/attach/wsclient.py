"""The client side of the WebSocket protocol for attach connections, without any I/O."""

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

from discovery.wire.attach.frames import FRAME_MAX_BYTES
from discovery.wire.errors import error_from_response


class WebSocketProtocol:
    """The state of a client WebSocket. The caller sends the bytes in `outgoing` and consumes `messages`."""

    def __init__(self, address: str, target: str, headers: Mapping[str, str]) -> None:
        """Queue the upgrade request for `target`. `address` names the server in errors."""
        extra_headers = [(name.encode(), value.encode()) for name, value in headers.items() if name != "Host"]
        self._protocol = WSConnection(ConnectionType.CLIENT)
        request = Request(host=headers["Host"], target=target, extra_headers=extra_headers)
        self.outgoing = bytearray(self._protocol.send(request))
        self.messages: deque[bytes] = deque()
        self.is_open = False
        self.is_closed = False
        self.address = address
        self._partial_message = bytearray()
        self._rejection = 0, b""

    def send_message(self, data: bytes | str) -> None:
        """Queue a message. Raises `ConnectionResetError` if the WebSocket is closed."""
        if self.is_closed:
            raise ConnectionResetError("the WebSocket is closed")
        self.outgoing += self._protocol.send(TextMessage(data) if isinstance(data, str) else BytesMessage(data))

    def ping(self) -> None:
        """Queue a ping, to check that the server is alive."""
        self.outgoing += self._protocol.send(Ping())

    def send_close(self, code: int = 1000) -> None:
        """Queue a close frame."""
        self.is_closed = True
        self.outgoing += self._protocol.send(CloseConnection(code=code))

    def receive_data(self, data: bytes) -> None:
        """Process received bytes. Empty `data` means EOF.

        Raises:
            ServiceError: The server rejected the upgrade.
            ConnectionResetError: The connection closed unexpectedly, or the server violated the protocol.
        """
        if not data and self.is_open and not self.is_closed:
            self.is_closed = True
            raise ConnectionResetError("the connection was closed")
        try:
            self._protocol.receive_data(data or None)
            self._handle_events()
        except ProtocolError as error:
            raise ConnectionResetError(f"WebSocket protocol error: {error}") from error
        if not data and not self.is_closed:
            raise ConnectionResetError("the connection was closed")

    def _handle_events(self) -> None:
        for event in self._protocol.events():
            match event:
                case AcceptConnection():
                    self.is_open = True
                case RejectConnection():
                    self._rejection = event.status_code, b""
                    if not event.has_body:
                        raise error_from_response(*self._rejection, self.address)
                case RejectData():
                    self._rejection = self._rejection[0], self._rejection[1] + event.data
                    if event.body_finished:
                        raise error_from_response(*self._rejection, self.address)
                case BytesMessage():
                    self._partial_message += event.data
                    if len(self._partial_message) > FRAME_MAX_BYTES:
                        raise ProtocolError("message too long")
                    if event.message_finished:
                        self.messages.append(bytes(self._partial_message))
                        self._partial_message.clear()
                case TextMessage():
                    raise ProtocolError("unexpected text message")
                case Ping():
                    self.outgoing += self._protocol.send(event.response())
                case CloseConnection():
                    self.outgoing += self._protocol.send(event.response())
                    self.is_closed = True
