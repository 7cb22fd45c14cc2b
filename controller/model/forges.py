"""A team's connections to forges. Each has a token, with which the team's admins choose and connect repositories."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from msgspec import Struct

from controller.model.builds import GitBranch, check_git_branch
from controller.model.ci import ForgeKind
from discovery.wire.errors import Invalid
from discovery.wire.limits import LineStr, NameStr

CONNECTIONS_MAX = 8
"""The limit for each team."""
LISTED_REPOSITORIES_MAX = 50
FORGE_TIMEOUT_S = 90.0
"""How long a client waits while the controller reads several pages from a forge."""
_SERVER_URL = re.compile(r"https?://[a-z0-9][a-z0-9.-]*(:\d{1,5})?(/[\w~-][\w.~-]*)*", re.ASCII)
_REPOSITORY_NAME = re.compile(r"(?!.{256})[\w.-]+(/[\w.-]+)+", re.ASCII)


class ForgeInfo(Struct, frozen=True, kw_only=True):
    """A connection as clients see it. `url` is the forge's home page, without a final slash."""

    kind: ForgeKind
    url: NameStr

    @property
    def host(self) -> str:
        """The server's name with its port. It identifies the connection within its team."""
        return urlsplit(self.url).netloc

    def repository_url(self, name: str) -> str:
        """Return the clone URL of the repository `OWNER/NAME`. Raises `Invalid`."""
        if not is_repository_name(name):
            raise Invalid(f"invalid repository name {name[:80]!r}", hint="use the form OWNER/NAME")
        return f"{self.url}/{name}.git"


class ForgeConnection(ForgeInfo, frozen=True, kw_only=True):
    """A connection with its token, as it is sent to the controller and stored."""

    token: LineStr

    def info(self) -> ForgeInfo:
        return ForgeInfo(kind=self.kind, url=self.url)

    def check(self) -> None:
        """Raise `Invalid` unless the token can be sent to this server safely."""
        if not _SERVER_URL.fullmatch(self.url):
            hint = "use the address of its home page in lower case, such as https://github.com"
            raise Invalid("the forge's URL must have the form https://HOST[:PORT][/PATH]", hint=hint)
        if not self.token:
            raise Invalid("the token is empty", hint="create an access token in the forge's settings")
        check_git_branch(GitBranch(url=self.repository_url("owner/name"), token=self.token))


class RepositoryInfo(Struct, frozen=True, kw_only=True):
    """A repository that a token can read. `name` has the form `OWNER/NAME`."""

    name: str
    default_branch: str


def is_repository_name(name: str) -> bool:
    """Return whether a name is safe as part of a URL's path. GitLab's names have further parts for subgroups."""
    return bool(_REPOSITORY_NAME.fullmatch(name)) and {".", ".."}.isdisjoint(name.split("/"))


def origin_of(url: str) -> tuple[str, ...]:
    """Return the scheme and the server of a URL, for comparison. A token is sent only to the origin that it is for."""
    return tuple(url.lower().split("/")[:3])
