"""Ask which runtimes of an app can be replaced, and report whether its processes really use them."""

from __future__ import annotations

from collections.abc import Sequence

from controller.admin.backup.dumps import RootControllerClient
from controller.admin.rootcommand import RootClients
from controller.model.endpoints.builds import PLAN_RUNTIMES
from controller.model.releases import Release
from controller.model.shared_layers import Runtime, RuntimeDecision, RuntimePlan, content_of
from controller.state.store import ControllerStore
from discovery.wire.errors import Internal, ServiceError, Unavailable
from hostd.tables import NODES
from hostd.types.images import RuntimeLocation, RuntimeUse


def describe_use(subject: str, verdict: str, uses: Sequence[RuntimeUse]) -> str:
    """Return `subject` with `verdict` only if a process uses the layer and none uses another copy.

    `uses` has one item for each running job.
    """
    other_paths = sorted({path for use in uses for path in use.other_paths})
    if not uses:
        return f"{subject}: in the release, but unchecked because no job is running"
    if other_paths:
        return f"{subject}: in the release, but the app runs another copy: {', '.join(other_paths)}"
    if not any(use.uses_layer for use in uses):
        return f"{subject}: in the release, but no running process uses it"
    return f"{subject}: {verdict}"


class AppRuntimes:
    """The runtimes of apps, as root sees them."""

    def __init__(self, clients: RootClients) -> None:
        self._clients = clients
        self._records = ControllerStore(clients.store)

    async def plan(self, app_id: str) -> RuntimePlan:
        """Have git-receive decide on the runtimes of the current release. Raises `ServiceError`.

        Do not hold the app's lock. This waits for the build lock, whose holder may in turn be waiting for the app.
        """
        plan = None
        async for event in RootControllerClient(self._clients).stream(PLAN_RUNTIMES(app_id)):
            if event.outcome:
                plan = event.outcome.runtime_plan
        if not plan:
            raise Unavailable("the controller stopped responding")
        return plan

    async def identities(self, release: Release) -> set[str]:
        """Identify the content of a release's runtimes. Each answer of a source is a new artifact, so IDs cannot."""
        identities = set()
        for artifact in await self._records.artifacts(release.artifact_ids[1:-1]):
            runtime = content_of(artifact, Runtime)
            identities.add(f"{runtime.prefix} {runtime.identity}" if runtime else artifact.id)
        return identities

    async def describe(self, decision: RuntimeDecision, release: Release) -> str:
        """Return a line about one runtime, once `release` is deployed."""
        if not decision.old_id:
            return f"{decision.name} stays: {decision.obstacle}"
        old = await self._runtime(decision.old_id)
        subject = f"{decision.name} {old.version}"
        if decision.obstacle:
            return f"{subject} stays: {decision.obstacle}"
        if decision.new_id:
            new = await self._runtime(decision.new_id)
            subject += " to newer libraries" if new.version == old.version else f" to {new.version}"
        try:
            uses = await self._uses(release, RuntimeLocation(name=decision.name, prefix=old.prefix))
        except ServiceError as error:
            return f"{subject}: in the release, but its processes could not be checked: {error.message}"
        return describe_use(subject, "updated" if decision.new_id else "up to date", uses)

    async def _runtime(self, artifact_id: str) -> Runtime:
        runtime = content_of(await self._records.artifact(artifact_id), Runtime)
        if runtime is None:
            raise Internal(f"artifact {artifact_id} is not a runtime")
        return runtime

    async def _uses(self, release: Release, location: RuntimeLocation) -> list[RuntimeUse]:
        uses = []
        for node in (await NODES.list(self._clients.store)).complete().values():
            async with self._clients.node(node.id) as host:
                for job in await host.jobs({"app": release.app_id, "release": release.id}, active_only=True):
                    if job.status == "running" and job.spec.labels.get("type"):
                        uses.append(await host.runtime_use(job.spec.id, location))
        return uses
