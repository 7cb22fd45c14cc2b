"""The pages with which HAProxy answers instead of an app. All functions are pure.

Visitors read them, so they name neither the platform nor its commands. `REASON_HEADER` tells the operator what
happened. All pages, including the apps' own, are base64 values in one map. HAProxy therefore never parses their text,
and they change without a reload.

Source: HAProxy configuration manual, `http-error` and `http-request return`.
"""

from __future__ import annotations

import base64
from enum import Enum

from router.haproxy.config import HaproxySettings
from router.types import PAGE_MAX_BYTES

MAP = "pages"
REASON_HEADER = "X-Router-Reason"

_PART_BYTES = 11 * 1024
"""HAProxy cuts the lines of a map file at 16 KiB, whatever its buffer size."""
_PART_OFFSETS = range(0, PAGE_MAX_BYTES, _PART_BYTES)
_TO_SPACES = bytes.maketrans(b"\t\n\f\r", b"    ")
_TEMPLATE = """\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>{title}</title>
<meta name="viewport" content="width=device-width, initial-scale=1">
<style>
html {{ color-scheme: light dark; font: 1rem/1.5 system-ui, sans-serif }}
main {{ max-width: 32rem; margin: 25vh auto 0; padding: 0 1rem }}
h1 {{ font-size: 1.5rem }}
</style>
<main><h1>{title}</h1><p>{advice}</p><small>{status} {reason}</small></main>
</html>
"""
_UNAVAILABLE = "This site is temporarily unavailable", "Please try again in a moment."


class Refusal(Enum):
    """A reason for not forwarding a request: its code for `REASON_HEADER`, the status and the text of its page."""

    INVALID_HOST = "invalid-host", 400, "Bad request", "The Host header is invalid."
    INVALID_FORWARDED_FOR = "invalid-forwarded-for", 400, "Bad request", "The X-Forwarded-For header is invalid."
    AMBIGUOUS_PATH = "ambiguous-path", 400, "Bad request", "Check the path's case, escapes, dots and slashes."
    PASSWORD_REQUIRED = "password-required", 401, "This site requires a password", "Reload the page to enter it."
    ADDRESS_NOT_ALLOWED = "address-not-allowed", 403, "Access denied", "This site is not open to your network."
    NO_ROUTE = "no-route", 404, "There is no site at this address", "Please check the address."
    RATE_LIMIT = "rate-limit", 429, "Too many requests", "Please try again in a minute."
    CONCURRENCY_LIMIT = "concurrency-limit", 429, "Too many requests", "Please try again in a moment."
    LARGE_HEADERS = "large-headers", 431, "The request is too large", "Try deleting the cookies of this site."
    MAINTENANCE = "maintenance", 503, "This site is down for maintenance", "Please try again later."
    UNREADABLE_ROUTE = "unreadable-route", 503, *_UNAVAILABLE
    BAD_RESPONSE = "bad-response", 502, *_UNAVAILABLE
    NO_INSTANCE = "no-instance", 503, *_UNAVAILABLE
    RESPONSE_TIMEOUT = "response-timeout", 504, "This site took too long to respond", "Please try again in a moment."
    WAKE_FAILED = "wake-failed", 503, *_UNAVAILABLE
    WAKE_BUSY = "wake-busy", 503, *_UNAVAILABLE
    WAKE_TIMEOUT = "wake-timeout", 503, *_UNAVAILABLE

    def __init__(self, reason: str, status: int, title: str, advice: str) -> None:
        self.reason = reason
        self.status = status
        self.html = _TEMPLATE.format(title=title, advice=advice, status=status, reason=reason)


def page_entries(name: str, html: str) -> dict[str, str]:
    """Return a page's entries in the map. White space becomes spaces, as HAProxy would send a line break as `%0A`."""
    content = html.encode().translate(_TO_SPACES)
    parts = {f"{name}:{offset}": content[offset : offset + _PART_BYTES] for offset in _PART_OFFSETS}
    return {key: base64.b64encode(part).decode() for key, part in parts.items() if part}


def _reply(settings: HaproxySettings, refusal: Refusal, *headers: str) -> str:
    """Return the arguments of a response. If `txn.page` is set, it is the name of the page to send instead."""
    name, lookup = f"var(txn.page,{refusal.reason})", f"map_str({settings.map_file(MAP)}),b64dec"
    body = "".join(f"%[{name},concat(:{offset}),{lookup}]" for offset in _PART_OFFSETS)
    fields = "".join(f" hdr {h}" for h in ("Cache-Control no-store", f"{REASON_HEADER} {refusal.reason}", *headers))
    return f'status {refusal.status} content-type "text/html; charset=utf-8" lf-string {body}{fields}'


def refuse(settings: HaproxySettings, refusal: Refusal, *headers: str) -> str:
    """Return the action that answers a request with a page. Each header is a name and a value."""
    return f"    http-request return {_reply(settings, refusal, *headers)}"


def error_rules(settings: HaproxySettings) -> list[str]:
    """Render the frontend's responses for requests that their app did not answer."""
    return [
        f"    http-error {_reply(settings, Refusal.BAD_RESPONSE)}",
        f"    http-error {_reply(settings, Refusal.NO_INSTANCE, 'Retry-After 2')}",
        f"    http-error {_reply(settings, Refusal.RESPONSE_TIMEOUT)}",
    ]
