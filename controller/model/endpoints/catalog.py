"""Endpoints for catalogs. A client resolves a template, and then plans and deploys it like any compose project."""

from __future__ import annotations

from controller.model.catalog import CatalogEntry, CatalogProject, InstalledTemplate, TemplateDetails, TemplateRequest
from controller.model.compose import TemplateResolution
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

_CATALOG_QUERY = {"catalog": "coolify (the default), dokploy or a URL"}

SEARCH_CATALOG = JsonEndpoint(
    "GET",
    UrlPath[()]("/catalog/templates"),
    Permission.APP_CREATE,
    response=list[CatalogEntry],
    query=_CATALOG_QUERY | {"words": "words that the name, description or tags must contain"},
)
GET_TEMPLATE = JsonEndpoint(
    "GET",
    UrlPath[str]("/catalog/templates/{template}"),
    Permission.APP_CREATE,
    response=TemplateDetails,
    query=_CATALOG_QUERY,
)
RESOLVE_TEMPLATE = JsonEndpoint(
    "POST", UrlPath[()]("/catalog/resolve"), Permission.SOURCE_UPLOAD, body=TemplateRequest, response=TemplateResolution
)
LIST_CATALOG_PROJECTS = JsonEndpoint(
    "GET", UrlPath[()]("/catalog/projects"), Permission.SOURCE_UPLOAD, response=list[CatalogProject]
)
GET_INSTALLED_TEMPLATE = JsonEndpoint(
    "GET", UrlPath[str]("/catalog/projects/{project}"), Permission.SOURCE_UPLOAD, response=InstalledTemplate
)
SET_INSTALLED_TEMPLATE = JsonEndpoint(
    "PUT", UrlPath[str]("/catalog/projects/{project}"), Permission.SOURCE_UPLOAD, body=InstalledTemplate
)
