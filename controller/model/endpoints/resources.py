"""Endpoints for resources and their providers."""

from __future__ import annotations

from controller.model.changes import Change
from controller.model.endpoints.base import REDACT_QUERY, JsonEndpoint, UrlPath
from controller.model.extensions import NewExtensions
from controller.model.jobs import AppJob
from controller.model.permissions import Permission
from controller.model.resource_commands import ResourceRequest
from controller.model.resources import (
    ApplianceResize,
    BackupKey,
    BackupReport,
    ImageStatus,
    NewAttachment,
    NewRecovery,
    NewResource,
    NewResourceJob,
    ReaderAccess,
    ResourceInfo,
)

LIST_APP_RESOURCES = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/resources"), Permission.RESOURCE_LIST, response=list[ResourceInfo]
)
GET_RESOURCE_ENV = JsonEndpoint(
    "GET",
    UrlPath[str]("/apps/{app}/resource-env"),
    Permission.RESOURCE_ENV_READ,
    response=dict[str, str],
    query=REDACT_QUERY,
)
ADD_RESOURCE = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/resources"), Permission.RESOURCE_CREATE, body=NewResource, response=ResourceInfo
)
ATTACH_RESOURCE = JsonEndpoint(
    "PUT",
    UrlPath[str, str]("/apps/{app}/resources/{resource}"),
    Permission.RESOURCE_ATTACH,
    body=NewAttachment,
    response=ResourceInfo,
)
DETACH_RESOURCE = JsonEndpoint(
    "DELETE", UrlPath[str, str]("/apps/{app}/resources/{resource}"), Permission.RESOURCE_ATTACH, response=ResourceInfo
)
RUN_RESOURCE_COMMAND = JsonEndpoint(
    "POST", UrlPath[()]("/resource-commands"), Permission.CHANGE_MANAGE, body=ResourceRequest, response=Change
)
RUN_RESOURCE_JOB = JsonEndpoint(
    "POST",
    UrlPath[str, str]("/apps/{app}/resources/{resource}/jobs"),
    Permission.RESOURCE_CONNECT,
    body=NewResourceJob,
    response=AppJob,
)
LIST_RESOURCES = JsonEndpoint(
    "GET", UrlPath[()]("/resources"), Permission.RESOURCE_READ_ALL, response=list[ResourceInfo]
)
GET_RESOURCE = JsonEndpoint(
    "GET", UrlPath[str]("/resources/{resource}"), Permission.RESOURCE_LIST, response=ResourceInfo
)
LIST_SERVER_JOBS = JsonEndpoint(
    "GET", UrlPath[str]("/resources/{resource}/jobs"), Permission.RESOURCE_LIST, response=list[AppJob]
)
PURGE_RESOURCE = JsonEndpoint("DELETE", UrlPath[str]("/resources/{resource}"), Permission.RESOURCE_ADMINISTER)
RESIZE_RESOURCE = JsonEndpoint(
    "POST",
    UrlPath[str]("/resources/{resource}/limits"),
    Permission.RESOURCE_ADMINISTER,
    body=ApplianceResize,
    response=ResourceInfo,
)
RESTART_SERVER = JsonEndpoint(
    "POST", UrlPath[str]("/resources/{resource}/restarts"), Permission.RESOURCE_ADMINISTER, response=ResourceInfo
)
PROMOTE_LAST_MEMBER = JsonEndpoint(
    "POST", UrlPath[str]("/resources/{resource}/promotions"), Permission.RESOURCE_ADMINISTER, response=ResourceInfo
)
RECOVER_RESOURCE = JsonEndpoint(
    "POST",
    UrlPath[str]("/resources/{resource}/recoveries"),
    Permission.RESOURCE_ADMINISTER,
    body=NewRecovery,
    response=ResourceInfo,
)
ADD_LOGIN = JsonEndpoint(
    "POST", UrlPath[str]("/resources/{resource}/logins"), Permission.RESOURCE_ADMINISTER, response=ResourceInfo
)
REVOKE_OLD_LOGIN = JsonEndpoint(
    "DELETE", UrlPath[str]("/resources/{resource}/logins"), Permission.RESOURCE_ADMINISTER, response=ResourceInfo
)
ADD_EXTENSIONS = JsonEndpoint(
    "POST",
    UrlPath[str]("/resources/{resource}/extensions"),
    Permission.RESOURCE_ADMINISTER,
    body=NewExtensions,
    response=ResourceInfo,
)
GET_READER = JsonEndpoint(
    "GET",
    UrlPath[str, str]("/apps/{app}/resources/{resource}/reader"),
    Permission.RESOURCE_ENV_READ,
    response=ReaderAccess,
    query=REDACT_QUERY,
)
REPLACE_READER = JsonEndpoint(
    "POST", UrlPath[str]("/resources/{resource}/reader"), Permission.RESOURCE_ADMINISTER, response=ResourceInfo
)
REMOVE_READER = JsonEndpoint(
    "DELETE", UrlPath[str]("/resources/{resource}/reader"), Permission.RESOURCE_ADMINISTER, response=ResourceInfo
)
GET_BACKUPS = JsonEndpoint(
    "GET", UrlPath[str]("/resources/{resource}/backups"), Permission.RESOURCE_LIST, response=BackupReport
)
REQUEST_BACKUP = JsonEndpoint(
    "POST", UrlPath[str]("/resources/{resource}/backups"), Permission.RESOURCE_ADMINISTER, response=BackupReport
)
REQUEST_VERIFICATION = JsonEndpoint(
    "POST", UrlPath[str]("/resources/{resource}/verifications"), Permission.RESOURCE_ADMINISTER, response=BackupReport
)
LIST_BACKUP_KEYS = JsonEndpoint(
    "GET", UrlPath[()]("/backup-keys"), Permission.BACKUP_KEY_READ, response=list[BackupKey]
)
GET_PROVIDER_IMAGE = JsonEndpoint(
    "GET", UrlPath[str]("/providers/{provider}/image"), Permission.PROVIDER_READ, response=ImageStatus
)
UPDATE_PROVIDER_IMAGE = JsonEndpoint(
    "POST", UrlPath[str]("/providers/{provider}/image"), Permission.PROVIDER_UPDATE, response=ImageStatus
)
