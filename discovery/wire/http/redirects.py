"""Limit the redirects that urllib follows for an untrusted server."""

from __future__ import annotations

import http.client
import urllib.error
import urllib.request
from typing import IO


class InsecureRedirect(urllib.error.URLError):
    """A server has redirected to an address without TLS."""


class HttpsRedirects(urllib.request.HTTPRedirectHandler):
    """Follows redirects only to HTTPS. With `may_stay_on_http`, it also follows those from HTTP to HTTP."""

    def __init__(self, *, may_stay_on_http: bool = False) -> None:
        self._may_stay_on_http = may_stay_on_http

    def redirect_request(
        self,
        req: urllib.request.Request,
        fp: IO[bytes],
        code: int,
        msg: str,
        headers: http.client.HTTPMessage,
        newurl: str,
    ) -> urllib.request.Request | None:
        fp.close()  # urllib would read the redirect's body without a limit.
        allows_http = self._may_stay_on_http and req.full_url.startswith("http://")
        if not newurl.startswith(("https://", "http://") if allows_http else "https://"):
            raise InsecureRedirect("it redirects to an address without TLS")
        return super().redirect_request(req, fp, code, msg, headers, newurl)
