"""The pre-receive hook: hands git's list of changed refs to the daemon and shows what it says.

Started by path by `git receive-pack`. Each push waits for it, so it does without `json` and `socket`, whose imports
take longer than all the rest. To `HOSTD_PUSH_SOCKET` it sends its environment (`NAME=VALUE`) and then git's list, with
zero bytes between, then `END` (`push.HookRequest`). It gets lines to show, and at last a zero byte and its exit
status. Without these the daemon is gone, and the push is refused.
"""

import _socket
import os
import sys

END = b"\0\0\n"


def main() -> int:
    """Ask the daemon; return the exit status."""
    parts = [*(b"=".join(pair) for pair in os.environb.items()), sys.stdin.buffer.read()]
    connection = _socket.socket(_socket.AF_UNIX)
    try:
        connection.connect(os.environ["HOSTD_PUSH_SOCKET"])
        connection.sendall(b"\0".join(parts) + END)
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
