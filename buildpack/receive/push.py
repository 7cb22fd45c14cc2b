"""Answers git's pre-receive hook: a push is accepted once its release serves.

`Hooks` listens on a unix socket; a token tells which push a hook belongs to. If the hook disconnects (the pusher
pressed Ctrl-C), the build is cancelled. Called by `receive`.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from buildpack.errors import PushInProgress, PushRefused
from buildpack.receive import hook
from buildpack.receive.build import Builder, Say, Source
from buildpack.receive.bundles import History, Seen
from buildpack.receive.fair_queue import Places
from buildpack.receive.repositories import QUARANTINE, Repositories
from buildpack.receive.ssh_server import Pusher
from buildpack.types import Recorded
from controller.client import ControllerClient
from controller.types import REVIEW_BRANCH, REVIEW_TEMPLATE, App
from discovery.wire.errors import ServiceError
from discovery.wire.sanitize import escape_controls

log = logging.getLogger(__name__)

PUSH_TIMEOUT_S = 3600.0
"""Without the time in a queue."""
STOP_S = 5.0
BRANCHES = ("main", "master")
REQUEST_BYTES_MAX = 16 * 1024 * 1024
REF_LETTERS_MAX = 255
REF_PARTS_MAX = 10
"""A ref's name becomes a path in the repository."""
REFS_OF_PUSH_MAX = 1000
REBUILD = "rebuild"
"""An option of `git push`: build although nothing changed, as for newer packages that no lock file names."""
_NONE = "0" * 40
_HEADS = "refs/heads/"
_UPDATE = re.compile(r"[0-9a-f]{40} [0-9a-f]{40} (?P<ref>.+)", re.DOTALL)
_FORBIDDEN_IN_REF = re.compile(r"[\x00-\x20\x7f~^:?*\[\\]|\.\.|@\{|//|/\.|\.lock(/|$)|[/.]$")
"""The rules of git-check-ref-format(1)."""
_OPTION = re.compile(r"[ -~]{0,255}")
_HINT = "to deploy another branch: git push flynn BRANCH:main"


@dataclass(frozen=True)
class Wanted:
    """The commit that a push deploys, and the branch that it was pushed to."""

    commit: str
    branch: str

    @property
    def ref(self) -> str:
        return _HEADS + self.branch

    @property
    def is_review(self) -> bool:
        return self.branch not in BRANCHES


@dataclass(frozen=True, kw_only=True)
class HookRequest:
    """A validated request of the pre-receive hook.

    `updates` are lines of `OLD NEW REF` (githooks(5)), `options` are those of `git push -o`, and `quarantine` is the
    environment that shows git the objects of the push.
    """

    updates: list[str]
    options: list[str]
    quarantine: dict[str, str]

    @classmethod
    def parse(cls, env: Mapping[str, str], lines: str, repository: Path) -> HookRequest:
        """Validate the hook's environment and standard input. Raises `PushRefused`.

        git runs the hook before it checks ref names, and a name may contain newlines. A custom client therefore
        controls whole lines, including their object IDs.
        """
        updates = lines.removesuffix("\n").split("\n") if lines else []
        check_updates(updates)
        options = [value for name, value in env.items() if re.fullmatch(r"GIT_PUSH_OPTION_[0-9]+", name)]
        for option in options:
            if not _OPTION.fullmatch(option):
                raise PushRefused(f"invalid push option {option[:60]!r}", hint=f"the only option is -o {REBUILD}")
        quarantine = {name: value for name, value in env.items() if name in QUARANTINE}
        for name, value in quarantine.items():
            # git splits a list of alternates at colons, and unquotes an entry that starts with a quote.
            if set(value) & set(':"') or not (repository / value).resolve().is_relative_to(repository.resolve()):
                raise PushRefused(f"{name} of the push is outside the app's repository")
        return cls(updates=updates, options=options, quarantine=quarantine)


def _decode(raw: bytes) -> tuple[dict[str, str], str]:
    """Split what `buildpack.receive.hook` sent into its environment and its standard input. Raises `ValueError`."""
    *pairs, lines = raw.removesuffix(hook.END).decode("utf-8", "replace").split("\0")
    return dict(pair.split("=", 1) for pair in pairs), lines


@dataclass
class Push:
    """A push in progress; `deadline` does not count the time in the queue. `seen` is set once git may take it."""

    app: App
    repository: Path
    pusher: Pusher
    deadline: asyncio.Timeout
    seen: Seen | None = None
    has_hook_run: bool = False


def check_updates(updates: Sequence[str]) -> None:
    """Raise `PushRefused` unless each line is two object IDs and a ref name, within the limits for one push."""
    if len(updates) > REFS_OF_PUSH_MAX:
        raise PushRefused(
            f"the push has {len(updates)} branches and tags, {REFS_OF_PUSH_MAX} are allowed",
            hint="to deploy, one is enough: git push flynn main",
        )
    for update in updates:
        if not (match := _UPDATE.fullmatch(update)):
            raise PushRefused(f"invalid ref update {update[:60]!r}: expected two object IDs and a ref name")
        ref = match["ref"]
        if "\N{REPLACEMENT CHARACTER}" in ref:
            raise PushRefused(f"the name of a branch or tag is not UTF-8: {ref[:60]}", hint="git branch -m OLD NEW")
        if len(ref) > REF_LETTERS_MAX:
            raise PushRefused(f"a branch or tag has a name of more than {REF_LETTERS_MAX} letters: {ref[:60]}...")
        if ref.count("/") >= REF_PARTS_MAX:
            raise PushRefused(f"a branch or tag has a name of more than {REF_PARTS_MAX} parts: {ref[:60]}")
        if not ref.startswith("refs/") or ref.count("/") < 2 or _FORBIDDEN_IN_REF.search(ref):
            raise PushRefused(f"invalid ref name {ref[:60]!r}", hint="see git help check-ref-format")


def branches(updates: Sequence[str]) -> dict[str, str]:
    """Return the new commit of each branch of a push, zeros if it is deleted. Raises `PushRefused`."""
    check_updates(updates)
    fields = (update.split(" ") for update in updates)
    return {ref.removeprefix(_HEADS): new for _, new, ref in fields if ref.startswith(_HEADS)}


def decide(updates: Sequence[str], *, has_reviews: bool = False) -> Wanted | None:
    """Return what the push deploys; `None` if it only deletes branches. Raises `PushRefused`.

    That is main or master, with which other branches and tags may come along; else one branch, to its review app.
    """
    pushed = branches(updates)
    if main := [Wanted(commit, branch) for branch, commit in pushed.items() if branch in BRANCHES]:
        if gone := [each.branch for each in main if each.commit == _NONE]:
            raise PushRefused(f"the branch {gone[0]} is what is deployed and cannot be removed")
        if main[0].commit != main[-1].commit:
            raise PushRefused("main and master are different commits: push the one to deploy", hint=_HINT)
        return main[0]
    if not (has_reviews and pushed):
        hint = _HINT if has_reviews else f"{_HINT}\nto give each branch an app of its own: flynn review enable"
        raise PushRefused("The push must include a change to the main or master branch to be deployed.", hint=hint)
    others = [Wanted(commit, branch) for branch, commit in pushed.items() if commit != _NONE]
    if len(others) > 1:
        raise PushRefused("a push deploys one branch", hint=f"one after the other: git push flynn {others[0].branch}")
    return others[0] if others else None


class Hooks:
    """Knows the pushes in progress, one per app, and answers their hooks."""

    def __init__(
        self,
        controller: ControllerClient,
        builder: Builder,
        repositories: Repositories,
        history: History,
        socket: Path,
        *,
        builds_max: int,
    ) -> None:
        self._controller = controller
        self._builder = builder
        self._repositories = repositories
        self._history = history
        self.socket = socket
        self._pushes: dict[str, Push] = {}
        self._answering: set[asyncio.Task[None]] = set()
        self._builds = Places(builds_max, max(1, builds_max - 1))

    @contextmanager
    def admitted(self, push: Push) -> Iterator[str]:
        """Let a push begin and yield the token for its hook. Raises `PushInProgress` if another one is not over."""
        if any(other.app.id == push.app.id for other in self._pushes.values()):
            raise PushInProgress(f"another push to {push.app.name} is in progress", hint="push again when it is done")
        token = secrets.token_hex(16)
        self._pushes[token] = push
        try:
            yield token
        finally:
            del self._pushes[token]

    def is_taking(self, app_id: str) -> bool:
        """Tell whether git changes this app's repository; it was up to date when that began."""
        return any(push.app.id == app_id and push.seen for push in self._pushes.values())

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Answer hooks; at the end wait until the builds of those that are gone are stopped."""
        server = await asyncio.start_unix_server(self._answer, self.socket, limit=REQUEST_BYTES_MAX)
        try:
            yield
        finally:
            server.close()
            if self._answering:
                await asyncio.wait(self._answering, timeout=STOP_S)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            env, lines = _decode(await reader.readuntil(hook.END))
            push = self._pushes[env["HOSTD_PUSH_TOKEN"]]
        except (ValueError, KeyError, EOFError, asyncio.LimitOverrunError):
            writer.close()
            return
        push.has_hook_run = True
        task = asyncio.current_task()
        assert task is not None
        self._answering.add(task)
        task.add_done_callback(self._answering.discard)
        conversation = _Conversation(writer)
        status = 1
        try:
            async with asyncio.TaskGroup() as tasks:
                work = tasks.create_task(self._deploy(push, env, lines, conversation))
                watch = tasks.create_task(_cancel_at_end(reader, work))
                status = await work
                watch.cancel()
        except* (OSError, asyncio.CancelledError):
            log.info("push to %s: the pusher went away", push.app.name)
        finally:
            conversation.end(status)

    async def _deploy(self, push: Push, env: Mapping[str, str], lines: str, conversation: _Conversation) -> int:
        try:
            await self._take(push, HookRequest.parse(env, lines, push.repository), conversation.say)
        except ServiceError as error:
            log.info("push to %s by %s refused: %s", push.app.name, push.pusher, error.message)
            for text in f"{error.message}\n{error.hint}".strip().splitlines():
                await conversation.say(f" !     {text}")
            return 1
        except OSError:
            raise
        except Exception:
            log.exception("push to %s failed", push.app.name)
            await conversation.say(" !     internal error; the log of the gitreceive app has the cause")
            return 1
        return 0

    async def _take(self, push: Push, request: HookRequest, say: Say) -> None:
        """Do what a push asks for, and record it. Raises `ServiceError` if git is to refuse it."""
        assert push.seen is not None
        quarantine, has_reviews = request.quarantine, REVIEW_TEMPLATE in push.app.meta
        wanted = decide(request.updates, has_reviews=has_reviews)
        await self._repositories.check_size(push.repository)
        if wanted:
            await self._repositories.check_commit(push.repository, wanted.commit, request.updates, quarantine)
            await self._repositories.check_tree(push.repository, wanted.commit, quarantine)
        refs = await self._repositories.refs_after(push.repository, request.updates, quarantine)
        if wanted is None:
            recorded = await self._history.keep(push.repository, refs, push.seen.recorded, quarantine)
        elif wanted.is_review:
            app = await self._controller.ensure_review(push.app.id, wanted.branch)
            await say(f"-----> The branch {wanted.branch} has the review app {app.name}")
            await say(f"       It stays, also if this push fails, until: git push flynn :{wanted.ref}")
            recorded = await self._release(push, app, wanted, refs, request, say)
            await say(f"       {(await self._controller.cluster()).url_of(app)}")
        else:
            refs["HEAD"] = wanted.ref
            recorded = await self._release(push, push.app, wanted, refs, request, say)
        if has_reviews:
            await self._other_branches(push.app, branches(request.updates), wanted, say)
        await self._history.record(push.app.id, push.seen, recorded)
        with suppress(ServiceError):  # it is recorded; the next command sees that this copy differs
            await self._repositories.point_head(push.repository, refs["HEAD"])

    async def _other_branches(self, parent: App, pushed: Mapping[str, str], wanted: Wanted | None, say: Say) -> None:
        """Remove the review apps of deleted branches, and name those that stay behind their branch."""
        for app in await self._controller.reviews(parent.id):
            branch = app.meta.get(REVIEW_BRANCH, "")
            if pushed.get(branch) == _NONE:
                await self._controller.delete_app(app.id, with_volumes=True)
                await say(f"=====> The review app {app.name} is removed")
            elif branch in pushed and wanted and branch != wanted.branch:
                await say(f"       {app.name} stays as it is, until {branch} is pushed by itself")

    async def _release(
        self, push: Push, app: App, wanted: Wanted, refs: Mapping[str, str], request: HookRequest, say: Say
    ) -> Recorded:
        """Build a commit and deploy it to an app, unless it runs there; return what to record of the repository."""

        async def say_position(position: int) -> None:
            push.deadline.reschedule(None)
            await say(f"-----> Waiting for other builds: number {position} in the queue")

        assert push.seen is not None
        quarantine = request.quarantine
        if REBUILD not in request.options and await self._is_built(push, app, wanted.commit, quarantine):
            recorded = await self._history.keep(push.repository, refs, push.seen.recorded, quarantine)
            await say("=====> Nothing changed that this app is built from: the running release stays")
            await say(f"       To build it anew, push another commit: git push -o {REBUILD} flynn {wanted.branch}")
            return recorded
        async with self._builds.held(push.pusher.key.sha256, say_position):
            push.deadline.reschedule(asyncio.get_running_loop().time() + PUSH_TIMEOUT_S)
            source = Source(
                app=app,
                commit=wanted.commit,
                branch=wanted.branch,
                pusher=push.pusher.name,
                content=self._repositories.archive(push.repository, wanted.commit, quarantine),
                submodules=await self._repositories.submodules(push.repository, wanted.commit, quarantine),
                has_dockerfile=await self._repositories.has_dockerfile(push.repository, wanted.commit, quarantine),
                repository_id=push.app.id,
                lfs_objects=frozenset(await self._history.lfs_objects(push.app.id)),
            )
            built = await self._builder.build(source, say)
            recorded = await self._history.keep(push.repository, refs, push.seen.recorded, quarantine)
            release = await self._builder.deploy(source, built, say)
        log.info("push to %s by %s: %s is release %d", app.name, push.pusher, wanted.commit[:12], release.number)
        files = {*built.result.files, *(recorded.files if wanted.is_review else ())}
        return msgspec.structs.replace(recorded, files=tuple(sorted(files)))

    async def _is_built(self, push: Push, app: App, commit: str, quarantine: Mapping[str, str]) -> bool:
        """Tell whether the running release has all that matters to its app in a commit, and `Recorded.files` hold."""
        old, paths = await self._builder.built_from(app)
        return (
            bool(old)
            and await self._repositories.are_same(push.repository, old, commit, paths, quarantine)
            and await self._repositories.has_same_large_files(push.repository, commit, quarantine)
        )


async def _cancel_at_end(reader: asyncio.StreamReader, work: asyncio.Task[int]) -> None:
    """Cancel the work when the hook goes away; it sends nothing after its request."""
    await reader.read(1)
    work.cancel()


class _Conversation:
    """Says lines to one hook, and at last its exit status."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer

    async def say(self, text: str) -> None:
        """Say a line; it may be a build's own, and git prints it on the pusher's terminal as it comes."""
        self._writer.write(escape_controls(text).encode("utf-8", "replace").replace(b"\0", b"") + b"\n")
        await self._writer.drain()

    def end(self, status: int) -> None:
        if not self._writer.is_closing():
            self._writer.write(b"\0%d\n" % status)
            self._writer.close()
