"""Endpoints for the quotas of teams and for the maximum per job."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.quotas import JobMaximum, Quota, QuotaStatus

GET_QUOTA = JsonEndpoint("GET", UrlPath[str]("/teams/{team}/quota"), Permission.MEMBER_READ, response=QuotaStatus)
SET_QUOTA = JsonEndpoint("PUT", UrlPath[str]("/quotas/{team_name}"), Permission.QUOTA_WRITE, body=Quota)
GET_JOB_MAXIMUM = JsonEndpoint("GET", UrlPath[()]("/cluster/job-maximum"), Permission.APP_LIST, response=JobMaximum)
SET_JOB_MAXIMUM = JsonEndpoint("PUT", UrlPath[()]("/cluster/job-maximum"), Permission.QUOTA_WRITE, body=JobMaximum)
