"""Manage this node's bare git repositories, one per app, and run git on them.

git reads only the configuration given here and runs only the pre-receive hook. Lock files and quarantine directories
left by a crash are removed at startup, when no git is running.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import resource
import secrets
import shutil
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from pathlib import Path

from buildpack.errors import AppBuildFailed, PushRefused
from controller.blobstore.errors import InsufficientStorage
from controller.model.builds import COMMIT_INFO_FORMAT, CommitInfo
from discovery.wire.errors import Internal, Invalid, ServiceError

log = logging.getLogger(__name__)

PUSH_MAX_BYTES = 1024**3
REPOSITORY_MAX_BYTES = 2 * 1024**3
TREE_ENTRIES_MAX = 200_000
SOURCE_MAX_BYTES = 4 * 1024**3
"""Limits for a deployed commit. Trees can share subtrees, so a push of 1 KiB can describe billions of files."""
LISTING_MAX_BYTES = 64 * 1024**2
OUTPUT_MAX_BYTES = 16 * 1024**2
"""The maximum output of one git command that is held in memory."""
GIT_MEMORY_MAX_BYTES = 384 * 1024**2
REFS_MAX = 5000
RESERVED_INODE_COUNT = 10_000
UPLOAD_IDLE_TIMEOUT_S = 300
CHUNK_BYTES = 256 * 1024
GIT_STOP_TIMEOUT_S = 5.0
END_OF_OPTIONS = "--end-of-options"
"""The marker that precedes every revision, so that git never reads one as an option (gitcli(7))."""
HOOK_SCRIPT_PATH = Path(__file__).with_name("hook.py")
_TOO_LARGE_HINT = "remove generated files and dependencies from the commit, then push again"
_APP_ID_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
IGNORED_FSCK_ERRORS = (
    "badDate",
    "badDateOverflow",
    "badEmail",
    "badName",
    "badTimezone",
    "missingEmail",
    "missingNameBeforeEmail",
    "missingSpaceBeforeDate",
    "missingSpaceBeforeEmail",
    "multipleAuthors",
    "zeroPaddedDate",
    "zeroPaddedFilemode",
)
"""Errors common in old projects that only rewriting history could fix (git-fsck(1), FSCK MESSAGES)."""
QUARANTINE_VARIABLES = ("GIT_DIR", "GIT_OBJECT_DIRECTORY", "GIT_ALTERNATE_OBJECT_DIRECTORIES", "GIT_SHALLOW_FILE")
"""The variables that let git read the objects of a push that is not yet accepted."""
_LOW_MEMORY_CONFIG = {
    "core.bigFileThreshold": "32m",
    "core.deltaBaseCacheLimit": "32m",
    "pack.deltaCacheSize": "32m",
    "pack.windowMemory": "64m",
    "pack.threads": "1",
}
"""Settings that keep git below `GIT_MEMORY_MAX_BYTES` on ordinary repositories (git-config(1))."""
_GIT_CONFIG = {**_LOW_MEMORY_CONFIG, "tar.umask": "022"}
"""The umask gives an archive the modes of a checkout. By default its files are group-writable, which cron refuses."""


def git_environment() -> dict[str, str]:
    """Return the environment for git subprocesses."""
    return {
        "PATH": os.environ.get("PATH", "/usr/local/bin:/usr/bin:/bin"),
        "HOME": "/nonexistent",
        "LANG": "C.UTF-8",
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": "/dev/null",
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_NO_REPLACE_OBJECTS": "1",  # a pushed refs/replace/ must not change a commit after it was checked
        "GIT_CONFIG_COUNT": str(len(_GIT_CONFIG)),
        **{f"GIT_CONFIG_KEY_{n}": name for n, name in enumerate(_GIT_CONFIG)},
        **{f"GIT_CONFIG_VALUE_{n}": value for n, value in enumerate(_GIT_CONFIG.values())},
    }


def limit_memory(pid: int) -> None:
    """Limit the heap of git and its future children, so that git fails before the job runs out of memory."""
    with suppress(ProcessLookupError):
        resource.prlimit(pid, resource.RLIMIT_DATA, (GIT_MEMORY_MAX_BYTES, GIT_MEMORY_MAX_BYTES))


async def _start_git(
    arguments: Sequence[str], *, cwd: Path | None, env: Mapping[str, str], stderr: int
) -> asyncio.subprocess.Process:
    """Start git with a memory limit, and with pipes for stdin and stdout. `env` overrides `git_environment()`."""
    process = await asyncio.create_subprocess_exec(
        "git",
        *arguments,
        cwd=cwd,
        env={**git_environment(), **env},
        start_new_session=True,  # the job's stop signal must not reach git
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=stderr,
    )
    limit_memory(process.pid)
    return process


async def wait_for_exit(process: asyncio.subprocess.Process) -> None:
    """Discard a process's output until it exits, for at most `GIT_STOP_TIMEOUT_S`. asyncio then closes its pipes."""

    async def discard(stream: asyncio.StreamReader | None) -> None:
        while stream and await stream.read(CHUNK_BYTES):
            pass

    with suppress(TimeoutError):
        async with asyncio.timeout(GIT_STOP_TIMEOUT_S):
            await asyncio.gather(discard(process.stdout), discard(process.stderr), process.wait())


def _size_bytes(directory: Path) -> int:
    total_bytes = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):  # git gc may run in the background
                total_bytes += Path(parent, name).stat().st_size
    return total_bytes


class Repositories:
    """The directory of repositories, and the directory that holds the pre-receive hook."""

    def __init__(self, directory: Path, hooks_dir: Path, *, reserve_bytes: int) -> None:
        self.directory = directory
        self.hooks_dir = hooks_dir
        self._reserve_bytes = reserve_bytes

    def open(self, *, may_have_crashed: bool = True) -> None:
        """Create the directories and write the hook. If `may_have_crashed`, also remove leftovers of a crash."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self.hooks_dir.mkdir(parents=True, exist_ok=True)
        hook = self.hooks_dir / "pre-receive"
        hook.write_text(f'#!/bin/sh\nexec "{sys.executable}" -SIE "{HOOK_SCRIPT_PATH}"\n', encoding="utf-8")
        hook.chmod(0o755)
        if not may_have_crashed:
            return
        for entry in self.directory.iterdir():
            is_repository = entry.name.endswith(".git")
            leftovers = [*entry.glob("objects/*incoming-*"), *entry.rglob("*.lock")] if is_repository else [entry]
            for leftover in leftovers:
                if leftover.is_dir():
                    shutil.rmtree(leftover, ignore_errors=True)
                else:
                    leftover.unlink(missing_ok=True)

    def check_space(self) -> None:
        """Raise `InsufficientStorage` when another push might not fit."""
        status = os.statvfs(self.directory)
        free_bytes = status.f_bavail * status.f_frsize
        if free_bytes < self._reserve_bytes:
            raise InsufficientStorage(
                f"the disk of the git server is full ({free_bytes // 1024**2} MiB left)",
                hint="free space on the host, then push again",
            )
        if status.f_files and status.f_favail < RESERVED_INODE_COUNT:  # btrfs reports no inode count
            raise InsufficientStorage(
                f"the disk of the git server is almost out of inodes ({status.f_favail} left)",
                hint="remove files on the host, then push again",
            )

    async def refs(self, repository: Path) -> dict[str, str]:
        """Return the object ID of each branch and tag. The `HEAD` entry is the ref that a clone checks out."""
        lines = (await self._git("for-each-ref", "--format=%(refname) %(objectname)", cwd=repository)).splitlines()
        head = (repository / "HEAD").read_text("utf-8").removeprefix("ref:").strip()  # gitrepository-layout(5)
        return {"HEAD": head} | dict(line.split(" ", 1) for line in lines)

    async def refs_after(
        self, repository: Path, updates: Sequence[str], quarantine: Mapping[str, str]
    ) -> dict[str, str]:
        """Return the refs that will exist after `updates`, which are `OLD NEW REF` lines.

        Raises `PushRefused` if the push would grow the number of refs beyond the limit, or if git cannot apply it.
        """
        old_refs = await self.refs(repository)
        new_refs = dict(old_refs)
        for _, new, ref in (update.split(" ", 2) for update in updates):
            new_refs.pop(ref, None)
            if new.strip("0"):
                new_refs[ref] = new
        if len(new_refs) > max(REFS_MAX + 1, len(old_refs)):
            raise PushRefused(
                f"the repository would have {len(new_refs) - 1} branches and tags; the limit is {REFS_MAX}",
                hint="push only main, or delete old refs with it: git push flynn main :refs/tags/OLD",
            )
        steps = [f"update {ref} {new} {old}" for old, new, ref in (update.split(" ", 2) for update in updates)]
        dry_run = "\n".join(["start", *steps, "prepare", "abort", ""])
        try:
            await self._git("update-ref", "--stdin", cwd=repository, stdin=dry_run, env=quarantine)
        except Internal as error:
            raise PushRefused(f"git cannot update these branches and tags: {error.message}") from error
        return new_refs

    async def check_commit(
        self, repository: Path, commit: str, updates: Sequence[str], quarantine: Mapping[str, str]
    ) -> None:
        """Raise `PushRefused` if the object to deploy is not a commit, or if a shallow push lacks history."""
        kind = await self._git("cat-file", "-t", END_OF_OPTIONS, commit, cwd=repository, env=quarantine)
        if kind.strip() == "tag":
            tag = await self._git("cat-file", END_OF_OPTIONS, "tag", commit, cwd=repository, env=quarantine)
            name = next(line.removeprefix("tag ") for line in tag.splitlines() if line.startswith("tag "))
            raise PushRefused(
                f"{name} is an annotated tag, but a branch must point to a commit",
                hint=f"push the tagged commit: git push flynn '{name}^{{commit}}:refs/heads/main'",
            )
        if shallow_file := quarantine.get("GIT_SHALLOW_FILE"):
            ids = {update.split(" ")[1] for update in updates} - {"0" * 40}
            arguments = ("rev-list", "--stdin", "--not", "--all")
            new_commits = await self._git(
                *arguments, cwd=repository, stdin="".join(f"{id}\n" for id in ids), env=quarantine
            )
            if set(new_commits.split()) & set((repository / shallow_file).read_text("ascii").split()):
                raise PushRefused(
                    "cannot push from a shallow clone",
                    hint="run `git fetch --unshallow` and push again. In GitHub's checkout action, set fetch-depth: 0",
                )

    async def check_size(self, repository: Path) -> None:
        """Raise `PushRefused` if the repository is too large, including the objects of the push in progress."""
        if (size_bytes := await asyncio.to_thread(_size_bytes, repository)) > REPOSITORY_MAX_BYTES:
            raise PushRefused(
                f"the repository would take {size_bytes // 1024**2} MiB; "
                f"the limit is {REPOSITORY_MAX_BYTES // 1024**2} MiB",
                hint="move large files to Git LFS, run `flynn repository reset`, and push the smaller history",
            )

    async def check_tree(self, repository: Path, commit: str, quarantine: Mapping[str, str]) -> None:
        """Raise `PushRefused` if a commit has too many files and directories, or its files are too large."""
        count = total_bytes = 0
        async with aclosing(self._entries(repository, commit, quarantine)) as entries:
            async for _, size_bytes in entries:
                count, total_bytes = count + 1, total_bytes + size_bytes
                if count > TREE_ENTRIES_MAX:
                    raise PushRefused(
                        f"the commit has more than {TREE_ENTRIES_MAX} files and directories", hint=_TOO_LARGE_HINT
                    )
                if total_bytes > SOURCE_MAX_BYTES:
                    raise PushRefused(
                        f"the commit's files exceed {SOURCE_MAX_BYTES // 1024**2} MiB", hint=_TOO_LARGE_HINT
                    )

    async def _entries(
        self, repository: Path, commit: str, quarantine: Mapping[str, str]
    ) -> AsyncGenerator[tuple[bytes, int], None]:
        """Yield the path and size in bytes of each file and directory of a commit. Raises `PushRefused`."""
        arguments = ("ls-tree", "-r", "-t", "-l", "-z", END_OF_OPTIONS, commit)
        rest = b""
        async with aclosing(
            self._stream(*arguments, cwd=repository, env=quarantine, max_bytes=LISTING_MAX_BYTES)
        ) as chunks:
            async for chunk in chunks:
                *lines, rest = (rest + chunk).split(b"\0")
                if len(rest) > CHUNK_BYTES:
                    raise PushRefused("the commit has a path that is too long", hint=_TOO_LARGE_HINT)
                for line in lines:
                    details, _, path = line.partition(b"\t")
                    size = details.split()[-1]
                    yield path, int(size) if size.isdigit() else 0

    async def submodules(self, repository: Path, commit: str, quarantine: Mapping[str, str]) -> str:
        """Return the commit's submodule entries (gitlinks) as `git ls-tree` lines."""
        listing = await self._git("ls-tree", "-r", "-d", END_OF_OPTIONS, commit, cwd=repository, env=quarantine)
        return "".join(line for line in listing.splitlines(keepends=True) if line.startswith("160000 "))

    async def commit_info(self, repository: Path, commit: str, quarantine: Mapping[str, str]) -> CommitInfo:
        """Return the subject and the author of a commit, which may still be in quarantine."""
        arguments = ("log", "--max-count=1", f"--format={COMMIT_INFO_FORMAT}", END_OF_OPTIONS, commit)
        return CommitInfo.from_log(await self._git(*arguments, cwd=repository, env=quarantine))

    async def pack_refs(self, repository: Path) -> None:
        """Pack all refs into one file, to save inodes. A failure is only logged."""
        try:
            await self._git("pack-refs", "--all", cwd=repository)
        except ServiceError as error:  # the next push tries again
            log.warning("failed to pack the refs of %s: %s", repository.name, error.message)

    def path(self, app_id: str) -> Path:
        """Return the path of an app's repository. Raises `Invalid` if the ID is not a safe directory name."""
        if not _APP_ID_PATTERN.fullmatch(app_id):
            raise Invalid(f"invalid app id {app_id[:80]!r}")
        return self.directory / f"{app_id}.git"

    async def prepare(self, app_id: str) -> Path:
        """Return the path of the app's repository, creating it if necessary."""
        repository = self.path(app_id)
        if not repository.is_dir():
            staging_dir = self.directory / f"new-{secrets.token_hex(8)}"
            await self._git("init", "--quiet", "--bare", "--template=", "--initial-branch=master", str(staging_dir))
            staging_dir.rename(repository)
        return repository

    def ids(self) -> list[str]:
        """Return the IDs of the apps that have a local repository."""
        return sorted(path.name.removesuffix(".git") for path in self.directory.glob("*.git"))

    async def remove(self, app_id: str) -> None:
        """Remove an app's repository."""
        trash = self.directory / f"trash-{secrets.token_hex(8)}"
        (self.directory / f"{app_id}.git").rename(trash)
        await asyncio.to_thread(shutil.rmtree, trash)

    def receive_command(self, repository: Path) -> list[str]:
        """Return the `git receive-pack` command line, configured to run the pre-receive hook."""
        settings = {
            "core.hooksPath": str(self.hooks_dir),
            "receive.maxInputSize": str(PUSH_MAX_BYTES),
            "receive.unpackLimit": "1",  # keep the pack instead of writing a file per object
            "receive.fsckObjects": "true",
            **{f"receive.fsck.{message_id}": "ignore" for message_id in IGNORED_FSCK_ERRORS},
            "receive.shallowUpdate": "true",  # lets the hook see and report a shallow push
            "receive.denyDeletes": "false",
            "receive.denyNonFastForwards": "false",
            "receive.autogc": "true",
            "receive.advertisePushOptions": "true",
            "gc.autoDetach": "true",
        }
        options = [part for name, value in settings.items() for part in ("-c", f"{name}={value}")]
        return ["git", *options, "receive-pack", str(repository)]

    def upload_command(self, repository: Path) -> list[str]:
        """Return the command line that serves a clone or fetch."""
        options = ["-c", f"core.hooksPath={self.hooks_dir / 'none'}"]
        return ["git", *options, "upload-pack", "--strict", f"--timeout={UPLOAD_IDLE_TIMEOUT_S}", str(repository)]

    async def have_same_files(
        self, repository: Path, old: str, new: str, paths: Sequence[str], quarantine: Mapping[str, str]
    ) -> bool:
        """Return whether two commits are identical within `paths` (everywhere if empty). False if `old` is missing."""
        with suppress(Internal):
            arguments = ("diff-tree", "-r", END_OF_OPTIONS, old, new, "--", *paths)
            return not await self._git(*arguments, cwd=repository, env=quarantine)
        return False

    async def has_same_lfs_pointers(self, repository: Path, commit: str, quarantine: Mapping[str, str]) -> bool:
        """Return whether a commit has the same Git LFS pointers as the last deployed one."""
        with suppress(Internal):  # nothing was pushed before
            arguments = ("diff-tree", "-r", "--text", "-G^oid sha256:", END_OF_OPTIONS, "HEAD", commit)
            return not await self._git(*arguments, cwd=repository, env=quarantine)
        return False

    def archive(self, repository: Path, commit: str, quarantine: Mapping[str, str]) -> AsyncIterator[bytes]:
        """Yield a tar of a commit's files. The commit may still be in quarantine."""
        # `check_tree` is not enough: attributes such as export-subst make files grow. Tar headers take space too.
        max_bytes = SOURCE_MAX_BYTES + 2048 * TREE_ENTRIES_MAX
        arguments = ("archive", "--format=tar", END_OF_OPTIONS, commit)
        return self._stream(*arguments, cwd=repository, env=quarantine, max_bytes=max_bytes)

    async def export_ignored(self, repository: Path, commit: str, quarantine: Mapping[str, str]) -> list[str]:
        """Return the patterns that `archive` omits, each after the directory of its file (gitattributes(5))."""
        line = r"^\s*[^#[:space:]].*\sexport-ignore(\s|$)"
        arguments = ("grep", "-zIE", "-e", line, f"{commit}^{{tree}}", "--", ":(glob)**/.gitattributes")
        assert re.fullmatch(r"\w+", commit)  # git grep takes END_OF_OPTIONS for a revision.
        try:
            listing = await self._git(*arguments, cwd=repository, env=quarantine)
        except Internal:  # git grep fails if nothing matches.
            return []
        matches = re.findall(r"(?m)^[^:\n]*:([^\0\n]*)\.gitattributes\0\s*/?(\S+)", listing[:CHUNK_BYTES])
        return [directory + pattern for directory, pattern in matches]

    async def has_dockerfile(self, repository: Path, commit: str, quarantine: Mapping[str, str]) -> bool:
        """Return whether a commit has a Dockerfile in any directory. The commit may still be in quarantine."""
        async with aclosing(self._entries(repository, commit, quarantine)) as entries:
            async for path, size_bytes in entries:
                if size_bytes and path.rpartition(b"/")[2] in (b"Dockerfile", b"dockerfile"):
                    return True
        return False

    async def bundle(
        self, repository: Path, refs: Mapping[str, str], known_refs: Mapping[str, str], quarantine: Mapping[str, str]
    ) -> AsyncIterator[bytes]:
        """Yield a git bundle of all `refs`, omitting the objects reachable from `known_refs`.

        `git bundle` cannot be used: it omits unchanged refs and cannot see the refs of a push that is not yet accepted.
        """
        ref_lines = [f"{id} {ref}" for ref, id in refs.items() if ref != "HEAD"]
        yield "\n".join(["# v2 git bundle", *ref_lines, "", ""]).encode()
        included_revisions = {id for ref, id in refs.items() if ref != "HEAD"}
        excluded_revisions = {f"^{id}" for ref, id in known_refs.items() if ref != "HEAD"}
        arguments = ("pack-objects", "--revs", "--thin", "--delta-base-offset", "--stdout", "-q")
        stdin = "\n".join([*included_revisions, *excluded_revisions, ""])
        async for chunk in self._stream(*arguments, cwd=repository, env=quarantine, stdin=stdin):
            yield chunk

    async def apply_bundle(self, repository: Path, bundle: Path) -> None:
        """Fetch from a bundle, so that all branches and tags match it."""
        arguments = ("--quiet", "--prune", "--no-write-fetch-head", END_OF_OPTIONS, str(bundle), "+refs/*:refs/*")
        await self._git("fetch", *arguments, cwd=repository)

    async def set_head(self, repository: Path, ref: str) -> None:
        """Make the deployed branch the one that a clone checks out."""
        await self._git("symbolic-ref", END_OF_OPTIONS, "HEAD", ref, cwd=repository)

    async def _stream(
        self, *arguments: str, cwd: Path, env: Mapping[str, str], stdin: str = "", max_bytes: int | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Run git with `stdin` as input, and yield its output. Raises `PushRefused` if that exceeds `max_bytes`."""
        process = await _start_git(arguments, cwd=cwd, env=env, stderr=asyncio.subprocess.DEVNULL)
        assert process.stdin is not None
        assert process.stdout is not None
        total_bytes = 0
        try:
            process.stdin.write(stdin.encode())
            process.stdin.close()
            while chunk := await process.stdout.read(CHUNK_BYTES):
                total_bytes += len(chunk)
                if max_bytes is not None and total_bytes > max_bytes:
                    message = f"the commit is too large: git {arguments[0]} wrote more than {max_bytes // 1024**2} MiB"
                    raise PushRefused(message, hint=_TOO_LARGE_HINT)
                yield chunk
            if await process.wait() != 0:
                raise AppBuildFailed(f"git {arguments[0]} failed: the commit cannot be read")
        finally:
            if process.returncode is None:
                process.kill()
                await process.communicate()  # asyncio reports the exit only after the pipe is drained

    async def _git(self, *arguments: str, cwd: Path | None = None, stdin: str = "", env: Mapping[str, str] = {}) -> str:
        process = await _start_git(arguments, cwd=cwd, env=env, stderr=asyncio.subprocess.PIPE)
        assert process.stdin is not None

        async def read(stream: asyncio.StreamReader | None) -> bytearray:
            data = bytearray()
            while stream and (chunk := await stream.read(CHUNK_BYTES)):
                if len(data) <= OUTPUT_MAX_BYTES:
                    data += chunk
                elif process.returncode is None:
                    process.kill()
            return data

        process.stdin.write(stdin.encode())
        process.stdin.close()
        try:
            output, stderr, _ = await asyncio.gather(read(process.stdout), read(process.stderr), process.wait())
        except asyncio.CancelledError:
            await wait_for_exit(process)  # killing git could leave lock files in the repository
            raise
        if len(output) > OUTPUT_MAX_BYTES:
            raise Internal(f"git {arguments[0]} wrote more than {OUTPUT_MAX_BYTES // 1024**2} MiB")
        if process.returncode != 0:
            text = stderr.decode("utf-8", "replace").strip()
            if "No space left" in text:
                raise InsufficientStorage(
                    "the disk of the git server is full", hint="free space on the host, then push again"
                )
            raise Internal(f"git {arguments[0]} failed: {text[-300:]}")
        return output.decode("utf-8", "replace")
