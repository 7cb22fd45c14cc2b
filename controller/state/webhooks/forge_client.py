"""Find repositories, read their refs and checks, set commit statuses, and manage the hook that reports pushes.

Every URL derives from the configured one, so the token goes only to its own forge. The sources are gitprotocol-v2(5),
GitHub's REST API ("Commit statuses", "Checks" and "Repository webhooks"), GitLab's Commits API and Project webhooks
API, and Gitea's /swagger.v1.json. Forgejo has Gitea's API.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Literal, Protocol, TypeVar
from urllib.parse import quote, unquote, urlencode, urlsplit

import msgspec

from controller.model.builds import GitBranch, is_branch
from controller.model.ci import ForgeKind
from controller.model.errors import ForgeError
from controller.model.forges import LISTED_REPOSITORIES_MAX, ForgeConnection, RepositoryInfo, is_repository_name

T = TypeVar("T")
P = TypeVar("P")
CommitState = Literal["pending", "success", "failure", "canceled"]
_ForgeText = Annotated[str, msgspec.Meta(max_length=1024)]
"""A name or state. Without a limit, every page of a list could stay in memory in its full size."""

CONTEXT_PREFIX = "flynn/"
"""Starts the name of every app's statuses. None counts as a check, or two apps would wait for each other."""
PAGE_SIZE = 100
PAGES_MAX = 10
REPOSITORY_PAGES_MAX = 5
REFS_MAX = 5000
_STATE_NAMES = {
    "github": {"canceled": "error"},
    "gitlab": {"failure": "failed"},
    "gitea": {"canceled": "warning"},
}
_PASSED_STATES = ("success", "neutral", "skipped")
_FAILED_STATES = ("failure", "failed", "error", "warning", "canceled", "cancelled", "timed_out", "action_required")
_REF_LINE = re.compile(r"(?P<id>[0-9a-f]{40}) (?P<ref>\S+)( peeled:(?P<commit>[0-9a-f]{40}))?\n?")


@dataclass(frozen=True)
class CommitCheck:
    """A check with its state in the forge's words. A state that is unknown here counts as pending."""

    name: str
    state: str

    @property
    def has_passed(self) -> bool:
        return self.state in _PASSED_STATES

    @property
    def has_failed(self) -> bool:
        return self.state in _FAILED_STATES


class _ContextStatus(msgspec.Struct, frozen=True):
    context: _ForgeText
    state: _ForgeText = ""
    status: _ForgeText = ""  # Gitea


class _CombinedStatus(msgspec.Struct, frozen=True):
    statuses: list[_ContextStatus] | None


class _CheckRun(msgspec.Struct, frozen=True):
    name: _ForgeText
    conclusion: _ForgeText | None


class _CheckRunPage(msgspec.Struct, frozen=True):
    check_runs: list[_CheckRun]


class _CheckSuite(msgspec.Struct, frozen=True):
    status: _ForgeText | None
    latest_check_runs_count: int


class _CheckSuitePage(msgspec.Struct, frozen=True):
    check_suites: list[_CheckSuite]


class _GitLabStatus(msgspec.Struct, frozen=True):
    id: int
    name: _ForgeText
    status: _ForgeText
    allow_failure: bool = False


class _HookConfig(msgspec.Struct, frozen=True):
    url: str = ""


class _ListedHook(msgspec.Struct, frozen=True):
    id: int
    url: str = ""  # GitLab has the target here. GitHub has the hook's own address in its API.
    config: _HookConfig = _HookConfig()


class _ListedRepository(msgspec.Struct, frozen=True):
    full_name: _ForgeText = ""
    path_with_namespace: _ForgeText = ""  # GitLab
    default_branch: _ForgeText | None = None


class _GiteaSearchPage(msgspec.Struct, frozen=True):
    data: list[_ListedRepository]


class ForgeSender(Protocol):
    """`ForgeTransport.send` for one app or team."""

    async def __call__(self, url: str, headers: Mapping[str, str], body: bytes, method: str = "") -> bytes: ...


def api_url(forge: ForgeKind | None, repository_url: str) -> str:
    """Return the URL of a repository in its forge's API."""
    url = urlsplit(repository_url)
    origin, path = f"{url.scheme}://{url.netloc}", url.path.strip("/").removesuffix(".git")
    if forge == "gitlab":
        return f"{origin}/api/v4/projects/{quote(unquote(path), safe='')}"
    if forge == "github":
        return f"{_github_api_root(repository_url)}/repos/{path}"
    segments = path.split("/")  # Gitea can be installed below a path.
    return "/".join([origin, *segments[:-2], "api/v1/repos", *segments[-2:]])


def _github_api_root(url: str) -> str:
    parts = urlsplit(url)
    return "https://api.github.com" if parts.hostname == "github.com" else f"{parts.scheme}://{parts.netloc}/api/v3"


async def find_repositories(send: ForgeSender, connection: ForgeConnection, search: str) -> list[RepositoryInfo]:
    """Return the repositories whose names contain `search`, the most recently changed first. Raises `ForgeError`.

    GitHub cannot search among the repositories of a token, so only those on the first pages are found there.
    """
    found: dict[str, RepositoryInfo] = {}
    for number in range(1, REPOSITORY_PAGES_MAX + 1):
        page = await _repository_page(send, connection, search, number)
        for item in page:
            name = item.path_with_namespace or item.full_name
            if is_repository_name(name) and search.lower() in name.lower():
                found[name] = RepositoryInfo(name=name, default_branch=item.default_branch or "main")
        is_last = not page or (len(page) < PAGE_SIZE and connection.kind != "gitea")  # Gitea can shorten every page.
        if is_last or len(found) >= LISTED_REPOSITORIES_MAX:
            break
    return list(found.values())[:LISTED_REPOSITORIES_MAX]


async def _repository_page(
    send: ForgeSender, connection: ForgeConnection, search: str, number: int
) -> list[_ListedRepository]:
    if connection.kind == "github":
        url = f"{_github_api_root(connection.url)}/user/repos?sort=pushed&per_page={PAGE_SIZE}"
    elif connection.kind == "gitlab":
        query = urlencode({"search": search, "search_namespaces": "true", "order_by": "last_activity_at"})
        url = f"{connection.url}/api/v4/projects?membership=true&simple=true&{query}&per_page={PAGE_SIZE}"
    else:  # Gitea's /user/repos would need a further scope, read:user.
        query = urlencode({"q": search, "sort": "updated", "order": "desc"})
        url = f"{connection.url}/api/v1/repos/search?{query}&limit={PAGE_SIZE}"
    _, _, token = connection.token.rpartition(":")
    body = await send(f"{url}&page={number}", {"Authorization": f"Bearer {token}"}, b"")
    if connection.kind == "gitea":
        return _decode(connection.kind, body, _GiteaSearchPage).data[:PAGE_SIZE]
    return _decode(connection.kind, body, list[_ListedRepository])[:PAGE_SIZE]


def _decode(forge: ForgeKind | None, body: bytes, into: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=into)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ForgeError(f"the response does not match the API of {forge}; check --forge") from error


class ForgeClient:
    """A client for one repository. Every method raises `ForgeError`. Only `refs` works if `forge` is `None`."""

    def __init__(self, send: ForgeSender, git: GitBranch, forge: ForgeKind | None) -> None:
        self._send = send
        self._forge = forge
        self._git_url = git.url.rstrip("/").removesuffix(".git") + ".git"
        self._api_url = api_url(forge, git.url)
        self._user, _, self._token = git.token.rpartition(":")

    async def refs(self, namespace: Literal["heads", "tags"], prefix: str) -> dict[str, str]:
        """Return the commits of at least the branches or tags that start with `prefix`, by short name."""
        headers = {
            "Git-Protocol": "version=2",
            "Content-Type": "application/x-git-upload-pack-request",
            "Accept": "application/x-git-upload-pack-result",
        }
        if self._token:
            credentials = f"{self._user or 'x-access-token'}:{self._token}"
            headers["Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
        arguments = _packet("peel") + _packet(f"ref-prefix refs/{namespace}/{prefix}")
        request = _packet("command=ls-refs") + b"0001" + arguments + b"0000"
        response = await self._send(f"{self._git_url}/git-upload-pack", headers, request)
        matches = filter(None, map(_REF_LINE.fullmatch, _packet_lines(response)))
        commits = {item["ref"].removeprefix(f"refs/{namespace}/"): item["commit"] or item["id"] for item in matches}
        return {name: commit for name, commit in commits.items() if is_branch(name)}

    async def set_status(self, commit: str, name: str, state: CommitState, description: str, url: str) -> None:
        """Add or replace the status `flynn/NAME` of a commit. `url` may be empty."""
        status = {
            "context": CONTEXT_PREFIX + name,
            "state": _STATE_NAMES[self._forge or ""].get(state, state),
            "description": description[:140],  # GitHub's limit
        }
        try:
            await self._call(f"statuses/{commit}", msgspec.json.encode(status | ({"target_url": url} if url else {})))
        except ForgeError as error:
            if (self._forge, state, error.status) != ("gitlab", "pending", 400):  # It is already pending.
                raise

    async def checks(self, commit: str) -> list[CommitCheck]:
        """Return the latest result of each check of a commit, without the statuses of deploys."""
        if self._forge == "gitlab":
            jobs = await self._list(f"repository/commits/{commit}/statuses", list[_GitLabStatus], lambda page: page)
            latest = {job.name: job for job in sorted(jobs, key=lambda job: job.id)}  # It can have several pipelines.
            checks = [CommitCheck(job.name, job.status) for job in latest.values() if not job.allow_failure]
        else:
            statuses = await self._list(f"commits/{commit}/status", _CombinedStatus, lambda page: page.statuses or [])
            checks = [CommitCheck(item.context, item.state or item.status) for item in statuses]
        if self._forge == "github":
            # A job has no run until the jobs that it needs have ended. An unused GitHub App has an empty suite forever.
            suites = await self._list(f"commits/{commit}/check-suites", _CheckSuitePage, lambda page: page.check_suites)
            runs = await self._list(f"commits/{commit}/check-runs", _CheckRunPage, lambda page: page.check_runs)
            checks += [CommitCheck(run.name, run.conclusion or "pending") for run in runs]
            if any(suite.latest_check_runs_count and suite.status != "completed" for suite in suites):
                checks.append(CommitCheck("an unfinished workflow", "pending"))
        return [check for check in checks if not check.name.startswith(CONTEXT_PREFIX)]

    async def create_hook(self, url: str, secret: str) -> int:
        """Make the forge report pushes, tags and pull requests to `url`. Return the ID of the new hook.

        An earlier hook with this URL is deleted instead of updated, because Gitea ignores a new secret in an update.
        """
        await self.delete_hooks(url)
        settings: dict[str, object]
        if self._forge == "gitlab":
            events = dict.fromkeys(("push_events", "tag_push_events", "merge_requests_events"), True)
            settings = {"url": url, "token": secret, "enable_ssl_verification": True, **events}
        else:
            settings = {"type": "gitea"} if self._forge == "gitea" else {"name": "web"}
            settings["active"] = True
            settings["events"] = ["push", "pull_request"]
            settings["config"] = {"url": url, "secret": secret, "content_type": "json"}
        return _decode(self._forge, await self._call("hooks", msgspec.json.encode(settings)), _ListedHook).id

    async def test_hook(self, id: int) -> None:
        """Ask the forge for a test delivery. Gitea reports success even if it sends none."""
        action = {"github": "pings", "gitlab": "test/push_events", "gitea": "tests"}[self._forge or ""]
        await self._call(f"hooks/{id}/{action}", b"{}")

    async def delete_hooks(self, url: str) -> None:
        """Delete the repository's hooks that deliver to `url`, if there are any."""
        for hook in await self._list("hooks", list[_ListedHook], lambda page: page):
            if url in (hook.url, hook.config.url):
                await self._call(f"hooks/{hook.id}", method="DELETE")

    async def _list(self, path: str, page_type: type[P], items_of: Callable[[P], list[T]]) -> list[T]:
        """Read all pages by number. The Link header is ignored, because it could name another server."""
        items: list[T] = []
        is_gitea = self._forge == "gitea"  # Its settings can shorten every page.
        for number in range(1, PAGES_MAX + 1):
            body = await self._call(f"{path}?page={number}&{'limit' if is_gitea else 'per_page'}={PAGE_SIZE}")
            page = items_of(_decode(self._forge, body, page_type))
            items += page
            if len(items) > PAGES_MAX * PAGE_SIZE:
                break
            if not page or (len(page) < PAGE_SIZE and not is_gitea):
                return items
        raise ForgeError(f"the repository has too many checks or hooks (at least {len(items)})")

    async def _call(self, path: str, body: bytes = b"", *, method: str = "") -> bytes:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        return await self._send(f"{self._api_url}/{path}", headers, body, method)


def _packet(line: str) -> bytes:
    data = f"{line}\n".encode()
    return b"%04x%b" % (len(data) + 4, data)


def _packet_lines(data: bytes) -> Iterator[str]:
    """Yield the lines before the flush packet. See "pkt-line format" in gitprotocol-common(5)."""
    offset = 0
    for _ in range(REFS_MAX + 1):
        header = data[offset : offset + 4]
        if header == b"0000":
            return
        if not re.fullmatch(rb"[0-9a-f]{4}", header) or int(header, 16) < 4:
            raise ForgeError("the repository's server does not support version 2 of the git protocol")
        start, offset = offset + 4, offset + int(header, 16)
        yield data[start:offset].decode(errors="replace")
    raise ForgeError(f"more than {REFS_MAX} branches or tags start with the same name")
