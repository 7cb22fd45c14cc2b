"""Present the apps of a compose project as one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from controller.model.apps import App, AppStatus
from controller.model.endpoints.apps import LIST_APPS
from controller.model.projects import deployed_project, is_source_app, members_among
from controller.web.pages import PageRequest

_STATES_BY_PRIORITY = ("deploying", "maintenance", "up", "asleep", "stopped", "new", "finished")


@dataclass(frozen=True)
class ProjectStatus:
    """The apps of a project that the user can see. The page of the `holder` is the project's page."""

    holder: AppStatus
    services: list[AppStatus]

    @classmethod
    def of(cls, app: App, statuses: Sequence[AppStatus]) -> ProjectStatus:
        """Return the project of an app that is among `statuses`."""
        members = members_among(statuses, app)
        services = sorted((item for item in members if not is_source_app(item)), key=lambda item: item.name)
        return cls(members[0], services)

    @property
    def name(self) -> str:
        return deployed_project(self.holder)

    @property
    def url(self) -> str:
        """The URL of the first service that has one. A service that was never deployed still has its default route."""
        return next((item.url for item in self.services if item.url and item.state != "new"), "")

    @property
    def shown_state(self) -> str:
        """A project is down if a service with a URL is, and degraded if any other one does not work."""
        states = {item.shown_state for item in self.services}
        if any(item.state == "down" and item.url for item in self.services) or states - {"finished"} == {"down"}:
            return "down"
        if "failed" in states and states <= {"failed", "new", "finished"}:
            return "failed"
        if states & {"down", "degraded", "failed"}:
            return "degraded"
        return next((state for state in _STATES_BY_PRIORITY if state in states), "new")


async def load_members(request: PageRequest) -> list[App]:
    """Return the visible apps of the page's project, starting with the one that holds its attempts, or only the app."""
    if not deployed_project(request.app):
        return [request.app]
    return members_among(await request.api.send(LIST_APPS()), request.app) or [request.app]


def can_on_all(request: PageRequest, permission: str, members: Sequence[App]) -> bool:
    """Return whether the user has a permission on all of these apps, as each action on a whole project needs."""
    return all(request.can(permission, member) for member in members)
