"""`hostd rebase`: rebuild the images with current Debian packages, and move everything that runs onto them.

The command stores no progress. Each run starts from the images that the cluster's records refer to, because a node's
own images may be from before an update. Every node has a new image before any record refers to it.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import click

from controller import tables
from controller.admin import patched_layers, rootcommand
from controller.admin.bootstrap.actions import Bootstrapper
from controller.admin.bootstrap.command import MANIFEST_PATH, load_manifest
from controller.admin.bootstrap.steps import DeployApp, RunApp
from controller.admin.rebase.apps import BUSY_TIMEOUT_S, AppNotMoved, StackMover, poll
from controller.admin.rootcommand import RootClients, print_line
from controller.admin.rotate import DATABASE_RESTART_TIMEOUT_S
from controller.appliances.providers.registry import appliance_image
from controller.model.apps import is_system
from controller.model.extensions import EXTENSIONS_IMAGE
from controller.model.releases import Artifact, Release
from controller.model.resources import Appliance, ImageStatus
from controller.state.dashboard import dashboard_app
from controller.state.resources.images import ApplianceImages
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from discovery.errors import RecordUnreadable
from discovery.kit.cli import CliCommand
from discovery.wire.errors import Conflict, NotFound, ServiceError, Unavailable
from hostd import cluster_version
from hostd.client import HostClient
from hostd.cluster_lock import ClusterLock
from hostd.silences import planned_work
from hostd.tables import NODES, UPDATE_VERSION
from hostd.types.cluster import DATABASE_RESTART_NOTICE
from hostd.types.images import ImageContent, LayerRef
from hostd.types.jobs import JobSpec

T = TypeVar("T")
_BUILDER_APP = "gitreceive"
_BUILDER_VARIABLES = {"stack": "STACK_ARTIFACT", "build": "BUILD_ARTIFACT"}
_RETRY_HINT = "run `hostd rebase` again to finish"


async def _current_release(records: ControllerStore, name: str) -> Release:
    app = await records.app(name)
    return await records.release(app.id, app.release_id)


async def _builder_artifact(records: ControllerStore, image: str) -> Artifact:
    """Return the `stack` or `build` image of new builds."""
    return await records.artifact((await _current_release(records, _BUILDER_APP)).env[_BUILDER_VARIABLES[image]])


class ClusterRebase:
    """One run of `hostd rebase`."""

    def __init__(self, clients: RootClients, lock: ClusterLock) -> None:
        self._clients = clients
        self._store = clients.store
        self._records = ControllerStore(clients.store)
        self._inventory = InventoryStore(clients.store)
        self._appliance_images = ApplianceImages(self._records)
        self._lock = lock

    async def run(self) -> None:
        """Raises `ServiceError`, but not for an app that cannot be moved."""
        await self._check_versions()
        version = await cluster_version.current(self._store)
        await self._begin_phase("[1/5] Rebuilding the images that have newer Debian packages")
        old_images = await self._deployed_images()
        await self._clients.host.adopt_images(old_images)
        async for line in self._clients.host.patch_images(old_images):
            print_line(f"      {line}")
        built = [await self._clients.host.image(name) for name in old_images]
        images = {image.name: ImageContent(layers=image.layers, config=image.config) for image in built}
        await self._begin_phase("[2/5] Copying the images to every node")
        await self._on_nodes(lambda host: host.adopt_images(images))
        await patched_layers.record(self._store, old_images, images)
        appliances = (await self._inventory.read()).appliances.values()
        healthy_counts = {item.name: len(await self._healthy_members(item)) for item in appliances}
        await self._begin_phase("[3/5] Updating the platform's apps")
        await self._update_platform()
        await self._begin_phase("[4/5] Updating database servers")
        if appliances:
            print_line(f"      {DATABASE_RESTART_NOTICE}")
        for name in (await self._appliance_artifacts()).keys() & images.keys():
            if images[name].layers != old_images[name].layers:
                image = images[name]
                await self._appliance_images.use(name, image.layers, image.config, built_at_version=version)
        await self._forget_unused_builds(images["base"])
        await self._wait_for_appliances(healthy_counts)
        await self._begin_phase("[5/5] Moving apps onto the stack and newer runtimes")
        unmoved_names = await self._move_apps()
        await self._remove_old_images(old_images.values())
        await patched_layers.report(self._store, self._clients.host)
        print_line("The platform's images are up to date.")
        if unmoved_names:
            print_line(f"These apps do not use them: {', '.join(unmoved_names)}")

    async def _begin_phase(self, title: str) -> None:
        await self._lock.write()
        print_line(title)

    async def _on_nodes(self, action: Callable[[HostClient], Awaitable[T]]) -> list[T]:
        results = []
        for node in (await NODES.list(self._store)).complete().values():
            try:
                async with self._clients.node(node.id) as host:
                    results.append(await action(host))
            except ServiceError as error:
                hint = error.hint or f"check with `hostd nodes` that every node is up, and then {_RETRY_HINT}"
                raise type(error)(f"node {node.id}: {error.message}", hint=hint) from error
        return results

    async def _check_versions(self) -> None:
        """Refuse to run during an update, because each node's recipes must match the deployed images."""
        version_id = await UPDATE_VERSION.get(self._store) or ""
        for status in await self._on_nodes(lambda host: host.status()):
            if status.version_id != version_id:
                message = f"node {status.host_id} does not run the cluster's version"
                raise Conflict(message, hint="finish the update with `hostd update` first")

    # Images

    async def _platform_apps(self) -> dict[str, str]:
        """Return the image of each deployed system app, in the order of the bootstrap."""
        manifest, dashboard = load_manifest(MANIFEST_PATH), await dashboard_app(self._records)
        if dashboard is None or not dashboard.release_id:
            manifest = manifest.without_dashboard()
        return {step.app.name: step.app.image for step in manifest.steps if isinstance(step, RunApp | DeployApp)}

    async def _appliance_artifacts(self) -> dict[str, Artifact]:
        """Return the on-demand images that are in use."""
        inventory = await self._inventory.read()
        names = set(map(appliance_image, inventory.appliances.values()))
        if inventory.volume_policies:
            names.add("restic")
        ids = {name: (await self._inventory.image(name)).artifact_id for name in sorted(names) if name}
        return {name: await self._records.artifact(id) for name, id in ids.items() if id}

    async def _deployed_images(self) -> dict[str, ImageContent]:
        artifacts = {image: await _builder_artifact(self._records, image) for image in _BUILDER_VARIABLES}
        for app_name, image in (await self._platform_apps()).items():
            release = await _current_release(self._records, app_name)
            # After an interruption, the first app has the newest image.
            artifacts.setdefault(image, await self._records.artifact(release.artifact_ids[0]))
        artifacts |= await self._appliance_artifacts()
        images = {name: ImageContent(layers=item.layers, config=item.config) for name, item in artifacts.items()}
        if extended := images.get(EXTENSIONS_IMAGE):  # It is rebuilt on its parent, even if no server runs that.
            images.setdefault("postgres", ImageContent(layers=extended.layers[:-1], config=extended.config))
        base = ImageContent(layers=images["system"].layers[:1], config=(await self._clients.host.image("base")).config)
        return {"base": base, **images}

    async def _forget_unused_builds(self, base: ImageContent) -> None:
        """Have each unused on-demand image with an older base built again at its next use."""
        used_names = (await self._appliance_artifacts()).keys()
        for name, status in (await tables.APPLIANCE_IMAGES.list(self._store)).readable.items():
            if status.artifact_id and name not in used_names:
                artifact = await tables.ARTIFACTS.get(self._store, status.artifact_id)
                if artifact is None or artifact.layers[0].digest != base.layers[0].digest:
                    await self._inventory.set_image(name, ImageStatus())

    async def _remove_old_images(self, previous_images: Iterable[ImageContent]) -> None:
        """Remove the replaced images that no release needs. `previous_images` stay, for work that is under way."""
        system_ids = {app.id for app in await self._records.apps() if is_system(app)}
        ids = {item.artifact_id for item in (await tables.APPLIANCE_IMAGES.list(self._store)).readable.values()}
        needed_layers = {image.layers for image in previous_images}
        try:
            async for page in self._store.pages(tables.RELEASES.prefix):
                for release in tables.RELEASES.decode_all(page.items).complete().values():
                    if release.app_id not in system_ids:
                        ids.update(release.artifact_ids[:1])
            for id in ids - {""}:
                if artifact := await tables.ARTIFACTS.get(self._store, id):
                    needed_layers.add(artifact.layers)
        except RecordUnreadable as error:
            print_line(f"      Old images are kept, because {error.message}")
            return
        await self._on_nodes(partial(_remove_replaced_images, needed_layers))

    # Jobs

    async def _update_platform(self) -> None:
        async def has_no_push() -> bool:
            return not (await self._store.range(tables.PUSH_LOCKS.prefix)).items

        bootstrapper = await Bootstrapper.open(self._clients)
        bootstrapper.outputs["controller-key"] = await bootstrapper.stored_output("controller-key")
        builder_env = {
            variable: (await bootstrapper.create_artifact(image)).id for image, variable in _BUILDER_VARIABLES.items()
        }
        for name, image in (await self._platform_apps()).items():
            current, artifact = await _current_release(self._records, name), await bootstrapper.create_artifact(image)
            env = builder_env if name == _BUILDER_APP else {}
            if current.artifact_ids == (artifact.id,) and env.items() <= current.env.items():
                continue
            if name == _BUILDER_APP and not await has_no_push():
                print_line("      Waiting for pushes to finish")
                await poll(has_no_push, BUSY_TIMEOUT_S)
            async with planned_work(self._store, "update"):
                await bootstrapper.change_environment(name, env, artifact_id=artifact.id)
            print_line(f"      Deployed {name}")

    async def _healthy_members(self, appliance: Appliance) -> list[JobSpec]:
        reports = (await self._inventory.status(appliance.id)).members.values()
        job_ids = {report.job_id for report in reports if report.role in ("primary", "standby")}
        jobs_by_node = await self._on_nodes(lambda host: host.jobs({"app": appliance.id}, active_only=True))
        return [job.spec for jobs in jobs_by_node for job in jobs if job.spec.id in job_ids]

    async def _wait_for_appliances(self, healthy_counts: dict[str, int]) -> None:
        """Wait until the controller has replaced as many members as were healthy. Raises `Unavailable`."""

        async def is_updated(name: str) -> bool:
            inventory = await self._inventory.read()
            if (appliance := inventory.appliances.get(name)) is None:
                return True
            ids = await self._appliance_images.artifact_ids(appliance_image(appliance))
            digests = [layer.digest for artifact in await self._records.artifacts(ids) for layer in artifact.layers]
            specs = await self._healthy_members(appliance)
            updated_count = sum([layer.digest for layer in spec.layers] == digests for spec in specs)
            return updated_count == len(specs) >= min(healthy_counts[name], len(appliance.members))

        for name, count in healthy_counts.items():
            if not await poll(partial(is_updated, name), DATABASE_RESTART_TIMEOUT_S):
                message = f"the members of {name} did not restart within {DATABASE_RESTART_TIMEOUT_S:g} s"
                raise Unavailable(message, hint=f"see `hostd doctor`, and then {_RETRY_HINT}")
            print_line(f"      {name}: {'up to date' if count else 'not checked, because it was not serving'}")

    async def _move_apps(self) -> list[str]:
        """Move one app at a time, and return the names of those that stay."""
        stack, unmoved_names = await _builder_artifact(self._records, "stack"), []
        mover = StackMover(self._clients, stack, is_retry=False)
        for app in await self._records.apps():
            if is_system(app):
                continue
            try:
                for line in await mover.move(app.id):
                    print_line(f"      {app.name}: {line}")
            except AppNotMoved as error:
                print_line(f"      {app.name}: not moved: {'; '.join(filter(None, [error.message, error.hint]))}")
                unmoved_names.append(app.name)
            with suppress(NotFound, RecordUnreadable):
                await mover.remove_superseded_releases(await self._records.app(app.id))
        return unmoved_names


async def _remove_replaced_images(needed_layers: set[tuple[LayerRef, ...]], host: HostClient) -> None:
    for image in await host.replaced_images():
        if image.layers not in needed_layers:
            with suppress(Conflict, NotFound):  # A job still uses it, or the node has just collected it.
                await host.remove_image(image.name)


async def rebase(run_dir: Path, *, is_within_patch: bool = False) -> None:
    """Patch the images of the cluster of the host whose sockets are in `run_dir`. Raises `ServiceError`."""
    async with (
        rootcommand.connect(run_dir, store_timeout_s=30.0) as clients,
        clients.cluster_lock("rebase", within="patch" if is_within_patch else None) as lock,
    ):
        await ClusterRebase(clients, lock).run()


async def rebase_app(run_dir: Path, name: str) -> None:
    """Move one app onto the stack of new builds, and onto newer runtimes. Raises `AppNotFound` or `AppNotMoved`."""
    async with rootcommand.connect(run_dir, store_timeout_s=30.0) as clients:
        records = ControllerStore(clients.store)
        app = await records.app(name)
        mover = StackMover(clients, await _builder_artifact(records, "stack"), is_retry=True)
        try:
            for line in await mover.move(app.id):
                print_line(f"{app.name}: {line}")
        except AppNotMoved as error:
            raise AppNotMoved.wrapping(error, f"{app.name} was not moved: ") from error


@click.command(
    "hostd rebase",
    cls=CliCommand,
    example="hostd rebase",
    epilog="Without --app, exits with 0 even if some apps keep their old stack or runtime. The output names them.",
)
@rootcommand.run_dir_option
@click.option("--app", metavar="APP", help="Build no image, and move only this app, even if it has failed before.")
@click.option("--within-patch", "is_within_patch", is_flag=True, hidden=True, help="Run under the patch run's lock.")
def rebase_command(run_dir: Path, app: str | None, is_within_patch: bool) -> None:
    """Rebuild the images with current Debian packages, and move apps and databases onto them.

    Only images with newer packages are rebuilt, and only their jobs restart. Apps are deployed without a build or a
    release command. An app that fails its health check stays on its old stack. Apps from a Dockerfile or an image are
    not changed. A database server without a standby is unavailable while it restarts.

    An app's Node.js or Python is replaced with the newest release of its line, such as Node.js 24 or Python 3.12. It
    stays if the app pins its version, brings its own copy or must be built again, and the output says why.

    Every node must be up. After an interruption, run the command again on any node.
    """
    asyncio.run(rebase(run_dir, is_within_patch=is_within_patch) if app is None else rebase_app(run_dir, app))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(rebase_command, argv, interrupt_hint=_RETRY_HINT)


if __name__ == "__main__":
    sys.exit(main())
