"""Download the feed whose URL is the argument. Write it to stdout, or write the reason and exit with status 1.

This is a separate process, so that the controller can end it at a deadline. A reason never quotes the server.
"""

from __future__ import annotations

import http.client
import ssl
import sys
import urllib.error
import urllib.request

from discovery.wire.errors import Unavailable
from discovery.wire.http.redirects import HttpsRedirects, InsecureRedirect

FEED_MAX_BYTES = 256 * 1024
_SOCKET_TIMEOUT_S = 15.0


def download(url: str) -> bytes:
    """Return the document. The request says nothing about the cluster. Raises `Unavailable`."""
    opener = urllib.request.build_opener(HttpsRedirects)  # A feed must not lead to an internal service.
    opener.addheaders = [("User-Agent", "hostd-feed")]
    try:
        with opener.open(url, timeout=_SOCKET_TIMEOUT_S) as response:
            content: bytes = response.read(FEED_MAX_BYTES + 1)
    except urllib.error.HTTPError as error:
        error.close()
        raise Unavailable(f"the server responded with status {error.code}") from None
    except InsecureRedirect as error:
        raise Unavailable(str(error.reason)) from None
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise Unavailable(_describe(error.reason if isinstance(error, urllib.error.URLError) else error)) from None
    if len(content) > FEED_MAX_BYTES:
        raise Unavailable(f"it is larger than {FEED_MAX_BYTES // 1024} KiB")
    return content


def _describe(error: object) -> str:
    match error:
        case ssl.SSLCertVerificationError():
            return "the server's certificate is not trusted"
        case TimeoutError():
            return f"no response within {_SOCKET_TIMEOUT_S:g} s"
        case OSError() if error.strerror:
            return error.strerror
        case _:
            return "the address or the response is invalid"


if __name__ == "__main__":
    try:
        sys.stdout.buffer.write(download(sys.argv[1]))
    except Unavailable as failure:
        sys.stdout.write(failure.message)
        sys.exit(1)
