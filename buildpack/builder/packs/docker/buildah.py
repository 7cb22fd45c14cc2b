"""Run buildah in the build job, with its layer cache on the app's cache volume.

Source: buildah(1), containers-storage.conf(5).
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from buildpack.builder import context, debian, output
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker.storage import LayerCacheDamaged
from buildpack.builder.shared import RuntimeSpec
from discovery.text import format_bytes_short

_VERSION = "1.43"
_OUTDATED_DIRS = ("dockerfile/images", "dockerfile/buildah-1.43", "pulled-images")
"""What earlier versions have left on the cache volume."""
_BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
_CACHE_MOUNTS_PREFIX = "buildah-cache"


@dataclass(frozen=True)
class Buildah:
    """The command line and environment of buildah, and the `root` of its storage."""

    command: Sequence[str]
    environment: Mapping[str, str]
    root: Path

    def run(self, *arguments: str) -> None:
        """Run a subcommand, and print its output only if it fails. Raises `BuildError`."""
        if output.run([*self.command, *arguments], cwd=Path("/"), environment=self.environment, silent=True):
            raise BuildError(f"buildah {arguments[0]} failed")

    def try_run(self, *arguments: str) -> bool:
        """Run a subcommand without printing anything, and return whether it succeeded."""
        command = [*self.command, *arguments]
        return subprocess.run(command, env=self.environment, capture_output=True, check=False).returncode == 0


@contextmanager
def open_buildah(ctx: context.BuildContext, work_dir: Path) -> Iterator[Buildah]:
    """Yield buildah with a usable cache. Raises `BuildError`.

    buildah recovers from being killed, but it does not sync its layers. A marker therefore holds the boot ID until
    they are on disk, and a cache with the marker of another boot is discarded.
    """
    cache, boot_id = ctx.cache / "layers", _BOOT_ID_FILE.read_text()
    marker = cache / "unsynced"
    buildah = _configure(_find_program(ctx, work_dir), cache, ctx, work_dir)
    for name in _OUTDATED_DIRS:
        shutil.rmtree(ctx.cache.parent / name, ignore_errors=True)
    disk = shutil.disk_usage(ctx.cache)
    if marker.exists() and marker.read_text() != boot_id:
        _clear(cache, "the node restarted during the last build")
    elif disk.used > disk.total // 2 and cache.exists():
        _clear(cache, f"it has grown to {format_bytes_short(disk.used)}")
    if marker.exists() and not buildah.try_run("rm", "--all"):  # the containers of a killed build
        _clear(cache, "it is damaged")
    (cache / "tmp").mkdir(parents=True, exist_ok=True)
    leftovers = [path for path in (cache / "tmp").iterdir() if not path.name.startswith(_CACHE_MOUNTS_PREFIX)]
    subprocess.run(["rm", "-rf", *leftovers], check=False)
    marker.write_text(boot_id)
    subprocess.run(["sync", marker, cache], check=False)
    try:
        yield buildah
    except LayerCacheDamaged:
        _clear(cache, "it is damaged")
        raise
    finally:
        if subprocess.run(["sync", "--file-system", ctx.cache], check=False).returncode == 0:
            marker.unlink(missing_ok=True)


def _clear(cache: Path, reason: str) -> None:
    output.detail(f"Clearing the layer cache, because {reason}")
    trash = cache.with_name("trash")  # renamed first, so that an interruption cannot leave half of a layer in use
    shutil.rmtree(trash, ignore_errors=True)
    shutil.rmtree(cache.rename(trash), ignore_errors=True)


def _find_program(ctx: context.BuildContext, work_dir: Path) -> Path:
    """Return the path of buildah, which is a shared tool. Raises `RuntimeRequired` or `BuildError`."""
    try:
        return ctx.shared.require(RuntimeSpec("buildah", (_VERSION,))).prefix / "bin/buildah"
    except BuildError as error:
        output.warn(f"{error.message}\nUsing Debian's older buildah, which lacks COPY --parents.")
        debian.install(["buildah"], replace(ctx, app=work_dir))
        return Path("/usr/bin/buildah")


def _configure(program: Path, cache: Path, ctx: context.BuildContext, work_dir: Path) -> Buildah:
    # buildah looks for netavark at startup, but never runs it for steps that use the job's network.
    (work_dir / "netavark").symlink_to("/bin/false")
    home = Path(ctx.environment["HOME"])
    context.write(home / ".config/containers/policy.json", '{"default": [{"type": "insecureAcceptAnything"}]}')
    environment = {
        **ctx.environment,
        "TMPDIR": str(cache / "tmp"),  # holds cache mounts, and upper directories, which cannot be on an overlay
        "BUILDAH_NOPIVOT": "1",  # the job cannot change the old root's mount flags, so buildah cannot unmount it
        "CONTAINERS_HELPER_BINARY_DIR": str(work_dir),
        # buildah's heap is small, so Go's default would collect garbage constantly. The steps do not inherit these.
        "GOGC": "800",
        "GOMEMLIMIT": "64MiB",
    }
    command = [
        *("unshare", "--mount", str(program)),  # so that no mount outlives buildah
        *(f"--root={cache}/store", f"--runroot={work_dir}/run", "--storage-driver=overlay"),
        "--storage-opt=overlay.ignore_chown_errors=true",  # an archive can have owners beyond the job's 65536 IDs
    ]
    return Buildah(command, environment, cache / "store")
