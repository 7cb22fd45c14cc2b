"""The signed-in user, and what the dashboard offers to that user."""

from __future__ import annotations

from dataclasses import dataclass

from controller.auth.permissions import Permission
from controller.types import App, ClusterInfo
from controller.web.api import SessionApi
from discovery.wire.errors import Forbidden


@dataclass(frozen=True)
class Viewer:
    """The holder of a session. Until there are users, that is the holder of the cluster key."""

    me: ClusterInfo
    name: str = "root"

    @classmethod
    async def load(cls, api: SessionApi) -> Viewer:
        """Ask the controller about the session. Raises `Unauthorized`."""
        return cls(await api.get("/cluster", into=ClusterInfo))

    def can(self, permission: Permission, app: App | None) -> bool:
        return True

    def check(self, permission: Permission, app: App | None) -> None:
        """Raise `Forbidden` unless the user has the permission."""
        if not self.can(permission, app):
            scope = f" on app {app.name}" if app else ""
            raise Forbidden(f"{self.name} lacks the permission {permission}{scope}", hint="ask an administrator")
