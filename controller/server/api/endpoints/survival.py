"""The handler that predicts what the loss of a node would cost an app."""

from __future__ import annotations

from controller.model.endpoints.nodes import GET_SURVIVAL
from controller.model.survival import SurvivalReport
from controller.model.volume_backups import VolumeBackupReport
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.resources import records
from controller.state.survival import AppPlacement, predict
from hostd.tables import ADDRESS_HOLDER, FLOATING_ADDRESS
from hostd.types.volumes import BUILD_CACHE_VOLUME

endpoints = EndpointGroup()


@endpoints.add(GET_SURVIVAL)
async def get_survival(request: ApiRequest[None]) -> SurvivalReport:
    """Predict the downtime, the lost data and the manual steps after the loss of each node."""
    backend, app, store = request.backend, request.app, request.backend.store.raw
    await backend.jobs.wait_for_hosts()
    names = [resource.name for resource in records.used_by(await backend.resources.inventory.read(), app.id)]
    reports = {report.name: report for report in await backend.volume_backups.reports(app)}
    processes = (await backend.store.release(app.id, app.release_id)).processes if app.release_id else {}
    address, holder = await FLOATING_ADDRESS.get(store), await ADDRESS_HOLDER.get(store)
    placement = AppPlacement(
        app=app.name,
        is_fork=bool(app.fork),
        hosts=list(backend.hosts.fleet.hosts_by_load()),
        down_nodes=backend.hosts.down_nodes(),
        jobs=[job for job in backend.hosts.fleet.jobs_of(app.id) if job.group.type and job.state == "up"],
        tags={type: process.tags for type, process in processes.items()},
        databases=[(await backend.resources.get(name), await backend.resources.backups(name)) for name in names],
        volumes=[
            (volume, reports.get(volume.name, VolumeBackupReport(name=volume.name)))
            for volume in await backend.volumes.list_volumes(app)
            if volume.name != BUILD_CACHE_VOLUME and volume.state != "new"
        ],
        address=address.address if address else "",
        address_holder=holder.node if address and holder else "",
    )
    return predict(placement)
