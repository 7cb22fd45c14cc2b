"""Connect a team to a forge, and choose one of its repositories. These forms are part of "New app"."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import urlencode, urlsplit

from starlette.responses import Response

from controller.client.asynchronous import ControllerClient
from controller.model.ci import ForgeKind
from controller.model.endpoints import forges
from controller.model.forges import FORGE_TIMEOUT_S, ForgeConnection, ForgeInfo, RepositoryInfo
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest
from discovery.wire.errors import Invalid

pages = PageGroup()

FORGE_LABELS: dict[ForgeKind, str] = {"gitea": "Gitea or Forgejo", "github": "GitHub", "gitlab": "GitLab"}
_KINDS_BY_HOST: dict[str, ForgeKind] = {"github.com": "github", "gitlab.com": "gitlab"}


@dataclass(frozen=True)
class TeamForges:
    """The API for the forges of `team`, which is a name or an ID. The apps without a team have an empty one."""

    api: ControllerClient
    team: str

    async def connections(self) -> list[ForgeInfo]:
        return await self.api.send(forges.LIST_TEAM_FORGES(self.team) if self.team else forges.LIST_CLUSTER_FORGES())

    async def connect(self, new: ForgeConnection) -> ForgeInfo:
        call = forges.SET_TEAM_FORGE(self.team, body=new) if self.team else forges.SET_CLUSTER_FORGE(body=new)
        return await self.api.send(call, timeout_s=FORGE_TIMEOUT_S)

    async def disconnect(self, host: str) -> None:
        call = forges.REMOVE_TEAM_FORGE(self.team, host) if self.team else forges.REMOVE_CLUSTER_FORGE(host)
        await self.api.send(call)

    async def repositories(self, host: str, search: str) -> list[RepositoryInfo]:
        query = {"search": search}
        if self.team:
            call = forges.LIST_TEAM_REPOSITORIES(self.team, host, query=query)
        else:
            call = forges.LIST_CLUSTER_REPOSITORIES(host, query=query)
        return await self.api.send(call, timeout_s=FORGE_TIMEOUT_S)

    async def branches(self, host: str, repository: str) -> list[str]:
        query = {"repository": repository}
        if self.team:
            call = forges.LIST_TEAM_BRANCHES(self.team, host, query=query)
        else:
            call = forges.LIST_CLUSTER_BRANCHES(host, query=query)
        return await self.api.send(call, timeout_s=FORGE_TIMEOUT_S)


def form_forge_kind(request: PageRequest) -> ForgeKind | None:
    """Return the kind that the form's field `forge` selects, if it selects one."""
    return next((kind for kind in FORGE_LABELS if kind == request.text("forge")), None)


@pages.add("POST", "/new/forges", Permission.APP_CREATE)
async def connect_forge(request: PageRequest) -> Response:
    url = request.text("url").rstrip("/")
    try:
        parts = urlsplit(url if "://" in url else f"https://{url}")
    except ValueError:
        raise Invalid("the forge's URL is not valid", hint="use the address of its home page") from None
    host = parts.netloc.lower()
    kind = _KINDS_BY_HOST.get(host) or form_forge_kind(request) or "gitea"
    new = ForgeConnection(kind=kind, url=f"{parts.scheme}://{host}{parts.path}", token=request.text("token"))
    team = request.text("team")
    info = await TeamForges(request.api, team).connect(new)
    return request.redirect("/new?" + urlencode({"team": team, "forge": info.host}), f"{info.host} is connected.")


@pages.add("POST", "/new/forges/remove", Permission.APP_CREATE)
async def disconnect_forge(request: PageRequest) -> Response:
    team = request.text("team")
    await TeamForges(request.api, team).disconnect(request.text("host"))
    return request.redirect("/new?" + urlencode({"team": team}), "The forge is disconnected.")
