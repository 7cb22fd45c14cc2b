#!/usr/bin/env bash
# uvicorn on a socket from socket.create_server(): each response on a keep-alive connection takes 40 ms.
#
# asyncio disables Nagle's algorithm only if a socket's `proto` is IPPROTO_TCP. socket.create_server() leaves it at 0.
# Accepted sockets inherit that value. uvicorn writes the headers and the body separately, so the body waits for the
# client's delayed ACK.
#
# Observed with Python 3.11 and uvicorn 0.58.0: over 40 ms per request, or under 1 ms with TCP_NODELAY on the listener.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir"
"$workdir/bin/pip" install -q uvicorn==0.58.0
"$workdir/bin/python" - <<'PYTHON'
import http.client, socket, statistics, threading, timeit
import uvicorn

async def app(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})

def request_ms(nodelay):
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, nodelay)
    server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_level="error"))
    threading.Thread(target=server.run, args=([listener],), daemon=True).start()
    client = http.client.HTTPConnection(*listener.getsockname())
    request = lambda: (client.request("GET", "/"), client.getresponse().read())
    return statistics.median(timeit.repeat(request, number=1, repeat=21)) * 1000

default_ms, nodelay_ms = request_ms(0), request_ms(1)
print(f"default: {default_ms:.1f} ms; with TCP_NODELAY: {nodelay_ms:.1f} ms")
assert default_ms > 35 > 10 > nodelay_ms, "the behavior no longer reproduces"
PYTHON
