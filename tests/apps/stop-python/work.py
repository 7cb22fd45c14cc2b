"""Work that lasts until the test ends it, and servers' entry points for it. See tests/e2e/test_stopping.py."""

import asyncio
import os
import socket


def work():
    with socket.create_connection((os.environ["TEST_HOST"], int(os.environ["TEST_PORT"]))) as connection:
        connection.sendall(f"{os.environ['FLYNN_PROCESS_TYPE']}\n".encode())
        connection.recv(1)
        connection.sendall(b"finished\n")


def wsgi(environ, start_response):
    if environ["PATH_INFO"] == "/work":
        work()
    start_response("200 OK", [])
    return [b"ok"]


async def asgi(scope, receive, send):
    if scope["type"] == "http":
        if scope["path"] == "/work":
            await asyncio.to_thread(work)
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"ok"})
