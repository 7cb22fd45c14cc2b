"""The programs that the platform runs as jobs, by name. `controller.start` is their entry point.

During an update, the leader of one version starts jobs in the images of another. The names must therefore never
change, but the modules may move. This module runs in the build image too, and so uses only the standard library.
"""

from __future__ import annotations

_ACTIVATOR = "discovery.kit.activator"
PROGRAMS = {
    "acme": ("router.certs.acme.job",),
    "blobstore": (_ACTIVATOR, "controller.blobstore.daemon"),
    "build": ("buildpack.builder.compile",),
    "catalog": ("controller.compose.catalog.job",),
    "checkout": ("controller.compose.checkout",),
    "compose": ("controller.compose.job",),
    "controller": ("controller.daemon",),
    "dashboard": ("controller.web.daemon",),
    "database-agent": ("controller.appliances.agent",),
    "database-task": ("controller.appliances.task",),
    "gitreceive": (_ACTIVATOR, "buildpack.receive.daemon"),
    "pull": ("buildpack.builder.pull.job",),
    "router": ("router.daemon",),
    "volume-backup": ("controller.appliances.volume_backup",),
    "volume-copy": ("controller.appliances.volume_copy",),
}
"""The module of each program, followed by its first arguments."""
MODULES_IN_RELEASE_1_0_0 = {
    "acme": "router.certs.acme.job",
    "build": "buildpack.builder.compile",
    "catalog": "controller.server.changes.catalog.job",
    "compose": "controller.server.changes.compose.job",
    "database-agent": "controller.resources.job.agent",
    "database-task": "controller.resources.job.task",
    "pull": "buildpack.builder.pull.job",
    "volume-backup": "controller.resources.volume_backups.job",
}
"""The programs that may be started in an image of 1.0.0, which lacks the entry point.

Our own images also have these modules (`rootfs.build.python_layers.FORWARDING_MODULES`). Delete both tables once
updates from 1.0.0 are no longer supported.
"""


def python_arguments(name: str) -> tuple[str, ...]:
    """Return the interpreter's arguments that start a program in an image of any supported version."""
    if name in MODULES_IN_RELEASE_1_0_0:
        return ("-m", MODULES_IN_RELEASE_1_0_0[name])
    return ("-m", "controller.start", name)
