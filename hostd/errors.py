"""The errors of hostd's API."""

from __future__ import annotations

from discovery.wire.errors import AlreadyExists, Conflict, Internal, Invalid, NotFound, Unavailable

SHORTAGE_HINT = (
    "as root on that node, `hostd stats` shows what uses the memory, and `hostd swap enable` gives builds swap"
)


class JobNotFound(NotFound):
    """The host has no record of the job."""

    code = "job_not_found"


class FilesNotFound(NotFound):
    """The host has not retained these files of an ended job."""

    code = "files_not_found"


class ImageNotFound(NotFound):
    """The host does not have the image or layer."""

    code = "image_not_found"


class JobExists(AlreadyExists):
    """A job with this ID and a different spec exists. Repeating the same spec is not an error."""

    code = "job_exists"


class JobNotRunning(Conflict):
    """The operation requires a running job."""

    code = "job_not_running"


class PortClosed(Conflict):
    """No program in the job accepts connections on the port of a tunnel."""

    code = "port_closed"


class VolumeInUse(Conflict):
    """A job has the volume mounted."""

    code = "volume_in_use"


class VolumeMissing(NotFound):
    """The host does not have the volume with this ID, and will not create an empty one in its place."""

    code = "volume_missing"


class PauseTooLong(Conflict):
    """A volume cannot be copied within the allowed pause. Its writes have resumed."""

    code = "pause_too_long"


class ReflinkUnsupported(Conflict):
    """The host's file system cannot share blocks between a volume and its copy."""

    code = "reflink_unsupported"


class NodeHasVolumes(Conflict):
    """Removing the node would lose the data of apps."""

    code = "node_has_volumes"


class InvalidSpec(Invalid):
    """A job or exec spec is invalid. `detail["field"]`, if present, names the field."""

    code = "invalid_spec"


class PortTaken(Conflict):
    """The requested host port is in use."""

    code = "port_taken"


class MemoryShortage(Conflict):
    """The node cannot spare the memory that a batch job needs."""

    code = "memory_shortage"


class JobEvicted(Unavailable):
    """The node ran short of memory or disk space, and ended the job."""

    code = "job_evicted"


class JobEvictedForDisk(JobEvicted):
    """The host ended a batch job because its disk is nearly full."""

    code = "job_evicted_for_disk"


class StaleLeader(Conflict):
    """The fencing token of a command belongs to a controller that is no longer the leader."""

    code = "stale_leader"


class ClusterBusy(Conflict):
    """Another operation has the cluster's lock."""

    code = "cluster_busy"


class ClusterLockLost(Conflict):
    """The cluster's lock has expired or was taken away while the operation ran."""

    code = "cluster_lock_lost"


class LaunchFailed(Internal):
    """A launch step failed, and all earlier steps were undone. `detail["step"]` names the step."""

    code = "launch_failed"


class VolumeCorrupt(LaunchFailed):
    """The file system of a volume has errors that cannot be repaired automatically."""

    code = "volume_corrupt"


class ImageBuildError(Internal):
    """An on-demand image could not be built. The image store is unchanged."""

    code = "image_build_failed"


class SpawnerUnavailable(Unavailable):
    """hostd has no connection to the spawner."""

    code = "spawner_unavailable"


class HostFull(Unavailable):
    """The host has run out of addresses, ports, file descriptors, disk space or memory."""

    code = "host_full"
