"""`hostd run`: start a job directly on this host, without the controller."""

from __future__ import annotations

import base64
import contextlib
import os
import secrets
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from discovery.kit.cli import CliCommand
from discovery.wire.errors import Invalid
from hostd import imagejob
from hostd.cli.attach import attach_terminal
from hostd.cli.options import (
    KeyValuePairs,
    detach_keys_option,
    detach_option,
    env_option,
    parse_key_value,
    stdin_option,
    tty_option,
)
from hostd.cli.target import SLOW_TIMEOUT_S, DaemonTarget, image_path, job_path
from hostd.types.images import HostImage, ImageDefaults, ImageUser
from hostd.types.jobs import Job, JobSpec, SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import BindMount, VolumeMount


class _LimitOption(NamedTuple):
    """An option that sets a field of `Resources` to its value times `scale`."""

    flags: str
    metavar: str
    scale: int
    field: str
    help: str


_LIMIT_OPTIONS = (
    _LimitOption("-m --memory", "MIB", MIB, "memory_bytes", "Memory limit."),
    _LimitOption("--swap", "MIB", MIB, "swap_bytes", "Swap space in addition to the memory limit."),
    _LimitOption("--disk", "MIB", MIB, "temp_disk_bytes", "Writable space outside volumes, including /tmp."),
    _LimitOption("--shm", "MIB", MIB, "shm_bytes", "Size of /dev/shm."),
    _LimitOption("--cpus", "N", 1000, "cpu_quota_millicores", "CPU limit in cores, such as 0.5. 0 is unlimited."),
    _LimitOption("--cpu-weight", "N", 1000, "cpu_weight", "Relative CPU share under contention."),
    _LimitOption("--pids", "N", 1, "pids_max", "Maximum number of processes and threads."),
    _LimitOption("--open-files", "N", 1, "open_files_max", "Maximum number of open files per process."),
    _LimitOption("--io-weight", "N", 1, "io_weight", "Relative disk share under contention, from 1 to 1000."),
    _LimitOption("--io-read", "MIB", MIB, "io_read_bytes_per_s", "Disk read limit in MiB/s. 0 is unlimited."),
    _LimitOption("--io-write", "MIB", MIB, "io_write_bytes_per_s", "Disk write limit in MiB/s. 0 is unlimited."),
    _LimitOption("--io-read-ops", "N", 1, "io_read_ops_per_s", "Disk reads per second. 0 is unlimited."),
    _LimitOption("--io-write-ops", "N", 1, "io_write_ops_per_s", "Disk writes per second. 0 is unlimited."),
)


@dataclass(frozen=True, kw_only=True)
class _JobOptions:
    """The parsed options that describe the job, except for its resource limits."""

    command: Sequence[str]
    name: str
    tty: bool
    stdin: bool
    env: KeyValuePairs
    labels: KeyValuePairs
    workdir: str
    entrypoint: str | None
    hostname: str
    volumes: Sequence[VolumeMount]
    volume_size_mib: int
    secret_files: Sequence[SecretFile]
    mounts: Sequence[BindMount]
    port_count: int
    publish: Sequence[str]
    publish_all: bool
    public: bool
    service: str
    store_prefixes: Sequence[str]
    metadata: bool
    host_network: bool
    host_users: bool
    capabilities: Sequence[str]
    no_log: bool
    restart: bool
    restart_on_failure: bool
    stop_signal: str
    stop_grace_s: float


def _parse_quantity(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 <= (value := float(text)) < 2**50:
            return value
    raise click.BadParameter(f"{text!r} is not a number from 0 to 2^50")


def _parse_volume(text: str) -> VolumeMount:
    name, _, rest = text.partition(":")
    path, _, mode = rest.partition(":")
    if not rest or mode not in ("", "ro", "exclusive"):
        raise Invalid(f"invalid volume {text!r}", hint="use NAME:/PATH, NAME:/PATH:ro or NAME:/PATH:exclusive")
    return VolumeMount(name=name, path=path, is_read_only=mode == "ro", is_exclusive=mode == "exclusive")


def _parse_mount(text: str) -> BindMount:
    source, _, rest = text.partition(":")
    path, _, mode = rest.partition(":")
    if not path or mode not in ("", "ro", "rw"):
        raise Invalid(f"invalid mount {text!r}", hint="use /SOURCE:/PATH, or /SOURCE:/PATH:rw for a writable mount")
    return BindMount(source=source, path=path, is_read_only=mode != "rw")


def _read_secret(text: str) -> SecretFile:
    path, _, source = text.partition("=")
    if not source:
        raise Invalid(f"invalid secret {text!r}", hint="use NAME=FILE or /PATH=FILE")
    try:
        content = Path(source).read_bytes()
    except OSError as error:
        raise Invalid(f"cannot read the secret {path} from {source}: {error.strerror}") from error
    return SecretFile(path=path, content_base64=base64.b64encode(content).decode())


def _limit_options(callback: Callable[..., int]) -> Callable[..., int]:
    """Add the options in `_LIMIT_OPTIONS` to a command."""
    for limit in reversed(_LIMIT_OPTIONS):
        callback = click.option(
            *limit.flags.split(),
            limit.field,
            type=_parse_quantity,
            default=f"{getattr(Resources(), limit.field) / limit.scale:g}",
            show_default=True,
            metavar=limit.metavar,
            help=limit.help,
        )(callback)
    return callback


@click.command(
    "run",
    cls=CliCommand,
    context_settings={"allow_interspersed_args": False},
    example="hostd run -t --image base -- /bin/bash",
)
@click.option("--image", "image_name", default="base", show_default=True, metavar="NAME", help="Image to run.")
@click.option("--name", default="", metavar="ID", help="Job ID.  [default: run-RANDOM]")
@tty_option
@stdin_option
@detach_option
@detach_keys_option
@env_option
@click.option(
    "-l", "--label", "labels", type=parse_key_value, multiple=True, metavar="KEY=VALUE", help="Set a label. Repeatable."
)
@click.option("-w", "--workdir", default="", metavar="DIR", help="Working directory.")
@click.option("-u", "--user", default="", metavar="USER[:GROUP]", help="User, as an ID or as a name from the image.")
@click.option("--entrypoint", metavar="PROGRAM", help="Override the image's entrypoint. An empty value removes it.")
@click.option("--hostname", default="", metavar="NAME", help="Host name.  [default: the job ID]")
@click.option(
    "-v",
    "--volume",
    "volumes",
    type=_parse_volume,
    multiple=True,
    metavar="NAME:/PATH[:ro|:exclusive]",
    help="Mount a volume. Repeatable.",
)
@click.option(
    "--volume-size",
    "volume_size_mib",
    type=int,
    default=0,
    metavar="MIB",
    help="Size limit of the volumes that this command creates.  [default: none]",
)
@click.option(
    "--secret",
    "secret_files",
    type=_read_secret,
    multiple=True,
    metavar="NAME=FILE",
    help="Provide FILE as /run/secrets/NAME, in memory only. Repeatable.",
)
@click.option(
    "--mount",
    "mounts",
    type=_parse_mount,
    multiple=True,
    metavar="/SOURCE:/PATH[:rw]",
    help="Bind-mount a host path (privileged). Repeatable.",
)
@click.option(
    "-p", "--port", "port_count", count=True, help="Allocate and publish a port, passed as $PORT. Repeatable."
)
@click.option(
    "--publish", multiple=True, metavar="PORT[/udp]", help="Publish a port that the job listens on. Repeatable."
)
@click.option("-P", "--publish-all", is_flag=True, help="Publish the image's exposed ports under the same numbers.")
@click.option("--public", is_flag=True, help="Make the published ports reachable from outside the cluster.")
@click.option("--service", default="", metavar="NAME", help="Register the first port as an instance of this service.")
@click.option(
    "--store-prefix",
    "store_prefixes",
    multiple=True,
    metavar="PREFIX",
    help="Grant access to the store's keys with this prefix, through "
    "$STORE_URL, $STORE_CERT, $STORE_KEY and $STORE_CA. Repeatable.",
)
@click.option("--metadata", is_flag=True, help="Allow access to the cloud provider's metadata service.")
@click.option("--host-network", is_flag=True, help="Use the host's network namespace.")
@click.option(
    "--host-users",
    is_flag=True,
    help="Use the host's user namespace, so that root in the job is root on the host (privileged).",
)
@click.option(
    "--cap-add", "capabilities", multiple=True, metavar="NAME", help="Add a capability, such as NET_ADMIN. Repeatable."
)
@_limit_options
@click.option("--batch", is_flag=True, help="Use only CPU time that would otherwise be idle.")
@click.option("--no-log", is_flag=True, help="Do not log the job's output.")
@click.option("--restart", is_flag=True, help="Restart the job whenever it exits.")
@click.option("--restart-on-failure", is_flag=True, help="Restart the job unless it exits with status 0.")
@click.option("--stop-signal", default="", metavar="SIGNAL", help="Override the image's stop signal.")
@click.option(
    "--stop-grace",
    "stop_grace_s",
    type=_parse_quantity,
    default="10",
    show_default=True,
    metavar="SECONDS",
    help="Time between the stop signal and SIGKILL.",
)
@click.argument("command", nargs=-1, metavar="[--] [COMMAND [ARG]...]")
@click.pass_obj
def run_job(
    target: DaemonTarget, /, image_name: str, user: str, detach: bool, detach_keys: str, batch: bool, **params: Any
) -> int:
    """Run a job and attach to it.

    Without COMMAND, runs the image's default command. Everything after COMMAND is passed to it unchanged. Exits with
    the job's exit status.
    """
    limits: dict[str, Any] = {limit.field: int(params.pop(limit.field) * limit.scale) for limit in _LIMIT_OPTIONS}
    client = target.client()
    image = client.request("GET", image_path(image_name), into=HostImage)
    # The daemon unpacks the image to resolve the user, which is slow the first time.
    image_user = target.client(SLOW_TIMEOUT_S).request(
        "GET", image_path(image.name) + "/user", into=ImageUser, query={"user": user}
    )
    spec = _job_spec(_JobOptions(**params), Resources(is_batch=batch, **limits), image, image_user)
    for path in spec.directories:
        print(f"hostd: data in {path} is deleted with the job; pass -v NAME:{path} to keep it", file=sys.stderr)
    client.request("PUT", job_path(spec.id), into=Job, body=spec)
    if detach:
        print(spec.id)
        return 0
    return attach_terminal(client, spec, detach_keys, replay_log=True)


def _job_spec(options: _JobOptions, resources: Resources, image: HostImage, user: ImageUser) -> JobSpec:
    from discovery.kit import terminal

    volume_bytes = options.volume_size_mib * MIB
    volumes = tuple(msgspec.structs.replace(volume, size_bytes=volume_bytes) for volume in options.volumes)
    rows, columns = terminal.window_size() if options.tty else (24, 80)
    env = ({"HOME": user.home} if user.home else {}) | image.config.env | dict(options.env)
    if options.tty and "TERM" in os.environ:
        env.setdefault("TERM", os.environ["TERM"])
    signal_config = ImageDefaults(stop_signal=options.stop_signal) if options.stop_signal else image.config
    return JobSpec(
        id=options.name or f"run-{secrets.token_hex(6)}",
        layers=image.layers,
        args=imagejob.command(image.config, options.command, options.entrypoint),
        env=env,
        working_dir=options.workdir or image.config.working_dir,
        user=user.numeric,
        has_tty=options.tty,
        rows=rows,
        columns=columns,
        has_stdin=options.stdin or options.tty,
        ports=_job_ports(options, image),
        mounts=tuple(options.mounts),
        stop_signal=signal_config.stop_signal_number(),
        volumes=volumes,
        secrets=tuple(options.secret_files),
        resources=resources,
        capabilities_add=tuple(options.capabilities),
        hostname=options.hostname,
        directories=image.config.unmounted_volumes([volume.path for volume in volumes]),
        store_prefixes=tuple(options.store_prefixes),
        allow_metadata_access=options.metadata,
        has_log=not options.no_log,
        has_host_network=options.host_network,
        user_namespace="host" if options.host_users else "job",
        inherits_proxy=True,
        restart="always" if options.restart else "on-failure" if options.restart_on_failure else "never",
        stop_grace_s=options.stop_grace_s,
        labels=imagejob.labels(image.config) | dict(options.labels),
    )


def _job_ports(options: _JobOptions, image: HostImage) -> tuple[Port, ...]:
    ports = [Port() for _ in range(options.port_count)]
    ports += imagejob.exposed_ports(ImageDefaults(exposed_ports=tuple(options.publish)))
    if options.publish_all:
        ports += [port for port in imagejob.exposed_ports(image.config) if port not in ports]
    if options.service:
        ports[:1] = [msgspec.structs.replace(ports[0] if ports else Port(), service=options.service)]
    return tuple(msgspec.structs.replace(port, is_public=options.public) for port in ports)
