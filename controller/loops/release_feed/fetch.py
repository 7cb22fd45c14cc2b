"""Download the feed whose URL is the argument. Write it to stdout, or write the reason and exit with status 1.

This is a separate process, so that the controller can end it at a deadline. A reason never quotes the server.
"""

from __future__ import annotations

import ssl
import sys

from discovery.wire.http import outbound

FEED_MAX_BYTES = 256 * 1024
_SOCKET_TIMEOUT_S = 15.0


def _describe(error: Exception) -> str:
    match error:
        case ssl.SSLCertVerificationError():
            return "the server's certificate is not trusted"
        case TimeoutError():
            return f"no response within {_SOCKET_TIMEOUT_S:g} s"
        case OSError():
            return error.strerror or str(error)
        case _:
            return "the address is invalid"


if __name__ == "__main__":
    try:  # The request says nothing about the cluster.
        feed = outbound.download(
            sys.argv[1], user_agent="hostd-feed", max_bytes=FEED_MAX_BYTES, timeout_s=_SOCKET_TIMEOUT_S
        )
    except (OSError, ValueError) as failure:
        sys.stdout.write(_describe(failure))
        sys.exit(1)
    sys.stdout.buffer.write(feed)
