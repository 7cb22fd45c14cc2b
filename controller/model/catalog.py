"""Catalogs of app templates, and what a project remembers about its template."""

from __future__ import annotations

import hashlib
import re
from typing import Annotated, Literal

import msgspec
from msgspec import Struct

from discovery.wire.errors import Invalid
from discovery.wire.limits import LineStr, NameList, NameStr, TextStr, max_chars, max_entries

PUBLIC_CATALOGS = {
    "coolify": "https://cdn.coollabs.io/coolify/service-templates-latest.json",
    "dokploy": "https://templates.dokploy.com",
}
DEFAULT_CATALOG = "coolify"
TEMPLATE_MAX_BYTES = 320 * 1024
TEMPLATE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_CATALOG_URL = re.compile(r"https?://[A-Za-z0-9.-]{1,253}(:[0-9]{1,5})?(/[A-Za-z0-9._~%@+/-]{0,1000})?")

TemplateFormat = Literal["coolify", "dokploy"]
REFUSAL_HINT = "leave out a part with --drop SERVICE[:KEY or :/MOUNT], or change the file with --override FILE"

_Source = Annotated[str, max_chars(TEMPLATE_MAX_BYTES)]
_Values = Annotated[dict[str, LineStr], max_entries(512)]


class AppTemplate(Struct, frozen=True, kw_only=True):
    """A template as its catalog publishes it. `config` is Dokploy's template.toml, and `port` is Coolify's default."""

    name: NameStr
    format: TemplateFormat
    compose: _Source
    config: _Source = ""
    port: int = 0

    @property
    def source(self) -> str:
        """Its files as one text."""
        return f"{self.compose}\n# template.toml\n{self.config}" if self.config else self.compose

    @property
    def digest(self) -> str:
        """Identifies the content."""
        return hashlib.sha256(msgspec.json.encode([self.format, self.compose, self.config, self.port])).hexdigest()[:32]


class CatalogEntry(Struct, frozen=True, kw_only=True):
    """A template's description. Dokploy's index has no `digest`. `status` and `trial` are never set."""

    name: str
    description: str = ""
    tags: tuple[str, ...] = ()
    website: str = ""
    digest: str = ""
    status: Literal["started", "planned", "refused", "untried"] = "untried"
    trial: str = ""


class TemplateDetails(Struct, frozen=True, kw_only=True):
    """A template with its images by service, and the names of its variables. `problem` says why it cannot be read."""

    entry: CatalogEntry
    template: AppTemplate
    images: dict[str, str] = {}
    required: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()
    generated: tuple[str, ...] = ()
    problem: str = ""


class TemplateOptions(Struct, frozen=True, kw_only=True):
    """A user's changes to a template.

    Attributes:
        variables: Values for the template's variables, also in place of generated ones.
        images: By service, another image.
        urls: By the name of a public host, its `SCHEME://DOMAIN`. The empty name means the first host.
        dropped: Parts to leave out: `SERVICE`, `SERVICE:KEY` or `SERVICE:/MOUNT_TARGET`.
        kept_images, resource_services, unprivileged_services: As in `ComposeRequest`.
        override: A compose file to merge into the template's.
    """

    variables: _Values = {}
    images: _Values = {}
    urls: _Values = {}
    dropped: NameList = ()
    kept_images: NameList = ()
    resource_services: NameList = ()
    unprivileged_services: NameList = ()
    override: TextStr = ""


class InstalledTemplate(Struct, frozen=True, kw_only=True):
    """All that is needed to produce a project again. `generated` and `options` hold secrets.

    Attributes:
        number: It rises by one with each deploy, so that a stale plan cannot replace generated values.
        catalog: The catalog's URL.
        generated: No entry is ever removed, because data may depend on it.
        address: The node address in the project's URLs, while the cluster has no domain.
    """

    number: int
    catalog: LineStr
    template: AppTemplate
    options: TemplateOptions = TemplateOptions()
    generated: _Values = {}
    address: NameStr = ""


class CatalogProject(Struct, frozen=True, kw_only=True):
    """An installed project, with the name and the digest of its template."""

    name: str
    template: str
    digest: str


class TemplateRequest(Struct, frozen=True, kw_only=True):
    """A request to turn a template into the compose project `project`.

    With `template`, it installs that template, or repeats an installation without consulting the catalog. Otherwise it
    upgrades the project. `options` are added to the remembered ones, from which the names in `unset` are removed first.
    `team` is the team that an installation is meant for.
    """

    project: NameStr
    template: NameStr = ""
    catalog: LineStr = ""
    options: TemplateOptions = TemplateOptions()
    unset: NameList = ()
    team: NameStr = ""
    address: NameStr = ""


def catalog_url(catalog: str) -> str:
    """Return the URL for a catalog's name or URL. Raises `Invalid`, without quoting what may hold a password."""
    url = PUBLIC_CATALOGS.get(catalog or DEFAULT_CATALOG, catalog)
    if not _CATALOG_URL.fullmatch(url):
        hint = f"use {', '.join(PUBLIC_CATALOGS)}, or an HTTP or HTTPS URL without credentials and query"
        raise Invalid("invalid catalog", hint=hint)
    return url.removesuffix("/meta.json").rstrip("/")


def catalog_format(url: str) -> TemplateFormat:
    """Coolify's catalog is one JSON file, and Dokploy's is a directory."""
    return "coolify" if url.endswith(".json") else "dokploy"


def default_project_name(template_name: str) -> str:
    """Return a valid name for a template's project."""
    name = "-".join(re.findall("[a-z0-9]+", template_name.lower()))
    return (name if name[:1].isalpha() else f"app-{name}")[:30].rstrip("-")


def printable(text: str) -> str:
    """Replace the characters with which a template could control a terminal or forge a line."""
    return "".join(character if character.isprintable() else " " for character in text)
