"""`hostd domain`: show or change the domain under which apps have their default routes.

One transaction switches the domain and records the old one. From then on, a route under either domain serves both
names (`router.names.host_names`). The default routes are moved afterwards, so an interruption breaks no name.

The controller's route is never moved. Clients connect to it by its initial name and verify its pinned certificate.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import click
from msgspec.structs import replace

from controller import tables
from controller.admin import rootcommand
from controller.admin.bootstrap import dashboard
from controller.admin.bootstrap.command import parse_domain
from controller.admin.rootcommand import print_line
from controller.cli import output
from controller.model.apps import App, is_system
from controller.state.dashboard import DASHBOARD, dashboard_app, dashboard_origins
from controller.state.domains import PLACEHOLDER_DOMAINS, external_address, with_aliases
from controller.state.shared_names import were_shared
from controller.state.store import ControllerStore
from controller.state.webhooks.service import ROUTE_APP
from discovery import clock
from discovery.client import Store, compare_revision
from discovery.kit.cli import CliGroup
from discovery.kit.table import Transaction, transact
from discovery.types import Delete, Put
from discovery.wire.errors import Conflict, Invalid, NotFound, Unavailable
from hostd.client import NodeRecords
from hostd.tables import NODES
from hostd.types.cluster import Node
from router.certificates import Certificates, certificate_record
from router.errors import InvalidCertificate
from router.names import canonical_name, cluster_suffix
from router.routes import Routes, find_other_owners, route_key, route_name
from router.settings import read_settings, update_settings
from router.tables import LAST_ADDED, ROUTES, SETTINGS
from router.types import EdgeSettings, Route

MOVED_ROUTES_MAX = 50
"""The most routes of one app that fit into one transaction."""


async def current_settings(store: Store) -> EdgeSettings:
    """Return the routers' settings with the cluster's domain. Raises `Unavailable` if it is not bootstrapped."""
    settings = await read_settings(store)
    if settings.domain:
        return settings
    if (cluster := await tables.BOOTSTRAP_OUTPUTS.get(store, "cluster")) is None:
        raise Unavailable("this cluster has not been bootstrapped", hint="run `hostd bootstrap`")
    return replace(settings, domain=cluster["domain"])


async def set_domain(store: Store, domain: str) -> None:
    """Make `domain` the cluster's domain, and move the default routes. Safe to repeat.

    Raises:
        Conflict: Two apps would claim the same name. Nothing has changed.
    """

    async def switch(transaction: Transaction) -> None:
        await transaction.get(LAST_ADDED)
        await transaction.get(SETTINGS)
        old = await current_settings(store)
        if old.domain != domain:
            previous_domains = tuple(name for name in (*old.previous_domains, old.domain) if name != domain)
            new = replace(old, domain=domain, previous_domains=previous_domains)
            await _check_names(store, new)
            await transaction.put(SETTINGS, "", with_aliases(new, await _all_nodes(store)))
            transaction.add(Put(LAST_ADDED.key(), b""))

    await transact(store, switch)
    await _move_default_routes(store)


async def forget_domain(store: Store, domain: str) -> None:
    """Stop serving the aliases under an earlier domain. Raises `NotFound` if the cluster did not have it."""
    if domain not in (await current_settings(store)).previous_domains:
        raise NotFound(f"{domain} is not an earlier domain of this cluster", hint="`hostd domain` lists them")
    await _move_default_routes(store)
    await _remove_webhook_route(store, domain)
    nodes = await _all_nodes(store)

    def change(settings: EdgeSettings) -> EdgeSettings:
        previous_domains = tuple(name for name in settings.previous_domains if name != domain)
        return with_aliases(replace(settings, previous_domains=previous_domains), nodes)

    await update_settings(store, change)


async def set_dashboard_domain(store: Store, name: str) -> None:
    """Serve the dashboard only at `name`, or under the cluster's domain again if it is empty. Safe to repeat.

    Raises:
        Invalid: The name is under one of the apps' domains.
        NotFound: The dashboard is not installed.
        RouteExists: An app has the name.
    """
    records, settings = ControllerStore(store), await current_settings(store)
    if suffix := cluster_suffix(name, settings):
        raise Invalid(f"{name} is under the apps' domain {suffix}", hint="choose a name outside it, or use --reset")
    if (app := await dashboard_app(records)) is None:
        raise NotFound("the dashboard is not installed", hint="see `hostd doctor`")
    await dashboard.set_route(records, app, settings.domain, name)


async def _all_nodes(store: Store) -> list[Node]:
    return list((await NODES.list(store)).complete().values())


async def _remove_webhook_route(store: Store, domain: str) -> None:
    """Remove the route that the controller added under an earlier domain. No user can, since a system app owns it."""
    routes, owner_id = Routes(store), await tables.APP_NAMES.get(store, ROUTE_APP)
    for route in await routes.list():
        if route.owner == owner_id and route.domain == f"{ROUTE_APP}.{domain}":
            await routes.remove(route.id)


async def _check_names(store: Store, settings: EdgeSettings) -> None:
    """Raise `Conflict` if a route under the new domain has a name that another app would get."""
    if cluster_suffix(settings.dashboard_domain, settings):
        raise Conflict(
            f"the dashboard's separate domain {settings.dashboard_domain} is under {settings.domain}",
            hint="choose another domain, or run `hostd domain dashboard --reset`",
        )
    routes = list((await ROUTES.list(store)).complete().values())
    app_names = {id: app.name for id, app in (await tables.APPS.list(store)).complete().items()}
    for route in (route for route in routes if cluster_suffix(route.domain, settings) == settings.domain):
        # A wildcard for a parent of the domain is no conflict, as default routes are exempt from it.
        other_routes = [r for r in routes if r.owner != route.owner and cluster_suffix(r.domain, settings)]
        for other in find_other_owners(route, other_routes, settings, is_default=not route.domain.startswith("*")):
            if were_shared(route, other):
                continue
            name, other_name = (app_names.get(owner, "(deleted)") for owner in (route.owner, other.owner))
            raise Conflict(
                f"app {other_name} would get {canonical_name(other.domain, settings)}, "
                f"but app {name} has the route {route_name(route)}",
                hint=f"choose another domain, or run `flynn -a {name} route remove {route.id}`",
            )


async def _move_default_routes(store: Store) -> None:
    """Move each app's routes for `APP.EARLIER_DOMAIN` together, because some paths may protect others."""

    async def move(app: App, transaction: Transaction) -> None:
        await transaction.get(LAST_ADDED)
        settings = await current_settings(store)
        items = {
            item.key: item
            for domain in (settings.domain, *settings.previous_domains)
            for item in (await store.range(ROUTES.key(f"http/{app.name}.{domain}/"))).items
        }
        own_routes = [route for route in ROUTES.decode_all(items.values()).complete().values() if route.owner == app.id]
        routes, new_domain = _routes_to_move(app, own_routes, settings)
        for route in routes:
            await _keep_certificate(store, route)
            item = items[route_key(route)]
            moved = replace(route, domain=new_domain, certificate="", private_key="")
            transaction.require(compare_revision(item.key, item.mod_revision))
            transaction.add(Delete(item.key), Put(route_key(moved), ROUTES.encode(moved, replacing=item.value)))

    for app in (await tables.APPS.list(store)).complete().values():
        if not is_system(app) or app.name == DASHBOARD:
            await transact(store, partial(move, app))


def _routes_to_move(app: App, routes: Sequence[Route], settings: EdgeSettings) -> tuple[list[Route], str]:
    """Return the app's default routes and their new domain. An app that already has a route for it keeps both."""
    new_domain, http_routes = f"{app.name}.{settings.domain}", [route for route in routes if route.kind == "http"]
    if all(route.domain != new_domain for route in http_routes):
        for domain in reversed(settings.previous_domains):
            old_routes = [route for route in http_routes if route.domain == f"{app.name}.{domain}"]
            # A route that redirects to the new name would then redirect to itself.
            if 0 < len(old_routes) <= MOVED_ROUTES_MAX and all(r.redirect_host != new_domain for r in old_routes):
                return old_routes, new_domain
    return [], new_domain


async def _keep_certificate(store: Store, route: Route) -> None:
    """Store a route's own certificate as the record of its old name, which clients of that name still need."""
    if route.certificate:
        try:
            record = certificate_record(
                route.domain, "custom", route.certificate, route.private_key, now_s=clock.now_s(), owner=route.owner
            )
        except InvalidCertificate as error:
            print_line(f"Dropping the certificate of {route.domain}: {error.message}")
        else:
            await Certificates(store).put(record)


async def describe(store: Store) -> str:
    """Describe the names at which apps answer, and the DNS records that they need."""
    nodes = [node for node in await NodeRecords(store).list() if not node.is_superseded]
    settings = with_aliases(await current_settings(store), nodes)
    lines = [f"The cluster's domain is {settings.domain}. Apps answer at:"]
    lines += [f"  APP.{domain}" for domain in (settings.domain, *settings.alias_domains)]
    if settings.domain in PLACEHOLDER_DOMAINS:
        lines.append("To use a domain of your own, run: hostd domain set apps.example.com")
    elif not f".{settings.domain}".endswith((".localhost", ".sslip.io")):
        lines.append("The domain needs these DNS records. For a node behind NAT, use its public address:")
        lines += [f"  *.{settings.domain}.  A  {external_address(node)}" for node in nodes]
    if origins := await dashboard_origins(ControllerStore(store)):
        lines.append(f"The dashboard is at {origins[0]}")
    if settings.dashboard_domain:
        lines.append("It needs these DNS records:")
        lines += [f"  {settings.dashboard_domain}.  A  {external_address(node)}" for node in nodes]
    return "\n".join(lines)


def _run(run_dir: Path, action: Callable[[Store], Awaitable[None]] | None = None, *, is_json: bool = False) -> None:
    async def run() -> None:
        async with rootcommand.connect(run_dir) as clients:
            if action:
                async with clients.cluster_lock("domain"):
                    await action(clients.store)
            if is_json:
                settings = await current_settings(clients.store)
                fields = ("domain", "previous_domains", "alias_domains", "dashboard_domain")
                output.print_json({name: getattr(settings, name) for name in fields})
            else:
                print_line(await describe(clients.store))

    asyncio.run(run())


@click.group("hostd domain", cls=CliGroup, invoke_without_command=True, example="hostd domain")
@rootcommand.run_dir_option
@click.option("--json", "is_json", is_flag=True, help="Print JSON.")
@click.pass_context
def domain_command(ctx: click.Context, run_dir: Path, is_json: bool) -> None:
    """Show or change the cluster's domain."""
    ctx.obj = run_dir
    if ctx.invoked_subcommand is None:
        _run(run_dir, is_json=is_json)


@domain_command.command(
    "set",
    example="hostd domain set apps.example.com",
    epilog="Exits with 75 if another app has a route for an app's new name.",
)
@click.argument("domain", help="Apps are served at APP.DOMAIN.")
@click.pass_obj
def set_command(run_dir: Path, domain: str) -> None:
    """Change the domain, and print the DNS records to create.

    The default routes move to the new domain with their options. The old names keep working, as do existing `flynn`
    configurations and git remotes. No app is restarted. It is safe to interrupt the command and run it again.
    """
    new_domain = parse_domain(domain)
    _run(run_dir, lambda store: set_domain(store, new_domain))


@domain_command.command("forget", example="hostd domain forget old.example.com")
@click.argument("domain", help="An earlier domain of the cluster.")
@click.pass_obj
def forget_command(run_dir: Path, domain: str) -> None:
    """Stop serving apps under an earlier domain.

    Routes that were added for a name under it remain, but lose their aliases.
    """
    old_domain = parse_domain(domain)
    _run(run_dir, lambda store: forget_domain(store, old_domain))


@domain_command.command(
    "dashboard",
    example="hostd domain dashboard admin.example.net",
    epilog="Exits with 75 if an app has a route for the name.",
)
@click.argument("host", required=False, help="A host name outside the apps' domain.")
@click.option("--reset", is_flag=True, help="Serve the dashboard at dashboard.DOMAIN again.")
@click.pass_obj
def dashboard_command(run_dir: Path, host: str | None, reset: bool) -> None:
    """Serve the dashboard only at a separate domain.

    Its previous names stop working. Browsers bind sessions and passkeys to a host name, so users must sign in again
    and register new passkeys.
    """
    if bool(host) == reset:
        raise click.UsageError("give either HOST or --reset")
    name = parse_domain(host) if host else ""
    _run(run_dir, lambda store: set_dashboard_domain(store, name))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(domain_command, argv)


if __name__ == "__main__":
    sys.exit(main())
