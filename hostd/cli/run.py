"""Run a job by hand, and be its terminal."""

from __future__ import annotations

import argparse
import base64
import os
import secrets
import sys
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from discovery.wire.errors import Invalid
from hostd import imagejob
from hostd.cli.attach import add_detach_keys, be_terminal
from hostd.cli.command import add, add_repeated
from hostd.cli.connect import caller_of, image_path, job_path, labels_of
from hostd.types import (
    MIB,
    BindMount,
    Image,
    ImageConfig,
    ImageUser,
    Job,
    JobSpec,
    Port,
    Resources,
    SecretFile,
    VolumeMount,
)


class _Limit(NamedTuple):
    """A limit that is asked for in another unit than `Resources` has it in."""

    flag: str
    unit: str
    factor: int
    field: str
    help: str


_LIMITS = (
    _Limit("--swap", "MIB", MIB, "swap_bytes", "MiB that may be swapped out beyond the memory limit"),
    _Limit("--disk", "MIB", MIB, "temp_disk_bytes", "how much it may write, /tmp included"),
    _Limit("--shm", "MIB", MIB, "shm_bytes", "size of /dev/shm"),
    _Limit("--cpus", "N", 1000, "cpu_quota_millis", "how many CPUs it may take, such as 0.5; 0: all"),
    _Limit("--cpu-weight", "N", 1000, "cpu_millis", "its share where jobs compete for the CPUs"),
    _Limit("--pids", "N", 1, "pids_max", "how many processes and threads it may have"),
    _Limit("--open-files", "N", 1, "open_files_max", "how many files each process may have open"),
    _Limit("--io-weight", "N", 1, "io_weight", "its share where jobs compete for the disk, 1 to 1000"),
    _Limit("--io-read", "MIB", MIB, "io_read_bytes_per_s", "MiB that it may read from the disk in a second; 0: all"),
    _Limit("--io-write", "MIB", MIB, "io_write_bytes_per_s", "the same for writing"),
    _Limit("--io-reads", "N", 1, "io_read_ops_per_s", "how often it may read from the disk in a second; 0: always"),
    _Limit("--io-writes", "N", 1, "io_write_ops_per_s", "the same for writing"),
)


def _amount(text: str) -> float:
    value = float(text)
    if not 0 <= value < 2**50:
        raise ValueError(text)
    return value


def _resources(arguments: argparse.Namespace) -> Resources:
    found = {each.field: int(getattr(arguments, each.field) * each.factor) for each in _LIMITS}
    return Resources(memory_bytes=int(arguments.memory * MIB), is_batch=arguments.batch, **found)


def _user(arguments: argparse.Namespace, image: Image) -> ImageUser:
    """Ask who the program runs as, and where that user is at home."""
    caller = caller_of(arguments, timeout_s=600.0)  # the first time, the image is unpacked for it
    return caller.request("GET", image_path(image.name) + "/user", into=ImageUser, query={"user": arguments.user})


def _signal(arguments: argparse.Namespace, image: Image) -> int:
    config = image.config if not arguments.stop_signal else ImageConfig(stop_signal=arguments.stop_signal)
    return imagejob.stop_signal(config)


def _spec(arguments: argparse.Namespace, image: Image, user: ImageUser) -> JobSpec:
    from discovery.wire.terminal import size

    volumes = tuple(_volume(word, arguments.volume_size * MIB) for word in arguments.volume)
    rows, columns = size() if arguments.tty else (24, 80)
    env = ({"HOME": user.home} if user.home else {}) | image.config.env | labels_of(arguments.env)
    if arguments.tty and "TERM" in os.environ:
        env.setdefault("TERM", os.environ["TERM"])
    return JobSpec(
        id=arguments.name or f"run-{secrets.token_hex(6)}",
        layers=image.layers,
        args=imagejob.command(image.config, arguments.args, arguments.entrypoint),
        env=env,
        working_dir=arguments.workdir or image.config.working_dir,
        user=user.numbers,
        has_tty=arguments.tty,
        rows=rows,
        columns=columns,
        has_stdin=arguments.stdin or arguments.tty,
        ports=_ports(arguments, image),
        mounts=tuple(_mount(word) for word in arguments.mount),
        stop_signal=_signal(arguments, image),
        volumes=volumes,
        secrets=tuple(_secret(word) for word in arguments.secret),
        resources=_resources(arguments),
        capabilities_add=tuple(arguments.cap_add),
        hostname=arguments.hostname,
        folders=imagejob.forgotten(image.config, [volume.path for volume in volumes]) or msgspec.UNSET,
        store_prefixes=tuple(arguments.store_prefix),
        reaches_metadata=arguments.metadata,
        has_log=not arguments.no_log,
        has_host_network=arguments.host_network,
        user_namespace="host" if arguments.host_users else "job",
        inherits_proxy=True,
        restart="always" if arguments.restart else "on-failure" if arguments.restart_on_failure else "never",
        stop_grace_s=arguments.stop_grace,
        labels=imagejob.labels(image.config) | labels_of(arguments.label),
    )


def _ports(arguments: argparse.Namespace, image: Image) -> tuple[Port, ...]:
    asked = imagejob.exposed(ImageConfig(exposed_ports=tuple(arguments.publish)))
    ports = [*(Port() for _ in range(arguments.port)), *asked]
    if arguments.publish_all:
        ports += [port for port in imagejob.exposed(image.config) if port not in ports]
    if arguments.service:
        ports[:1] = [msgspec.structs.replace(ports[0] if ports else Port(), service=arguments.service)]
    return tuple(msgspec.structs.replace(port, is_public=arguments.public) for port in ports)


def _volume(word: str, size_bytes: int) -> VolumeMount:
    name, _, rest = word.partition(":")
    if not rest:
        raise Invalid(f"volume {word!r}", hint="NAME:/PATH, or NAME:/PATH:ro")
    path, _, mode = rest.partition(":")
    if mode not in ("", "ro", "exclusive"):
        raise Invalid(f"volume {word!r}", hint="NAME:/PATH, NAME:/PATH:ro or NAME:/PATH:exclusive")
    is_read_only, is_exclusive = mode == "ro", mode == "exclusive"
    return VolumeMount(
        name=name, path=path, is_read_only=is_read_only, is_exclusive=is_exclusive, size_bytes=size_bytes
    )


def _mount(word: str) -> BindMount:
    source, _, rest = word.partition(":")
    path, _, mode = rest.partition(":")
    if not path or mode not in ("", "ro", "rw"):
        raise Invalid(f"mount {word!r}", hint="/OF/THE/HOST:/IN/THE/JOB, with :rw to let it write")
    return BindMount(source=source, path=path, is_read_only=mode != "rw")


def _secret(word: str) -> SecretFile:
    path, _, source = word.partition("=")
    if not source:
        raise Invalid(f"secret {word!r}", hint="NAME=FILE, or /PATH=FILE")
    try:
        content = Path(source).read_bytes()
    except OSError as error:
        raise Invalid(f"secret {path}: {source}: {error.strerror}") from error
    return SecretFile(path=path, content_base64=base64.b64encode(content).decode())


def run_job(arguments: argparse.Namespace) -> int:
    arguments.args = arguments.args[1:] if arguments.args[:1] == ["--"] else arguments.args
    caller = caller_of(arguments)
    image = caller.request("GET", image_path(arguments.image), into=Image)
    spec = _spec(arguments, image, _user(arguments, image))
    for path in spec.folders or ():
        print(f"hostd: what is written to {path} goes with the job; -v NAME:{path} keeps it", file=sys.stderr)
    caller.request("PUT", job_path(spec.id), into=Job, body=spec)
    if arguments.detach:
        print(spec.id)
        return 0
    return be_terminal(caller, spec, arguments.detach_keys, has_logs=True)


def declare(commands: Any) -> None:
    run = add(commands, "run", run_job, "run a job and be its terminal", "hostd run -t --image base -- /bin/bash")
    run.add_argument("--image", default="base", metavar="NAME", help="image of the host's store (default: base)")
    run.add_argument("--name", default="", metavar="ID", help="the job's id (default: run-RANDOM)")
    run.add_argument("-t", "--tty", action="store_true", help="give it a terminal")
    run.add_argument("-i", "--stdin", action="store_true", help="send it our stdin")
    run.add_argument("-d", "--detach", action="store_true", help="print its id and leave it running")
    add_repeated(run, "-e", "--env", metavar="KEY=VALUE", help="environment variable")
    add_repeated(run, "-v", "--volume", metavar="NAME:/PATH[:ro|:exclusive]", help="mount a volume")
    run.add_argument(
        "--volume-size",
        type=int,
        default=0,
        metavar="MIB",
        help="how much each volume that is made now can hold (default: as much as the disk)",
    )
    add_repeated(run, "--secret", metavar="NAME=FILE", help="a file below /run/secrets, never on disk")
    add_repeated(
        run,
        "--store-prefix",
        metavar="PREFIX",
        help="let it use the store's keys that begin so, at $STORE_URL (with $STORE_CERT, $STORE_KEY, $STORE_CA)",
    )
    add_repeated(run, "-l", "--label", metavar="KEY=VALUE", help="label it")
    run.add_argument("-p", "--port", action="count", default=0, help="publish a port, its number is $PORT; repeatable")
    add_repeated(run, "--publish", metavar="PORT[/udp]", help="publish a port that it listens on")
    run.add_argument("--public", action="store_true", help="open its ports to everybody, not only to the cluster")
    run.add_argument(
        "--service", default="", metavar="NAME", help="register its first port as an instance of a service"
    )
    add_repeated(run, "--mount", metavar="/FROM:/PATH[:rw]", help="privileged: show it a path of the host")
    run.add_argument(
        "-m", "--memory", type=_amount, default=1024, metavar="MIB", help="memory limit in MiB (default: 1024)"
    )
    for limit in _LIMITS:
        default = getattr(Resources(), limit.field) / limit.factor
        text = f"{limit.help} (default: {default:g})"
        run.add_argument(limit.flag, dest=limit.field, type=_amount, default=default, metavar=limit.unit, help=text)
    run.add_argument("--batch", action="store_true", help="give it only the CPU time that nobody else wants")
    add_repeated(run, "--cap-add", metavar="NAME", help="a capability that jobs do not have, such as NET_ADMIN")
    run.add_argument("--hostname", default="", metavar="NAME", help="its host name (default: its id)")
    run.add_argument("--metadata", action="store_true", help="let it ask the cloud's metadata addresses")
    run.add_argument("--no-log", action="store_true", help="keep no log of what it prints")
    run.add_argument("-w", "--workdir", default="", metavar="DIR", help="working directory")
    run.add_argument(
        "-u", "--user", default="", metavar="USER[:GROUP]", help="user, by number or as the image knows it"
    )
    run.add_argument("--entrypoint", default=None, metavar="PROGRAM", help="instead of the image's ('' for none)")
    run.add_argument("-P", "--publish-all", action="store_true", help="publish what the image exposes, same numbers")
    run.add_argument("--stop-signal", default="", metavar="SIGNAL", help="instead of the image's")
    run.add_argument("--host-network", action="store_true", help="use the host's network")
    run.add_argument("--host-users", action="store_true", help="privileged: no user namespace, its root is the host's")
    run.add_argument("--restart", action="store_true", help="start it again whenever it ends")
    run.add_argument("--restart-on-failure", action="store_true", help="start it again unless it ends with 0")
    run.add_argument(
        "--stop-grace",
        type=_amount,
        default=10,
        metavar="S",
        help="seconds from the stop signal to the kill (default: 10)",
    )
    add_detach_keys(run)
    run.add_argument("args", nargs=argparse.REMAINDER, metavar="-- COMMAND", help="what to run (default: the image's)")
