"""The entry point of the `flynn` command, which deploys and manages apps."""

from __future__ import annotations

import re
import sys

import click

from controller.cli import output
from controller.cli.equivalents import find_equivalent
from controller.cli.options import HAS_SEPARATOR, app_option, cluster_option, json_option
from discovery.kit.cli import CliGroup, completion_command, run_cli
from discovery.wire.errors import Invalid
from discovery.wire.version import VERSION

COMMANDS = {
    "cluster": "controller.cli.cluster:group",
    "key": "controller.cli.key:group",
    "login": "controller.cli.auth.login:login",
    "logout": "controller.cli.auth.login:logout",
    "create": "controller.cli.app:create",
    "deploy": "controller.cli.deploy:deploy",
    "apps": "controller.cli.app:list_apps",
    "info": "controller.cli.app:info",
    "open": "controller.cli.edge.urls:open_app",
    "dashboard": "controller.cli.edge.urls:open_dashboard",
    "rename": "controller.cli.rename:rename",
    "delete": "controller.cli.app:delete",
    "trash": "controller.cli.trash:group",
    "export": "controller.cli.app_file:export",
    "apply": "controller.cli.app_file:apply",
    "catalog": "controller.cli.compose.catalog:group",
    "compose": "controller.cli.compose.commands:group",
    "scale": "controller.cli.scale:scale",
    "autoscale": "controller.cli.edge.autoscale:group",
    "sleep": "controller.cli.edge.sleep:group",
    "ps": "controller.cli.job:ps",
    "restart": "controller.cli.restart:restart",
    "kill": "controller.cli.job:kill",
    "run": "controller.cli.job:run",
    "exec": "controller.cli.exec:exec_in_job",
    "cp": "controller.cli.copy:copy",
    "tunnel": "controller.cli.tunnel.commands:tunnel",
    "local": "controller.cli.tunnel.commands:local",
    "mcp": "controller.cli.mcp.command:mcp",
    "cron": "controller.cli.cron:group",
    "log": "controller.cli.log:log",
    "metrics": "controller.cli.metrics:metrics",
    "drain": "controller.cli.drain:group",
    "access-log": "controller.cli.edge.access_log:group",
    "env": "controller.cli.env:group",
    "grant": "controller.cli.grant:group",
    "limit": "controller.cli.limit:group",
    "healthcheck": "controller.cli.healthcheck:group",
    "volume": "controller.cli.volume:group",
    "resource": "controller.cli.resources.manage:group",
    "pg": "controller.cli.resources.engines:pg",
    "redis": "controller.cli.resources.engines:redis",
    "mysql": "controller.cli.resources.engines:mysql",
    "route": "controller.cli.edge.route:group",
    "cert": "controller.cli.edge.cert:group",
    "maintenance": "controller.cli.edge.maintenance:group",
    "page": "controller.cli.edge.page:group",
    "port": "controller.cli.port:group",
    "link": "controller.cli.link:group",
    "network": "controller.cli.network:group",
    "release": "controller.cli.release:group",
    "history": "controller.cli.history:history",
    "rehearsal": "controller.cli.rehearsal:group",
    "promote": "controller.cli.promote:promote",
    "registry": "controller.cli.registry:group",
    "remote": "controller.cli.remote:group",
    "repository": "controller.cli.repository:group",
    "source": "controller.cli.source:group",
    "deploys": "controller.cli.attempts:group",
    "webhook": "controller.cli.webhook:group",
    "review": "controller.cli.review:group",
    "fork": "controller.cli.fork:group",
    "problems": "controller.cli.alert:list_problems",
    "alert": "controller.cli.alert:group",
    "node": "controller.cli.node:group",
    "user": "controller.cli.auth.user:group",
    "team": "controller.cli.auth.team:group",
    "token": "controller.cli.auth.token:group",
    "audit": "controller.cli.audit:audit",
    "change": "controller.cli.change:group",
    "deployment": "controller.cli.deployment:group",
}
HELP_SECTIONS = {
    "Get started": ("login", "create", "deploy", "open", "log", "env", "ps"),
    "Apps": ("apps", "info", "dashboard", "catalog", "compose", "apply", "export", "rename", "delete", "trash"),
    "Releases and sources": (
        "source",
        "deploys",
        "release",
        "history",
        "rehearsal",
        "promote",
        "deployment",
        "change",
        "review",
        "webhook",
        "registry",
        "remote",
        "repository",
    ),
    "Processes": ("scale", "restart", "kill", "limit", "healthcheck", "autoscale", "sleep", "cron"),
    "Develop and debug": ("fork", "run", "exec", "cp", "tunnel", "local", "mcp"),
    "Databases and storage": ("resource", "pg", "mysql", "redis", "volume"),
    "Domains and networking": ("route", "cert", "maintenance", "page", "port", "link", "network"),
    "Monitoring": ("problems", "metrics", "alert", "drain", "access-log", "node"),
    "Users and access": ("user", "team", "token", "key", "grant", "audit"),
    "This client": ("cluster", "logout", "completion", "version", "help"),
}
"""The headings of `flynn --help`. Every command appears under exactly one."""
COMMAND_ALIASES = {
    "server": "cluster",
    "logs": "log",
    "drains": "drain",
    "grants": "grant",
    "keys": "key",
    "users": "user",
    "teams": "team",
    "tokens": "token",
    "registries": "registry",
    "resources": "resource",
    "postgres": "pg",
    "routes": "route",
    "certs": "cert",
    "alerts": "alert",
    "nodes": "node",
    "ports": "port",
    "webhooks": "webhook",
    "releases": "release",
    "deployments": "deployment",
}
_SELECTION_OPTIONS = ("-a", "--app", "--cluster")


class FlynnGroup(CliGroup):
    """The root group. It also accepts Flynn's original spellings with dashes, such as `route-add-http`."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by task."""
        name_width = max(map(len, self.list_commands(ctx)))
        summary_width = formatter.width - name_width - 6  # The margins of click's own list.
        for heading, names in HELP_SECTIONS.items():
            commands = {name.ljust(name_width): self.get_command(ctx, name) for name in names}
            with formatter.section(heading):
                formatter.write_dl(
                    [(name, command.get_short_help_str(summary_width)) for name, command in commands.items() if command]
                )

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a command. Raises `Invalid`, with the equivalent, for a command of Heroku, Dokku or Fly."""
        parts = args[0].split("-")
        if isinstance(self.get_command(ctx, parts[0]), click.Group):
            args = [*parts, *args[1:]]
        ctx.meta[HAS_SEPARATOR] = "--" in args
        names, selection, rest = self._split(ctx, args)
        if not ctx.resilient_parsing:
            self._refuse_foreign_command(ctx, names, rest)
        return super().resolve_command(ctx, [*names, *selection, *rest])

    def _split(self, ctx: click.Context, args: list[str]) -> tuple[list[str], list[str], list[str]]:
        """Split `env -a shop set A=1` into the names of commands, the options between them, and the remainder."""
        names: list[str] = []
        selection: list[str] = []
        command: click.Command = self
        while args and isinstance(command, click.Group):
            if args[0] in _SELECTION_OPTIONS or re.match("-a|--app=|--cluster=", args[0]):
                count = 2 if args[0] in _SELECTION_OPTIONS else 1
                selection, args = selection + args[:count], args[count:]
            elif subcommand := command.get_command(ctx, args[0]):
                command, names, args = subcommand, [*names, args[0]], args[1:]
            else:
                break
        return names, selection, args

    def _refuse_foreign_command(self, ctx: click.Context, names: list[str], rest: list[str]) -> None:
        if names in (["run"], ["local"]):  # Their arguments are the user's own command.
            return
        words = [*names, *rest] if names else [*rest[0].split(":"), *rest[1:]]
        known_names = self._split(ctx, words)[0]
        foreign, command = find_equivalent(words[:3], len(known_names)) or ("", "")
        if not names:  # Many commands differ only in their colons, such as `maintenance:on`.
            foreign, command = rest[0], command or " ".join(known_names)
        if command:
            raise Invalid(f"unknown command {foreign!r} for `flynn`", hint=f"use `flynn {command}`")


@click.group(
    cls=FlynnGroup,
    lazy_commands=COMMANDS,
    aliases=COMMAND_ALIASES,
    invoke_without_command=True,
    example="flynn create example && git push flynn main && flynn scale web=3",
)
@app_option("-a", "--app")
@cluster_option("-c", "--cluster")
@click.version_option(VERSION, message="flynn %(version)s")
@click.pass_context
def flynn(ctx: click.Context) -> None:
    """Deploy and manage apps on a cluster.

    Clusters are configured in ~/.flynnrc, or in the file that FLYNNRC names. Subcommands can also be written with
    dashes: `flynn key-add`, `flynn route-add-http`, `flynn server-add` (for `flynn cluster add`).
    """
    if ctx.invoked_subcommand is None:
        print(ctx.get_help())


flynn.add_command(completion_command("flynn"))


@flynn.command("version", example="flynn version")
@json_option
def version(is_json: bool) -> None:
    """Print the version of this command."""
    if is_json:
        output.print_json({"version": VERSION})
    else:
        print(f"flynn {VERSION}")


@flynn.command("help", example="flynn help route add http")
@click.argument("command", nargs=-1)
@click.pass_context
def show_help(ctx: click.Context, command: tuple[str, ...]) -> None:
    """Show help for a command."""
    ctx, remaining_args = ctx.find_root(), list(command)
    while remaining_args and isinstance(ctx.command, click.Group):
        name, subcommand, remaining_args = ctx.command.resolve_command(ctx, remaining_args)
        if subcommand is not None:
            ctx = click.Context(subcommand, ctx, name)
    print(ctx.get_help())


def main(argv: list[str] | None = None) -> int:
    """Run a command line (by default `sys.argv`) and return its exit status."""
    return run_cli(flynn, argv)


if __name__ == "__main__":
    sys.exit(main())
