"""Link the `VolumeMount.kept_paths` of a job into their volume. All functions are pure.

A volume cannot be mounted over a database file that lies among the app's code, and SQLite needs its journal in the
same directory. The job therefore starts with a shell that replaces each path with a symbolic link, which SQLite
resolves. A path that the volume lacks is initialized from the image, as a new volume is. If the image
lacks it too, it becomes a directory unless its name has an extension and no final slash.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath

from msgspec import UNSET
from msgspec.structs import replace

from discovery.wire.errors import Invalid
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, JobSpec
from hostd.types.volumes import VolumeMount

COPY_PURPOSE = "keep"
"""The `purpose` label of the job that receives the files."""
_LINK_SCRIPT = """\
while [ "$1" != -- ]; do
    path=${2%/} target=$1${2%/}
    mkdir -p "${target%/*}/" "${path%/*}/" || exit
    [ -e "$target" ] || [ ! -e "$path" ] || { cp -a "$path" "$target.new" && mv "$target.new" "$target"; } || exit
    case ${2##*/} in ?*.*) ;; *) [ -e "$target" ] || mkdir -p "$target" || exit ;; esac
    rm -rf "$path" && ln -s "$target" "$path" || exit
    shift 2
done
shift
exec "$@"
"""
_LINK_ARGS = ("/bin/sh", "-c", _LINK_SCRIPT, "link")
_SYSTEM_DIRS = ("/bin", "/dev", "/etc", "/lib", "/proc", "/sbin", "/sys", "/usr/bin", "/usr/lib", "/app/.hostd")


def with_links(spec: JobSpec) -> JobSpec:
    """Return a spec that creates the links itself, because hostd knows nothing of them."""
    pairs = [word for mount in spec.volumes for path in mount.kept_paths or () for word in (mount.path, path)]
    if not pairs:
        return spec
    volumes = tuple(replace(mount, kept_paths=UNSET) for mount in spec.volumes)
    return replace(spec, args=(*_LINK_ARGS, *pairs, "--", *spec.args), volumes=volumes)


def is_copying(jobs: Iterable[Job]) -> bool:
    """Return whether an app's files are moving to a volume. Their job is paused, and must not be stopped."""
    return any(
        job.spec.labels.get("purpose") == COPY_PURPOSE and job.status not in TERMINAL_JOB_STATUSES for job in jobs
    )


def own_args(args: tuple[str, ...]) -> tuple[str, ...]:
    """Return a job's arguments without those that `with_links` has added."""
    return args[args.index("--") + 1 :] if args[: len(_LINK_ARGS)] == _LINK_ARGS and "--" in args else args


def check(mounts: Sequence[VolumeMount]) -> None:
    """Raise `Invalid` if a link would remove a volume's files, another link or a part of the system."""
    taken = [*_SYSTEM_DIRS, *(mount.path for mount in mounts)]
    for mount in mounts:
        for text in mount.kept_paths or ():
            path = PurePosixPath(text)
            if not path.is_absolute() or ".." in path.parts or text.removesuffix("/") != str(path) or "//" in text:
                raise Invalid(f"cannot keep {text[:200]!r}", hint="use an absolute path, such as /app/db.sqlite3")
            for other in map(PurePosixPath, taken):
                if path.is_relative_to(other) or other.is_relative_to(path):
                    hint = "name only the file or directory that holds the data"
                    raise Invalid(f"cannot keep {text}, because it overlaps {other}", hint=hint)
            if mount.is_read_only:
                raise Invalid(f"cannot keep {text} in a read-only volume", hint="remove is_read_only")
            taken.append(text)
