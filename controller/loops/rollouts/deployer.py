"""Execute the recorded deployments in the controller leader."""

from __future__ import annotations

import asyncio
import logging

from controller.loops.rollouts.rename import RenameRollout
from controller.loops.rollouts.restart import RestartRollout
from controller.loops.rollouts.rollout import Rollout, SchedulerControl
from controller.model.deployments import Deployment
from controller.model.errors import AppNotFound, DeploymentInProgress, DeploymentNotFound
from controller.state.deployments import DeploymentStore
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Internal, ServiceError

log = logging.getLogger(__name__)
_BACKOFF = Backoff(min_s=0.5, max_s=4.0)


class Deployer:
    """Execute recorded deployments. Different apps deploy concurrently, and each app has one deployment at a time."""

    def __init__(
        self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, scheduler: SchedulerControl
    ) -> None:
        self._store = store
        self._deployments = DeploymentStore(store)
        self._desired = desired
        self._hosts = hosts
        self._scheduler = scheduler
        self._rollouts: dict[str, tuple[str, asyncio.Task[None]]] = {}
        """By app ID, the ID of its deployment and the task that executes it."""

    def start(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._desired.subscribe(supervisor.queue("deployer", self._reconcile).add)

    async def _reconcile(self, app_id: str) -> None:
        """Execute an app's active deployment. It is paused while the app is held, as if there were no leader."""
        await self._desired.wait_synced()
        deployment = None if self._desired.is_held(app_id) else self._desired.active_deployment(app_id)
        if app_id in self._rollouts:
            deployment_id, task = self._rollouts[app_id]
            if deployment and deployment.id == deployment_id:
                return
            task.cancel()
            del self._rollouts[app_id]
        if deployment:
            task = self._supervisor.start("rollout", lambda: self._execute(deployment), key=app_id, backoff=_BACKOFF)
            self._rollouts[app_id] = deployment.id, task

    async def _execute(self, deployment: Deployment) -> None:
        rollout_class = RestartRollout if deployment.restart else RenameRollout if deployment.rename else Rollout
        await self._hosts.wait_reported()
        await self._deployments.fence(deployment)  # An earlier attempt must not commit what this one rolls back.
        try:
            await rollout_class(self._store, self._hosts, self._scheduler, deployment).run()
        except (AppNotFound, DeploymentNotFound, DeploymentInProgress) as error:
            log.info("deployment %s abandoned: %s", deployment.id, error.message)
        except ServiceError:
            raise  # The next attempt resumes the rollout.
        except Exception:  # Retrying a bug would keep the app locked forever.
            log.exception("unexpected error in deployment %s", deployment.id)
            await self._deployments.finish(deployment, error=Internal("internal error; see the controller's log"))
