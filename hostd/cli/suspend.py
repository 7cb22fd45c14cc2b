"""`hostd suspend` and `hostd resume`: take one app away from the controller, without its API."""

from __future__ import annotations

import click

from discovery.kit.cli import CliCommand, require_socket_access
from discovery.wire.errors import Unavailable
from hostd.cli.target import DaemonTarget


@click.command("suspend", cls=CliCommand, example="hostd suspend shop --stop")
@click.argument("app")
@click.option("--stop", "stops_jobs", is_flag=True, help="Also stop all of the app's jobs.")
@click.pass_obj
def suspend_app(target: DaemonTarget, app: str, stops_jobs: bool) -> None:
    """Make the controller do no work for an app, and refuse changes to it.

    APP is a name or an ID. No controller needs to be up. Without --stop, the app's jobs keep running, but one that
    ends is not replaced. A cluster admin can still repair or delete the app.
    """
    import asyncio

    from discovery.client import Store
    from hostd import suspension

    config = target.local_config()
    sockets_dir = config.api_socket.parent / "nodes"

    async def suspend() -> list[str]:
        async with Store(f"unix://{config.discovery_socket}") as store:
            app_id = await suspension.suspend(store, sockets_dir, app, stops_jobs=stops_jobs)
            print(f"{app} is suspended until `hostd resume {app}`", flush=True)
            return await suspension.stop_jobs(store, sockets_dir, app_id) if stops_jobs else []

    require_socket_access(config.discovery_socket)
    if failed_node_ids := asyncio.run(suspend()):
        raise Unavailable(
            f"jobs of {app} may still run on these nodes, which did not respond: {', '.join(failed_node_ids)}",
            hint="the controller stops them when it reaches the nodes; you can also run this command again",
        )
    print("Its jobs are stopping." if stops_jobs else "No job was stopped. To stop them, add --stop.")


@click.command("resume", cls=CliCommand, example="hostd resume shop")
@click.argument("app")
@click.pass_obj
def resume_app(target: DaemonTarget, app: str) -> None:
    """End an app's suspension, so that the controller starts its missing jobs."""
    import asyncio

    from discovery.client import Store
    from hostd import suspension

    config = target.local_config()

    async def resume() -> None:
        async with Store(f"unix://{config.discovery_socket}") as store:
            await suspension.resume(store, app)

    require_socket_access(config.discovery_socket)
    asyncio.run(resume())
    print(f"{app} is no longer suspended")
