"""Render the HTTP frontend's rules that log the requests of apps with an access log. All functions are pure.

HAProxy writes each line to the router's standard output, where hostd stores it like any job's output. A line starts
with `hostd.types.logs.access_log_prefix`. The write does not block, so a line is dropped if the pipe is full, or if
another thread was preempted while it wrote one. A line is shorter than `PIPE_BUF`, so those of several processes do not
mix.

Source: HAProxy configuration manual, sections 8.2.6 and 8.5. The fields follow those of Heroku's router.
"""

from __future__ import annotations

from hostd.types.logs import access_log_prefix
from router.haproxy.maps import RouteField
from router.haproxy.options import has_flag
from router.rules import RouteFlag

_CLIENT_TEXTS = {
    "method": ("method", 32),
    "request_id": ("req.hdr(x-request-id)", 200),
    "host": ("var(txn.host)", 255),
    "path": ("path", 512),
}
"""The fields that a client chooses freely, each with its fetch and its maximum length. `path` has no query string."""
_REPLACE_UNSAFE = r"regsub('[^!\\x23-\\x5b\\x5d-~]',_,g)"
"""Keep only visible ASCII characters other than the double quote and the backslash."""
_FIELDS = (
    "method=%[var(txn.log_method)]",
    "host=%[var(txn.log_host)]",
    r"path=\"%[var(txn.log_path)]\"",
    "client=%[var(txn.log_client)]",
    "request_id=%[var(txn.log_request_id)]",
    "status=%ST",
    "bytes=%B",
    "connect_ms=%Tc",
    "service_ms=%Tr",
    "total_ms=%Ta",
    "instance=%si:%sp",
    "termination=%ts",
)


def log_options() -> list[str]:
    """Render the lines that precede all request rules. They keep HAProxy from formatting other apps' requests."""
    return [
        "    no option dontlog-normal",
        f'    log-format "{access_log_prefix("%[var(txn.log_app)]")}{" ".join(_FIELDS)}"',
        "    http-request set-log-level silent",
    ]


def access_log_rules() -> list[str]:
    """Render the rules that follow the route's lookup, and precede any rule that answers the request."""
    variables = {
        "app": f"var(txn.route),field({RouteField.OWNER},|)",
        "client": "src",
        **{name: f"{fetch},bytes(0,{limit}),{_REPLACE_UNSAFE}" for name, (fetch, limit) in _CLIENT_TEXTS.items()},
    }
    actions = [f'set-var(txn.log_{name}) "{expression}"' for name, expression in variables.items()]
    # The global logger discards the levels below `warning`.
    return [f"    http-request {a} if {has_flag(RouteFlag.ACCESS_LOG)}" for a in (*actions, "set-log-level warning")]
