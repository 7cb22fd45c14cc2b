"""The signed-in user, and what the dashboard offers to that user."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from controller.client.asynchronous import ControllerClient
from controller.model.auth import CallerInfo, PrincipalKind
from controller.model.endpoints.tokens import CHECK_CALLER_PERMISSION, GET_CALLER
from controller.model.permissions import AccessTarget, Permission, check_permission, is_allowed
from discovery.wire.errors import ServiceError


@dataclass(frozen=True)
class Viewer:
    """The holder of a session. Its checks only decide what a page shows, because the controller checks again."""

    me: CallerInfo

    @classmethod
    async def load(cls, api: ControllerClient) -> Viewer:
        """Ask the controller about the session. Raises `Unauthorized`."""
        return cls(await api.send(GET_CALLER()))

    @property
    def name(self) -> str:
        return "root" if self.me.principal.kind is PrincipalKind.CLUSTER_KEY else self.me.principal.name

    def can(self, permission: Permission, app: AccessTarget) -> bool:
        return is_allowed(self.me.principal, permission, app)

    def check(self, permission: Permission, app: AccessTarget) -> None:
        """Raise `Forbidden` unless the user has the permission."""
        check_permission(self.me.principal, permission, app)

    async def require(self, api: ControllerClient, permission: Permission, target: AccessTarget) -> None:
        """Like `check`, but have the controller record a refusal in the audit log."""
        if not self.can(permission, target):
            query = {"name": permission.value, "target_id": target.id if target else ""}
            with suppress(ServiceError):
                await api.send(CHECK_CALLER_PERMISSION(query=query))
        self.check(permission, target)
