"""Decide what to deploy for a request to install or upgrade, from the catalog and what the project remembers."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import asdict, replace

from controller.compose.catalog.types import RenderedTemplate
from controller.model.catalog import (
    InstalledTemplate,
    TemplateOptions,
    TemplateRequest,
    catalog_url,
)
from controller.model.compose import ComposeRequest, TemplateResolution
from controller.server.changes.kinds.catalog.service import TemplateCatalogs
from discovery.wire.errors import Conflict, Invalid
from discovery.wire.limits import check_maxima


async def next_installation(
    catalogs: TemplateCatalogs, caller: str, request: TemplateRequest, old: InstalledTemplate | None
) -> InstalledTemplate:
    """Select the template and the options. Raises `ServiceError`."""
    url = catalog_url(request.catalog or (old.catalog if old else ""))
    options = merge_options(old.options if old else TemplateOptions(), request.options, request.unset)
    if old is None:
        _, template = await catalogs.template(caller, url, request.template)
        return InstalledTemplate(number=1, catalog=url, template=template, options=options, address=request.address)
    if not request.template:
        catalogs.forget(url)
        _, template = await catalogs.template(caller, url, old.template.name)
    elif (request.template, url) == (old.template.name, old.catalog):
        template = old.template
    else:
        message = f"the project {request.project} exists, with the template {old.template.name} from {old.catalog}"
        raise Conflict(message, hint="choose another name with -p NAME")
    if template.format != old.template.format:
        message = f"{request.project} cannot change to a catalog of another format: its data would be left behind"
        raise Conflict(message, hint="install a new project, and copy the data")
    return replace(old, number=old.number + 1, catalog=url, template=template, options=options)


def merge_options(old: TemplateOptions, new: TemplateOptions, unset: Collection[str]) -> TemplateOptions:
    """Remove the entries named in `unset` from `old`, and add `new`. Raises `Invalid`."""
    merged, names = asdict(new), {"override"} if old.override else set()
    for field, entries in asdict(old).items():
        if isinstance(entries, dict):
            names.update(name or "url" for name in entries)
            merged[field] = {name: entries[name] for name in entries if (name or "url") not in unset} | merged[field]
        elif isinstance(entries, tuple):
            names.update(entries)
            merged[field] = tuple(sorted({*entries} - {*unset} | {*merged[field]}))
    if unknown := {*unset} - names:
        hint = f"it has: {', '.join(sorted(names)) or 'none'}"
        raise Invalid(f"--unset {min(unknown)}: the project has no such option", hint=hint)
    return replace(TemplateOptions(**merged), override=new.override or ("" if "override" in unset else old.override))


def build_resolution(
    project: str,
    old: InstalledTemplate | None,
    new: InstalledTemplate,
    rendered: RenderedTemplate,
    *,
    is_fetched: bool = True,
) -> TemplateResolution:
    """Return the request to deploy. The job can neither rename the project nor alter a stored value.

    The project's deployers can store any record. The summary therefore attributes a template to its catalog only if it
    `is_fetched` for this request, and lists the options that come from the record.
    """
    template = new.template
    request = ComposeRequest(
        project=replace(rendered.project, name=project),
        template=replace(new, generated=rendered.generated | new.generated),
        kept_images=new.options.kept_images,
        resource_services=new.options.resource_services,
        unprivileged_services=new.options.unprivileged_services,
    )
    check_maxima(request)
    version = template.digest[:12]
    if old:
        version += ", as installed" if old.template == template else f", replacing {old.template.digest[:12]}"
    origin = new.catalog if is_fetched else "the project's own copy, which its deployers can change"
    summary = [f"Template {template.name} ({version}) from {origin}"]
    if old and (kept := sorted(_option_labels(old.options) & _option_labels(new.options))):
        summary.append(f"The project's deployers stored these options, which --unset removes: {', '.join(kept)}")
    return TemplateResolution(
        request=request,
        summary=tuple(summary),
        urls=rendered.urls,
        notes=rendered.notes,
        missing=rendered.missing,
    )


def _option_labels(options: TemplateOptions) -> set[str]:
    """Return the options as on a command line, without the values that can be secret."""
    arguments = {
        "--set": [*options.variables],
        "--url": [f"{host}={url}".removeprefix("=") for host, url in options.urls.items()],
        "--image": [f"{service}={image}" for service, image in options.images.items()],
        "--drop": options.dropped,
        "--drop-privileges": options.unprivileged_services,
        "--keep-image": options.kept_images,
        "--use-resource": options.resource_services,
        "--override": ["FILE"] if options.override else [],
    }
    return {f"{flag} {value}" for flag, values in arguments.items() for value in values}
