"""Run a client's command inside a running job of an app."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from starlette.websockets import WebSocket

from controller.model.apps import App
from controller.model.releases import Artifact
from controller.state.fleet import translate
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore, event_put
from discovery.wire.errors import Forbidden, Unavailable
from discovery.wire.http.relay import relay
from discovery.wire.http.server import receive_first_message, transport_of
from hostd.types.jobs import ExecSpec, Job, process_type_of


async def own_artifacts(store: ControllerStore, app: App, job: Job) -> Sequence[Artifact]:
    """Return the artifacts of a job's release. Raises `Forbidden` if the job runs other code."""
    release_id = job.spec.labels.get("release")
    release = await store.release(app.id, release_id) if release_id else None
    artifacts = await store.artifacts(release.artifact_ids_of(process_type_of(job.spec.labels))) if release else []
    if [layer.digest for layer in job.spec.layers] != [layer.digest for layer in translate.layers_of(artifacts)]:
        hint = "choose one of the app's processes in `flynn ps`"
        raise Forbidden(f"job {job.spec.id} does not run the code of {app.name}", hint=hint)
    return artifacts


async def relay_exec(
    store: ControllerStore, hosts: HostTracker, app: App, job: Job, client: WebSocket, *, loads_profile: bool
) -> None:
    """Run the `ExecSpec` in the client's first message, and relay its streams. The host ends it if the client leaves.

    With `loads_profile`, a command in a slug gets the environment that the buildpack prepared.

    Raises:
        Forbidden: The job runs the platform's code. A build or a backup holds credentials that the app must not get.
        Unavailable: The job's node is down.
    """
    spec = await receive_first_message(client, ExecSpec)
    artifacts = await own_artifacts(store, app, job)
    if loads_profile and translate.has_runner(artifacts):
        spec = msgspec.structs.replace(spec, args=(*translate.SLUG_RUNNER, "--", *spec.args))
    if (host := hosts.by_id.get(job.host_id)) is None:
        raise Unavailable(f"node {job.host_id} is down", hint="choose another job in `flynn ps`")
    await store.add_events([event_put("exec", app.id, job.spec.id)])  # The arguments may contain secrets.
    async with host.client.exec(job.spec.id, spec) as upstream:
        await relay(client, upstream, transport_of(client).is_closing)
