"""The access policy, without a server."""

from __future__ import annotations

import pytest

from controller.model.apps import App
from controller.model.auth import Principal, PrincipalKind
from controller.model.errors import AppProtected
from controller.model.permissions import ANONYMOUS, Permission, check_permission
from discovery.wire.errors import Forbidden

APP = App(id="1", name="shop")
SYSTEM_APP = App(id="2", name="router", meta={"system": "true"})


@pytest.mark.parametrize("app", [None, APP, SYSTEM_APP])
def test_anonymous_principal_holds_only_the_public_permission(app: App | None) -> None:
    check_permission(ANONYMOUS, Permission.PUBLIC, app)
    for permission in set(Permission) - {Permission.PUBLIC}:
        with pytest.raises(Forbidden):
            check_permission(ANONYMOUS, permission, app)


def test_denial_names_the_principal_the_permission_and_the_app() -> None:
    with pytest.raises(Forbidden, match="pusher lacks the permission job_attach on app shop"):
        check_permission(Principal(PrincipalKind.PUSH_KEY, "pusher"), Permission.JOB_ATTACH, APP)


def test_cluster_key_cannot_run_a_job_in_a_system_app() -> None:
    admin = Principal(PrincipalKind.CLUSTER_KEY, "admin")
    check_permission(admin, Permission.JOB_RUN, APP)
    with pytest.raises(AppProtected):
        check_permission(admin, Permission.JOB_RUN, SYSTEM_APP)
