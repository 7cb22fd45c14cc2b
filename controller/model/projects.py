"""What a compose project stores, and the terms on which a commit may deploy it.

A project is the set of a team's apps that carry its name in their metadata. Each runs one or more services. A project
that is connected to a repository has one more app, its *source app*, which runs nothing. That app holds the source and
the attempts to deploy it. It exists before the first service does, and stays when a service is deleted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App
from controller.model.grants import GrantList
from discovery.wire.errors import Conflict, Invalid
from discovery.wire.limits import LineStr, NameList, NameStr, TextStr, max_entries, max_items

T = TypeVar("T")
AppT = TypeVar("AppT", bound=App)

APPROVAL_DETAIL = "approval"
"""The entry of an `ApprovalRequired` error's detail that has the `Approval`."""
APPROVAL_REASONS_MAX = 64
COPY_PROJECT_PREFIX = "fork.of."
"""Starts the project name of every copy. No compose file can name such a project, because of the dots."""

_Variables = Annotated[dict[str, TextStr], max_entries(1024)]
_Paths = Annotated[tuple[LineStr, ...], max_items(64)]


def is_source_app(app: App) -> bool:
    """Return whether an app holds the source of a project instead of running a service."""
    return app.meta.get(COMPOSE_SERVICE_META_KEY) == ""


def deployed_project(app: App) -> str:
    """Return the project that is deployed in place of this app, if there is one. A fork's apps are deployed singly."""
    return "" if app.fork else app.meta.get(COMPOSE_PROJECT_META_KEY, "")


def members_among(apps: Iterable[AppT], app: App) -> list[AppT]:
    """Select the apps of the project that `app` belongs to.

    The first one holds the project's source and its attempts. That is the source app, or else the oldest app.
    """
    members = [
        other
        for other in apps
        if other.meta.get(COMPOSE_PROJECT_META_KEY) == app.meta[COMPOSE_PROJECT_META_KEY]
        and other.team_id == app.team_id
        and bool(other.fork) == bool(app.fork)
    ]
    return sorted(members, key=lambda member: (not is_source_app(member), member.created_at, member.id))


def check_single_deploy(app: App) -> None:
    """Raise `Conflict` if new code for this app alone would leave the services of its project on different versions."""
    if project := deployed_project(app):
        raise Conflict(
            f"{app.name} is part of the project {project}, whose services are deployed together",
            hint=f"edit its compose file, and deploy the project with git push, `flynn compose up -p {project}`, "
            "or `flynn deploy` of release 1.2 or later",
        )


def published_service(entry: str) -> str:
    """Return the service of an entry in the form `SERVICE[:PORT][=HOST[/PATH]]`."""
    return entry.partition("=")[0].partition(":")[0]


class CheckoutOptions(Struct, frozen=True, kw_only=True):
    """Compose's own options, with paths relative to the root of the repository. Without `files`, it finds its own."""

    files: _Paths = ()
    env_files: _Paths = ()
    profiles: NameList = ()


class ProjectOptions(Struct, frozen=True, kw_only=True):
    """The options of `flynn compose up` that apply to every later deploy. `ComposeRequest` describes them."""

    kept_images: NameList = ()
    resource_services: NameList = ()
    unprivileged_services: NameList = ()
    published: Annotated[tuple[LineStr, ...], max_items(256)] = ()

    def merged(self, new: ProjectOptions) -> ProjectOptions:
        """Add newer options. A newer choice between a service's image and a resource replaces the older one.

        The addresses of a service are replaced too, so that naming its new domain removes the old one.
        """
        republished = set(map(published_service, new.published))
        published = [entry for entry in self.published if published_service(entry) not in republished]
        kept_images = {*self.kept_images} - {*new.resource_services}
        resource_services = {*self.resource_services} - {*new.kept_images}
        return ProjectOptions(
            kept_images=tuple(sorted(kept_images.union(new.kept_images))),
            resource_services=tuple(sorted(resource_services.union(new.resource_services))),
            unprivileged_services=tuple(sorted({*self.unprivileged_services, *new.unprivileged_services})),
            published=tuple(dict.fromkeys((*published, *new.published))),
        )


class ProjectSettings(Struct, frozen=True, kw_only=True):
    """What a deploy of a project needs besides the files of its repository. It holds secrets.

    Attributes:
        number: Increases with each edit. Each app of the project has a copy, and the highest number is current.
        checkout: Is `None` if nobody has said where the project is in its repository. A push is then refused.
        variables: Those of `flynn compose env set`. They act as if they were the last lines of the project's `.env`.
        review_variables: Take the place of `variables` in review copies, which get no secret of the project.
        shell_variables: The values for `${NAME}` that `flynn compose up` has taken from its shell, or has generated.
        env_files: By path, the env files of the last `flynn compose up`. Each is used if a commit lacks that file,
            because most repositories ignore them.
    """

    number: int = 0
    checkout: CheckoutOptions | None = None
    options: ProjectOptions = ProjectOptions()
    variables: dict[str, str] = {}
    review_variables: dict[str, str] = {}
    shell_variables: dict[str, str] = {}
    env_files: dict[str, str] = {}

    def edited(self, edit: ProjectEdit) -> ProjectSettings:
        """Return the settings after an edit, with the same `number`."""
        old_options = ProjectOptions() if edit.forgets_options else self.options
        settings = replace(
            self,
            checkout=edit.checkout or self.checkout,
            options=old_options.merged(edit.options),
            env_files=self.env_files if edit.env_files is None else edit.env_files,
        )
        if edit.scope == "review":
            return replace(settings, review_variables=_without(self.review_variables | edit.values, edit.unset))
        if edit.scope == "project":
            variables = _without(self.variables | edit.values, edit.unset)
            shell_variables = _without(self.shell_variables, (*edit.values, *edit.unset))
            return replace(settings, variables=variables, shell_variables=shell_variables)
        # A variable is in only one of the two maps, so that the latest value is the one that the next deploy uses.
        replaced = {name: value for name, value in edit.values.items() if name in self.variables}
        shell_variables = _without(self.shell_variables | edit.values, (*replaced, *edit.unset))
        return replace(settings, variables=self.variables | replaced, shell_variables=shell_variables)


def _without(entries: dict[str, T], names: tuple[str, ...]) -> dict[str, T]:
    return {name: value for name, value in entries.items() if name not in names}


class ProjectEdit(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A change of `ProjectSettings`. `None` keeps a value, and `options` are added to the stored ones.

    `scope` says which of the three kinds of variables `values` and `unset` apply to.
    """

    checkout: CheckoutOptions | None = None
    options: ProjectOptions = ProjectOptions()
    forgets_options: bool = False
    scope: Literal["project", "review", "shell"] = "project"
    values: _Variables = {}
    unset: Annotated[tuple[NameStr, ...], max_items(1024)] = ()
    env_files: Annotated[dict[str, TextStr], max_entries(64)] | None = None

    def check(self) -> None:
        """Raise `Invalid` for a path that leaves the repository, or a name that Compose cannot read as a variable."""
        checkout = self.checkout or CheckoutOptions()
        for path in (*checkout.files, *checkout.env_files, *(self.env_files or ())):
            if not path.isprintable() or {"", ".", ".."} & {*path.split("/")}:
                hint = "name a file relative to the root of the repository, such as deploy/compose.yaml"
                raise Invalid(f"invalid path {path[:200]!r}", hint=hint)
        for name in self.values if self.scope != "shell" else ():
            if not (name.isascii() and name.isidentifier()):
                raise Invalid(f"invalid variable name {name[:80]!r}", hint="use letters, digits and underscores")


class ProjectInfo(Struct, frozen=True, kw_only=True):
    """A project's settings as clients see them, with only the names of variables and env files."""

    name: str
    checkout: CheckoutOptions | None
    options: ProjectOptions
    variables: tuple[str, ...]
    review_variables: tuple[str, ...]
    env_files: tuple[str, ...]


class Approval(Struct, frozen=True, kw_only=True):
    """The parts of one commit's plan that a push may not apply. It has no secrets.

    Attributes:
        reasons: One sentence for each such part.
        plan_digest: Identifies the whole plan. If the plan differs when the deploy continues, it waits again.
        grants: The grants that the apps receive.
        proposal: The value for `ProjectOptions.published` that gives a new project its URL.
        is_proposal_declined: Whether the approver wants the project to stay private.
    """

    reasons: Annotated[tuple[LineStr, ...], max_items(APPROVAL_REASONS_MAX)]
    plan_digest: NameStr
    grants: GrantList = ()
    proposal: _Paths = ()
    is_proposal_declined: bool = False


class CommitDeploy(Struct, frozen=True, kw_only=True):
    """The terms on which a change deploys a commit.

    Attributes:
        approval: What the change's submitter has approved. Without it, the change has the rights of the commit.
        review_app_id: Set for a review copy: the copy of the project's source app.
    """

    approval: Approval | None = None
    review_app_id: NameStr = ""
