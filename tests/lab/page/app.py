"""The fault-injection test's app: a web page, a durable append-only journal, and a singleton clock process."""

import os
import socket
import sys
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

JOURNAL_PATH = "/data/journal"


class AppRequestHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Respond with the deployed and the pushed version, or with the journal."""
        if self.path == "/journal":
            with open(JOURNAL_PATH) as file:
                self.respond(file.read())
        else:
            if self.path == "/slow":
                time.sleep(0.3)
            while self.path == "/busy" and time.thread_time() < 0.05:  # Each connection has its own thread.
                pass
            with open("pushed") as file:
                self.respond(f"{os.environ.get('VERSION', '0')} {file.read().strip()}")

    def do_POST(self) -> None:
        """Append the path to the journal, and respond after it is synced to disk."""
        with open(JOURNAL_PATH, "a") as file:
            file.write(self.path[1:] + "\n")
            file.flush()
            os.fsync(file.fileno())
        self.respond("")

    def respond(self, text: str) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.send_header("X-App", os.environ["FLYNN_APP_NAME"])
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
if os.path.isdir("/data"):
    open(JOURNAL_PATH, "a").close()
    os.sync()
ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("", int(os.environ["PORT"])), AppRequestHandler).serve_forever()
