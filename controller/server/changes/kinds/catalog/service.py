"""Read catalogs and render templates in the compose sandbox, and keep recent indexes in memory."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from controller.compose.catalog.types import (
    ENTRIES_MAX,
    BlueprintOrder,
    CatalogIndex,
    IndexOrder,
    RenderedTemplate,
    RenderOrder,
)
from controller.compose.types import ComposeReply
from controller.model.catalog import AppTemplate, CatalogEntry, TemplateDetails, default_project_name
from controller.model.programs import python_arguments
from controller.server.changes.kinds.compose.sandbox import ComposeSandbox
from discovery.wire.errors import Invalid, NotFound

CATALOG_JOB_COMMAND = ("python3", *python_arguments("catalog"))
SEARCH_WORDS_MAX = 8
CACHE_S = 600.0
CACHED_CATALOGS_MAX = 3
CACHED_BLUEPRINTS_MAX = 8
"""Per catalog in Dokploy's format. Together they can be about as large as an index in Coolify's."""


class TemplateCatalogs:
    """`caller` is the name of a principal, and `url` comes from `catalog_url`. The methods raise `ServiceError`."""

    def __init__(self, sandbox: ComposeSandbox) -> None:
        self._sandbox = sandbox
        self._cache: dict[str, tuple[CatalogIndex, asyncio.TimerHandle]] = {}

    async def search(self, caller: str, url: str, text: str) -> list[CatalogEntry]:
        """Return the entries that contain every word. Matches in the name come first."""
        words = text[:200].lower().split()[:SEARCH_WORDS_MAX]

        def matches(*texts: str) -> bool:
            joined = " ".join(texts).lower()
            return all(word in joined for word in words)

        entries = (await self._index(caller, url)).entries.values()
        found = (item for item in entries if matches(item.name, item.description, *item.tags))
        return sorted(found, key=lambda item: (not matches(item.name), item.name.lower()))

    async def template(self, caller: str, url: str, name: str) -> tuple[CatalogEntry, AppTemplate]:
        """Return a template with its entry."""
        index = await self._index(caller, url)
        if (entry := index.entries.get(name)) is None:
            raise NotFound(f"{url} has no template {name[:100]!r}", hint="list them with `flynn catalog search`")
        if entry.digest in index.templates:
            template = index.templates[entry.digest]
        else:
            order, reply_type = BlueprintOrder(url, name), ComposeReply[AppTemplate]
            template = await self._sandbox.call(caller, order, reply_type, CATALOG_JOB_COMMAND, inherits_proxy=True)
            index.entries[name] = replace(entry, digest=template.digest)
            index.templates[template.digest] = template
            for oldest in list(index.templates)[:-CACHED_BLUEPRINTS_MAX]:
                del index.templates[oldest]
        entry = replace(entry, digest=template.digest)
        return entry, replace(template, name=name)  # Two names can have the same content.

    async def details(self, caller: str, url: str, name: str) -> TemplateDetails:
        """Describe a template, even if it cannot be rendered."""
        entry, template = await self.template(caller, url, name)
        try:
            rendered = await self.render(caller, RenderOrder(project=default_project_name(name), template=template))
        except Invalid as error:
            return TemplateDetails(entry=entry, template=template, problem=f"{error.message}; {error.hint}")
        return TemplateDetails(
            entry=entry,
            template=template,
            images=rendered.images,
            required=rendered.missing,
            optional=rendered.optional,
            generated=tuple(rendered.generated),
        )

    async def render(self, caller: str, order: RenderOrder) -> RenderedTemplate:
        """Turn a template into a compose project."""
        return await self._sandbox.call(caller, order, ComposeReply[RenderedTemplate], CATALOG_JOB_COMMAND)

    def forget(self, url: str) -> None:
        """Make the next use of a catalog fetch it again."""
        if url in self._cache:
            _, expiry = self._cache.pop(url)
            expiry.cancel()

    async def _index(self, caller: str, url: str) -> CatalogIndex:
        if url in self._cache:
            index, _ = self._cache[url]
            return index
        reply_type = ComposeReply[CatalogIndex]
        index = await self._sandbox.call(caller, IndexOrder(url), reply_type, CATALOG_JOB_COMMAND, inherits_proxy=True)
        if len(index.entries) > ENTRIES_MAX:  # The catalog's author may control the job.
            raise Invalid(f"{url} has more than {ENTRIES_MAX} templates", hint="use a smaller catalog")
        self.forget(url)
        self._cache[url] = (index, asyncio.get_running_loop().call_later(CACHE_S, self.forget, url))
        for oldest in list(self._cache)[:-CACHED_CATALOGS_MAX]:
            self.forget(oldest)
        return index
