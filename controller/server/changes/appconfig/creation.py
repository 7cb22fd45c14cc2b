"""The messages between the dashboard and the process that deploys a new app for it."""

from __future__ import annotations

from msgspec import Struct

from controller.model.builds import NewBuild


class CreationOrder(Struct, frozen=True, kw_only=True):
    """What to deploy: `build` into the app `app_id`, or else `compose_file` as the project `name`.

    `variables` is the text of a dotenv file. A compose file is applied only if its plan equals `confirmed_plan`.
    """

    name: str = ""
    team: str = ""
    variables: str = ""
    app_id: str = ""
    build: NewBuild | None = None
    compose_file: str = ""
    confirmed_plan: str = ""


class ControllerAccess(Struct, frozen=True, kw_only=True):
    """The URL of one controller, the file that verifies its certificate, and the headers of a user's requests."""

    url: str
    ca_file: str
    headers: dict[str, str]


class CreationResult(Struct, frozen=True, kw_only=True):
    """An `error`, a `plan` that awaits confirmation, or the deployed apps with their `urls` (empty without a route)."""

    error: str = ""
    hint: str = ""
    plan: str = ""
    notes: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()
    urls: dict[str, str] = {}
