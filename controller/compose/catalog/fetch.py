"""Download catalogs. This must run only in the catalog job, where the jobs' firewall decides what a URL can reach."""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from controller.compose.catalog.types import ENTRIES_MAX, CatalogIndex
from controller.model.catalog import (
    TEMPLATE_MAX_BYTES,
    TEMPLATE_NAME,
    AppTemplate,
    CatalogEntry,
    catalog_format,
    printable,
)
from controller.model.names import is_port
from discovery.wire.errors import Invalid
from discovery.wire.fields import DECODE_ERRORS
from discovery.wire.http import outbound

INDEX_MAX_BYTES = 4 * 1024 * 1024
_SOCKET_TIMEOUT_S = 20.0
_FORMAT_HINT = "name a .json file in Coolify's format, or the directory that has Dokploy's meta.json"


class _CoolifyEntry(msgspec.Struct, frozen=True):
    compose: bytes
    slogan: str | None = None
    documentation: str | None = None
    tags: list[str] | None = None
    port: str | int | None = None


class _DokployEntry(msgspec.Struct, frozen=True):
    id: str
    description: str | None = None
    tags: list[str] | None = None
    links: dict[str, str | None] = {}


def fetch_index(url: str) -> CatalogIndex:
    """Download a catalog's index. A malformed entry is left out. Raises `Invalid`."""
    try:
        index = _coolify_index(url) if catalog_format(url) == "coolify" else _dokploy_index(url)
    except DECODE_ERRORS:  # The error could quote a document that is not meant for the caller.
        raise Invalid(f"{url} is not a catalog", hint=_FORMAT_HINT) from None
    if not 0 < len(index.entries) <= ENTRIES_MAX:
        raise Invalid(f"{url} must have between 1 and {ENTRIES_MAX} valid templates", hint=_FORMAT_HINT)
    return index


def fetch_blueprint(url: str, name: str) -> AppTemplate:
    """Download a template in Dokploy's format. `name` must come from the index. Raises `Invalid`."""
    compose, config = (
        _download(f"{url}/blueprints/{name}/{file}", TEMPLATE_MAX_BYTES).decode("utf-8-sig", errors="replace")
        for file in ("docker-compose.yml", "template.toml")
    )
    return AppTemplate(name=name, format="dokploy", compose=compose, config=config)


def _coolify_index(url: str) -> CatalogIndex:
    entries, templates = {}, {}
    for name, raw in msgspec.json.decode(_download(url, INDEX_MAX_BYTES), type=dict[str, msgspec.Raw]).items():
        with suppress(*DECODE_ERRORS):
            item = msgspec.json.decode(raw, type=_CoolifyEntry)
            if TEMPLATE_NAME.fullmatch(name) and len(item.compose) <= TEMPLATE_MAX_BYTES:
                port = int(str(item.port)) if is_port(str(item.port)) else 0
                template = AppTemplate(name=name, format="coolify", compose=item.compose.decode(), port=port)
                templates[template.digest] = template
                website = (item.documentation or "").partition("?utm_source=")[0]
                entries[name] = _entry(name, item.slogan or "", item.tags or (), website, template.digest)
    return CatalogIndex(entries, templates)


def _dokploy_index(url: str) -> CatalogIndex:
    entries = {}
    for raw in msgspec.json.decode(_download(f"{url}/meta.json", INDEX_MAX_BYTES), type=list[msgspec.Raw]):
        with suppress(*DECODE_ERRORS):
            item = msgspec.json.decode(raw, type=_DokployEntry)
            if TEMPLATE_NAME.fullmatch(item.id):
                website = item.links.get("website") or item.links.get("github") or ""
                entries[item.id] = _entry(item.id, item.description or "", item.tags or (), website)
    return CatalogIndex(entries)


def _entry(name: str, description: str, tags: Iterable[str], website: str, digest: str = "") -> CatalogEntry:
    return CatalogEntry(
        name=name,
        description=printable(description[:500]),
        tags=tuple(printable(tag[:40]) for tag in tags)[:20],
        website=printable(website[:300]),
        digest=digest,
    )


def _download(url: str, max_bytes: int) -> bytes:
    hint = "check the URL; the cluster's jobs must be able to reach it, which excludes localhost and `blocked_networks`"
    try:
        return outbound.download(
            url, user_agent="hostd-catalog", max_bytes=max_bytes, timeout_s=_SOCKET_TIMEOUT_S, may_stay_on_http=True
        )
    except outbound.OversizedResponse:
        message = f"{url} is larger than {max_bytes // 1024} KiB"
        raise Invalid(message, hint="use a smaller catalog or template") from None
    except outbound.UnexpectedStatus as error:
        raise Invalid(f"cannot fetch {url}: the server answered {error.status}", hint=_FORMAT_HINT) from None
    except ssl.SSLCertVerificationError as error:  # It is also a ValueError.
        message = f"cannot fetch {url}: the server's certificate is not trusted ({error.verify_message})"
        raise Invalid(message, hint="use a server whose certificate is valid for its name") from None
    except (outbound.MalformedResponse, ValueError):
        raise Invalid(f"cannot fetch {url}: the response is incomplete or not HTTP", hint="try again") from None
    except outbound.UnusableResponse as error:
        raise Invalid(f"cannot fetch {url}: {error}", hint="use another catalog") from None
    except OSError as error:
        raise Invalid(f"cannot fetch {url}: {error}", hint=hint) from None
