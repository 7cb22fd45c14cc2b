"""`hostd bootstrap`: start the platform on a host, and print the `flynn cluster add` command for it.

Every step is idempotent, so running the command again resumes after a failure. The command refuses to start if another
program uses one of the router's ports, or if the cluster already has a different domain.
"""

from __future__ import annotations

import asyncio
import datetime
import itertools
import logging
import os
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import click
import msgspec

from controller.admin import patched_layers, rootcommand
from controller.admin.bootstrap import ports
from controller.admin.bootstrap.actions import HOST_TIMEOUT_S, Bootstrapper, StepReporter
from controller.admin.bootstrap.steps import (
    AnyStep,
    BootstrapManifest,
    DeployApp,
    GenRandom,
    LogStep,
    RunApp,
    parse_manifest,
    substitute,
)
from controller.cli import config
from controller.cli.cluster import VERIFY_TIMEOUT_S
from controller.cli.config import GIT_PORT, parse_cluster
from controller.cli.session import ClusterClient, refresh_cluster_profile
from controller.model.errors import DomainMismatch
from controller.state.domains import sslip_domain
from discovery import clock
from discovery.client import Store
from discovery.kit.cli import CliCommand
from discovery.wire.errors import Invalid, ServiceError, Unavailable
from hostd.cluster_lock import ClusterOperation
from router.names import is_host_name
from router.settings import read_settings

DEFAULT_DOMAIN = "cluster.test"
MANIFEST_PATH = Path(__file__).parent / "manifest.json"
_STEP_RETRIES_MAX = 2
BUCKET_OUTPUT = "bucket"
"""The name of the stored output that holds the bucket setting of `hostd blobstore`."""


class StepPrinter:
    """Print each step as `HH:MM:SS.micros action id [text]`, or as one JSON object per line."""

    def __init__(self, *, is_json: bool, hides_key: bool = False) -> None:
        self._is_json = is_json
        self._hides_key = hides_key

    def print_step(self, step: AnyStep, state: str, text: str = "") -> None:
        """Print one event of a step. `state` is "start", "info", "error" or "done" (printed only as JSON)."""
        if self._hides_key and state == "info" and isinstance(step, GenRandom | LogStep):
            return
        now_s = clock.now_s()
        if self._is_json:
            line = {"timestamp": now_s, "action": step.action, "id": step.id, "state": state, "text": text}
            print(msgspec.json.encode(line).decode(), flush=True)
        elif state != "done":
            local_time = datetime.datetime.fromtimestamp(now_s).astimezone()
            prefix = "error: " if state == "error" else ""
            print(f"{local_time:%H:%M:%S.%f} {step.action} {step.id} {prefix}{text}".rstrip(), flush=True)


def router_ports(manifest: BootstrapManifest) -> list[int]:
    """Return the fixed ports that the manifest's jobs need on the host."""
    plans = [step.app for step in manifest.steps if isinstance(step, RunApp | DeployApp)]
    return sorted(
        {port.number for plan in plans for process in plan.processes.values() for port in process.ports if port.number}
    )


async def ensure_domain(bootstrapper: Bootstrapper, store: Store, domain: str, default: str = DEFAULT_DOMAIN) -> None:
    """Store the initial domain on the first run. The controller keeps its name under it after `hostd domain set`.

    Raises `DomainMismatch` if a later run passes a domain that the cluster neither has nor had.
    """
    initial_domain = (await bootstrapper.get_or_create("cluster", lambda: {"domain": domain or default}))["domain"]
    settings = await read_settings(store)
    if domain and domain not in (initial_domain, settings.domain, *settings.previous_domains):
        raise DomainMismatch(
            f"this cluster's domain is {settings.domain or initial_domain}, not {domain}",
            hint=f"change it with `hostd domain set {domain}`",
        )


async def cluster_outputs(bootstrapper: Bootstrapper) -> dict[str, str]:
    """Return the values of the manifest's `{{cluster.*}}`. Raises `StepFailed` if no domain is stored yet."""
    status = bootstrapper.status
    return {
        "domain": (await bootstrapper.stored_output("cluster"))["domain"],
        "host_ip": status.host_ip,
        "external_ip": status.external_ip,
        "git_address": f"{status.external_ip}:{GIT_PORT}",
        "bucket": (await bootstrapper.get_or_create(BUCKET_OUTPUT, lambda: {"access": ""}))["access"],
    }


async def _run_with_retries(bootstrapper: Bootstrapper, step: AnyStep, report: StepReporter) -> dict[str, str]:
    """Run a step. Repeat it if a request fails, which happens on a slow host while the platform's jobs start."""
    for _ in range(_STEP_RETRIES_MAX):
        try:
            return await bootstrapper.run_step(step, report)
        except Unavailable as error:
            report(f"retrying after: {error.message}")
    return await bootstrapper.run_step(step, report)


async def run_steps(bootstrapper: Bootstrapper, manifest: BootstrapManifest, printer: StepPrinter) -> None:
    """Run the steps in order, and stop at the first failure. Consecutive `deploy-app` steps run concurrently."""

    async def run(manifest_step: AnyStep) -> None:
        step = substitute(manifest_step, bootstrapper.outputs)
        printer.print_step(step, "start")
        try:
            output = await _run_with_retries(bootstrapper, step, lambda text: printer.print_step(step, "info", text))
        except ServiceError as error:
            printer.print_step(step, "error", error.message)
            raise
        bootstrapper.outputs[step.id] = output
        printer.print_step(step, "done")

    for is_deployment, steps in itertools.groupby(manifest.steps, lambda step: isinstance(step, DeployApp)):
        if is_deployment:
            errors = await asyncio.gather(*map(run, steps), return_exceptions=True)
            for error in filter(None, errors):
                raise error
        else:
            for step in steps:
                await run(step)


def configure_cli(bootstrapper: Bootstrapper, host_socket: Path) -> None:
    """Add the cluster to the current user's `flynn` configuration. Raises `Invalid` if that cannot be written."""
    cluster, key = bootstrapper.outputs["cluster"], bootstrapper.outputs["controller-key"]["value"]
    pin = bootstrapper.outputs["controller-cert"]["pin"]
    entry = parse_cluster(
        "default", cluster["domain"], key, f"{cluster['host_ip']}:{GIT_PORT}", pin, cluster["host_ip"]
    )
    entry = msgspec.structs.replace(entry, host_socket=str(host_socket))
    config.save(config.load().with_cluster(entry, is_default=True, is_forced=True))
    refresh_cluster_profile(entry, ClusterClient(entry, VERIFY_TIMEOUT_S))
    print("Cluster 'default' added (default)")


async def bootstrap(
    run_dir: Path,
    domain: str,
    printer: StepPrinter,
    *,
    manifest: BootstrapManifest,
    should_configure_cli: bool = False,
    should_run_steps: bool = True,
    default_domain: str = DEFAULT_DOMAIN,
    within: ClusterOperation | None = None,
) -> None:
    """Start the platform on the host whose sockets are in `run_dir`. A failed step is printed, then raised.

    `should_configure_cli` also adds the cluster to the current user's `flynn` configuration. If `should_run_steps` is
    false, the steps are skipped, and the cluster must already be bootstrapped. `within` is the operation that
    has started this one.
    """
    async with rootcommand.connect(run_dir, store_timeout_s=HOST_TIMEOUT_S) as clients, AsyncExitStack() as stack:
        bootstrapper = await Bootstrapper.open(clients)
        if should_run_steps:
            await stack.enter_async_context(clients.cluster_lock("bootstrap", within=within))
        await ensure_domain(bootstrapper, clients.store, domain, default_domain)
        bootstrapper.outputs["cluster"] = await cluster_outputs(bootstrapper)
        if should_run_steps:
            await run_steps(bootstrapper, manifest, printer)
            await patched_layers.report(clients.store, clients.host)
        else:
            for name in ("controller-key", "controller-cert"):
                bootstrapper.outputs[name] = await bootstrapper.stored_output(name)
        if should_configure_cli:
            configure_cli(bootstrapper, run_dir / "api" / "hostd.sock")


def load_manifest(path: Path) -> BootstrapManifest:
    """Read and validate a manifest file. Raises `Invalid`."""
    try:
        return parse_manifest(path.read_bytes())
    except OSError as error:
        raise Invalid(f"{path}: {error.strerror}") from error


def parse_domain(text: str) -> str:
    """Return the domain in lowercase and without a trailing dot. Raises `Invalid`."""
    domain = text.lower().rstrip(".")
    if len(domain) > 200 or "*" in domain or "_" in domain or not is_host_name(domain):
        raise Invalid(f"invalid domain {text[:80]!r}", hint="use a DNS name such as apps.example.com")
    if domain.rpartition(".")[2].isdecimal():
        raise Invalid(f"{domain} is not a DNS name", hint=f"for an IP address, use {sslip_domain(domain)}")
    return domain


@click.command(
    "hostd bootstrap",
    cls=CliCommand,
    example="hostd bootstrap --domain example.test",
    epilog="Exits with 69 if hostd is unreachable, with 70 if a step fails, and with 75 if a port is in use or the "
    "cluster has a different domain.",
)
@rootcommand.run_dir_option
@click.option(
    "--domain",
    default="",
    envvar="CLUSTER_DOMAIN",
    show_envvar=True,
    metavar="DOMAIN",
    help="Serve apps at APP.DOMAIN. After the first run, use `hostd domain set`.",
)
@click.option(
    "--default-domain",
    default=DEFAULT_DOMAIN,
    show_default=True,
    metavar="DOMAIN",
    help="Domain of a new cluster if --domain is not given.",
)
@click.option(
    "--manifest",
    "manifest_file",
    type=click.Path(path_type=Path),
    default=MANIFEST_PATH,
    metavar="FILE",
    help="Read the steps from this JSON file instead of the built-in one.",
)
@click.option("--check", is_flag=True, help="Only check that the ports are free. hostd need not be running.")
@click.option(
    "--configure-cli", "should_configure_cli", is_flag=True, help="Also add the cluster to your flynn configuration."
)
@click.option("--no-steps", is_flag=True, help="Skip the steps, because the platform is already running.")
@click.option("--hide-key", "hides_key", is_flag=True, help="Omit the cluster key and the `flynn cluster add` command.")
@click.option("--json", "is_json", is_flag=True, help="Print one JSON object per line.")
@click.option("--within-update", "is_within_update", is_flag=True, hidden=True, help="Run under the update's lock.")
def bootstrap_command(
    run_dir: Path,
    domain: str,
    default_domain: str,
    manifest_file: Path,
    check: bool,
    should_configure_cli: bool,
    no_steps: bool,
    hides_key: bool,
    is_json: bool,
    is_within_update: bool,
) -> None:
    """Start the platform: controller, router, git-receive, blob store and dashboard.

    The command is idempotent, so it is safe to run it again at any time.
    """
    logging.basicConfig(level=logging.ERROR)
    manifest = load_manifest(manifest_file)
    domain = parse_domain(domain) if domain else ""
    ports.check_ports_free(router_ports(manifest), os.environ)
    if not check:
        asyncio.run(
            bootstrap(
                run_dir,
                domain,
                StepPrinter(is_json=is_json, hides_key=hides_key),
                manifest=manifest,
                should_configure_cli=should_configure_cli,
                should_run_steps=not no_steps,
                default_domain=parse_domain(default_domain),
                within="update" if is_within_update else None,
            )
        )


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(bootstrap_command, argv, interrupt_hint="run the command again to resume")


if __name__ == "__main__":
    sys.exit(main())
