"""Random requests by an admin and by less trusted users never give a job more than its app is granted now.

The model is the set of grants that the admin has requested. Jobs are judged by the specs that their host received, and
not by the controller's records. To replay a failure, select its seed with `-k`.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.loops.grants import KILL_DELAY_S
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, NewApp
from controller.model.auth import RoleGrant
from controller.model.changes import Change
from controller.model.config_patch import ConfigPatch, EnvEdit, Rollback
from controller.model.deployments import NewDeployment, NewRestart
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.deployments import RESTART_JOBS
from controller.model.endpoints.forks import CREATE_FORK
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.endpoints.releases import PROMOTE_RELEASE
from controller.model.endpoints.shared_variables import EDIT_TEAM_ENV
from controller.model.forks import NewFork
from controller.model.formations import Scale
from controller.model.grants import GrantEdit
from controller.model.jobs import NewJob
from controller.model.promotion import NewPromotion
from controller.model.releases import STAGED_ON_META_KEY, NewRelease, ProcessType, Release
from controller.model.shared_variables import SharedEnvEdit
from controller.state.store import new_id
from discovery.wire.errors import ServiceError
from hostd.types.jobs import TERMINAL_JOB_STATUSES, JobSpec
from hostd.types.network import Port
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY
from tests.controller.fake_host import FakeHost
from tests.controller.fork_cluster import deploy
from tests.controller.probes import ScriptedProbes
from tests.controller.server.api.access import client_of
from tests.controller.server.changes.helpers import apply_request, deploy_artifacts, outcome_of
from tests.support.crawler import marker, places_in
from tests.support.users import sign_in

SHARED_NAMES, PUBLIC_PORT = ("A", "B"), "web:8080/tcp"
GRANTS = (*SHARED_NAMES, PUBLIC_PORT)
ORIGINALS = ("shop", "staging")
FORKS_MAX = 2


def rights_of(spec: JobSpec) -> set[str]:
    ports = {PUBLIC_PORT for port in spec.ports if port.is_public}
    return {place.upper() for place in places_in(str(spec.env))} | ports


class GrantModel:
    """Each action sends the requests of one random step, as `_user` and for `_app`."""

    def __init__(self, seed: int, host: FakeHost, users: dict[str, FullControllerClient]) -> None:
        self._random, self._host, self._users, self._admin = random.Random(seed), host, users, users["admin"]
        self._granted: defaultdict[str, set[str]] = defaultdict(set)
        self._parents: dict[str, str] = {}
        self._user, self._app = self._admin, "shop"
        self.history: list[str] = []
        self.successes: Counter[str] = Counter()

    async def step(self) -> None:
        """Send one random request, and then compare all jobs with the model."""
        actions: list[Callable[[], Awaitable[None]]] = [
            *[self._grant, self._set_env] * 3,
            *[self._withdraw, self._create_release, self._deploy, self._roll_back, self._push, self._apply] * 2,
            *(self._rotate, self._set_current, self._scale, self._run, self._run, self._restart),
            *(self._promote, self._fork, self._review, self._unset_env),
        ]
        action, name = self._random.choice(actions), self._random.choice(["admin", "admin", "deployer", "owner"])
        name = "admin" if action == self._withdraw and self._some("admin") else name
        self._user, self._app = self._users[name], self._random.choice(["shop", *ORIGINALS, *self._parents])
        self._host.stop_delay_s = 0.05
        start_count, outcome = len(self._host.starts), "accepted"
        try:
            await action()
            self.successes[action.__name__] += 1
        except ServiceError as error:
            assert error.code != "internal", error  # noqa: PT017
            outcome = error.message
        self.history.append(f"{name}: {action.__name__} {self._app}: {outcome}")
        await asyncio.sleep(KILL_DELAY_S + 2 if action == self._withdraw else 2)
        active = [job.spec for job in self._host.jobs.values() if job.status not in TERMINAL_JOB_STATUSES]
        for spec in (*self._host.starts[start_count:], *active):
            assert rights_of(spec) <= self._granted[spec.labels["app_name"]], "\n".join(self.history)

    def _some(self, *items: str) -> tuple[str, ...]:
        return tuple(item for item in items if self._random.random() < 0.5)

    def _wants(self, name: str) -> bool:
        """Most requests stay within the grants, so that the history fills with releases that use them."""
        return self._random.random() < (0.8 if name in self._granted[self._app] else 0.15)

    def _env(self) -> dict[str, str]:
        return {f"KEY_{name}": "${{shared." + name + "}}" for name in SHARED_NAMES if self._wants(name)}

    async def _some_release(self) -> Release:
        return self._random.choice((await self._admin.releases(self._app))[:8])

    async def _follow(self, change: Change) -> None:
        if error := (await outcome_of(self._admin, change)).error:
            raise ServiceError.from_body(error)

    def _assert_may_grant(self, names: set[str]) -> None:
        """The owner administers both apps, but has no role on their team."""
        allowed = {self._admin: {*GRANTS}, self._users["owner"]: {PUBLIC_PORT}}.get(self._user, set())
        assert names <= allowed, self.history

    async def _grant(self) -> None:
        names = self._some(*GRANTS)
        await self._user.send(EDIT_GRANTS(self._app, body=GrantEdit(add=names)))
        self._assert_may_grant({*names})
        self._granted[self._app] |= {*names}

    async def _withdraw(self) -> None:
        name = self._random.choice(sorted(self._granted[self._app]) or GRANTS)
        self._host.stop_delay_s = 86400  # The jobs ignore their stop signal.
        await self._user.send(EDIT_GRANTS(self._app, body=GrantEdit(remove=(name,), stops_jobs=True)))
        for app in (self._app, *(fork for fork, parent in self._parents.items() if parent == self._app)):
            self._granted[app].discard(name)

    async def _rotate(self) -> None:
        name = self._random.choice(SHARED_NAMES)
        edit = SharedEnvEdit(values={name: f"{marker(name)}{len(self.history)}"})
        await self._follow(await self._admin.send(EDIT_TEAM_ENV("team", body=edit)))

    async def _patch(self, patch: ConfigPatch) -> None:
        await self._follow(await self._user.send(PATCH_CONFIG(self._app, body=patch)))

    async def _set_env(self) -> None:
        await self._patch(ConfigPatch(env=EnvEdit(values=self._env() | {"STEP": str(len(self.history))})))

    async def _unset_env(self) -> None:
        await self._patch(ConfigPatch(env=EnvEdit(values={"STEP": "0"}, replaces_all=True)))

    async def _roll_back(self) -> None:
        await self._patch(ConfigPatch(rollback=Rollback(release_id=(await self._some_release()).id)))

    async def _create_release(self) -> None:
        """A release without code is staged on the current release, or on one that may be deployed later."""
        base, ports = await self._some_release(), (Port(target=8080, is_public=self._wants(PUBLIC_PORT)),)
        processes = {"web": ProcessType(args=("serve",), ports=ports)}
        new = NewRelease(id=new_id(), artifact_ids=base.artifact_ids, env=self._env(), processes=processes)
        if self._some("staged"):
            new = replace(new, artifact_ids=(), meta={STAGED_ON_META_KEY: base.id})
        await self._user.create_release(self._app, new)

    async def _deploy(self) -> None:
        new = NewDeployment(release_id=(await self._some_release()).id, processes={"web": 1}, timeout_s=10)
        await self._user.create_deployment(self._app, replace(new, restores_settings=bool(self._some("settings"))))

    async def _set_current(self) -> None:
        await self._user.set_release(self._app, (await self._some_release()).id)

    async def _scale(self) -> None:
        release_id = (await self._some_release()).id if self._some("other") else ""
        await self._user.scale(self._app, Scale(processes={"web": self._random.randrange(3)}, release_id=release_id))

    async def _run(self) -> None:
        new = NewJob(args=("serve",), is_detached=True, release_id=(await self._some_release()).id)
        variants = [new, replace(new, env=self._env()), replace(new, args=(), process_type="web")]
        await self._user.run_job(self._app, self._random.choice(variants))

    async def _restart(self) -> None:
        await self._user.send(RESTART_JOBS(self._app, body=NewRestart()))

    async def _push(self) -> None:
        current, releases = await self._admin.current_release(self._app), await self._admin.releases(self._app)
        staged_ids = [item.id for item in releases if item.meta.get(STAGED_ON_META_KEY) == current.id]
        code = (await self._admin.release("shop", "v1")).artifact_ids
        await deploy_artifacts(self._users["git-receive"], self._app, code, self._random.choice(staged_ids or [""]))

    async def _promote(self) -> None:
        source = self._random.choice([name for name in ORIGINALS if name != self._app])
        new = NewPromotion(source=source, release_id=(await self._admin.app(source)).release_id)
        await self._follow(await self._user.send(PROMOTE_RELEASE(self._app, body=new)))

    async def _apply(self) -> None:
        ports = [{"target": 8080, "is_public": self._wants(PUBLIC_PORT)}]
        request = apply_request(self._app, env=self._env(), processes={"web": {"ports": ports}})
        request = replace(request, grants=self._some(*GRANTS), prunes=True)
        try:
            await self._follow(await self._user.send(APPLY_CONFIG(body=request)))
        finally:  # A change that fails later keeps its grants.
            added = {*((await self._admin.app(self._app)).grants or ())} - self._granted[self._app]
            assert added <= {*(request.grants or ())}, self.history
            self._assert_may_grant(added)
            self._granted[self._app] |= added

    async def _fork(self) -> None:
        name, names = f"copy{len(self.history)}", self._some(*SHARED_NAMES)
        if len(self._parents) < FORKS_MAX:
            new = NewFork(name=name, kept=tuple(f"KEY_{name}" for name in names))
            change = await self._user.send(CREATE_FORK(self._app, body=new))
            self._granted[name] = {*names} & self._granted[self._app]
            self._assert_may_grant(self._granted[name])
            await self._follow(change)
            self._parents[name] = self._app

    async def _review(self) -> None:
        self._parents[(await self._user.ensure_review_app(self._app, "fix")).name] = self._app


def seeds() -> Iterator[object]:
    yield from range(2)
    yield from (pytest.param(seed, marks=[pytest.mark.slow, pytest.mark.campaign]) for seed in range(2, 40))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", list(seeds()), ids="seed{:02}".format)
async def test_no_job_has_a_shared_value_or_a_public_port_without_a_current_grant(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, probes: ScriptedProbes, seed: int
) -> None:
    await controller.backend.directory.add_team("team")
    edit = SharedEnvEdit(values={name: marker(name) for name in SHARED_NAMES})
    await outcome_of(client, await client.send(EDIT_TEAM_ENV("team", body=edit)))
    staging = await client.create_app(NewApp(name="staging", team="team"))
    shop = await client.create_app(NewApp(name="shop", team="team", meta={REVIEW_TEMPLATE_META_KEY: staging.id}))
    for app in (shop, staging):
        await deploy(client, app, {"web": ProcessType(args=("serve",))})
    deployer = [RoleGrant(role="deployer", app_id=app.id) for app in (shop, staging)]
    owner = [RoleGrant(role="admin", app_id=app.id, can_read_secrets=True) for app in (shop, staging)]
    keys = {
        "deployer": await sign_in(controller, "deployer", *deployer),
        "owner": await sign_in(controller, "owner", *owner),
        "git-receive": PUSH_KEY,
    }
    async with AsyncExitStack() as stack:
        users = {name: await stack.enter_async_context(client_of(controller, key)) for name, key in keys.items()}
        model = GrantModel(seed, host, users | {"admin": client})
        for _ in range(150):
            await model.step()
    print(model.successes)
    assert any(map(rights_of, host.starts)), "no job ever used a grant, so this seed proves nothing"
