"""The names, ports and paths at which the platform's parts find each other."""

from __future__ import annotations

API_VERSION = 1
"""Every API path is served both with and without the prefix `/v1`. Changes to `/v1` are backward compatible."""
PLATFORM_SERVICES = {
    "controller": "apps cannot be deployed or scaled",
    "router": "apps are unreachable from outside the cluster",
    "gitreceive": "`git push` does not work",
    "blobstore": "apps cannot be pushed, or started on a node where they have not run before",
}
"""The platform's services, each with the consequence of having no instance."""
INTERNAL_ROUTES_META_KEY = "has_internal_routes"
"""Marks hostd's service instance. Without it, a leader of release 1.0.0 gives the node a router of 0.3.0."""
NODE_HEALTH_PATH = "/.well-known/hostd/health"
"""Every router answers it for any host name: with 200 if its node should get traffic, and otherwise with 503."""
ROUTER_STATS_SOCKET = "/tmp/route-stats.sock"
"""The path, in the router's job, of a Unix socket that sends each client a JSON list of `RouteStats`."""
ROUTER_WITHDRAWAL_SOCKET = "/tmp/withdrawals.sock"
"""Another such socket. It reads a `PortWithdrawal` as a line of JSON, and sends a newline once the ports are unused."""
WITHDRAWAL_TIMEOUT_S = 5.0
DEFAULT_DRAIN_TIMEOUT_S = 10.0
HOST_SERVICE = "hostd"
"""The service in which each host registers itself, with its host ID as the instance ID."""
HOST_PORT = 1113
"""The default port of hostd's API."""
