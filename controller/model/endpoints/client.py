"""Endpoints that distribute the `flynn` command."""

from __future__ import annotations

from controller.model.cluster import InstallCommands
from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission

GET_INSTALL_COMMANDS = JsonEndpoint(
    "GET",
    UrlPath[()]("/client"),
    Permission.CLUSTER_READ,
    response=InstallCommands,
    query={"address": "the node address that the client uses"},
)
LIST_CLIENT_FILES = JsonEndpoint("GET", UrlPath[()]("/client/files"), Permission.PUBLIC, response=dict[str, str])
GET_CLIENT_FILE = JsonEndpoint("GET", UrlPath[str]("/client/files/{file}"), Permission.PUBLIC, response=bytes)
