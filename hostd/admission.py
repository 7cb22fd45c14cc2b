"""Pure functions that validate a `JobSpec` before it is recorded, and parse its fields.

The controller applies `check` too, before it stores a release or reserves anything for a job.
Problems that depend on the state of the host, such as a port in use or a missing layer, are detected at launch.
"""

from __future__ import annotations

import base64
import binascii
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import PurePosixPath

import msgspec

from discovery.wire.errors import Invalid
from discovery.wire.limits import check_maxima
from hostd.errors import InvalidSpec
from hostd.types.jobs import ExecSpec, JobSpec, SecretFile, parse_job_id
from hostd.types.limits import check_resources
from hostd.types.network import APP_PORTS, EXTENSION_PORTS, PROXY_PORTS, ROUTE_PORTS, Port, check_link_names
from hostd.types.volumes import check_mounts, parse_volume_name
from netns.capabilities import CAPABILITIES
from rootfs.errors import NameInvalid
from rootfs.mounts import check_target
from rootfs.types import digest_hex

DEFAULT_CAPABILITIES = (
    "CHOWN DAC_OVERRIDE FOWNER FSETID KILL NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT"
).split()
"""The capabilities of root inside a job. Source: `default_capabilities` in containers-common."""
SECRETS_DIR = "/run/secrets"
STORE_FILES = {
    "STORE_CA": f"{SECRETS_DIR}/store/ca.pem",
    "STORE_CERT": f"{SECRETS_DIR}/store/cert.pem",
    "STORE_KEY": f"{SECRETS_DIR}/store/key.pem",
}
"""The paths of a job's store credentials, by the environment variable that points to each."""
USERNS_ID_COUNT = 65536
"""The number of user IDs in a job's user namespace."""
RESERVED_IDS = frozenset({"discovery", "spawner", "hostd"})
VOLUME_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,127}")
_EXEC_INFIX = ".exec-"
_HOSTNAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9._-]{0,62}")
_SERVICE_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_NAMED_USER = re.compile(r"\w[\w.-]{0,63}(:\w[\w.-]{0,63})?", re.ASCII)
_USER = re.compile(r"(\d{1,10})(?::(\d{1,10})((?:,\d{1,10}){0,64}))?")
_TEXT_MAX_BYTES = 1024 * 1024
_LABEL_MAX_BYTES = 4096
_DURATION_MAX_S = 86400.0
_SECRETS_MAX, _SECRET_MAX_BYTES = 64, 1024 * 1024
_STORE_PREFIXES_MAX, _STORE_PREFIX_MAX_BYTES, _STORE_RESERVED_PREFIX = 16, 512, "/discoverd/"


def check(spec: JobSpec) -> None:
    """Validate a job spec. Raises `InvalidSpec`, with the name of the field in `detail["field"]`."""
    if spec.id in RESERVED_IDS:
        raise _invalid_field("id", spec.id, "a name that is not reserved for a hostd component")
    with _as_invalid_spec():
        check_maxima(spec)
    check_files(spec)
    _check_args(spec.args)
    _check_env(spec.env)
    highest_id = 0 if has_user_name(spec) else max(*user_of(spec), *groups_of(spec))
    if spec.user_namespace == "job" and highest_id >= USERNS_ID_COUNT:
        raise _invalid_field(
            "user", spec.user, f"at most {USERNS_ID_COUNT - 1}, the highest ID in a job's user namespace"
        )
    if spec.user_namespace == "host" and spec.can_bind_mount:
        raise _invalid_field("can_bind_mount", True, "false if user_namespace is host")
    if spec.hostname and not _HOSTNAME.fullmatch(spec.hostname):
        raise _invalid_field("hostname", spec.hostname, "1 to 63 letters, digits, dots and dashes")
    _check_store_prefixes(spec.store_prefixes)
    store_paths = STORE_FILES.values() if spec.store_prefixes else ()
    check_secrets((*spec.secrets, *(SecretFile(path=path) for path in store_paths)))
    _check_ports(spec.ports, has_host_network=spec.has_host_network)
    _check_links(spec)
    with _as_invalid_spec():
        check_resources(spec.resources)
    if not 1 <= spec.stop_signal <= 64:
        raise _invalid_field("stop_signal", spec.stop_signal, "1 to 64")
    if spec.is_singleton and spec.restart != "never":
        raise _invalid_field("restart", spec.restart, "never for a singleton, which another host may have started")
    for field in ("stop_grace_s", "drain_timeout_s", "attach_timeout_s"):
        _check_duration(field, getattr(spec, field))
    _check_terminal(spec.rows, spec.columns)
    if sum(len((key + value).encode(errors="replace")) for key, value in spec.labels.items()) > _LABEL_MAX_BYTES:
        raise _invalid_field("labels", f"{len(spec.labels)} labels", f"at most {_LABEL_MAX_BYTES} bytes in total")
    capabilities_of(spec)


def _check_links(spec: JobSpec) -> None:
    links = spec.links or ()
    if links and spec.has_host_network:
        raise _invalid_field("links", f"{len(links)} links", "none on the host's network")
    with _as_invalid_spec():
        check_link_names([(link.hostname, link.port) for link in links])
    for link in links:
        if link.service and not _SERVICE_NAME.fullmatch(link.service):
            raise _invalid_field("links.service", link.service, "a DNS label")
        if not link.service and link.internal_port not in ROUTE_PORTS:
            raise _invalid_field("links.internal_port", link.internal_port, "the port of an internal route")


def check_exec(spec: ExecSpec) -> None:
    """Validate an exec spec. Raises `InvalidSpec`, with the name of the field in `detail["field"]`."""
    _check_args(spec.args)
    _check_env(spec.env)
    if spec.working_dir:
        _check_path("working_dir", spec.working_dir)
    if spec.user:
        user_of(spec)
    _check_terminal(spec.rows, spec.columns)


def check_files(spec: JobSpec) -> None:
    """Reject names and paths that could escape their directory.

    This is repeated at each launch, because an older version may have recorded the spec. Raises `InvalidSpec`.
    """
    parse_job_id(spec.id)
    if not spec.layers:
        raise InvalidSpec("layers: at least one is required", hint="specify an image", field="layers")
    try:
        for layer in spec.all_layers:
            digest_hex(layer.digest)
        for image in spec.image_mounts or ():
            check_target(image.path)
        for path in {*spec.directories, *(path for path in spec.read_only_paths if path != "/")}:
            check_target(path)
    except NameInvalid as error:
        raise InvalidSpec(str(error), hint=error.hint) from error
    with _as_invalid_spec():
        check_mounts(spec.volumes, spec.mounts)
    _check_path("working_dir", spec.working_dir, 1024)
    for mount in spec.mounts:
        _check_path("mounts.source", mount.source)
    for volume in spec.volumes:
        check_volume_name(volume.name)
        if spec.snapshot_pause_max_s is not msgspec.UNSET and not volume.is_read_only:
            raise InvalidSpec(f"the snapshot of volume {volume.name} cannot be writable", hint="mount it read-only")


def is_volume_name(name: str) -> bool:
    """Return whether `name` is a plain volume name, or one with an ID (`hostd.types.volumes.VolumeName`)."""
    return bool(VOLUME_NAME.fullmatch(name.partition("+")[0]) and ("+" not in name or parse_volume_name(name)))


def check_volume_name(name: str) -> str:
    """Validate the name of a volume or snapshot, and return it.

    Raises:
        InvalidSpec: it is not 1 to 128 characters of `a-z 0-9 . _ -` that start with a letter or digit.
    """
    if not is_volume_name(name):
        raise InvalidSpec(
            f"invalid volume name {name[:80]!r}", hint="use 1 to 128 lowercase letters, digits, dots and dashes"
        )
    return name


def capabilities_of(spec: JobSpec) -> tuple[str, ...]:
    """Return the job's capability bounding set, as names without `CAP_`. Raises `InvalidSpec`."""
    added_names = [name.upper().removeprefix("CAP_") for name in spec.capabilities_add]
    for name in added_names:
        if name not in CAPABILITIES:
            raise InvalidSpec(f"unknown capability {name!r}", hint="use a name from capabilities(7), such as NET_ADMIN")
    return tuple(sorted({*DEFAULT_CAPABILITIES, *added_names}))


def has_user_name(spec: JobSpec) -> bool:
    """Return whether the job's user or group is a name, which must be resolved in its image before the launch."""
    return bool(_NAMED_USER.fullmatch(spec.user)) and not _USER.fullmatch(spec.user)


def user_of(spec: JobSpec | ExecSpec) -> tuple[int, int]:
    """Return the UID and GID. The GID defaults to the UID. Raises `InvalidSpec`."""
    match = _USER.fullmatch(spec.user)
    if match is None:
        raise _invalid_field("user", spec.user, "USER or USER:GROUP, as names or IDs, or UID:GID,GID…")
    uid = int(match[1])
    return uid, int(match[2]) if match[2] else uid


def groups_of(spec: JobSpec | ExecSpec) -> tuple[int, ...]:
    """Return the supplementary groups. Raises `InvalidSpec`."""
    user_of(spec)
    return tuple(int(gid) for gid in spec.user.split(",")[1:])


def secret_path(secret: SecretFile) -> str:
    """Return the secret's absolute path inside the job. A relative path is resolved against `SECRETS_DIR`."""
    return secret.path if secret.path.startswith("/") else f"{SECRETS_DIR}/{secret.path}"


def secret_content(secret: SecretFile) -> bytes:
    """Return the secret's decoded content. Raises `InvalidSpec` if `content_base64` is malformed."""
    if not secret.content_base64:
        return secret.content.encode()
    try:
        return base64.b64decode(secret.content_base64, validate=True)
    except binascii.Error:
        raise _invalid_secret(secret, "content_base64 is not valid base64") from None


def check_secrets(secrets: Sequence[SecretFile]) -> None:
    """Validate a job's secrets. Raises `InvalidSpec`, whose message never includes a secret's content."""
    if len(secrets) > _SECRETS_MAX:
        raise InvalidSpec(f"too many secrets: {len(secrets)}", hint=f"the limit is {_SECRETS_MAX}", field="secrets")
    total_bytes, paths = 0, set()
    for secret in secrets:
        try:
            path = check_target(secret_path(secret))
        except NameInvalid as error:
            raise InvalidSpec(str(error), hint=error.hint, field="secrets.path") from error
        if path in paths or path == SECRETS_DIR:
            raise _invalid_secret(secret, "the path is already in use")
        paths.add(path)
        if secret.content and secret.content_base64:
            raise _invalid_secret(secret, "set content or content_base64, not both")
        if not (0 <= secret.mode <= 0o777 and 0 <= secret.uid < USERNS_ID_COUNT and 0 <= secret.gid < USERNS_ID_COUNT):
            raise _invalid_secret(secret, "mode must be at most 0777, and uid and gid at most 65535")
        total_bytes += len(secret_content(secret))
    if total_bytes > _SECRET_MAX_BYTES:
        raise InvalidSpec(
            f"secrets total {total_bytes} bytes", hint=f"the limit is {_SECRET_MAX_BYTES}", field="secrets"
        )
    for path in paths:
        if any(other.startswith(path + "/") for other in paths):
            raise InvalidSpec(f"secret {path!r} is also the parent directory of another secret", field="secrets.path")


def exec_id(job_id: str, token: str) -> str:
    """Return the spawner's process ID for an exec. It contains a dot, so it cannot collide with a job ID."""
    return f"{job_id}{_EXEC_INFIX}{token}"


def is_exec(process_id: str) -> bool:
    """Return whether a process ID of the spawner belongs to an exec."""
    return _EXEC_INFIX in process_id


def is_job_id(process_id: str) -> bool:
    """Return whether a process ID of the spawner belongs to a job, as opposed to an exec or a hostd component."""
    return process_id not in RESERVED_IDS and not is_exec(process_id)


@contextmanager
def _as_invalid_spec() -> Iterator[None]:
    """Convert the errors of the checks in `hostd.types`, which cannot import `InvalidSpec`."""
    try:
        yield
    except Invalid as error:
        raise InvalidSpec(error.message, hint=error.hint, **error.detail) from error


def _invalid_field(field: str, value: object, expected: str) -> InvalidSpec:
    return InvalidSpec(f"{field}: invalid value {repr(value)[:100]}", hint=f"expected {expected}", field=field)


def _invalid_secret(secret: SecretFile, reason: str) -> InvalidSpec:
    return InvalidSpec(f"secret {secret.path[:100]!r}: {reason}", field="secrets")


def _check_path(field: str, path: str, length_max: int = 4096) -> None:
    if not path.startswith("/") or ".." in PurePosixPath(path).parts or "\0" in path or len(path) > length_max:
        raise _invalid_field(field, path, "an absolute path without ..")


def _check_duration(field: str, duration_s: float, minimum_s: float = 0.0) -> None:
    if not math.isfinite(duration_s) or not minimum_s <= duration_s <= _DURATION_MAX_S:
        raise _invalid_field(field, duration_s, f"{minimum_s:g} to {_DURATION_MAX_S:g} seconds")


def _check_strings(field: str, texts: Iterable[str]) -> None:
    total_bytes = 0
    for text in texts:
        total_bytes += len(text.encode("utf-8", "surrogatepass")) + 1
        if "\0" in text:
            raise _invalid_field(field, text, "text without NUL bytes")
    if total_bytes > _TEXT_MAX_BYTES:
        raise InvalidSpec(f"{field}: {total_bytes} bytes in total", hint=f"the limit is {_TEXT_MAX_BYTES}", field=field)


def _check_env(env: Mapping[str, str]) -> None:
    _check_strings("env", [f"{name}={value}" for name, value in env.items()])
    for name in env:
        if not name or "=" in name:
            raise _invalid_field("env", name, "a non-empty name without =")


def _check_args(args: Sequence[str]) -> None:
    if not args or not args[0]:
        raise InvalidSpec("args: a command is required", hint="give the program and its arguments", field="args")
    _check_strings("args", args)


def _check_terminal(rows: int, columns: int) -> None:
    if not (0 < rows <= 65535 and 0 < columns <= 65535):
        raise _invalid_field("rows, columns", (rows, columns), "1 to 65535")


def _check_ports(ports: tuple[Port, ...], *, has_host_network: bool) -> None:
    for port in ports:
        _check_port(port, has_host_network=has_host_network)
    fixed_ports = [(port.protocol, port.number) for port in ports if port.number]
    if len(fixed_ports) != len(set(fixed_ports)):
        raise _invalid_field("ports", fixed_ports, "no duplicate port numbers")


def _is_app_port_range(first: int, last: int) -> bool:
    return any(ports.start <= first <= last < ports.stop for ports in (APP_PORTS, EXTENSION_PORTS))


def _check_port(port: Port, *, has_host_network: bool) -> None:
    if not 0 <= port.number <= 65535:
        raise _invalid_field("ports.number", port.number, "0 (any) to 65535")
    if port.number in APP_PORTS:
        raise _invalid_field(
            "ports.number", port.number, f"a port below {APP_PORTS.start}; higher ones are reserved for apps"
        )
    if port.number in PROXY_PORTS:
        reserved = f"{PROXY_PORTS[0]} to {PROXY_PORTS[-1]}"
        raise _invalid_field(
            "ports.number", port.number, f"a port outside {reserved}, which are reserved for databases"
        )
    if not all(_is_app_port_range(first, last) for first, last in port.ranges):
        raise _invalid_field("ports.ranges", port.ranges, "pairs of first and last port, among the ports of apps")
    if port.target and (has_host_network or not 1 <= port.target <= 65535):
        raise _invalid_field("ports.target", port.target, "1 to 65535, or 0 on the host's network")
    if isinstance(port.check.status, int) and (
        port.check.kind not in ("http", "https") or not 200 <= port.check.status <= 599
    ):
        raise _invalid_field("ports.check.status", port.check.status, "200 to 599, with a check of kind http or https")
    if port.service and not _SERVICE_NAME.fullmatch(port.service):
        raise _invalid_field(
            "ports.service", port.service, "1 to 63 characters of a-z 0-9 -, with no dash at either end"
        )
    if port.service and port.protocol == "udp" and port.check.kind not in ("udp", "none", "command"):
        raise _invalid_field("ports.check.kind", port.check.kind, "udp, command or none for a UDP port")
    if port.protocol == "tcp" and port.check.kind == "udp":
        raise _invalid_field("ports.check.kind", port.check.kind, "another kind for a TCP port")
    if bool(port.check.command) != (port.check.kind == "command"):
        raise _invalid_field("ports.check.command", port.check.command, "a command if and only if the kind is command")
    _check_strings("ports.check.command", port.check.command)
    if port.is_shared and not (port.number and has_host_network):
        raise _invalid_field("ports.is_shared", port.number, "a fixed port number on the host's network")
    if port.check.host and not re.fullmatch(r"[A-Za-z0-9.-]{1,253}", port.check.host):
        raise _invalid_field("ports.check.host", port.check.host, "a host name, such as example.com")
    if not port.check.path.startswith("/") or any(ord(char) < 33 for char in port.check.path):
        raise _invalid_field("ports.check.path", port.check.path, "a path that starts with / and has no spaces")
    _check_duration("ports.check.interval_s", port.check.interval_s, 0.1)
    _check_duration("ports.check.timeout_s", port.check.timeout_s, 0.05)
    _check_duration("ports.check.start_timeout_s", port.check.effective_start_timeout_s)
    _check_duration("ports.check.down_timeout_s", port.check.down_timeout_s)
    if not 1 <= port.check.failures_until_down <= 1000:
        raise _invalid_field("ports.check.failures_until_down", port.check.failures_until_down, "1 to 1000 failures")


def _check_store_prefixes(prefixes: Sequence[str]) -> None:
    """Reject malformed prefixes, and those that overlap discovery's own keys, which include the grants."""
    if len(prefixes) > _STORE_PREFIXES_MAX or len(set(prefixes)) != len(prefixes):
        raise _invalid_field("store_prefixes", prefixes, f"at most {_STORE_PREFIXES_MAX} distinct prefixes")
    for prefix in prefixes:
        if not 0 < len(prefix.encode("utf-8", "surrogatepass")) <= _STORE_PREFIX_MAX_BYTES or "\0" in prefix:
            raise _invalid_field("store_prefixes", prefix, f"1 to {_STORE_PREFIX_MAX_BYTES} bytes without NUL")
        if not prefix.isprintable():
            raise _invalid_field("store_prefixes", prefix, "printable characters")
        if _STORE_RESERVED_PREFIX.startswith(prefix) or prefix.startswith(_STORE_RESERVED_PREFIX):
            raise _invalid_field(
                "store_prefixes", prefix, f"no overlap with {_STORE_RESERVED_PREFIX}, which is reserved"
            )
