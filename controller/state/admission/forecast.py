"""The predicted effect of a plan's steps, so that each step is checked as if the earlier ones had been carried out."""

from __future__ import annotations

from dataclasses import dataclass, field

from controller.model.apps import App
from controller.model.resources import Inventory
from controller.state.admission.footprints import TeamFootprint
from controller.state.admission.usage import Amounts
from router.types import Route


@dataclass
class PlanForecast:
    """Each check that passes adds its step. Nothing is reserved, so a step is admitted again when it runs.

    Attributes:
        apps: By ID, the apps that the plan creates or deploys.
        usages: The usage of each of `apps`.
        inventory: All databases, once a step has changed one.
        resource_names: The names that the plan gives to new resources.
        routes: All routes, once a step has needed them.
    """

    apps: dict[str, App] = field(default_factory=dict)
    usages: dict[str, Amounts] = field(default_factory=dict)
    inventory: Inventory | None = None
    resource_names: set[str] = field(default_factory=set)
    routes: list[Route] | None = None

    def set_usage(self, app: App, usage: Amounts) -> None:
        self.apps[app.id], self.usages[app.id] = app, usage

    def providers_by_variable(self, app_id: str) -> dict[str, str]:
        """Return the resources that an app will have, or none if no step has changed any."""
        resources = self.inventory.resources.values() if self.inventory else ()
        return {item.attachments[app_id]: item.provider for item in resources if app_id in item.attachments}

    def team_usages(self, team_id: str) -> dict[str, Amounts]:
        return {id: self.usages[id] for id, app in self.apps.items() if app.team_id == team_id}

    def applied_to(self, team_id: str, team: TeamFootprint) -> TeamFootprint:
        fork_kinds = team.fork_kinds | {id: app.fork_kind for id, app in self.apps.items()}
        return TeamFootprint(team.apps | self.team_usages(team_id), self.inventory or team.inventory, fork_kinds)
