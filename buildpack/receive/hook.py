"""The pre-receive hook: send git's ref updates to the daemon and print its output.

`git receive-pack` runs this file by path. Every push waits for it, so it does not import `json` or `socket`. Those
imports would take most of its run time.

The request, sent to `HOSTD_PUSH_SOCKET`, is the environment (`NAME=VALUE`) and then the ref updates, separated by NUL
bytes and followed by `REQUEST_TERMINATOR`. The response is lines to print, then a NUL byte and the exit status. If the
status is missing, the daemon has died and the push is refused.
"""

import _socket
import os
import sys

REQUEST_TERMINATOR = b"\0\0\n"


def main() -> int:
    """Forward the request to the daemon and return the exit status that it sends."""
    parts = [*(b"=".join(pair) for pair in os.environb.items()), sys.stdin.buffer.read()]
    connection = _socket.socket(_socket.AF_UNIX)
    try:
        connection.connect(os.environ["HOSTD_PUSH_SOCKET"])
        connection.sendall(b"\0".join(parts) + REQUEST_TERMINATOR)
        for line in os.fdopen(connection.detach(), "rb"):
            if line.startswith(b"\0"):
                return int(line[1:])
            sys.stdout.buffer.write(line)
            sys.stdout.buffer.flush()
    except (OSError, ValueError, KeyError):
        pass
    sys.stdout.write(" !     git-receive stopped during the push; push again\n")
    return 1


if __name__ == "__main__":
    sys.exit(main())
