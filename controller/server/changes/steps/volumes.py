"""What a change does to volumes besides mounting them."""

from __future__ import annotations

from contextlib import suppress

from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.volumes import LIST_VOLUMES, RESIZE_VOLUME
from controller.model.errors import ChangeFailed, VolumeUnavailable
from controller.model.quotas import format_amount
from controller.model.releases import Release
from controller.model.volumes import AppVolume, VolumeResize
from controller.server.changes.engine.run import ChangeRun
from discovery.wire.errors import ServiceError
from hostd.types.volumes import is_volume_smaller


async def resize_volume(run: ChangeRun, app_id: str, name: str, new: VolumeResize) -> None:
    """Enlarge a volume, and check the size that its node reports. One that does not exist yet is skipped.

    This precedes the deploy, whose jobs may not start on a full volume.
    """
    api = run.api

    async def copies(query: dict[str, str]) -> list[AppVolume]:
        return [volume for volume in await api.send(LIST_VOLUMES(app_id, query=query)) if volume.name == name]

    async def has_grown() -> bool:
        growing = [volume for volume in await copies({}) if volume.growing_to_bytes]
        if growing and growing[0].node_state != "up":
            raise VolumeUnavailable(growing[0].problem)
        return not growing

    async def up_count() -> int:
        return sum(job.state == "up" for job in await api.send(LIST_JOBS(app_id)) if job.type)

    async def are_jobs_back() -> bool:
        return await up_count() >= old_up_count

    old_up_count = await up_count()
    await api.send(RESIZE_VOLUME(app_id, name, body=new))
    if not await has_grown():
        run.print(f"Enlarging {name}; its processes are stopped meanwhile", is_notice=True)
        await api.wait_until(app_id, has_grown, None)
        if not await api.wait_until(app_id, are_jobs_back, (await api.send(GET_APP(app_id))).deploy_timeout_s):
            run.print("Warning: not all of its jobs are up again; see `flynn ps`", is_notice=True)
    for volume in await copies({"usage": ""}):
        if volume.size_bytes and is_volume_smaller(volume.size_bytes, new.size_bytes):
            message = f"volume {name} did not grow: {volume.error or 'it was replaced meanwhile'}"
            raise ChangeFailed(message, hint="run `hostd doctor` on its node, and try again")
        if volume.size_bytes:
            run.print(f"Volume {name} has {format_amount('disk_bytes', volume.size_bytes)} on node {volume.host_id}")


async def remove_unused_volumes(run: ChangeRun, failed: Release, base: Release) -> None:
    """Remove the volumes that a failed release has added, if their nodes confirm that no job has ever mounted them."""
    records = await run.api.store.volumes(failed.app_id)
    for name in (_volume_names(failed) - _volume_names(base)) & records.keys():
        volume = records[name]
        host = run.api.forks.hosts.by_id.get(volume.host_id)
        if host is None or volume.move or volume.obsolete_copies:
            continue
        with suppress(ServiceError):  # An empty volume that stays does no harm.
            on_host = await host.client.get_volume(volume.name_on_host)
            # The record goes first, because a record without its volume would be reported as lost data.
            if on_host.is_placeholder and not on_host.used_by and await run.api.store.delete_volume(volume):
                await host.client.remove_volume(volume.name_on_host)


def _volume_names(release: Release) -> set[str]:
    return {mount.name for process in release.processes.values() for mount in process.volumes}
