"""Builds, their sources and image registries."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Literal, TypeVar

import msgspec

from controller.model.cron import SCHEDULES_MAX
from controller.model.programs import python_arguments
from controller.model.releases import ARTIFACTS_MAX
from controller.model.shared_layers import RuntimePlan
from discovery.wire.errors import Invalid, NotFound
from discovery.wire.limits import LineStr, Metadata, NameStr, TextStr, max_entries, max_items
from hostd.types.limits import ArgumentList, Variables

T = TypeVar("T")

_URL_PATTERN = re.compile(r"(?P<scheme>https?)://(?P<host>\w[\w.-]{0,252})(:\d{1,5})?/[\w.~%+/-]{1,500}", re.ASCII)
_FORBIDDEN_IN_BRANCH = re.compile(r"[ ~^:?*\[\\]|\.\.|@\{|//|(^|/)\.|\.lock(/|$)|[/.]$|^[/-]|^refs/")
"""The rules of git-check-ref-format(1). A full ref name is not a branch name either."""

DEPLOY_JOB_TIMEOUT_S = 1800.0
"""The time limit of each job of a deploy: fetch, pull, build, release command and postdeploy script."""
BUILD_COMMAND = ("/usr/bin/python3", "-P", *python_arguments("build"))
BUILD_MEMORY_META_KEY = "build.memory_bytes"
"""Metadata key of an app: the memory limit of its builds. Without it, the limit depends on the node."""
COMPOSE_ARGS_VARIABLE = "DOCKERFILE_COMPOSE_ARGS"
"""An app variable with a compose service's build arguments, as a JSON object. Jobs do not receive it."""
COMPOSE_DOCKERFILE_VARIABLE = "DOCKERFILE_COMPOSE_TEXT"
"""An app variable with a compose service's Dockerfile, if that is not in its context. Jobs do not receive it."""
PUBLIC_VARIABLE = re.compile(r"(?:(?:NEXT_|NUXT_|EXPO_)?PUBLIC|VITE|(?:REACT|VUE|NG)_APP|GATSBY)_\w+", re.ASCII)
"""The names of variables that a framework compiles into the code for browsers. A Dockerfile gets them without ARG."""
IMAGE_PORT_LABEL = "flynn.own-port"
"""An image's label with its own `PORT`. If that is empty, the builder may have set `PORT` to an exposed port."""
PULL_COMMAND = ("/usr/bin/python3", "-P", *python_arguments("pull"))
PULL_VARIABLES = frozenset(
    {"PULL_IMAGE", "PULL_BASE", "PULL_BASES", "PULL_RUNTIME"}
    | {"BLOBSTORE_CA", "KNOWN_IDENTITIES", "KNOWN_LAYERS", "LAYERS_URL", "RESULT_URL"}
)
"""The only variables that a client may set for a job that gets the registry passwords."""

UNRELEASED_DETAIL = "is_unreleased"
"""Set in the `detail` of an error that ended a deploy before it had a release, and so before its release command."""
SOURCE_KIND = "source"
"""The kind of the change of a `SourceRequest`."""
CODE_KIND = "code"
"""The kind of the change of a `NewCodeDeploy`."""
UPLOAD_MAX_BYTES = 1024**3
COMMIT_PATTERN = r"^([0-9a-f]{7,64})?\Z"
CommitStr = Annotated[NameStr, msgspec.Meta(pattern=COMMIT_PATTERN)]
COMMIT_INFO_FORMAT = "%<(200,trunc)%an%n%<(200,trunc)%s"
"""The author and the subject, each on a line of bounded length. See "Pretty formats" in git-log(1)."""
_COMMIT_INFO_CHARS_MAX = 200
SOURCE_META_KEY, SOURCE_DIGEST_META_KEY = "source", "source.digest"
"""Metadata keys of a release that was not pushed: `upload`, `image` or `git`, and an upload's `UploadInfo.digest`."""


DEFAULT_REGISTRY = "docker.io"
"""The registry of an image reference that names none."""
REGISTRY_LOGIN_TIMEOUT_S = 120.0


class GitAccess(msgspec.Struct, kw_only=True):
    """git-receive's report for the audit log, which it completes while a command runs. `error` is an error code."""

    fingerprint: NameStr
    address: NameStr
    action: Literal["git_sign_in", "git_command", "git_push", "git_fetch", "git_lfs"] = "git_command"
    outcome: Literal["ok", "started", "refused", "failed", "interrupted"] = "interrupted"
    app: LineStr = ""
    branch: LineStr = ""
    commit: NameStr = ""
    error: NameStr = ""

    def shortened(self) -> GitAccess:
        """Return a copy within the maxima. Otherwise a pusher could have the report refused by using long names."""
        return msgspec.structs.replace(self, app=self.app[:4096], branch=self.branch[:4096])


class CommitInfo(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The first line of a commit's message, and its author's name. Both are whatever the commit claims."""

    message: NameStr = ""
    author: NameStr = ""

    @classmethod
    def from_log(cls, text: str) -> CommitInfo:
        """Parse the output of `git log` for `COMMIT_INFO_FORMAT`, and make it safe to print."""
        author, _, message = text.partition("\n")
        return cls(message=_printable_line(message), author=_printable_line(author))


def _printable_line(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text[:_COMMIT_INFO_CHARS_MAX]).strip()


class UploadInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The client's description of an uploaded archive. `digest` lets the client recognize unchanged files later."""

    commit: Annotated[str, msgspec.Meta(pattern=COMMIT_PATTERN)] = ""
    digest: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,64}\Z")] = ""
    has_dockerfile: bool = True
    staged_release_id: str = ""
    """A release that is not current yet, whose configuration is deployed together with the code."""
    is_rehearsed: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the release is deployed only after it has passed a rehearsal, even if the app does not require that."""
    discards_files: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the release is deployed although the old jobs have data outside their volumes."""
    directory: str | msgspec.UnsetType = msgspec.UNSET
    """The directory of the archive to build, if that is a checkout with several build contexts."""

    def as_query(self) -> dict[str, str]:
        return {name: str(value) for name, value in msgspec.to_builtins(self).items()}


class StoredUpload(msgspec.Struct, frozen=True, kw_only=True):
    """An archive in the blob store. `blob_digest` is empty until it has arrived."""

    info: UploadInfo
    blob_digest: NameStr = ""


class UploadReceipt(msgspec.Struct, frozen=True, kw_only=True):
    """The ID under which the uploader can build an archive for two hours."""

    id: str


def upload_not_found() -> NotFound:
    """Return the error for an upload that has expired or belongs to another user."""
    return NotFound("the uploaded source does not exist, or is older than two hours", hint="repeat the command")


class GitBranch(msgspec.Struct, frozen=True, kw_only=True):
    """A branch of a repository with an HTTP or HTTPS URL. A private one needs `token`: `TOKEN` or `USER:TOKEN`."""

    url: LineStr
    branch: LineStr = "main"
    token: LineStr = ""
    is_token_confined: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether submodules are fetched without the token. A commit could otherwise read any repository of its owner."""


class NewBuild(msgspec.Struct, frozen=True, kw_only=True):
    """A request to deploy an image, a stored upload, or the latest commit of a branch unless that is `skip_commit`."""

    image_reference: LineStr = ""
    git: GitBranch | None = None
    upload_id: NameStr | msgspec.UnsetType = msgspec.UNSET
    commit: Annotated[NameStr, msgspec.Meta(pattern=r"^[0-9a-f]{40}\Z")] | msgspec.UnsetType = msgspec.UNSET
    """The commit of `git` to deploy instead of the latest one. Its `branch` is then only a label, and may be a tag."""
    skip_commit: NameStr = ""
    staged_release_id: NameStr = ""
    """See `UploadInfo`."""
    is_rehearsed: bool | msgspec.UnsetType = msgspec.UNSET
    """See `UploadInfo`."""
    discards_files: bool | msgspec.UnsetType = msgspec.UNSET
    """See `UploadInfo`."""


class SourceRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for a change that deploys a build. The variables in `env` are set only together with its code."""

    build: NewBuild
    env: Variables = {}
    request_id: NameStr = ""


class DeclaredSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of app.json's `cron`. `command` is a shell command, or the name of a process type."""

    cron_expression: LineStr
    command: LineStr


class BuiltCode(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a build or a pull, from which the controller makes a release.

    Attributes:
        artifact_ids: An image, or the stack, the runtimes and a slug.
        process_args: By process type. They are empty for an image's default command.
        secret_key: The app's `SECRET_KEY_BASE`, if that was in the slug which this code replaces.
        postdeploy: The shell command of app.json's `postdeploy` script, if it has yet to succeed.
        dokku_postdeploy: That of `scripts.dokku.postdeploy`, which runs after every deploy.
        schedules: Those of app.json, or None if the source has no say in the app's schedules.
        migrates_at_start: Whether a start command seems to migrate the database.
        push_command: The command that pushes the commit again, for hints.
        staged_release_id, is_rehearsed: See `UploadInfo`.
    """

    artifact_ids: Annotated[tuple[NameStr, ...], msgspec.Meta(min_length=1), max_items(ARTIFACTS_MAX)]
    process_args: Annotated[dict[str, ArgumentList], max_entries(4096)]
    meta: Metadata = {}
    secret_key: LineStr = ""
    postdeploy: TextStr = ""
    dokku_postdeploy: LineStr = ""
    schedules: Annotated[tuple[DeclaredSchedule, ...], max_items(SCHEDULES_MAX)] | None = None
    migrates_at_start: bool = False
    push_command: LineStr = ""
    staged_release_id: NameStr = ""
    is_rehearsed: bool = False

    @property
    def is_image(self) -> bool:
        return len(self.artifact_ids) == 1


class NewCodeDeploy(msgspec.Struct, frozen=True, kw_only=True):
    """git-receive's request for a change that deploys `code`, or without it only checks that the app serves."""

    code: BuiltCode | None
    commit: NameStr
    requester: LineStr
    request_id: NameStr = ""


class BuildOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a successful deploy. `release_number` is 0 if the commit was skipped."""

    commit: str = ""
    release_number: int = 0
    is_running: bool = False
    """False for a release that is scaled to zero, or that visitors do not reach, as in maintenance mode."""
    code: BuiltCode | msgspec.UnsetType = msgspec.UNSET
    """Set instead of those two for a build within a change, which deploys the code itself."""
    archive_digest: str | msgspec.UnsetType = msgspec.UNSET
    """Set instead of those two for a branch that was only fetched: the blob with the commit's files."""
    runtime_plan: RuntimePlan | msgspec.UnsetType = msgspec.UNSET
    """Set instead of all others if only the runtimes of the current release were examined."""


class DeployProgress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a running deploy knows so far: its commit, and the change to which it has handed the built code."""

    commit: CommitStr = ""
    commit_info: CommitInfo = CommitInfo()
    change_id: NameStr = ""


class BuildEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Output of a deploy, or a heartbeat. The deploy succeeded only if the last event has an `outcome`."""

    lines: tuple[str, ...] = ()
    outcome: BuildOutcome | None = None
    progress: DeployProgress | msgspec.UnsetType = msgspec.UNSET


class ImageRegistry(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's settings for the registry at `host` (`HOST[:PORT]`), without its password.

    `mirror` (`HOST[:PORT][/PREFIX]`) is tried first, with the settings of its own host. `is_insecure` allows plain HTTP
    and any certificate. `ca_pem` is trusted in addition to the public CAs. With `team_id`, only the apps of that team
    can use the login.
    """

    host: str
    username: str = ""
    mirror: str = ""
    is_insecure: bool = False
    ca_pem: str = ""
    team_id: str | msgspec.UnsetType = msgspec.UNSET


class RegistryChange(msgspec.Struct, frozen=True, kw_only=True):
    """An update to an `ImageRegistry`. `None` leaves a field unchanged, and an empty string clears it."""

    username: LineStr | None = None
    password: LineStr | None = None
    mirror: LineStr | None = None
    is_insecure: bool | None = None
    ca_pem: TextStr | None = None
    team_id: NameStr | msgspec.UnsetType = msgspec.UNSET
    """The ID or the name of the only team that may use the new login. A login without this is for all apps.

    A team's login can be replaced only by another one for that team, or after a logout.
    """


def build_variables(env: Mapping[str, T]) -> dict[str, T]:
    """Return the app variables that a build receives. As in Docker, a compose service's build gets no run-time ones."""
    if COMPOSE_ARGS_VARIABLE not in env:
        return dict(env)
    names = (COMPOSE_ARGS_VARIABLE, COMPOSE_DOCKERFILE_VARIABLE, "DOCKERFILE_PATH", "DOCKERFILE_TARGET")
    return {name: env[name] for name in names if name in env}


def is_branch(name: str) -> bool:
    """Return whether `name` is a valid name for a git branch."""
    return 0 < len(name) <= 240 and name.isprintable() and not _FORBIDDEN_IN_BRANCH.search(name)


def check_git_branch(git: GitBranch) -> None:
    """Raise `Invalid` unless the branch can be fetched safely. Messages omit the URL, which may contain a password."""
    if not (match := _URL_PATTERN.fullmatch(git.url)):
        raise Invalid(
            "the repository URL must have the form https://HOST/OWNER/NAME.git",
            hint="use the HTTPS clone URL without credentials, and pass a token separately",
        )
    if not is_branch(git.branch):
        raise Invalid(f"invalid branch name {git.branch[:60]!r}", hint="use a short name, such as main")
    if not re.fullmatch(r"[!-~]{0,2000}", git.token):
        raise Invalid("the token must be at most 2000 ASCII characters without spaces")
    if git.token and match["scheme"] == "http" and not _is_private_address(match["host"]):
        raise Invalid("refusing to send the token unencrypted", hint="use an https:// URL or a private IP address")


def _is_private_address(host: str) -> bool:
    with suppress(ValueError):
        return not ipaddress.ip_address(host).is_global
    return False
