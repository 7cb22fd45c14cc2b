"""Endpoints that build and deploy code without `git push`."""

from __future__ import annotations

from controller.model.builds import BuildEvent, NewBuild, NewCodeDeploy, SourceRequest, UploadReceipt
from controller.model.changes import Change
from controller.model.endpoints.base import JsonEndpoint, StreamEndpoint, UrlPath
from controller.model.endpoints.changes import DISCARD_QUERY
from controller.model.permissions import Permission

_ARCHIVE_QUERY = {
    "commit": "the commit that the files come from",
    "digest": "a SHA-256 digest of the files in hex, to record in the release",
    "has_dockerfile": "false if the archive has no Dockerfile, so that the build needs no mounts",
}
_UPLOAD_QUERY = _ARCHIVE_QUERY | {
    **DISCARD_QUERY,
    "staged_release_id": "a release whose configuration is deployed together with the code",
    "is_rehearsed": "true to deploy the release only after it has passed a rehearsal",
}

CREATE_BUILD = StreamEndpoint(
    "POST", UrlPath[str]("/apps/{app}/builds"), Permission.BUILD_CREATE, body=NewBuild, event=BuildEvent
)
UPLOAD_BUILD = StreamEndpoint(
    "POST", UrlPath[str]("/apps/{app}/builds/upload"), Permission.BUILD_CREATE, event=BuildEvent, query=_UPLOAD_QUERY
)
STORE_UPLOAD = StreamEndpoint(
    "POST", UrlPath[()]("/uploads"), Permission.SOURCE_UPLOAD, event=UploadReceipt, query=_ARCHIVE_QUERY
)
DEPLOY_SOURCE = JsonEndpoint(
    "POST", UrlPath[str]("/apps/{app}/source"), Permission.BUILD_CREATE, body=SourceRequest, response=Change
)
DEPLOY_CODE = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/code"),
    Permission.CODE_DEPLOY,
    body=NewCodeDeploy,
    response=Change,
    query=DISCARD_QUERY,
)
PLAN_RUNTIMES = StreamEndpoint(
    "POST", UrlPath[str]("/apps/{app}/runtime-plans"), Permission.RUNTIME_PLAN, event=BuildEvent
)
