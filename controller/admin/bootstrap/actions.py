"""Execute bootstrap steps. Every step is idempotent.

The records of system apps are written directly to the store, through a socket that only root on the host can open.
The controller's API refuses to change them, so the cluster key is not sufficient. The API is used to follow progress.

Generated keys and IDs are stored under `/bootstrap/STEP`. A release's ID is derived from its content, so the same
image and settings give the same release, and any change causes a deployment.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from secrets import token_hex
from typing import Self, TypeVar
from urllib.parse import urlsplit

import msgspec

from controller import tables
from controller.admin.bootstrap import dashboard, secrets
from controller.admin.bootstrap.steps import (
    AddApp,
    AddRoute,
    AnyStep,
    AppPlan,
    CreateArtifact,
    DeployApp,
    DeployDashboard,
    GenRandom,
    GenSshKey,
    GenTlsCert,
    LogStep,
    RunApp,
    WaitStep,
)
from controller.admin.rootcommand import RootClients
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App, NewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.deployments import GET_DEPLOYMENT
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.releases import CREATE_RELEASE
from controller.model.errors import AppNotFound, AppProtected, DeploymentInProgress, StepFailed
from controller.model.releases import Artifact, NewArtifact, NewRelease, Release
from controller.state import rollout, validation
from controller.state.dashboard import dashboard_app
from controller.state.deployments import DeploymentStore
from controller.state.fleet import translate
from controller.state.store import ControllerStore
from discovery import clock
from discovery.types import Instance
from discovery.wire.errors import Invalid, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import HTTPS_SERVICES
from hostd.client import HostClient
from hostd.types.cluster import HostStatus
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from hostd.types.platform import HOST_SERVICE
from router.routes import Routes
from router.settings import read_policy, update_policy
from router.tables import SLEEP_STATES
from router.types import DRAINING

log = logging.getLogger(__name__)
T = TypeVar("T")
HOST_TIMEOUT_S = 120.0
"""How long hostd and its store may take to start on a busy host."""
CONTROLLER_TIMEOUT_S = 60.0
START_TIMEOUT_S = 180.0
UNPACK_TIMEOUT_S = 900.0
"""The additional time that the first job may wait for its layers."""
DEPLOYMENT_TIMEOUT_S = 1800.0
"""The timeout of a whole deployment. Each job has its own timeout, so this one expires only without a leader."""
REGISTRATION_TIMEOUT_S = 120.0
STABILITY_TIMEOUT_S = 15.0
SLEEP_TIMEOUT_S = 15.0
MIN_UPTIME_S = 1.0
POLL_INTERVAL_S = 0.1
_POLL_INTERVAL_MAX_S = 5.0
_POLL_DELAY_FRACTION = 0.1
LOG_TAIL_LINES = 10
_INSPECT_HINT = "inspect the jobs with `hostd ps` and `hostd log JOB`"
StepReporter = Callable[[str], None]


def content_id(*parts: object) -> str:
    """Derive a 32-digit hexadecimal ID from JSON-serializable values."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(msgspec.json.encode(part, order="deterministic") + b"\0")
    return digest.hexdigest()[:32]


class Bootstrapper:
    """Run bootstrap steps on one host. `outputs` holds the outputs of the steps so far, by step ID."""

    def __init__(self, clients: RootClients, status: HostStatus) -> None:
        _, self._host, self._store, self._services = clients
        self._service_peer = clients.service_peer
        self._records = ControllerStore(self._store)
        self.status = status
        self._plans: dict[str, AppPlan] = {}
        self.outputs: dict[str, dict[str, str]] = {}

    @classmethod
    async def open(cls, clients: RootClients) -> Self:
        """Create a bootstrapper, waiting up to `HOST_TIMEOUT_S` for hostd to respond. Raises `Unavailable`."""
        deadline_s = clock.monotonic_s() + HOST_TIMEOUT_S
        while True:
            try:
                return cls(clients, await clients.host.status())
            except Unavailable as error:
                if clock.monotonic_s() > deadline_s:
                    raise Unavailable(f"hostd is unreachable: {error.message}", hint="run `hostd up`") from error
            await asyncio.sleep(0.2)

    async def run_step(self, step: AnyStep, report: StepReporter) -> dict[str, str]:
        """Run one step and return its outputs. `report` receives text to show to the operator."""
        match step:
            case GenRandom():
                output = await self.get_or_create(step.id, lambda: secrets.generate(step))
                if step.is_shown:
                    report(output["value"])
                return output
            case GenSshKey():
                return await self.get_or_create(step.id, lambda: secrets.generate(step))
            case GenTlsCert():
                output = await self.get_or_create(step.id, lambda: secrets.generate(step))
                report(f"pin: {output['pin']}")
                return output
            case RunApp():
                return await self._run_app(step)
            case AddApp():
                return await self._add_app(step)
            case DeployDashboard():
                await self._deploy_dashboard(step, report)
                return {}
            case DeployApp():
                return await self._deploy_app(step.app)
            case CreateArtifact():
                return {"id": (await self.create_artifact(step.image)).id}
            case AddRoute():
                return {"id": await self._add_route(step)}
            case WaitStep():
                await self._wait(step)
                return {}
            case LogStep():
                report(step.text)
                return {}

    async def stored_output(self, name: str) -> dict[str, str]:
        """Return the stored output of a step. Raises `StepFailed` if the step has never run."""
        if (stored := await tables.BOOTSTRAP_OUTPUTS.get(self._store, name)) is None:
            raise StepFailed("this cluster has not been bootstrapped", hint="run `hostd bootstrap`", step=name)
        return stored

    async def get_or_create(self, name: str, create: Callable[[], dict[str, str]]) -> dict[str, str]:
        """Return the output stored under `name`. If there is none, call `create` and store its result."""
        with contextlib.suppress(StepFailed):
            return await self.stored_output(name)
        output = create()
        await self._store.create(tables.BOOTSTRAP_OUTPUTS.key(name), tables.BOOTSTRAP_OUTPUTS.encode(output))
        return output

    # Desired state

    async def _image_artifact(self, name: str) -> Artifact:
        """Return the artifact for an image. Its ID is random, so a client cannot register other layers under it."""
        image = await self._host.image(name)
        content = content_id(image.layers, image.config)
        output = await self.get_or_create(f"artifact-{content}", lambda: {"id": token_hex(16)})
        meta = {"image": name}
        new = NewArtifact(id=output["id"], kind="image", layers=image.layers, config=image.config, meta=meta)
        return validation.validate_artifact(new, clock.now_s())

    def _release(self, app: App, plan: AppPlan, artifact_id: str) -> Release:
        new = NewRelease(
            id=content_id(app.id, artifact_id, plan.env, plan.processes),
            artifact_ids=(artifact_id,),
            env=plan.env,
            processes=plan.processes,
        )
        return validation.validate_release(new, app, clock.now_s())

    async def app(self, name: str) -> App:
        """Return the record of a system app, generating its ID on first use. The record is not written."""
        output = await self.get_or_create(f"app-{name}", lambda: {"id": token_hex(16)})
        return validation.validate_app(NewApp(id=output["id"], name=name), clock.now_s(), is_system=True)

    # Steps that run without a controller

    async def _run_app(self, step: RunApp) -> dict[str, str]:
        """Start the app's jobs directly on this host, unless they are already running."""
        plan = step.app
        self._plans[step.id] = plan
        new_app = await self.app(plan.name)
        app_id = new_app.id
        active_jobs = await self._host.jobs({"app": app_id}, active_only=True)
        if active_jobs and not await self._are_jobs_stable_or_current(app_id, plan):
            await self.stop_all(app_id)
            active_jobs = []
        if not [job for job in active_jobs if job.status != "stopping"]:
            app, release, artifact = await self._prepare_release(new_app, plan)
            target_host = replace(translate.target_host_of(await self._host_instance()), host_ip=self.status.host_ip)
            for type, count in plan.scale.items():
                for _ in range(count):
                    spec = translate.job_spec(
                        app=app,
                        release=release,
                        type=type,
                        artifacts=[artifact],
                        host=target_host,
                        id=translate.job_id(app.name, type, token_hex(5)),
                        origin=translate.ORIGIN_BOOTSTRAP,
                    )
                    await self._wait_for_job(await self._host.start(spec))
        return {"id": app_id}

    async def _add_app(self, step: AddApp) -> dict[str, str]:
        """Record the running app, and deploy the current version of it.

        An older controller cannot read a release with new fields, so it is replaced first.
        """
        plan = self._plans[step.app]
        app = await self._records.create_app(await self.app(plan.name))
        artifact = await self.create_artifact(plan.image)
        if not await self._can_controller_decode(self._release(app, plan, artifact.id)):
            await self.stop_all(app.id)
            await self._run_app(RunApp(id=step.app, app=plan))
        return await self._deploy_app(plan)

    async def _can_controller_decode(self, release: Release) -> bool:
        """Return whether the running controller can decode this release.

        The controller refuses any release for a system app. `AppProtected` shows that it decoded the request first.
        """
        fields = {name: getattr(release, name) for name in NewRelease.__struct_fields__}
        try:
            await self._call_controller(
                lambda client: client.send(CREATE_RELEASE(release.app_id, body=NewRelease(**fields)))
            )
        except AppProtected:
            return True
        except Invalid as error:
            log.info("the running controller cannot read the new release: %s", error.message)
            return False
        return True  # the controller accepted the release

    async def _are_jobs_stable_or_current(self, app_id: str, plan: AppPlan) -> bool:
        """Return whether the app's jobs stay up or already use the current image.

        A controller that keeps crashing cannot deploy its own replacement, so the caller must stop it.
        """
        layers = (await self._host.image(plan.image)).layers
        previous_up_ids: set[str] = set()
        deadline_s = clock.monotonic_s() + STABILITY_TIMEOUT_S
        while clock.monotonic_s() < deadline_s:
            jobs = await self._host.jobs({"app": app_id}, active_only=True)
            if any(job.spec.layers == layers for job in jobs):
                return True
            up_ids = {job.spec.id for job in jobs if job.is_up and job.status == "running"}
            if up_ids & previous_up_ids:
                return True
            previous_up_ids = up_ids
            await asyncio.sleep(MIN_UPTIME_S)
        return False

    async def stop_all(self, app_id: str) -> None:
        """Scale an app to zero, so that no controller restarts it, and stop its jobs on all reachable nodes."""
        with contextlib.suppress(AppNotFound, DeploymentInProgress):
            app = await self._records.app(app_id)
            await self._records.set_formation(app.id, app.release_id, lambda _: {})
        nodes_dir = Path(translate.target_host_of(await self._host_instance()).run_dir) / "api" / "nodes"
        other_sockets = [path for path in nodes_dir.glob("*.sock") if path.stem != self.status.host_id]
        for path in other_sockets:
            async with HostClient(f"unix://{path}") as host:
                try:
                    await _stop_jobs(host, app_id)
                except ServiceError as error:
                    log.warning("failed to stop the jobs on %s: %s", path.stem, error.message)
        await _stop_jobs(self._host, app_id)

    async def _prepare_release(self, new_app: App, plan: AppPlan) -> tuple[App, Release, Artifact]:
        """Return the app, release and artifact to run. Switch an existing app's records to the current image."""
        artifact = await self._image_artifact(plan.image)
        release = msgspec.structs.replace(self._release(new_app, plan, artifact.id), number=1)
        try:
            app = await self._records.app(new_app.id)
        except AppNotFound:
            return new_app, release, artifact
        if app.release_id and app.release_id != release.id:
            await self._records.create_artifact(artifact)
            release = await self._records.create_release(release)
            old_counts = (await self._records.formation(app.id, app.release_id)).processes
            await self._records.set_formation(app.id, release.id, lambda _: old_counts or plan.scale)
            await self._records.set_formation(app.id, app.release_id, lambda _: {})
            await self._records.change_app(app.id, lambda old: msgspec.structs.replace(old, release_id=release.id))
        return app, release, artifact

    async def _host_instance(self) -> Instance:
        """Return the host's registration, which appears a moment after the host has started."""
        deadline_s = clock.monotonic_s() + REGISTRATION_TIMEOUT_S
        while clock.monotonic_s() < deadline_s:
            for instance in await self._services.instances(HOST_SERVICE):
                if instance.id == self.status.host_id:
                    return instance
            await asyncio.sleep(POLL_INTERVAL_S)
        raise Unavailable(f"host {self.status.host_id} is not registered in discovery", hint="hostd status")

    async def _wait_for_job(self, job: Job) -> None:
        started_s = clock.monotonic_s()
        deadline_s = started_s + START_TIMEOUT_S
        while not job.is_up:
            if job.status in ("pending", "starting"):
                deadline_s = min(clock.monotonic_s(), started_s + UNPACK_TIMEOUT_S) + START_TIMEOUT_S
            if job.status in TERMINAL_JOB_STATUSES or clock.monotonic_s() > deadline_s:
                raise StepFailed(await self._describe_failure(job), hint=f"hostd log {job.spec.id}", job_id=job.spec.id)
            await _pause(started_s)
            job = await self._host.job(job.spec.id)

    async def _describe_failure(self, job: Job) -> str:
        if job.error is not None:
            return f"job {job.spec.id} could not start: {job.error.message}"
        outcome = (
            f"exited with status {job.exit_status}"
            if job.status in TERMINAL_JOB_STATUSES
            else f"was not up within {START_TIMEOUT_S:g} s"
        )
        try:
            lines = [line.text async for line in self._host.log(job.spec.id, lines=LOG_TAIL_LINES)]
        except ServiceError:
            lines = []
        return f"job {job.spec.id} {outcome}" + "".join(f"\n  {line}" for line in lines)

    # Steps that need the controller

    async def _call_controller(self, action: Callable[[ControllerClient], Awaitable[T]]) -> T:
        """Run `action` against any reachable controller. It is retried, so it must be idempotent."""
        key = self.outputs["controller-key"]["value"]
        deadline_s = clock.monotonic_s() + CONTROLLER_TIMEOUT_S
        last_error = Unavailable("no controller is running", hint=_INSPECT_HINT)
        while clock.monotonic_s() < deadline_s:
            for instance in await self._services.instances("controller"):
                address = instance.https_url
                async with ControllerClient(address, key, peer=self._service_peer("controller")) as client:
                    try:
                        return await action(client)
                    except Unavailable as error:
                        last_error = error
            await asyncio.sleep(POLL_INTERVAL_S)
        raise last_error

    async def create_artifact(self, image: str) -> Artifact:
        """Register one of this host's images, unless it is registered already."""
        return await self._records.create_artifact(await self._image_artifact(image))

    async def _deploy_app(self, plan: AppPlan) -> dict[str, str]:
        """Create or update the app to match the plan, and wait until its jobs are up."""
        new_app = await self.app(plan.name)
        await self._records.create_app(new_app)
        artifact = await self.create_artifact(plan.image)
        desired_release = self._release(new_app, plan, artifact.id)
        if (await self._records.app(new_app.id)).release_id != desired_release.id:
            await self._deploy(new_app, await self._records.create_release(desired_release))
        await self._scale(new_app.id, desired_release.id, plan)
        await self._wait_for_formation(new_app.id, desired_release.id, plan)
        return {"id": new_app.id, "release_id": desired_release.id}

    async def _deploy_dashboard(self, step: DeployDashboard, report: StepReporter) -> None:
        new_app = await self.app(step.app.name)
        if problem := await dashboard.claim_names(self._records, new_app, self.outputs["cluster"]["domain"]):
            report(f"{problem.message} {problem.hint}")
        if app := await dashboard_app(self._records):
            await update_policy(
                self._store, app.id, lambda policy: msgspec.structs.replace(policy, sleep_after_s=step.sleep_after_s)
            )
            artifact = await self.create_artifact(step.app.image)
            try:
                await self._deploy_on_demand(app, self._release(app, step.app, artifact.id), step.app.scale)
            except StepFailed:
                hint = f"See `flynn -a {app.name} log`, and run `hostd bootstrap` to try again."
                await dashboard.publish_problem(self._records, "The deployment of the dashboard failed.", hint)
                raise

    async def _deploy_on_demand(self, app: App, release: Release, counts: dict[str, int]) -> None:
        """Deploy an app that can sleep, which proves that it starts. Then put it to sleep, unless it is in use."""
        if app.release_id == release.id:
            return
        await self._deploy(app, await self._records.create_release(release), counts)
        started_s = clock.monotonic_s()
        deadline_s = started_s + SLEEP_TIMEOUT_S
        await SLEEP_STATES.put(self._store, app.id, DRAINING)  # A router with a request deletes this again.
        while clock.monotonic_s() < deadline_s and await SLEEP_STATES.get(self._store, app.id):
            jobs = await self._call_controller(lambda client: client.send(LIST_JOBS(app.id)))
            if not jobs:
                return
            await _pause(started_s)

    async def change_environment(
        self, name: str, variables: dict[str, str], *, unset: str = "", artifact_id: str = ""
    ) -> None:
        """Redeploy a system app with `variables` set and the variable `unset` removed. Wait until its jobs are up.

        `artifact_id` also replaces its image.
        """
        app = await self._records.app((await self.app(name)).id)
        current = await self._records.release(app.id, app.release_id)
        counts = (await self._records.formation(app.id, current.id)).processes
        env = {key: value for key, value in (current.env | variables).items() if key != unset}
        plan = AppPlan(name=name, image="", env=env, processes=current.processes, scale=counts)
        desired_release = self._release(app, plan, artifact_id or current.artifact_ids[0])
        if (await read_policy(self._store, app.id)).sleep_after_s:
            await self._deploy_on_demand(app, desired_release, counts)
            return
        if desired_release.id != current.id:
            await self._deploy(app, await self._records.create_release(desired_release))
        await self._wait_for_formation(app.id, desired_release.id, plan)

    async def _deploy(self, app: App, release: Release, initial_counts: dict[str, int] | None = None) -> None:
        """Start a deployment, and wait until the controller leader has completed it."""
        try:
            new = NewDeployment(release_id=release.id, processes=initial_counts or {})
            deployment = await rollout.begin(self._records, app, release, new)
        except DeploymentInProgress as error:  # wait for the deployment of an interrupted bootstrap
            deployment = await DeploymentStore(self._records).get(error.detail["deployment_id"])
        started_s = clock.monotonic_s()
        deadline_s = started_s + DEPLOYMENT_TIMEOUT_S
        while not deployment.finished_at:
            if clock.monotonic_s() >= deadline_s:
                message = f"the deployment of {app.name} did not finish within {DEPLOYMENT_TIMEOUT_S:g} s"
                raise StepFailed(message, hint="run `hostd doctor`, then try again", deployment_id=deployment.id)
            await _pause(started_s)
            id = deployment.id
            deployment = await self._call_controller(lambda client: client.send(GET_DEPLOYMENT(id)))  # noqa: B023 (awaited at once)
        if deployment.status == "failed":
            raise StepFailed(f"the deployment failed: {deployment.error}", deployment_id=deployment.id)
        if deployment.new_release_id != release.id:
            await self._deploy(app, release, initial_counts)

    async def _scale(self, app_id: str, release_id: str, plan: AppPlan) -> None:
        """Scale up to the plan's counts, keeping any higher count that an operator has set."""

        def scale_up(current: dict[str, int]) -> dict[str, int]:
            return current | {type: max(count, current.get(type, 0)) for type, count in plan.scale.items()}

        await self._records.set_formation(app_id, release_id, scale_up)

    async def _wait_for_formation(self, app_id: str, release_id: str, plan: AppPlan) -> None:
        started_s = clock.monotonic_s()
        deadline_s = started_s + START_TIMEOUT_S
        while True:
            jobs = await self._call_controller(lambda client: client.send(LIST_JOBS(app_id, query={"all": "1"})))
            jobs = [job for job in jobs if job.release_id == release_id]
            up_jobs = [job for job in jobs if job.state == "up"]
            if all(sum(job.type == type for job in up_jobs) >= count for type, count in plan.scale.items()):
                return
            failed_jobs = [job for job in jobs if job.state in ("crashed", "failed")]
            if clock.monotonic_s() > deadline_s:
                raise StepFailed(
                    f"{plan.name} was not up within {START_TIMEOUT_S:g} s"
                    + (
                        f"; {await self._describe_failure(await self._host.job(failed_jobs[-1].id))}"
                        if failed_jobs
                        else ""
                    ),
                    hint=_INSPECT_HINT,
                )
            await _pause(started_s)

    async def _add_route(self, step: AddRoute) -> str:
        new, app, routes = step.route, await self._records.app(step.app), Routes(self._store)
        route_identity = (new.kind, new.domain, new.path, new.port)
        existing_routes = [
            route
            for route in await routes.list(app.id)
            if (route.kind, route.domain, route.path, route.port) == route_identity
        ]
        route = (
            existing_routes[0] if existing_routes else await routes.add(validation.build_route(new, app, clock.now_s()))
        )
        certificate = {"certificate": new.certificate, "private_key": new.private_key} if new.certificate else {}
        await routes.update(route.id, proxy_token=step.proxy_token, **certificate)
        return route.id

    # Readiness checks

    async def _wait(self, step: WaitStep) -> None:
        deadline_s = clock.monotonic_s() + step.timeout_s
        last_result = "no response"
        while clock.monotonic_s() < deadline_s:
            try:
                if step.tcp:
                    await _connect(step.tcp)
                    return
                last_result = await self._probe_status(step)
                if last_result == str(step.status):
                    return
            except (ServiceError, OSError) as error:
                last_result = str(error) or type(error).__name__
            await asyncio.sleep(POLL_INTERVAL_S)
        raise StepFailed(
            f"{step.tcp or step.url or step.service} was not ready within {step.timeout_s:g} s: {last_result}",
            hint=_INSPECT_HINT,
        )

    async def _probe_status(self, step: WaitStep) -> str:
        url = urlsplit(step.url)
        address, target = f"{url.scheme}://{url.netloc}", url.path + ("?" + url.query if url.query else "")
        if step.service:
            instances = await self._services.instances(step.service)
            if not instances:
                return f"service {step.service} has no instances"
            scheme = "https" if step.service in HTTPS_SERVICES else "http"
            address, target = f"{scheme}://{instances[0].host}:{instances[0].port}", step.path
        headers = {"Host": step.host} if step.host else {}
        async with HttpClient(
            address, timeout_s=5, peer=self._service_peer(step.service) if step.service else None
        ) as http:
            status, _ = await http.exchange("GET", target or "/", headers=headers, timeout_s=5)
        return str(status)


async def _pause(started_s: float) -> None:
    """Sleep between two polls. A long wait means a slow host, where frequent polls take CPU time from the jobs."""
    delay_s = (clock.monotonic_s() - started_s) * _POLL_DELAY_FRACTION
    await asyncio.sleep(max(POLL_INTERVAL_S, min(delay_s, _POLL_INTERVAL_MAX_S)))


async def _stop_jobs(host: HostClient, app_id: str) -> None:
    for job in await host.jobs({"app": app_id}):
        await host.stop(job.spec.id, wait=True)


async def _connect(address: str) -> None:
    parts = urlsplit(f"tcp://{address}")
    async with asyncio.timeout(5):
        _, writer = await asyncio.open_connection(parts.hostname, parts.port)
    writer.close()
