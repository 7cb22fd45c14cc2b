r"""What a client sends to deploy a compose project, and what it gets back.

Every path is an absolute path on the client, in POSIX form. The Windows path `C:\shop` is `/C/shop`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Literal, NoReturn

from msgspec import UNSET, Struct, UnsetType

from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App
from controller.model.catalog import InstalledTemplate
from controller.model.grants import GrantList
from controller.model.projects import CommitDeploy, ProjectEdit, is_source_app
from controller.model.releases import PROCESS_FILES_MAX
from discovery.wire.errors import ErrorBody, Invalid
from discovery.wire.limits import LineStr, NameList, NameStr, TextStr, max_chars, max_entries, max_items

UP_KIND, DOWN_KIND = "compose-up", "compose-down"
COMPOSE_EDIT_DETAIL = "compose_edit"
"""The error detail with a YAML document that fixes a service. Only the client knows the file and the options."""
COMPOSE_FIX_DETAIL = "compose_fix"
"""The error detail that has a `ComposeFix`."""
PROJECT_MAX_BYTES = 768 * 1024
"""The limit for `ComposeInputs` and for `ResolvedProject` as JSON, in which files grow by a third."""
PATHS_MAX = 256
_SYSTEM_PATH = re.compile(
    r"/(etc|var|usr|home|tmp|var/log|etc/(passwd|group|shadow|hosts|hostname|resolv\.conf|machine-id|os-release))?"
    r"|/(proc|sys|dev|run|boot|cgroup|s?bin|lib|usr/(s?bin|lib)|var/run|var/lib/docker)(/.*)?|.*\.sock"
)
_DOTENV_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r", "$": "$$"})

_Paths = Annotated[tuple[LineStr, ...], max_items(PATHS_MAX)]
_Routes = Annotated[tuple[LineStr, ...], max_items(256)]
_Content = Annotated[bytes, max_chars(PROJECT_MAX_BYTES)]
_Variables = Annotated[dict[str, TextStr], max_entries(1024)]


def is_system_path(path: str, project_directory: str) -> bool:
    """Return whether the source of a mount means a part of Docker's host. Such a path is never read."""
    return bool(_SYSTEM_PATH.fullmatch(path)) and not f"{path}/".startswith(f"{project_directory}/")


class ComposeInputs(Struct, frozen=True, kw_only=True):
    """All that Compose needs to resolve a project.

    Attributes:
        contents: The path and the content of each compose file and env file.
        directories: The directories of the project and of those that it includes.
        variables: The client's environment variables that these files refer to.
        files, env_files, profiles, name: Compose's own options.
    """

    contents: Annotated[tuple[tuple[LineStr, _Content], ...], max_items(PATHS_MAX)]
    files: _Paths
    directories: _Paths = ()
    variables: _Variables = {}
    env_files: _Paths = ()
    profiles: NameList = ()
    name: NameStr = ""
    stored_project: NameStr | UnsetType = UNSET
    """The project whose stored variables complete `variables`."""
    is_preview: bool | UnsetType = UNSET
    """Whether a required variable without a value gets a placeholder. Such a result must not be deployed."""


class UnsetVariable(Struct, frozen=True, kw_only=True):
    """A variable that a compose file refers to, and that has neither a value nor a default."""

    name: NameStr
    is_required: bool = False


class ServiceAddresses(Struct, frozen=True, kw_only=True):
    """A port of a service that serves HTTP, or is likely to. An address is `HOST[/PATH]`, and a private port has none.

    `default_address` is the one that the service gets if it is published without a host.
    """

    service: str
    port: int
    default_address: str
    addresses: tuple[str, ...] = ()

    @property
    def target(self) -> str:
        """The start of an entry of `ComposeRequest.published`."""
        return f"{self.service}:{self.port}"


class LocalFile(Struct, frozen=True):
    """A file on the client. `name` is relative to its `LocalPath`, and empty if that is the file itself."""

    name: LineStr
    content: _Content
    is_executable: bool = False


class LocalPath(Struct, frozen=True):
    """A path on the client. `problem` completes a sentence about the path if its files cannot be copied.

    `has_code` says that a directory contains source code, even if it is too large to copy.
    """

    kind: Literal["missing", "file", "directory", "system"]
    files: Annotated[tuple[LocalFile, ...], max_items(PROCESS_FILES_MAX)] = ()
    problem: LineStr = ""
    has_code: bool = False


class ResolvedProject(Struct, frozen=True, kw_only=True):
    """A project in Compose's canonical form.

    Attributes:
        document: The output of `docker compose config`, as JSON.
        variables: The values of the secrets and configs that come from the environment.
        paths: The mounted paths and the Dockerfiles, which the client adds. Any other path counts as missing.
        relative_mounts: The mounted paths that the files spell as relative ones.
        generated: The new values of Coolify's secrets. They differ in each resolution, unless the caller stores them
            and passes them in `ComposeInputs.variables`.
        requested_routes: The URLs that Coolify's variables ask for, in the form of `ComposeRequest.published`.
    """

    name: NameStr
    directory: LineStr
    document: Annotated[str, max_chars(PROJECT_MAX_BYTES)]
    variables: _Variables = {}
    paths: Annotated[tuple[tuple[LineStr, LocalPath], ...], max_items(PATHS_MAX)] = ()
    relative_mounts: _Paths = ()
    generated: _Variables | UnsetType = UNSET
    requested_routes: _Routes | UnsetType = UNSET


class ComposeResolution(Struct, frozen=True, kw_only=True):
    """A resolved project, with the `mounts` and the `builds` of its active services.

    A build is a context and a Dockerfile. The latter is empty if the compose file contains its text.
    """

    project: ResolvedProject
    mounts: tuple[str, ...] = ()
    builds: tuple[tuple[str, str], ...] = ()
    warnings: tuple[str, ...] = ()
    unset_variables: tuple[UnsetVariable, ...] | UnsetType = UNSET


class ComposeContext(Struct, frozen=True, kw_only=True):
    """A directory to build. `digest` is that of `UploadInfo`. It needs an upload only if the plan says so."""

    directory: LineStr
    digest: NameStr
    upload_id: NameStr = ""


class ComposeRequest(Struct, frozen=True, kw_only=True):
    """A request to plan or to deploy a project.

    Attributes:
        kept_images: The database services that must not become resources.
        resource_services: Those that become resources even with another engine, version or tuning.
        unprivileged_services: The services that run without the access to the host that they ask for.
        pulls: Deploy the images again, in case their tags have moved.
        team: The team of new apps.
        confirmed: The `keys` of a plan. The change fails if it would do more than that plan.
        template: What the project must remember, if it comes from a catalog.
        is_rehearsed: Rehearse the new code of every app before any service changes, even if no app requires that.
        grants: The grants that each app receives if its services need them.
        published: The services that get a URL, each as `SERVICE[:PORT][=HOST[/PATH]]`.
    """

    project: ResolvedProject
    contexts: Annotated[tuple[ComposeContext, ...], max_items(PATHS_MAX)] = ()
    kept_images: NameList = ()
    resource_services: NameList = ()
    unprivileged_services: NameList = ()
    pulls: bool = False
    team: NameStr = ""
    confirmed: Annotated[tuple[NameStr, ...], max_items(16384)] | None = None
    request_id: NameStr = ""
    template: InstalledTemplate | None = None
    is_rehearsed: bool | UnsetType = UNSET
    grants: GrantList | UnsetType = UNSET
    published: _Routes | UnsetType = UNSET
    edit: ProjectEdit | UnsetType = UNSET
    """What the project stores besides the options above, so that a later push deploys it in the same way."""
    commit: CommitDeploy | UnsetType = UNSET
    """Set by the controller if the files come from a commit, and no user has seen their plan. Clients cannot set it."""


class TemplateResolution(Struct, frozen=True, kw_only=True):
    """A template as a `request` to plan and deploy, which holds secrets, and lines for the user, which hold none.

    The request must not be deployed while required variables are `missing`.
    """

    request: ComposeRequest
    summary: tuple[str, ...] = ()
    urls: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    image_notices: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()


class ComposePlan(Struct, frozen=True, kw_only=True):
    """What deploying a project would change, without secret values. A plan with `refusals` cannot be applied.

    `leftovers` are notes on apps and settings that the file lacks. `uploads` are the directories that have to be built.
    `denial` is the error that the caller would get for applying a valid plan now, such as a missing permission.
    `steps` is the list that the deploy runs. A new image can add to it, if it declares other ports or volumes.
    `proposal` is a guess at `ComposeRequest.published` for a new project without a URL. It is not part of this plan.
    `services` has the plan's HTTP routes. `cautions` has all else that a commit would need an approval for.
    """

    lines: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    leftovers: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()
    uploads: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    denial: ErrorBody | None = None
    steps: tuple[str, ...] | UnsetType = UNSET
    proposal: tuple[str, ...] | UnsetType = UNSET
    services: tuple[ServiceAddresses, ...] | UnsetType = UNSET
    cautions: tuple[str, ...] | UnsetType = UNSET

    def step_lines(self) -> list[str]:
        """Return the steps as a numbered list with a heading, or nothing if there are none."""
        numbered = [f"  {number}. {step}" for number, step in enumerate(self.steps or (), 1)]
        return ["Steps:", *numbered] if numbered else []


class ComposeDownRequest(Struct, frozen=True, kw_only=True):
    """A request to stop or delete apps of the project `name`, in this order."""

    name: NameStr
    app_ids: NameList
    operation: Literal["stop", "delete", "purge"] = "stop"
    request_id: NameStr = ""


def dotenv_text(variables: Mapping[str, str]) -> str:
    """Return an env file from which Compose reads exactly these values."""
    return "".join(f'{key}="{value.translate(_DOTENV_ESCAPES)}"\n' for key, value in variables.items())


def apps_of_project(apps: Iterable[App], project_name: str) -> list[App]:
    """Return the apps of any team that carry a project's name, including the one that only holds its source."""
    return [app for app in apps if app.meta.get(COMPOSE_PROJECT_META_KEY) == project_name]


def project_apps(apps: Iterable[App], project_name: str) -> dict[str, App]:
    """Return the apps that were created for a project, by main service."""
    own_apps = (app for app in apps_of_project(apps, project_name) if not is_source_app(app))
    return {app.meta.get(COMPOSE_SERVICE_META_KEY, app.name): app for app in own_apps}


def refuse_project(name: str, refusals: Sequence[str], print_notice: Callable[[str], object]) -> NoReturn:
    """Print all reasons to refuse a project, and raise `Invalid`. A list of deploys shows only that error's message."""
    print_notice("Not possible on this cluster:")
    for refusal in refusals:
        print_notice(f"  {refusal}")
    hint = "change these settings in the file, or in a compose.override.yaml"
    others = f" (and {len(refusals) - 1} more)" if len(refusals) > 1 else ""
    raise Invalid(f"cannot deploy {name}, so nothing was changed: {refusals[0]}{others}", hint=hint)
