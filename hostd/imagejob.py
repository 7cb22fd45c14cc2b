"""Pure functions that translate an image's configuration into fields of a job spec.

The operator's options override the image's. A `VOLUME` path is an ordinary directory in the job's writable layer, and
is deleted with the job, unless the operator mounts a named volume there. `EXPOSE` ports are published only on request,
under the same numbers. Labels get the prefix `image.`, so that an image cannot set the platform's labels.

Source: OCI image-spec `config.md`; Docker's reference for ENTRYPOINT, CMD, VOLUME and EXPOSE.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from discovery.wire.errors import Invalid
from hostd.types.images import ImageDefaults
from hostd.types.network import Port

_LABEL_MAX_BYTES, _ALL_LABELS_MAX_BYTES = 256, 2048
_PORT = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?(?:/(tcp|udp|sctp))?")


def command(config: ImageDefaults, args: Sequence[str], entrypoint: str | None = None) -> tuple[str, ...]:
    """Return the command to run: the entrypoint, followed by `args` or else the image's `cmd`.

    `entrypoint` overrides the image's, and an empty string removes it. The image's `cmd` is then ignored, because it
    was meant for another program. Raises `Invalid` if the resulting command is empty.
    """
    if entrypoint is not None:
        argv = (*((entrypoint,) if entrypoint else ()), *args)
    else:
        argv = (*config.entrypoint, *(args or config.cmd))
    if not argv:
        raise Invalid("the image has no default command", hint="give one: hostd run --image NAME -- COMMAND")
    return tuple(argv)


def exposed_ports(config: ImageDefaults) -> tuple[Port, ...]:
    """Return the image's exposed ports, each published under the same number. Raises `Invalid` for a malformed one."""
    ports: dict[tuple[int, str], Port] = {}
    for text in config.exposed_ports:
        match = _PORT.fullmatch(text)
        low = int(match[1]) if match else 0
        high = int(match[2]) if match and match[2] else low
        if match is None or match[3] == "sctp" or not 0 < low <= high <= 65535 or high - low > 64:
            raise Invalid(f"invalid port {text[:40]!r}", hint="use NUMBER[/PROTOCOL], such as 8080/tcp")
        protocol = "udp" if match[3] == "udp" else "tcp"
        for number in range(low, high + 1):
            ports[number, protocol] = Port(number=number, protocol=protocol)  # type: ignore[arg-type]
    return tuple(ports[key] for key in sorted(ports))


def labels(config: ImageDefaults) -> dict[str, str]:
    """Return the image's labels with the prefix `image.`, omitting those that exceed the size limits or contain `=`."""
    job_labels: dict[str, str] = {}
    total_bytes = 0
    for key, value in sorted(config.labels.items()):
        label_bytes = len(f"image.{key}{value}".encode("utf-8", "replace"))
        if label_bytes <= _LABEL_MAX_BYTES and total_bytes + label_bytes <= _ALL_LABELS_MAX_BYTES and "=" not in key:
            job_labels[f"image.{key}"] = value
            total_bytes += label_bytes
    return job_labels
