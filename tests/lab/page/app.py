"""An app for the lab: a web page and a singleton clock process."""

import os
import socket
import sys
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class AppRequestHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Respond with the deployed and the pushed version."""
        if self.path == "/slow":
            time.sleep(0.3)
        while self.path == "/busy" and time.thread_time() < 0.05:  # Each connection has its own thread.
            pass
        with open("pushed") as file:
            self.respond(f"{os.environ.get('VERSION', '0')} {file.read().strip()}")

    def respond(self, text: str) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        """Disable the access log."""


def send_heartbeats() -> None:
    """Send this process's unique ID to the singleton monitor every 50 ms."""
    address, port = os.environ["MONITOR_ADDRESS"].split(":")
    process_id = uuid.uuid4().bytes
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        while True:
            sock.sendto(process_id, (address, int(port)))
            time.sleep(0.05)


if sys.argv[1:] == ["clock"]:
    send_heartbeats()
ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("", int(os.environ["PORT"])), AppRequestHandler).serve_forever()
