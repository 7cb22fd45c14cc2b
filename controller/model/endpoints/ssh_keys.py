"""Endpoints for the SSH public keys that may push and clone."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.ssh_keys import GitPermissions, NewSshKey, SshKey

LIST_KEYS = JsonEndpoint("GET", UrlPath[()]("/keys"), Permission.SSH_KEY_LIST, response=list[SshKey])
ADD_KEY = JsonEndpoint("POST", UrlPath[()]("/keys"), Permission.SSH_KEY_WRITE, body=NewSshKey, response=SshKey)
GET_KEY = JsonEndpoint("GET", UrlPath[str]("/keys/{fingerprint}"), Permission.SSH_KEY_READ, response=SshKey)
REMOVE_KEY = JsonEndpoint("DELETE", UrlPath[str]("/keys/{fingerprint}"), Permission.SSH_KEY_WRITE)
GET_REPOSITORY_ACCESS = JsonEndpoint(
    "GET", UrlPath[str, str]("/keys/{fingerprint}/access/{app_id}"), Permission.SSH_KEY_READ, response=GitPermissions
)
