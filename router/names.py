"""The rules for host names. All functions are pure."""

from __future__ import annotations

import contextlib
import ipaddress
import re
from urllib.parse import unquote

from router.errors import InvalidRoute
from router.types import EdgeSettings, Route

WILDCARD_LABELS_MAX = 5
"""How many labels the `*` of a route can stand for."""
_LABEL_PATTERN = r"(?!-)[a-z0-9_-]{1,63}(?<!-)"
"""RFC 1123 has no underscores, but DNS and browsers accept them."""
_DOMAIN_PATTERN = re.compile(rf"(\*\.)?{_LABEL_PATTERN}(\.{_LABEL_PATTERN})*")
_SSLIP_SUFFIX_PATTERN = re.compile(r"\.((?:\d{1,3}[.-]){3}\d{1,3}\.sslip\.io)$")
_SSLIP_PARENT_PATTERN = re.compile(r"\*\.((\d{1,3}\.){0,3}sslip\.)?io")


def validate_domain(text: str) -> str:
    """Return a host name or wildcard in the normal form of RFC 3986, section 6.2, with IDNA labels in ASCII."""
    domain = unquote(text[:1000]).lower()
    if not domain.isascii():
        import idna

        wildcard = "*." if domain.startswith("*.") else ""
        with contextlib.suppress(UnicodeError):
            domain = wildcard + idna.encode(domain.removeprefix(wildcard), uts46=True).decode()
    if not is_host_name(domain := domain.rstrip(".")):
        raise InvalidRoute(f"invalid domain {text[:80]!r}", hint="use a name such as www.example.com or *.example.com")
    return domain


def normalize_host(text: str) -> str:
    """Return a host name, wildcard or bracketed IPv6 address in the form that routes store. Raises `InvalidRoute`."""
    if re.fullmatch(r"\[[0-9A-Fa-f:.]+\]", text):
        with contextlib.suppress(ValueError):
            return f"[{ipaddress.IPv6Address(text[1:-1])}]"
    return validate_domain(text)


def covers(domain: str, name: str) -> bool:
    """Return whether `domain` matches `name`. Either may be a wildcard."""
    return name == domain or (domain.startswith("*.") and name.endswith(domain[1:]))


def host_names(route: Route, settings: EdgeSettings) -> tuple[str, ...]:
    """Return a route's domain, followed by its aliases. A route without a domain has no names."""
    label, _, parent = route.domain.partition(".")
    if not label or label == "*" or not parent or parent not in (settings.domain, *settings.previous_domains):
        return (route.domain,) if route.domain else ()
    return tuple(f"{label}.{domain}" for domain in dict.fromkeys((parent, settings.domain, *settings.alias_domains)))


def cluster_suffix(name: str, settings: EdgeSettings) -> str:
    """Return the longest suffix of `name` that is the cluster's domain or an alias domain, or else an empty string.

    Every sslip.io address counts, because a node may get that address later.
    """
    suffixes = {settings.domain, "localhost", *settings.previous_domains, *_SSLIP_SUFFIX_PATTERN.findall(name)}
    return max((suffix for suffix in suffixes if name.endswith(f".{suffix}")), key=len, default="")


def covers_alias_domain(name: str, settings: EdgeSettings) -> bool:
    """Return whether `name` is a wildcard for a parent of an alias domain, and so matches the aliases of all apps."""
    return bool(_SSLIP_PARENT_PATTERN.fullmatch(name)) or (
        name.startswith("*.") and any(covers(name, domain) for domain in settings.previous_domains)
    )


def canonical_name(name: str, settings: EdgeSettings) -> str:
    """Return the name under the cluster's domain of which `name` is an alias. Other names are returned unchanged."""
    suffix = cluster_suffix(name, settings) if settings.domain else ""
    return name.removesuffix(suffix) + settings.domain if suffix else name


def is_host_name(name: str) -> bool:
    """Return whether `name` is a normalized host name or a wildcard such as `*.example.com`."""
    return len(name) <= 253 and bool(_DOMAIN_PATTERN.fullmatch(name))


def covering_names(name: str) -> tuple[str, ...]:
    """Return the certificate names that are valid for `name`: itself, then the wildcard for its first label."""
    label, _, parent = name.partition(".")
    return (name, f"*.{parent}") if parent and label != "*" else (name,)
