"""Render the rules that hold a request until its app is awake. All functions are pure.

HAProxy does not queue requests for a backend without servers, so a Lua action asks the router over a Unix socket and
waits for the reply. Only these two lines pass through the router:

    HAProxy sends   ROUTE_ID SERVER_COUNT   The route's ID in hexadecimal, and its servers in this process.
    The router      HOST/PORT/PROTOCOL      The app is up, and this is one of its instances.
    replies with    pass                    Use the backend as it is.
    one of          failed, busy, timeout   Refuse the request.

A process that was replaced by a reload learns of no further server changes. It therefore asks for every request of an
app that can sleep, and connects directly to the instance in the reply. For a platform service, PROTOCOL is the name
that its TLS certificate must have.

Source: HAProxy Lua API, classes Core, TXN and Socket; configuration manual, `stopping` and `set-dst`.
"""

from __future__ import annotations

from discovery.wire.tls.services import HTTPS_SERVICES, server_name
from router.haproxy.config import H2C_SERVER_OPTIONS, RESPONSE_TIMEOUT_RULE, HaproxySettings, tls_options
from router.haproxy.maps import RouteField
from router.haproxy.options import has_flag
from router.haproxy.pages import Refusal, refuse
from router.rules import RouteFlag

HOLD_TIMEOUT_S = 60
_REFUSALS = {"failed": Refusal.WAKE_FAILED, "busy": Refusal.WAKE_BUSY, "timeout": Refusal.WAKE_TIMEOUT}

_SCRIPT = """\
core.register_action("hold", {"http-req"}, function(txn)
    local socket = core.tcp()
    socket:settimeout(%(timeout_s)d)
    local reply
    if socket:connect("%(socket)s") then
        socket:send(txn:get_var("txn.hold_request") .. "\\n")
        reply = socket:receive("*l")
    end
    socket:close()
    txn:set_var("txn.hold_reply", reply or "pass")
end)
"""


def render_script(settings: HaproxySettings) -> str:
    """Render the Lua file that defines the action `lua.hold`."""
    return _SCRIPT % {"socket": settings.hold_socket, "timeout_s": HOLD_TIMEOUT_S + 10}


def hold_rules(settings: HaproxySettings) -> list[str]:
    """Render the frontend's last request rules. Requests that earlier rules refuse must not wake an app."""
    can_forward = "{ var(txn.backend),nbsrv gt 0 } !{ stopping }"
    route_id = f"var(txn.route),field({RouteField.HEX_ROUTE_ID},|)"
    return [
        f"    http-request allow unless {has_flag(RouteFlag.CAN_SLEEP)}",
        f"    http-request allow if {can_forward}",
        f'    http-request set-var-fmt(txn.hold_request) "%[{route_id}] %[var(txn.backend),nbsrv]"',
        "    http-request lua.hold",
        *(
            f"{refuse(settings, refusal, 'Retry-After 5')} if {{ var(txn.hold_reply) -m str {reply} }}"
            for reply, refusal in _REFUSALS.items()
        ),
        "    http-request allow if { var(txn.hold_reply) -m str pass }",
        f"    http-request allow if {can_forward}",
        "    http-request set-dst var(txn.hold_reply),word(1,/)",
        "    http-request set-dst-port var(txn.hold_reply),word(2,/)",
        "    http-request set-var-fmt(txn.backend) direct-%[var(txn.hold_reply),word(3,/)]",
    ]


def direct_backends(settings: HaproxySettings, *, has_ca: bool) -> list[str]:
    """Render one backend per protocol that connects to the address that `hold_rules` has set."""
    server = "    server instance 0.0.0.0:0"
    rules = ("    http-reuse never", RESPONSE_TIMEOUT_RULE)
    lines = [
        *("backend direct-http1", *rules, server, ""),
        *("backend direct-h2c", *rules, "    timeout server 1h", f"{server} {H2C_SERVER_OPTIONS}", ""),
    ]
    for name in map(server_name, sorted(HTTPS_SERVICES)) if has_ca else ():
        lines += [f"backend direct-{name}", *rules, f"{server} {tls_options(name, settings)}", ""]
    return lines
