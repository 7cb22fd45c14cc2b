"""`hostd rebase` against a bootstrapped controller. `tests/lab/test_rebase.py` has real images and databases."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace
from starlette.responses import Response

from controller import tables
from controller.admin import rootcommand
from controller.admin.backup.restore import ClusterRestore
from controller.admin.backup.selection import portable_records
from controller.admin.bootstrap import actions
from controller.admin.bootstrap.command import MANIFEST_PATH, load_manifest
from controller.admin.bootstrap.steps import BootstrapManifest, WaitStep
from controller.admin.rebase.apps import AppNotMoved
from controller.admin.rebase.command import rebase, rebase_app
from controller.model.apps import App
from controller.model.builds import BuildEvent, BuildOutcome
from controller.model.deployments import NewDeployment
from controller.model.errors import StepFailed
from controller.model.releases import Artifact, ProcessType, Release
from controller.model.shared_layers import Runtime, RuntimeDecision, RuntimePlan, RuntimeRequest, content_meta
from controller.state import rollout
from controller.state.alerts.problems import failed_deploys
from controller.state.builds import BuildClient
from controller.state.resources.images import ApplianceImages
from controller.state.store import ControllerStore, new_id
from discovery.wire.errors import Conflict, Unavailable
from discovery.wire.http.server import Endpoint, RequestContext, send_events
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.client import NodeRecords
from hostd.tables import PROBLEMS, SUSPENSIONS, UPDATE_VERSION
from hostd.types.cluster import Node
from hostd.types.images import (
    HostImage,
    ImageDefaults,
    ImageSet,
    LayerList,
    LayerRef,
    RuntimeLocation,
    RuntimeUse,
    StackRuntime,
)
from hostd.types.jobs import JobSpec
from router.routes import Routes
from router.settings import update_policy
from router.tables import SLEEP_STATES
from router.types import ASLEEP, Route
from tests.controller.admin.stand_ins import as_endpoints, digest_of
from tests.controller.admin.support import InProcessControllerHost, run_bootstrap
from tests.support.hints import ends_problem, hint_command
from tests.support.memory_store import MemoryDiscovery


def layer(content: str) -> LayerRef:
    return LayerRef(digest=digest_of(content.encode()), size_bytes=1)


class PatchingHost(InProcessControllerHost):
    """Rebuilds the `outdated` images. New jobs of `failing_app` crash, and `foreign_layer` is of another Debian."""

    outdated: tuple[str, ...] = ()
    failing_app = ""
    foreign_layer: LayerRef | None = None
    lost_layer: LayerRef | None = None
    rebuilt_layer: LayerRef | None = None
    plan: Callable[[App], Awaitable[RuntimePlan]] | None = None
    use = RuntimeUse(uses_layer=True)

    def endpoints(self) -> list[Endpoint]:
        rows = [
            ("PUT", "/images", self.adopt, ImageSet),
            ("POST", "/images/patch", self.patch, None),
            ("DELETE", "/images/{name}", self.remove_image, None),
            ("POST", "/layers/runtime", self.runtime, LayerList),
            ("POST", "/jobs/{id}/runtime-use", self.runtime_use, RuntimeLocation),
        ]
        return [*as_endpoints(rows), *super().endpoints()]

    def set_image(self, name: str, layers: tuple[LayerRef, ...]) -> None:
        if (old := self.images.get(name)) and old.layers != layers:
            old_name = f"old-{old.layers[-1].digest[-12:]}"
            self.images[old_name] = replace(old, name=old_name)
        self.images[name] = HostImage(name=name, digest="", layers=layers)

    async def adopt(self, request: RequestContext) -> None:
        for name, image in request.body.images.items():
            self.set_image(name, image.layers)

    async def patch(self, request: RequestContext) -> Response:
        async def build() -> AsyncIterator[str]:
            for name in self.outdated:
                base, top = self.images[name].layers
                self.set_image(name, (base, self.rebuilt_layer or layer(top.digest)))
                yield name
            self.outdated = ()

        return await send_events(request, build())

    async def list_images(self, request: RequestContext) -> list[HostImage]:
        prefix = "old-" if request.query_flag("replaced") else ""
        return [image for name, image in self.images.items() if name.startswith(prefix)]

    async def remove_image(self, request: RequestContext) -> None:
        del self.images[request.path["name"]]

    async def runtime(self, request: RequestContext) -> StackRuntime:
        if self.lost_layer in request.body.layers:
            raise Unavailable("cannot fetch the layer")
        debian_release = "bookworm" if self.foreign_layer in request.body.layers else "trixie"
        return StackRuntime(debian_release=debian_release, node_version=(22, 24, 0))

    async def runtime_use(self, request: RequestContext) -> RuntimeUse:
        return self.use

    async def plan_runtimes(self, app: App, requester: str) -> AsyncIterator[BuildEvent]:
        """Stand in for git-receive."""
        yield BuildEvent(outcome=BuildOutcome(runtime_plan=await self.plan(app) if self.plan else RuntimePlan()))

    async def _simulate(self, spec: JobSpec) -> None:
        is_failing = spec.labels["app_name"] == self.failing_app
        await super()._simulate(replace(spec, args=("crash", "1")) if is_failing else spec)

    def apps_on(self, image: str) -> set[str]:
        specs = (job.spec for job in self.up_jobs())
        return {spec.labels["app_name"] for spec in specs if spec.layers[:2] == self.images[image].layers}


@pytest.fixture
async def node(
    discovery: MemoryDiscovery, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[PatchingHost]:
    monkeypatch.setattr(actions, "POLL_INTERVAL_S", 1.0)  # Each poll costs a TLS handshake.
    host = PatchingHost("one", discovery.directory, discovery.address, programs=["controller"])
    monkeypatch.setattr(BuildClient, "plan_runtimes", host.plan_runtimes)
    host.images = {name: replace(image, layers=(layer("base"), layer(name))) for name, image in host.images.items()}
    host.set_image("base", (layer("base"),))
    steps = load_manifest(MANIFEST_PATH).without_dashboard().steps
    manifest = BootstrapManifest(steps=tuple(step for step in steps if not isinstance(step, WaitStep) or step.service))
    async with host.serve(), host.register():
        await NodeRecords(store.raw).add(Node(id="one", address="127.0.0.1"))
        await run_bootstrap(discovery, manifest)
        yield host


async def current(store: ControllerStore, name: str) -> Release:
    app = await store.app(name)
    return await store.release(app.id, app.release_id)


async def deploy(store: ControllerStore, release: Release, count: int = 1) -> None:
    new = NewDeployment(release_id=release.id, processes={"web": count})
    await rollout.begin(store, await store.app(release.app_id), await store.create_release(release), new)
    await asyncio.sleep(6)


async def push(store: ControllerStore, name: str, *, count: int = 1, has_stack: bool = True, slug: str = "a") -> None:
    await store.create_app(App(id=name, name=name))
    await store.create_artifact(Artifact(id=slug, kind="slug", layers=(layer(slug),)))
    stack_id = (await current(store, "gitreceive")).env["STACK_ARTIFACT"]
    processes = dict.fromkeys(("web", "release"), ProcessType(args=("serve",)))
    ids = (stack_id, slug) if has_stack else (slug,)
    await deploy(store, Release(id=slug, app_id=name, number=0, artifact_ids=ids, processes=processes), count)


async def test_healthy_apps_move_and_the_others_are_reported(
    node: PatchingHost, store: ControllerStore, short_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def hints() -> list[str]:
        apps = {"fragile": await store.app("fragile")}
        return [problem.hint for problem in failed_deploys(apps, await store.deployments("fragile"), {}, [])]

    for name in ("fragile", "good", "suspended", "sleeping", "docker", "stopped"):
        await push(store, name, count=int(name != "stopped"), has_stack=name != "docker")
    await store.raw.put(SUSPENSIONS.key("suspended"), b"{}")
    await update_policy(store.raw, "sleeping", lambda policy: replace(policy, sleep_after_s=3600))
    await Routes(store.raw).add(Route(id="r", kind="http", service="sleeping-web", owner="sleeping", domain="a.test"))
    await asyncio.sleep(1)
    await SLEEP_STATES.put(store.raw, "sleeping", ASLEEP)
    node.outdated, node.failing_app, node.starts = ("stack", "build"), "fragile", []
    await rebase(short_dir)
    await asyncio.sleep(5)
    output = capsys.readouterr().out
    assert "do not use them: docker, fragile, suspended\n" in output
    assert "stopped: moved as v2, unchecked" in output
    assert {spec.labels["app_name"] for spec in node.starts} == {"gitreceive", "fragile", "good", "sleeping"}
    assert {spec.labels["type"] for spec in node.starts} == {"web"}
    assert node.apps_on("stack") == {"good"}
    assert await SLEEP_STATES.get(store.raw, "sleeping")
    assert (await current(store, "fragile")).number == 1

    node.starts = []
    node.set_image("system", (layer("base"), layer("from before an update")))
    await rebase(short_dir)
    assert not node.starts

    (hint,) = await hints()
    with pytest.raises(AppNotMoved, match="ended with status 1"):
        await rebase_app(short_dir, "fragile")
    node.failing_app = ""
    await rebase_app(short_dir, hint_command(hint, "rebase")[-1])
    assert "fragile" in node.apps_on("stack")
    assert not await hints()


async def test_next_server_of_an_unused_engine_does_not_get_an_older_base(
    node: PatchingHost, store: ControllerStore, short_dir: Path
) -> None:
    images = ApplianceImages(store)
    await images.use(
        "valkey", (layer("older base"), layer("valkey")), ImageDefaults(), built_at_version=MAX_CLUSTER_VERSION
    )
    await images.use(
        "mariadb", (layer("base"), layer("mariadb")), ImageDefaults(), built_at_version=MAX_CLUSTER_VERSION
    )
    await rebase(short_dir)
    assert not await images.artifact_ids("valkey")
    assert await images.artifact_ids("mariadb")


async def test_only_the_stacks_of_pushes_and_of_the_last_move_are_kept(
    node: PatchingHost, store: ControllerStore, short_dir: Path
) -> None:
    await push(store, "good")
    stacks = [node.images["stack"].layers]
    for _ in range(3):
        node.outdated = ("stack",)
        await rebase(short_dir)
        stacks.append(node.images["stack"].layers)
    await rebase(short_dir)
    newest, previous, pushed = await store.releases("good")
    assert (newest.number, previous.number, pushed.number) == (4, 3, 1)
    assert {image.layers for name, image in node.images.items() if "old-" in name} == {stacks[0], stacks[2]}

    await deploy(store, rollout.rollback_release(await store.app("good"), previous, newest, "rollback"))
    await rebase(short_dir)
    assert (await current(store, "good")).id == "rollback"
    node.foreign_layer = stacks[2][-1]
    with pytest.raises(AppNotMoved, match=r"built for Debian bookworm .*, and the stack has Debian trixie"):
        await rebase_app(short_dir, "good")


async def test_app_follows_the_cluster_back_to_an_earlier_stack(
    node: PatchingHost, store: ControllerStore, short_dir: Path
) -> None:
    await push(store, "good")
    node.outdated = ("stack",)
    await rebase(short_dir)
    node.outdated, node.rebuilt_layer = ("stack",), layer("stack")  # Debian has withdrawn the update.
    await rebase(short_dir)
    assert (await current(store, "good")).number == 3


async def test_push_finishes_first_and_keeps_its_code(
    node: PatchingHost, store: ControllerStore, short_dir: Path
) -> None:
    await push(store, "good")
    await store.raw.put(tables.PUSH_LOCKS.key("good"), b"push")
    node.outdated, node.starts = ("stack",), []
    async with asyncio.TaskGroup() as group:
        group.create_task(rebase(short_dir))
        await asyncio.sleep(10)
        assert not node.starts
        await push(store, "good", slug="b")
        await store.raw.delete(tables.PUSH_LOCKS.key("good"))
    assert (node.apps_on("stack"), (await current(store, "good")).artifact_ids[1]) == ({"good"}, "b")


async def test_unreadable_stack_of_one_app_does_not_stop_the_run(
    node: PatchingHost, store: ControllerStore, short_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await push(store, "old", count=0)
    node.outdated, node.lost_layer = ("stack",), layer("stack")
    await rebase(short_dir)
    assert "do not use them: old\n" in capsys.readouterr().out


@ends_problem("images-unpatched")
async def test_update_or_restore_that_replaces_a_patched_image_is_reported(
    node: PatchingHost, store: ControllerStore, discovery: MemoryDiscovery, short_dir: Path
) -> None:
    async def hints_with(name: str, layers: tuple[LayerRef, ...]) -> list[str]:
        node.set_image(name, layers)
        await run_bootstrap(discovery, BootstrapManifest(steps=()))  # Each update and restore ends with a bootstrap.
        return [problem.hint for problem in await PROBLEMS.get(store.raw, "images") or []]

    node.outdated, original = ("stack",), node.images["stack"].layers
    for _ in range(2):
        await rebase(short_dir)
    patched = node.images["stack"].layers
    assert await hints_with("stack", original)
    assert not await hints_with("stack", (*patched, layer("new code")))

    backup = portable_records((await store.raw.range(tables.PATCHED_LAYERS.key())).items)
    await tables.PATCHED_LAYERS.delete(store.raw)
    async with rootcommand.connect(short_dir) as clients:
        await ClusterRestore(clients).write_records(backup)
    (hint,) = await hints_with("stack", original)
    assert hint_command(hint, "rebase") == ["hostd", "rebase"]
    await rebase(short_dir)
    assert await PROBLEMS.get(store.raw, "images") is None


async def test_second_run_finishes_the_platform(node: PatchingHost, short_dir: Path) -> None:
    node.outdated, node.failing_app = ("system",), "gitreceive"
    with pytest.raises(StepFailed):
        await rebase(short_dir)
    node.failing_app, node.starts = "", []
    await rebase(short_dir)
    assert {spec.labels["app_name"] for spec in node.starts} == {"gitreceive"}
    assert node.apps_on("system") == {"controller", "blobstore", "router", "gitreceive"}


async def test_nothing_is_built_during_an_update_or_while_a_node_is_down(
    node: PatchingHost, store: ControllerStore, short_dir: Path
) -> None:
    node.outdated = ("stack",)
    await UPDATE_VERSION.put(store.raw, "", "older")
    with pytest.raises(Conflict, match="does not run the cluster's version"):
        await rebase(short_dir)
    await NodeRecords(store.raw).add(Node(id="two", address="127.0.0.2"))
    with pytest.raises(Unavailable, match="node two"):
        await rebase(short_dir)
    assert node.outdated


async def add_node_runtime(store: ControllerStore, version: str) -> str:
    request = RuntimeRequest(name="node", versions=("24",))
    runtime = Runtime(request=request, version=version, machine="x86_64", prefix="/opt/node-24", identity=version)
    artifact = Artifact(id=f"shared-{new_id()}", kind="slug", layers=(layer(version),), meta=content_meta(runtime))
    return (await store.create_artifact(artifact)).id


async def push_on_node_runtime(store: ControllerStore) -> None:
    await push(store, "good")
    release = await current(store, "good")
    artifact_ids = (release.artifact_ids[0], await add_node_runtime(store, "24.1.0"), "a")
    await deploy(store, replace(release, id="built", artifact_ids=artifact_ids))


def offer(store: ControllerStore, version: str) -> Callable[[App], Awaitable[RuntimePlan]]:
    """Return a planner that offers this Node.js. As in git-receive, each answer is a new artifact."""

    async def plan(app: App) -> RuntimePlan:
        _, old_id, slug_id = (await current(store, app.name)).artifact_ids
        decision = RuntimeDecision(name="node", old_id=old_id, new_id=await add_node_runtime(store, version))
        return RuntimePlan(slug_id=slug_id, decisions=(decision,))

    return plan


async def test_stack_and_runtime_move_in_one_release_and_old_copies_are_removed(
    node: PatchingHost, store: ControllerStore, short_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await push_on_node_runtime(store)
    node.outdated, node.plan = ("stack",), offer(store, "24.2.0")
    await rebase(short_dir)
    assert "good: moved as v3\n      good: node 24.1.0 to 24.2.0: updated\n" in capsys.readouterr().out
    assert (await current(store, "good")).reason == "patched stack and node"

    uses = {
        "24.3.0": (RuntimeUse(uses_layer=True, other_paths=("/app/x",)), "the app runs another copy: /app/x"),
        "24.4.0": (RuntimeUse(uses_layer=False), "no running process uses it"),
    }
    for version, (use, reason) in uses.items():
        node.plan, node.use = offer(store, version), use
        await rebase(short_dir)
        assert f"to {version}: in the release, but {reason}\n" in capsys.readouterr().out
    assert [release.number for release in await store.releases("good")] == [5, 4, 2, 1]


async def test_runtime_is_not_tried_again_after_a_failure_or_a_rollback(
    node: PatchingHost, store: ControllerStore, short_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await push_on_node_runtime(store)
    built = await current(store, "good")
    node.plan, node.failing_app = offer(store, "24.2.0"), "good"
    for _ in range(2):
        await rebase(short_dir)
    assert "not moved: v3 failed on this stack and these runtimes" in capsys.readouterr().out

    node.plan, node.failing_app = offer(store, "24.3.0"), ""
    await rebase(short_dir)
    await deploy(store, rollout.rollback_release(await store.app("good"), built, await current(store, "good"), "back"))
    for _ in range(2):
        await rebase(short_dir)
        assert "not moved: it was rolled back from v4" in capsys.readouterr().out


async def test_stack_moves_although_the_runtimes_cannot_be_checked(
    node: PatchingHost, store: ControllerStore, short_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def fail(app: App) -> RuntimePlan:
        raise Unavailable("git-receive is down")

    async def race_with_push(app: App) -> RuntimePlan:
        return replace(await offer(store, "24.2.0")(app), slug_id="the slug before a push")

    await push_on_node_runtime(store)
    runtime_id = (await current(store, "good")).artifact_ids[1]
    for plan in (fail, race_with_push):
        node.outdated, node.plan = ("stack",), plan
        await rebase(short_dir)
        assert "good: its runtimes were not checked" in capsys.readouterr().out
        assert (node.apps_on("stack"), (await current(store, "good")).artifact_ids[1]) == ({"good"}, runtime_id)
