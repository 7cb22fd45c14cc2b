"""Execute the recorded deployments in the controller leader."""

from __future__ import annotations

import asyncio
import logging

from controller.apps.rename import RenameRollout
from controller.apps.restart import RestartRollout
from controller.apps.rollout import Rollout
from controller.errors import AppNotFound, DeploymentInProgress, DeploymentNotFound
from controller.scheduler.desired import DesiredState
from controller.scheduler.hosts import HostTracker
from controller.scheduler.loop import UNKNOWN_HOST_TIMEOUT_S, Scheduler
from controller.state.deployments import DeploymentStore
from controller.state.store import ControllerStore
from controller.types import Deployment
from discovery.wire.errors import ServiceError

log = logging.getLogger(__name__)
RETRY_DELAY_S = 1.0


class Deployer:
    """Execute recorded deployments. Different apps deploy concurrently, and each app has one deployment at a time."""

    def __init__(self, store: ControllerStore, desired: DesiredState, hosts: HostTracker, scheduler: Scheduler) -> None:
        self._store = store
        self._deployments = DeploymentStore(store)
        self._desired = desired
        self._hosts = hosts
        self._scheduler = scheduler

    async def run(self) -> None:
        """Execute deployments until cancelled."""
        tasks_by_deployment: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                version = self._desired.notifier.version
                for deployment in self._desired.active_deployments() if self._desired.is_current else []:
                    if deployment.id not in tasks_by_deployment:
                        tasks_by_deployment[deployment.id] = group.create_task(
                            self._execute(deployment), name="deployment"
                        )
                for id in [
                    id
                    for id, task in tasks_by_deployment.items()
                    if task.done() and id not in self._desired.deployments
                ]:
                    del tasks_by_deployment[id]
                await self._desired.notifier.wait(version, 10.0)

    async def _execute(self, deployment: Deployment) -> None:
        """Execute one deployment, retrying while the store or a host is unreachable."""
        rollout_class = RestartRollout if deployment.restart else RenameRollout if deployment.rename else Rollout
        # A new leader must not mistake the jobs that it has not seen yet for jobs that have ended.
        await self._hosts.notifier.wait_until(
            lambda: self._hosts.have_all_hosts_reported(UNKNOWN_HOST_TIMEOUT_S), UNKNOWN_HOST_TIMEOUT_S
        )
        while True:
            try:
                await rollout_class(self._store, self._hosts, self._scheduler, deployment).run()
                return
            except (AppNotFound, DeploymentNotFound, DeploymentInProgress) as error:
                log.info("deployment %s abandoned: %s", deployment.id, error.message)
                return
            except ServiceError as error:
                log.warning("deployment %s interrupted, will retry: %s", deployment.id, error.message)
                await asyncio.sleep(RETRY_DELAY_S)
            except Exception:
                log.exception("unexpected error in deployment %s", deployment.id)
                await self._deployments.finish(deployment, error="internal error; see the controller's log")
                return
