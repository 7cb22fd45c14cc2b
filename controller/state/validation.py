"""Validate requests to the controller and build the records to store. Performs no I/O.

Types are checked when a request is decoded. This module checks names, counts, environment variables, SSH keys, and
fields that are reserved for system apps. What a node requires of a job is checked by `hostd.admission`.
Failures raise `Invalid` or a subclass unless stated otherwise.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import json
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import UNSET

from controller.model.apps import SYSTEM_META_KEY, App, Link, NewApp, is_system
from controller.model.builds import BUILD_COMMAND, BUILD_MEMORY_META_KEY, PULL_COMMAND
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S
from controller.model.errors import AppProtected, NoRelease, ReleaseOutdated, UnknownProcessType
from controller.model.formations import PROCESS_COUNT_MAX, Scale
from controller.model.jobs import NewJob
from controller.model.names import parse_app_name, parse_process_type, service_name
from controller.model.releases import (
    APP_ENV_MAX_BYTES,
    RELEASE_FILES_MAX_BYTES,
    RELEASE_PROCESS,
    Artifact,
    NewArtifact,
    NewRelease,
    ProcessType,
    Release,
    ReleaseRef,
    check_expansion,
)
from controller.model.routes import BASIC_AUTH_PASSWORD_LENGTH_MIN, NewRoute
from controller.model.ssh_keys import SshKey
from controller.state.fleet import kept_paths
from controller.state.ownership import JOB_PORT_MIN, SYSTEM_PORTS, qualify_volumes
from discovery.wire.errors import Invalid
from discovery.wire.limits import check_maxima
from hostd.types.images import LayerRef
from hostd.types.limits import MIB
from hostd.types.network import check_link_names
from hostd.types.volumes import BUILD_CACHE_VOLUME, BindMount, VolumeMount, check_mounts
from router.errors import InvalidRoute
from router.settings import basic_auth_digest
from router.types import BasicAuthUser, Route

_APP_SERVICE_PATTERN = re.compile(r"(?=.{1,63}$)[a-z][a-z0-9-]*(-web|--[a-z0-9-]*[a-z0-9])")
ENV_MAX_BYTES = 128 * 1024  # the kernel's limit for one argument or variable is 128 KiB
BUILD_MEMORY_MIN_BYTES = 128 * MIB
IMAGE_VOLUME_CHARS_MAX = 4096  # for all paths; a node starts no other job while its spawner plans their directories
RELEASE_MAX_BYTES = 768 * 1024
RELEASE_PORTS_MAX = 256
APP_RECORD_MAX_BYTES = 32 * 1024
"""Every list of apps reads all of their records."""
SSH_KEY_CHARS_MAX = 4096  # enough for RSA with 16384 bits, the most that OpenSSH accepts
_ID_PATTERN = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,62}[a-z0-9])?")
_ENV_NAME_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,254}")
_DIGEST_PATTERN = re.compile(r"sha256:[0-9a-f]{64}")
_LAYER_URL_PATTERN = re.compile(r"(https?://[a-z0-9-]+\.discoverd/[!-~]*)?")
SSH_KEY_TYPES = frozenset(
    {
        "ssh-ed25519",
        "ssh-rsa",
        "ecdsa-sha2-nistp256",
        "ecdsa-sha2-nistp384",
        "ecdsa-sha2-nistp521",
        "sk-ssh-ed25519@openssh.com",
        "sk-ecdsa-sha2-nistp256@openssh.com",
    }
)
_ADJECTIVES = (
    "amber",
    "bold",
    "calm",
    "dusty",
    "early",
    "fresh",
    "green",
    "hidden",
    "icy",
    "late",
    "mild",
    "quiet",
    "wild",
)
_NOUNS = ("brook", "cloud", "dawn", "field", "fog", "lake", "leaf", "meadow", "moon", "pine", "river", "snow", "star")


def checked_id(text: str) -> str:
    """Validate an ID that the caller chose, or generate one if `text` is empty."""
    if text and not _ID_PATTERN.fullmatch(text):
        raise Invalid(f"invalid ID {text[:80]!r}", hint="use 1 to 64 lowercase letters, digits and dashes")
    return text or secrets.token_hex(16)


def random_app_name() -> str:
    return f"{secrets.choice(_ADJECTIVES)}-{secrets.choice(_NOUNS)}-{secrets.randbelow(9000) + 1000}"


def check_app_size(app: App, previous: App | None = None) -> None:
    """Reject an oversized record. An app that already exceeds the limit may keep or reduce its size."""
    if len(msgspec.json.encode(app)) > max(APP_RECORD_MAX_BYTES, len(msgspec.json.encode(previous))):
        message = f"the metadata and links of {app.name} exceed {APP_RECORD_MAX_BYTES // 1024} KiB"
        raise Invalid(message, hint="remove some")


def check_links(links: Sequence[Link]) -> None:
    """Validate an app's links. Their targets need not exist yet."""
    check_link_names([(link.hostname, link.port) for link in links])
    for link in links:
        name = f"link {link.hostname}:{link.port}"
        if bool(link.service) == bool(link.variable):
            raise Invalid(f"{name} needs exactly one target", hint="set either its service or its variable")
        if link.service and not _APP_SERVICE_PATTERN.fullmatch(link.service):
            raise Invalid(
                f"{name}: {link.service[:80]!r} is not the service of an app",
                hint="use APP-web, or a service that `flynn -a APP port` lists",
            )
        if link.variable and not re.fullmatch(r"[A-Za-z0-9_]{1,128}", link.variable):
            raise Invalid(f"{name} has an invalid variable name", hint="use a name that `flynn resource` lists")


def build_memory_bytes(meta: Mapping[str, str]) -> int:
    """Return the build memory limit in an app's metadata, or 0 if there is none."""
    text = meta.get(BUILD_MEMORY_META_KEY)
    if text is not None and not (re.fullmatch(r"[0-9]{1,24}", text) and int(text) >= BUILD_MEMORY_MIN_BYTES):
        raise Invalid(f"the build memory limit must be a size of at least {BUILD_MEMORY_MIN_BYTES // MIB} MiB")
    return int(text or 0)


def check_app_meta(meta: Mapping[str, str]) -> None:
    """Reject an invalid build memory limit, and the `system` key, which would allow the app to access the host."""
    build_memory_bytes(meta)
    if SYSTEM_META_KEY in meta:
        raise Invalid(
            f"meta key {SYSTEM_META_KEY!r} is reserved for system apps",
            hint="remove it; only `hostd bootstrap` sets it",
        )


def validate_app(new: NewApp, now_s: float, *, is_system: bool = False) -> App:
    """Validate a new app and return its record. `is_system` marks it as a system app. Raises `InvalidName`."""
    check_maxima(new)
    check_app_meta(new.meta)
    name = parse_app_name(new.name) if new.name else random_app_name()
    meta = {**new.meta, SYSTEM_META_KEY: "true"} if is_system else new.meta
    app = App(
        id=checked_id(new.id),
        name=name,
        meta=meta,
        grants=UNSET if is_system else (),
        created_at=now_s,
        updated_at=now_s,
    )
    check_app_size(app)
    return app


def validate_artifact(new: NewArtifact, now_s: float) -> Artifact:
    """Validate a new artifact and return its record."""
    check_maxima(new)
    new.config.stop_signal_number()
    if (check := new.config.health_check) and check.effective_start_timeout_s > DEPLOY_TIMEOUT_MAX_S:
        raise Invalid(f"the start period of the image's health check exceeds {DEPLOY_TIMEOUT_MAX_S:g} s")
    if check and check.kind != "command":
        raise Invalid("the image's health check must be a command", hint="set other kinds with `flynn healthcheck`")
    if check and check.interval_s < 1:
        raise Invalid("the image's health check runs more than once a second", hint="raise its interval")
    if len(" ".join(new.config.volumes)) > IMAGE_VOLUME_CHARS_MAX:
        raise Invalid(f"the image's VOLUME paths exceed {IMAGE_VOLUME_CHARS_MAX} characters", hint="declare fewer")
    if not new.layers:
        raise Invalid("an artifact needs at least one layer")
    check_layers(new.layers)
    fields: dict[str, Any] = msgspec.structs.asdict(new) | {"id": checked_id(new.id)}
    return Artifact(**fields, created_at=now_s)


def check_layers(layers: Iterable[LayerRef]) -> None:
    """Validate layers. Their URLs must point to cluster services, because hosts have wider network access than jobs."""
    for layer in layers:
        if not _DIGEST_PATTERN.fullmatch(layer.digest) or layer.size_bytes < 0:
            raise Invalid(
                f"invalid digest or size of layer {layer.digest[:80]!r}",
                hint="use `sha256:` followed by 64 hex digits, and a size of at least 0",
            )
        if not _LAYER_URL_PATTERN.fullmatch(layer.url):
            raise Invalid(
                f"invalid layer URL {layer.url[:80]!r}",
                hint="use the URL of a cluster service: http://SERVICE.discoverd/PATH",
            )


def check_env(env: Mapping[str, str]) -> None:
    """Reject environment variables that cannot be passed to a process."""
    for name, value in env.items():
        if not _ENV_NAME_PATTERN.fullmatch(name):
            raise Invalid(
                f"invalid environment variable name {name[:80]!r}",
                hint="use letters, digits and underscores, and do not start with a digit",
            )
        if "\0" in value or len(value.encode("utf-8", "surrogateescape")) >= ENV_MAX_BYTES:
            raise Invalid(f"the value of {name} contains a NUL byte or exceeds {ENV_MAX_BYTES // 1024} KiB")


def check_env_size(env: Mapping[str, str], previous: Mapping[str, str], *, owner: str = "app") -> None:
    """Reject variables too large for a build. An app that already exceeds the limit may keep or reduce them."""
    size_bytes = len(json.dumps(env))
    if size_bytes > max(APP_ENV_MAX_BYTES, len(json.dumps(previous))):
        largest = max(env, key=lambda name: len(json.dumps(env[name])))
        raise Invalid(
            f"the {owner}'s variables would take {size_bytes} bytes, and the limit is {APP_ENV_MAX_BYTES}",
            hint=f"the largest is {largest}; store large values in a file, a volume or a database",
        )


def _check_overrides(name: str, process: ProcessType) -> None:
    if name == RELEASE_PROCESS and (process.has_override or process.initial_count):
        raise Invalid("the release process cannot have a command or a count", hint="define it in the Procfile")
    if process.entrypoint == () and not process.command:
        raise Invalid(f"process type {name}: an empty entrypoint needs a command")
    if not 0 <= (process.initial_count or 0) <= PROCESS_COUNT_MAX:
        raise Invalid(f"invalid count {name}={process.initial_count}", hint=f"use 0 to {PROCESS_COUNT_MAX}")


def _check_volumes(owner: App, mounts: Sequence[VolumeMount]) -> None:
    kept_paths.check(mounts)
    # The build cache is not backed up, may be discarded, and counts against no quota.
    if any(mount.name == f"{owner.id}.{BUILD_CACHE_VOLUME}" for mount in qualify_volumes(owner.id, mounts)):
        raise Invalid(
            f"the volume name {BUILD_CACHE_VOLUME} is reserved for builds",
            hint="choose another name. If the app already mounts it, copy its files first: they are in no backup",
        )


def _check_process(owner: App, name: str, process: ProcessType) -> None:
    parse_process_type(name)
    _check_overrides(name, process)
    check_env(process.env)
    if process.files:  # Unlike the secrets of other jobs, they need absolute paths that no volume uses.
        check_mounts(process.volumes, [BindMount(source="", path=file.path) for file in process.files])
    _check_volumes(owner, process.volumes)
    uses_host_namespace = process.has_host_network or process.user_namespace == "host"
    is_privileged = process.grants or process.store_prefixes or process.capabilities_add or uses_host_namespace
    if is_privileged and not is_system(owner):
        raise Invalid(
            f"process type {name}: grants, store prefixes, added capabilities, and the host's namespaces are "
            "reserved for system apps"
        )
    if unknown := sorted(set(process.grants) - {"discovery", "hostd", "tls"}):
        raise Invalid(f"process type {name}: unknown grant {unknown[0]!r}", hint="use discovery, hostd or tls")
    if process.is_singleton and process.is_global:
        raise Invalid(f"process type {name}: a singleton cannot be global")
    for port in process.ports:
        if port.number >= JOB_PORT_MIN or (port.number in SYSTEM_PORTS and not is_system(owner)):
            hint = f"use 0 (automatic) or a port below {JOB_PORT_MIN} that the host does not use"
            raise Invalid(f"process type {name}: port {port.number} is not allowed", hint=hint)
        if port.ranges:
            raise Invalid(f"process type {name}: the scheduler assigns port ranges", hint="omit `ranges`")


def validate_release(new: NewRelease, owner: App, now_s: float) -> Release:
    """Validate a new release and return its record. The caller must also apply `controller.state.admission`."""
    if re.fullmatch(r"v[0-9]+", new.id):  # A lookup of this ID would find the release with that number.
        raise Invalid(f"release ID {new.id[:80]!r} looks like a release number", hint="choose another ID, or omit it")
    check_release(new, owner)
    fields: dict[str, Any] = msgspec.structs.asdict(new) | {"id": checked_id(new.id)}
    return Release(**fields, app_id=owner.id, number=0, created_at=now_s)


def check_release(new: NewRelease, owner: App) -> None:
    """Validate the content of a new or stored release."""
    if sum(len(process.ports) for process in new.processes.values()) > RELEASE_PORTS_MAX:
        raise Invalid(f"the process types have more than {RELEASE_PORTS_MAX} ports", hint="remove some")
    check_maxima(new)
    check_expansion(new.all_envs, {})
    check_env(new.env)
    if len(set(new.artifact_ids)) < len(new.artifact_ids):
        raise Invalid("the release lists an artifact more than once", hint="remove the duplicates")
    for name, process in new.processes.items():
        _check_process(owner, name, process)
    if len(msgspec.json.encode([process.files or () for process in new.processes.values()])) > RELEASE_FILES_MAX_BYTES:
        message = f"the files of the process types exceed {RELEASE_FILES_MAX_BYTES // 1024} KiB"
        raise Invalid(message, hint="put them into the image")
    if len(msgspec.json.encode([new.env, new.processes, new.meta, new.schedules or ()])) > RELEASE_MAX_BYTES:
        message = f"the release exceeds {RELEASE_MAX_BYTES // 1024} KiB"
        raise Invalid(message, hint="use fewer or smaller variables, commands and files")


def check_base_release(ref: ReleaseRef, app: App) -> None:
    """Raise `ReleaseOutdated` if the release would undo a change that was made after its base."""
    if ref.base_id is not msgspec.UNSET and app.release_id not in (ref.base_id, ref.release_id):
        raise ReleaseOutdated(f"{app.name} was modified concurrently, so this change was not applied", hint="try again")


def build_route(new: NewRoute, owner: App, now_s: float) -> Route:
    """Return the record of an app's new route. The service defaults to the app's web service.

    Raises `InvalidRoute` if a password is too short.
    """
    route_id = secrets.token_hex(16)
    fields: dict[str, Any] = msgspec.structs.asdict(new) | {
        "service": new.service or service_name(owner.name, "web"),
        "basic_auth": merge_logins(route_id, (), new.basic_auth),
    }
    return Route(**fields, id=route_id, owner=owner.id, created_at=now_s)


def merge_logins(
    salt: str, logins: tuple[BasicAuthUser, ...], passwords: Mapping[str, str | None]
) -> tuple[BasicAuthUser, ...]:
    """Return a route's logins with new passwords, by user name. `None` removes a user, and no entry at all removes all.

    Raises `InvalidRoute` if a password is too short, or if a user to remove does not exist or is the last one.
    """
    if not passwords:
        return ()
    digests = {login.username: login.digest for login in logins}
    for username, password in passwords.items():
        if password is None:
            if digests.pop(username, None) is None:
                raise InvalidRoute(f"the route has no user {username[:80]!r}", hint="see `flynn route show`")
        elif len(password) < BASIC_AUTH_PASSWORD_LENGTH_MIN:
            raise InvalidRoute(
                f"the password of {username[:80]!r} is too short",
                hint=f"use at least {BASIC_AUTH_PASSWORD_LENGTH_MIN} characters, or let `flynn route` generate one",
            )
        else:
            digests[username] = basic_auth_digest(salt, username, password)
    if not digests:  # Two callers who each remove one user must not make the route public.
        raise InvalidRoute("a route without users needs no password", hint="pass --no-basic-auth if you intend that")
    return tuple(BasicAuthUser(username=username, digest=digest) for username, digest in digests.items())


def process_count_max(process: ProcessType) -> int:
    """Return the maximum count that a process type can be scaled to."""
    return 1 if process.is_singleton or process.is_global else PROCESS_COUNT_MAX


def validate_scale(scale: Scale, release: Release, owner: App, before: Mapping[str, int]) -> dict[str, int]:
    """Return the process counts after scaling. Types that `scale` omits keep their count.

    Raises `NoRelease`, `Invalid` or `AppProtected`.
    """
    if not release.artifact_ids:
        raise NoRelease(f"{owner.name} has nothing to run yet", hint="deploy it with `git push flynn main`")
    for name, count in scale.processes.items():
        if not 0 <= count <= PROCESS_COUNT_MAX:
            raise Invalid(f"invalid count {name[:40]}={count}", hint=f"use 0 to {PROCESS_COUNT_MAX}")
        if name not in release.processes:
            available_types = ", ".join(sorted(release.processes)) or "none"
            raise UnknownProcessType(
                f"release v{release.number} has no process type {name[:40]!r}",
                hint=f"available types: {available_types} (see the Procfile)",
            )
        if count > process_count_max(release.processes[name]):
            scope = "on each node" if release.processes[name].is_global else "in the cluster"
            raise Invalid(
                f"invalid count {name[:40]}={count}: this process type runs once {scope}", hint=f"use {name[:40]}=1"
            )
    if is_system(owner) and (release.id != owner.release_id or 0 in scale.processes.values()):
        raise AppProtected(
            f"{owner.name} is part of the platform and cannot be scaled this way",
            hint="only its current release can be scaled, and not below 1",
        )
    return {**before, **scale.processes}


def check_job(new: NewJob, owner: App) -> None:
    """Validate a one-off job."""
    check_env(new.env)
    check_layers(layer for mount in new.image_mounts or () for layer in mount.layers)
    if new.args not in (BUILD_COMMAND, PULL_COMMAND):
        _check_volumes(owner, new.volumes)
    if new.process_type and (new.args or new.artifact_ids or not new.inherits_env):
        raise Invalid("a job that runs a process type has that type's command, artifacts and variables")
    if not new.args and not new.artifact_ids and not new.process_type:
        raise Invalid("a one-off job needs a command")


def parse_ssh_key(text: str, now_s: float) -> SshKey:
    """Parse an OpenSSH public key line (`TYPE BASE64 [COMMENT]`). Raises `Invalid`."""
    if "PRIVATE KEY" in text:
        raise Invalid("this is a private key", hint="register the matching .pub file, and keep the private key secret")
    fields = text.strip().split(None, 2)
    if len(fields) < 2 or len(fields[1]) > SSH_KEY_CHARS_MAX or "\n" in text.strip():
        raise Invalid(
            "not an SSH public key", hint="expected one line: TYPE BASE64 [COMMENT], as in ~/.ssh/id_ed25519.pub"
        )
    kind, encoded = fields[0], fields[1]
    if kind not in SSH_KEY_TYPES:
        raise Invalid(f"unsupported SSH key type {kind[:60]!r}", hint="generate a key with `ssh-keygen -t ed25519`")
    try:
        blob = base64.b64decode(encoded, validate=True)
    except binascii.Error as error:
        raise Invalid("the SSH key is not valid base64", hint="copy the whole line again") from error
    parts = _split_strings(blob)
    if len(parts) < 2 or parts[0] != kind.encode():
        raise Invalid("the SSH key is corrupt", hint="copy the whole line again")
    comment = fields[2][:200] if len(fields) > 2 else ""
    if not comment.isprintable():
        raise Invalid("the SSH key's comment has control characters", hint="remove the comment at the end of the line")
    digest = hashlib.md5(blob, usedforsecurity=False).hexdigest()
    return SshKey(
        fingerprint=":".join(digest[i : i + 2] for i in range(0, 32, 2)),
        sha256="SHA256:" + base64.b64encode(hashlib.sha256(blob).digest()).decode().rstrip("="),
        public_key=f"{kind} {encoded}",
        comment=comment,
        created_at=now_s,
    )


def _split_strings(blob: bytes) -> list[bytes]:
    """Split an SSH key blob into its length-prefixed strings (RFC 4253, 6.6). Return `[]` if it is truncated."""
    strings: list[bytes] = []
    while blob:
        size_bytes = int.from_bytes(blob[:4], "big")
        if len(blob) < 4 + size_bytes:
            return []
        strings.append(blob[4 : 4 + size_bytes])
        blob = blob[4 + size_bytes :]
    return strings
