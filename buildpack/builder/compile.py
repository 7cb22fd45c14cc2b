"""Runs inside the build job: source in, slug out.

Fetches the source, runs the buildpack, packs the slug, and sends it with a description to the blob store. Of the
cluster it knows only the blob store. What cannot be built ends with exit status 1 and a message for the pusher.
Started by `build` as `python3 -P -m buildpack.builder.compile` with its task in the environment; standard library only.

Environment: `APP_NAME`, `SOURCE_URL`, `SLUG_URL`, `RESULT_URL`, `APP_ENV` (JSON, the app's own environment),
`SOURCE_VERSION` (the commit), `SUBMODULES` (of the commit, in lines of `git ls-tree`), `BLOBSTORES` (where Git LFS's
files are), `LFS_TICKET` (permits reading them), `BLOBSTORE_CA` (see `buildpack.builder.transfer`),
`SLUG_UNPACKED_BYTES_MAX`, `BUILD_DIR` (/app), `CACHE_DIR` (/cache), `WORK_DIR` (/tmp).
"""

from __future__ import annotations

import errno
import io
import json
import os
import platform
import re
import shutil
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from buildpack.builder import context as contract
from buildpack.builder import debian, detect, launcher, output, procfile, slug, source, transfer
from buildpack.builder.errors import BuildRefused

CACHE_BYTES_MAX = 2 * 1024**3
SLUG_BYTES_MAX = 1024**3
STACK = "heroku-24"
"""Heroku's buildpacks choose their downloads by it: the newest of their stacks that is not newer than ours."""
CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
_PASSED_ON = ("PATH", "LANG", "TZ")
_PROXY = re.compile(r"(?:https?|no|all|ftp)_proxy", re.IGNORECASE)
_NOT_FOR_BUILDPACKS = re.compile(r"PATH|HOME|SHELL|IFS|GIT_DIR|CPATH|CPPATH|(?:LD|PYTHON|BASH|DYLD)_?.*")
_CRONTAB = re.compile(r"([\d*/,-]+\s+){3}")
_ENV_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(frozen=True)
class Task:
    """What to build and where to; the app's environment is the app's, not the builder's."""

    app_name: str
    source_url: str
    slug_url: str
    result_url: str
    version: str
    app_environment: Mapping[str, str]
    submodules: str
    blobstores: tuple[str, ...]
    lfs_ticket: str
    root: Path
    folder: str
    cache: Path
    work: Path
    unpacked_bytes_max: int

    @property
    def build(self) -> Path:
        """The app's own folder of the repository."""
        return self.root / self.folder

    @classmethod
    def read(cls, environment: Mapping[str, str]) -> Task:
        """Read the task from the job's environment. A missing entry is a mistake of ours: `KeyError`."""
        app_environment = json.loads(environment.get("APP_ENV", "{}"))
        return cls(
            app_name=environment["APP_NAME"],
            source_url=environment["SOURCE_URL"],
            slug_url=environment["SLUG_URL"],
            result_url=environment["RESULT_URL"],
            version=environment.get("SOURCE_VERSION", ""),
            app_environment=app_environment,
            submodules=environment.get("SUBMODULES", ""),
            blobstores=tuple(environment.get("BLOBSTORES", "").split()),
            lfs_ticket=environment.get("LFS_TICKET", ""),
            root=Path(environment.get("BUILD_DIR", "/app")),
            folder=source.app_folder(app_environment),
            cache=Path(environment.get("CACHE_DIR", "/cache")),
            work=Path(tempfile.mkdtemp(prefix="build-", dir=environment.get("WORK_DIR", "/tmp"))),
            unpacked_bytes_max=int(environment["SLUG_UNPACKED_BYTES_MAX"]),
        )


def tool_environment(task: Task, outer: Mapping[str, str]) -> dict[str, str]:
    """Return what programs of the build see: a few names of ours, the host's proxies, and its CA bundle."""
    kept = {name: value for name, value in outer.items() if name in _PASSED_ON or _PROXY.fullmatch(name)}
    kept |= {
        "HOME": str(task.work / "home"),  # what tools leave at home stays out of the slug
        "LANG": outer.get("LANG", "C.UTF-8"),
        "APP_DIR": str(task.build),
        "STACK": STACK,
        "SOURCE_VERSION": task.version,
        "REQUEST_ID": task.version,
        "TMPDIR": str(task.work),
        # Without one, git complains that it cannot ask, with the token that a URL has as its user.
        "GIT_ASKPASS": task.app_environment.get("GIT_ASKPASS", "true"),
    }
    if CA_BUNDLE.exists():
        names = ("SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS", "GIT_SSL_CAINFO", "CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE")
        kept |= dict.fromkeys((*names, "PIP_CERT", "npm_config_cafile"), str(CA_BUNDLE))
    return kept


def build(task: Task, outer: Mapping[str, str]) -> None:
    """Carry the task out, from source to stored slug. Raises `BuildRefused`, or `OSError` if the disk is full."""
    environment = tool_environment(task, outer)
    Path(environment["HOME"]).mkdir(exist_ok=True)
    clear_foreign_cache(task.cache, platform.freedesktop_os_release()["VERSION_CODENAME"])
    bound_cache(task.cache)  # first: a build that filled it may have failed
    used = bring_source(task, environment)
    detected = detect.choose(task.build, task.work, task.app_environment.get("BUILDPACK_URL", ""), environment)
    output.step(f"{detected.shown} app detected")
    declared = procfile.read(task.build)  # before the long part, so that a mistake is reported at once
    if detected.pack.name != "dockerfile" and (packages := debian.read_aptfile(task.build)):
        debian.install(packages, contract.Workshop(task.build, task.cache, {}, environment), is_for_running=True)
    compile_with(detected.pack, task, environment)
    processes = process_types(detected, declared, task, environment)
    image = task.build / contract.IMAGE
    if image.is_dir():
        packed = slug.packed(image / "layer")
    else:
        launcher.install(task.root, processes, task.folder)
        packed = slug.pack(task.root, task.work / "slug.tar.zst", task.unpacked_bytes_max)
    if packed.size_bytes > SLUG_BYTES_MAX:
        raise BuildRefused(
            f"the slug is {slug.human_size(packed.size_bytes)}, at most {slug.human_size(SLUG_BYTES_MAX)} are allowed",
            "name what the running app does not need in .slugignore",
        )
    output.step(f"Compiled slug size is {slug.human_size(packed.size_bytes)}")
    config = json.loads((image / "config.json").read_bytes()) if image.is_dir() else None
    send(task, packed, detected.shown, processes, {**used, "image": config})


def bring_source(task: Task, environment: Mapping[str, str]) -> dict[str, list[str]]:
    """Fill the build folder, but for what `.slugignore` names; return `BuildResult`'s `files` and `paths`."""
    source.unpack(task.source_url, task.root)
    source.add_submodules(task.submodules, contract.Workshop(task.root, task.cache, task.app_environment, environment))
    pointers = source.large_files(task.root)
    source.drop_ignored(task.root)
    paths: list[str] = []
    if task.folder:
        paths = source.choose_folder(task.root, task.folder)
        source.drop_ignored(task.build)
    source.add_large_files(pointers, task.blobstores, task.lfs_ticket)
    return {"files": sorted({f"sha256:{sha256}" for sha256, _ in pointers.values()}), "paths": paths}


def compile_with(pack: detect.Pack, task: Task, environment: Mapping[str, str]) -> None:
    """Run the buildpack's `bin/compile`."""
    folder = task.work / "env"
    write_env_dir(folder, task.app_environment)
    cache = task.cache / pack.name
    cache.mkdir(parents=True, exist_ok=True)
    if pack.folder is None:
        pack.module().compile(contract.Workshop(task.build, cache, contract.read_env_dir(folder), environment))
        return
    status = output.follow(
        pack.command("compile", task.build, cache, folder),
        cwd=pack.folder,  # as on Heroku, whose own buildpack for nginx counts on it
        environment=environment,
        prefix="",
    )
    if status != 0:
        raise BuildRefused("the buildpack could not compile the app", "its output is above")


def write_env_dir(folder: Path, environment: Mapping[str, str]) -> None:
    """Write the app's environment as one file a variable, without what would change the build's own tools."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, value in environment.items():
        if _ENV_NAME.fullmatch(name) and not _NOT_FOR_BUILDPACKS.fullmatch(name):
            (folder / name).write_text(value, encoding="utf-8")


def process_types(
    detected: detect.Detected, declared: Mapping[str, str], task: Task, environment: Mapping[str, str]
) -> dict[str, str]:
    """Return all process types: the Procfile's, then the buildpack's defaults that it does not redefine."""
    output.step("Discovering process types")
    if declared:
        output.detail(f"Procfile declares types -> {', '.join(declared)}")
    for name in [name for name, command in declared.items() if _CRONTAB.match(command)]:
        output.warn(
            f"{name} begins with times, which a Procfile cannot set: flynn cron add {name} 'SCHEDULE' -- COMMAND"
        )
    defaults = release_defaults(detected.pack, task.build, environment)
    added = {name: command for name, command in defaults.items() if name not in declared}
    if added:
        output.detail(f"Default types for {detected.shown} -> {', '.join(added)}")
    if not declared and not added:
        output.warn("No process types: add a Procfile with a line such as `web: COMMAND`")
    return {**declared, **added}


def release_defaults(pack: detect.Pack, app: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Ask `bin/release` for the default process types; a buildpack without one has none."""
    if pack.folder is None:
        return dict(pack.module().release(app))
    if not pack.has("release"):
        return {}
    answer = pack.ask("release", app, environment)
    if answer.returncode != 0:
        raise BuildRefused(
            f"the buildpack's bin/release failed (exit status {answer.returncode})",
            answer.stderr.strip()[-300:],
        )
    lines = default_types(answer.stdout)
    return procfile.parse("\n".join(f"{name}: {command}" for name, command in lines.items()).encode())


def default_types(text: str) -> dict[str, str]:
    """Read `default_process_types` from the YAML that `bin/release` prints, which the standard library cannot parse."""
    types: dict[str, str] = {}
    is_inside = False
    for line in text.splitlines():
        if not line.strip() or line.lstrip().startswith("#") or line.strip() == "---":
            continue
        if not line[0].isspace():
            is_inside = line.split(":")[0].strip() == "default_process_types"
            continue
        name, colon, value = line.strip().partition(":")
        if is_inside and colon:
            types[_unquote(name)] = _unquote(value)
    return types


def _unquote(text: str) -> str:
    text = text.strip()
    if len(text) >= 2 and text[0] == text[-1] == '"':
        return re.sub(r"\\(.)", r"\1", text[1:-1])
    if len(text) >= 2 and text[0] == text[-1] == "'":
        return text[1:-1].replace("''", "'")
    return text


def send(task: Task, packed: slug.Slug, shown: str, processes: Mapping[str, str], more: Mapping[str, object]) -> None:
    """Store the slug, then the description that `build` waits for."""
    with packed.path.open("rb") as file:
        transfer.store(task.slug_url, "the slug", file, packed.size_bytes)
    result = {
        "buildpack": shown,
        "processes": dict(processes),
        "digest": packed.digest,
        "size_bytes": packed.size_bytes,
        "media_type": slug.MEDIA_TYPE,
        **more,
    }
    raw = json.dumps(result).encode()
    transfer.store(task.result_url, "the build's result", io.BytesIO(raw), len(raw))


def bound_cache(cache: Path) -> None:
    """Empty a cache that has grown too large, or takes half of its volume."""
    if not cache.is_dir():
        return
    disk = os.statvfs(cache)
    most = min(CACHE_BYTES_MAX, disk.f_blocks * disk.f_frsize // 2)
    if (disk.f_blocks - disk.f_bfree) * disk.f_frsize <= most:  # a volume of its own need not be counted
        return
    total = slug.disk_use(cache)
    if total > most:
        output.detail(f"The build cache has grown to {slug.human_size(total)}: emptied")
        _empty(cache)


def clear_foreign_cache(cache: Path, stack: str) -> None:
    """Empty a cache from another stack, whose libraries are others; the first stack (Debian 12) left no mark."""
    mark = cache / ".stack"
    cache.mkdir(parents=True, exist_ok=True)
    if mark.is_file() and mark.read_text() == stack:
        return
    if any(path.name != "lost+found" for path in cache.iterdir()):
        output.detail("The build cache is from another stack: emptied")
        _empty(cache)
    mark.write_text(stack)


def _empty(folder: Path) -> None:
    for path in folder.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


def main() -> int:
    """Build; return the exit status."""
    try:
        task = Task.read(os.environ)
        build(task, os.environ)
    except BuildRefused as error:
        output.refuse(error)
        return 1
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        output.refuse(BuildRefused("the builder's disk is full", "free space on the host, then push again"))
        return 1
    return 0


if __name__ == "__main__":
    os._exit(main())  # all output is flushed, and the pusher would wait while Python tidies up
