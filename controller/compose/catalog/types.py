"""The orders and replies of the catalog job, and the form to which both template formats are converted."""

from __future__ import annotations

from dataclasses import dataclass, field

import yaml
from msgspec import Struct

from controller.model.catalog import AppTemplate, CatalogEntry, TemplateOptions
from controller.model.compose import ResolvedProject

ENTRIES_MAX = 5000
SHAPE_ERRORS = (yaml.YAMLError, ValueError, TypeError, KeyError, AttributeError, RecursionError)
"""What converting a document raises if it has the wrong shape."""
PROJECT_DIRECTORY = "/template/code"
"""Where a template's compose file appears to be. Never change it: the names of volumes can depend on it."""


class IndexOrder(Struct, frozen=True, tag="index"):
    """Asks for the `CatalogIndex` at a URL."""

    url: str


class BlueprintOrder(Struct, frozen=True, tag="blueprint"):
    """Asks for one `AppTemplate` of a catalog in Dokploy's format."""

    url: str
    name: str


class RenderOrder(Struct, frozen=True, kw_only=True, tag="render"):
    """Asks for a `RenderedTemplate`. A public host gets the URL `SCHEME://LABEL.DOMAIN`."""

    project: str
    template: AppTemplate
    options: TemplateOptions = TemplateOptions()
    generated: dict[str, str] = {}
    scheme: str = "http"
    domain: str = "localhost"


class CatalogIndex(Struct, frozen=True):
    """A catalog's entries by name, and by digest those templates that came with them or were fetched since."""

    entries: dict[str, CatalogEntry]
    templates: dict[str, AppTemplate] = {}


class RenderedTemplate(Struct, frozen=True, kw_only=True):
    """A template as a compose project. `missing` are the required variables that have no value."""

    project: ResolvedProject
    generated: dict[str, str]
    images: dict[str, str]
    urls: tuple[str, ...]
    optional: tuple[str, ...]
    missing: tuple[str, ...]
    notes: tuple[str, ...]


@dataclass(frozen=True)
class TemplateRoute:
    """A public HTTP endpoint. `host` is the text that stands for its host name. The `port` 0 is unknown."""

    service: str
    host: str
    port: int
    path: str = ""


@dataclass
class ConvertedTemplate:
    """A valid compose file with its `.env`, its other files by absolute path, and its routes.

    `hosts` maps each placeholder for a generated host name to what the template calls it. `variables` are the names,
    beside those in the compose file, for which a user can give a value.
    """

    compose: str = ""
    dotenv: str = ""
    files: dict[str, str] = field(default_factory=dict)
    routes: list[TemplateRoute] = field(default_factory=list)
    hosts: dict[str, str] = field(default_factory=dict)
    variables: set[str] = field(default_factory=set)

    def placeholder(self, name: str) -> str:
        """Return the text that stands for a host until all routes are known."""
        known = (text for text, other in self.hosts.items() if other == name)
        text = next(known, f"host-{len(self.hosts)}.template.invalid")
        self.hosts[text] = name
        return text
