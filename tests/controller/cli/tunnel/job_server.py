"""The program of a job. It listens only on loopback, and the first byte of a connection selects what it does."""

import hashlib
import os
import socket
import struct
import threading
from contextlib import suppress

uploads: list[bytes] = []


def digest_of_input(sock: socket.socket) -> bytes:
    digest = hashlib.sha256()
    while data := sock.recv(2**16):
        digest.update(data)
    return digest.digest()


def handle(sock: socket.socket, number: int) -> None:
    with sock, suppress(OSError):
        match sock.recv(1):
            case b"e":  # echo
                while data := sock.recv(2**16):
                    sock.sendall(data)
            case b"v":  # version, and the number of earlier connections
                sock.sendall(f"{os.environ['VERSION']} {number}".encode())
            case b"u":  # upload after the server's half-close
                sock.shutdown(socket.SHUT_WR)
                uploads.append(digest_of_input(sock))
            case b"l":  # list the uploads
                sock.sendall(b"".join(uploads))
            case b"r":  # reset
                sock.sendall(b"last words")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            case b"f":  # flood, without reading
                while True:
                    sock.sendall(bytes(2**16))


def serve(listener: socket.socket) -> None:
    for number in range(10_000):
        threading.Thread(target=handle, args=(listener.accept()[0], number)).start()


if __name__ == "__main__":
    threading.Thread(target=serve, args=(socket.create_server(("127.0.0.1", 9229)),)).start()
    threading.Thread(target=serve, args=(socket.create_server(("::1", 9230), family=socket.AF_INET6),)).start()
    print("listening", flush=True)
