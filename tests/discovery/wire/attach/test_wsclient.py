"""The WebSocket client against wsproto's server side."""

from __future__ import annotations

import pytest
from wsproto import ConnectionType, WSConnection, events

from discovery.wire.attach.frames import FRAME_MAX_BYTES
from discovery.wire.attach.wsclient import WebSocketProtocol
from discovery.wire.errors import NotFound


def connect(response: events.Event) -> tuple[WebSocketProtocol, WSConnection]:
    client, server = WebSocketProtocol("peer", "/", {"Host": "a.test"}), WSConnection(ConnectionType.SERVER)
    server.receive_data(bytes(client.outgoing))
    client.outgoing.clear()
    client.receive_data(server.send(response))
    return client, server


def test_fragments_are_joined_and_control_frames_are_answered() -> None:
    client, server = connect(events.AcceptConnection())
    client.ping()
    fragment, end = events.BytesMessage(bytearray(b"a"), message_finished=False), events.BytesMessage(bytearray(b"b"))
    for event in (fragment, events.Ping(), end, end, events.CloseConnection(1000)):
        client.receive_data(server.send(event))
    server.receive_data(bytes(client.outgoing))
    assert [type(event) for event in server.events()][1:] == [events.Ping, events.Pong, events.CloseConnection]
    assert list(client.messages) == [b"ab", b"b"]
    with pytest.raises(ConnectionResetError):
        client.send_message(b"late")


def test_rejection_eof_text_and_oversized_messages_are_errors() -> None:
    with pytest.raises(NotFound):
        connect(events.RejectConnection(404))
    for event in (None, events.TextMessage("a"), events.BytesMessage(bytearray(FRAME_MAX_BYTES + 1))):
        client, server = connect(events.AcceptConnection())
        client.receive_data(server.send(events.BytesMessage(bytearray(FRAME_MAX_BYTES))))
        with pytest.raises(ConnectionResetError):
            client.receive_data(server.send(event) if event else b"")
