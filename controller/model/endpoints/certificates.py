"""Endpoints for certificates."""

from __future__ import annotations

from controller.model.endpoints.base import JsonEndpoint, UrlPath
from controller.model.permissions import Permission
from controller.model.routes import CaCertificate, CertificateInfo, NewCertificate

LIST_CERTIFICATES = JsonEndpoint(
    "GET", UrlPath[str]("/apps/{app}/certificates"), Permission.ROUTE_READ, response=list[CertificateInfo]
)
ADD_CERTIFICATE = JsonEndpoint(
    "POST",
    UrlPath[str]("/apps/{app}/certificates"),
    Permission.ROUTE_WRITE,
    body=NewCertificate,
    response=list[CertificateInfo],
)
REMOVE_CERTIFICATE = JsonEndpoint(
    "DELETE", UrlPath[str, str]("/apps/{app}/certificates/{name}"), Permission.ROUTE_WRITE
)
LIST_ALL_CERTIFICATES = JsonEndpoint(
    "GET", UrlPath[()]("/certificates"), Permission.ROUTE_LIST_ALL, response=list[CertificateInfo]
)
ADD_SHARED_CERTIFICATE = JsonEndpoint(
    "POST",
    UrlPath[()]("/certificates"),
    Permission.SHARED_CERTIFICATE_WRITE,
    body=NewCertificate,
    response=list[CertificateInfo],
)
REMOVE_SHARED_CERTIFICATE = JsonEndpoint(
    "DELETE", UrlPath[str]("/certificates/{name}"), Permission.SHARED_CERTIFICATE_WRITE
)
GET_CA_CERTIFICATE = JsonEndpoint("GET", UrlPath[()]("/cluster/ca"), Permission.CLUSTER_READ, response=CaCertificate)
