#!/usr/bin/env bash
# Cancelling a task that waits in loop.sock_accept() can lose a client that has already connected.
#
# asyncio accepts the connection in a reader callback and passes it to the task through a future. If the task is
# cancelled before it resumes, the connection is no longer in the backlog and the task never receives it. Only the
# garbage collector closes it. This matters to a server that passes its listening socket to another process.
#
# Observed with Python 3.11 (standard library only): the client is lost if the cancellation comes one or two loop
# iterations after the connect, and stays in the backlog if it comes immediately.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

python3 - <<'PYTHON'
import asyncio, socket, sys

async def fate_of_client(iterations):
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda *_: None)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        task = asyncio.create_task(loop.sock_accept(listener))
        await asyncio.sleep(0)
        with socket.create_connection(listener.getsockname()):
            for _ in range(iterations):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                return "delivered"
            try:
                listener.accept()[0].close()
            except BlockingIOError:
                return "lost"
            return "in backlog"

fates = [asyncio.run(fate_of_client(iterations)) for iterations in range(4)]
print(f"Python {sys.version.split()[0]}, cancelled after 0 to 3 iterations: {fates}")
assert fates == ["in backlog", "lost", "lost", "delivered"], "the behavior no longer reproduces"
PYTHON
