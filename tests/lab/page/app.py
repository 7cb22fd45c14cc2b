"""The app of the plug test: a page, a diary that keeps what it has answered, and a clock that must never run twice."""

import os
import socket
import sys
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

DIARY = "/data/diary"


class Page(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Say which version was deployed and pushed, or what the diary has."""
        if self.path == "/diary":
            with open(DIARY) as file:
                self.answer(file.read())
        else:
            if self.path == "/slow":
                time.sleep(0.3)
            with open("pushed") as file:
                self.answer(f"{os.environ.get('VERSION', '0')} {file.read().strip()}")

    def do_POST(self) -> None:
        """Write the path down, and answer once it is on the disk."""
        with open(DIARY, "a") as file:
            file.write(self.path[1:] + "\n")
            file.flush()
            os.fsync(file.fileno())
        self.answer("")

    def answer(self, text: str) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.send_header("X-App", os.environ["FLYNN_APP_NAME"])
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        """Say nothing."""


def tick() -> None:
    """Tell the witness which life this is, all the time."""
    address, port = os.environ["WITNESS"].split(":")
    life = uuid.uuid4().bytes
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as clock:
        while True:
            clock.sendto(life, (address, int(port)))
            time.sleep(0.05)


if sys.argv[1:] == ["clock"]:
    tick()
if os.path.isdir("/data"):
    open(DIARY, "a").close()
    os.sync()
ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("", int(os.environ["PORT"])), Page).serve_forever()
