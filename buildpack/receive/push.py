"""Handle git's pre-receive hook: a push is accepted only after its release has become current.

`HookServer` listens on a Unix socket, and a token identifies the push that a hook belongs to. If the hook disconnects,
for example because the user pressed Ctrl-C, the deploy is cancelled, unless it has begun to migrate or to roll out.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import textwrap
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from buildpack.errors import PushRefused
from buildpack.receive import hook
from buildpack.receive.archives import store_archive
from buildpack.receive.attempts import AttemptRecorder, deploy_pushed_project
from buildpack.receive.bundles import BundleStore, GitLock, StoredChain
from buildpack.receive.fair_queue import BuildQueue
from buildpack.receive.pipeline.build import Builder
from buildpack.receive.pipeline.progress import deploy_progress
from buildpack.receive.pipeline.types import (
    DISCARD_OPTION,
    REHEARSE_OPTION,
    BuildOutput,
    BuildSource,
    ProgressCallback,
    ProgressTracker,
)
from buildpack.receive.repositories import QUARANTINE_VARIABLES, Repositories
from buildpack.receive.review_resources import wait_for_resources
from buildpack.receive.ssh_server import Pusher
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App, BundleChain, NewReviewApp
from controller.model.builds import BuildOutcome, GitAccess
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.review_apps import ENSURE_REVIEW_APP, LIST_REVIEW_APPS
from controller.model.errors import AppNotServing
from controller.model.forks import FORK_USERNAME
from controller.model.projects import deployed_project, is_source_app
from controller.model.sources import PushedAttempt
from discovery.kit.sanitize import escape_controls
from discovery.wire.acceptor import close_server
from discovery.wire.errors import ServiceError

log = logging.getLogger(__name__)

PUSH_TIMEOUT_S = 3600.0
"""The time limit of a push, excluding time spent in a queue."""
STOP_TIMEOUT_S = 5.0
MAIN_BRANCHES = ("main", "master")
REQUEST_MAX_BYTES = 16 * 1024 * 1024
REF_CHARS_MAX = 255
REF_PARTS_MAX = 10
"""The limit on path components in a ref name, because the name becomes a path in the repository."""
PUSH_REFS_MAX = 1000
REBUILD_OPTION = "rebuild"
"""The push option that forces a build of unchanged source, for example to update unlocked dependencies."""
_OPTIONS_TEXT = f"-o {REBUILD_OPTION}, -o {REHEARSE_OPTION} and -o {DISCARD_OPTION}"
_ZERO_ID = "0" * 40
_BRANCH_REF_PREFIX = "refs/heads/"
_REF_UPDATE_PATTERN = re.compile(r"[0-9a-f]{40} [0-9a-f]{40} (?P<ref>.+)", re.DOTALL)
_FORBIDDEN_IN_REF = re.compile(r"[\x00-\x20\x7f~^:?*\[\\]|\.\.|@\{|//|/\.|\.lock(/|$)|[/.]$")
"""The rules of git-check-ref-format(1)."""
_PUSH_OPTION_PATTERN = re.compile(r"[ -~]{0,255}")
_OTHER_BRANCH_HINT = "to deploy another branch: git push flynn BRANCH:main"


@dataclass(frozen=True)
class PushTarget:
    """The commit that a push deploys, and the branch that it was pushed to."""

    commit: str
    branch: str

    @property
    def ref(self) -> str:
        return _BRANCH_REF_PREFIX + self.branch

    @property
    def is_review(self) -> bool:
        return self.branch not in MAIN_BRANCHES


@dataclass(frozen=True, kw_only=True)
class HookRequest:
    """A validated request from the pre-receive hook.

    `updates` are `OLD NEW REF` lines (githooks(5)), and `options` come from `git push -o`. `quarantine` is the
    environment that lets git read the objects of the push before it is accepted.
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
            if not _PUSH_OPTION_PATTERN.fullmatch(option):
                raise PushRefused(f"invalid push option {option[:60]!r}", hint=f"the options are {_OPTIONS_TEXT}")
        quarantine = {name: value for name, value in env.items() if name in QUARANTINE_VARIABLES}
        for name, value in quarantine.items():
            # git splits a list of alternates at colons, and unquotes an entry that starts with a quote.
            if set(value) & set(':"') or not (repository / value).resolve().is_relative_to(repository.resolve()):
                raise PushRefused(f"{name} of the push is outside the app's repository")
        return cls(updates=updates, options=options, quarantine=quarantine)


def _decode(raw: bytes) -> tuple[dict[str, str], str]:
    """Split the hook's request into its environment and its standard input. Raises `ValueError`."""
    *pairs, lines = raw.removesuffix(hook.REQUEST_TERMINATOR).decode("utf-8", "replace").split("\0")
    return dict(pair.split("=", 1) for pair in pairs), lines


@dataclass
class Push:
    """A push in progress. `deadline` excludes queue time. `stored_chain` is set once the local copy is current."""

    app: App
    repository: Path
    pusher: Pusher
    deadline: asyncio.Timeout
    access: GitAccess
    stored_chain: StoredChain | None = None
    locks: AsyncExitStack = field(default_factory=AsyncExitStack)
    """The locks that are held until git has ended."""
    target_id: str = ""
    """The app whose push lock it holds."""
    is_recording: bool = False
    """Set once it holds the repository's lock for good. The stored chain is then ahead of the local refs."""
    has_hook_run: bool = False
    deferred_error: ServiceError | None = None
    """Set if the release is current but fails, or waits for an approval. git accepts the commit, but ends with 1."""

    @property
    def description(self) -> str:
        return f"a push by {self.pusher.name}"


def check_updates(updates: Sequence[str]) -> None:
    """Raise `PushRefused` unless each line is two object IDs and a ref name, within the limits for one push."""
    if len(updates) > PUSH_REFS_MAX:
        raise PushRefused(
            f"the push has {len(updates)} branches and tags; the limit is {PUSH_REFS_MAX}",
            hint="push only the branch to deploy: git push flynn main",
        )
    for update in updates:
        if not (match := _REF_UPDATE_PATTERN.fullmatch(update)):
            raise PushRefused(f"invalid ref update {update[:60]!r}: expected two object IDs and a ref name")
        ref = match["ref"]
        if "\N{REPLACEMENT CHARACTER}" in ref:
            raise PushRefused(
                f"the name of a branch or tag is not UTF-8: {ref[:60]}", hint="rename it: git branch -m OLD NEW"
            )
        if len(ref) > REF_CHARS_MAX:
            raise PushRefused(f"a branch or tag name is longer than {REF_CHARS_MAX} characters: {ref[:60]}...")
        if ref.count("/") >= REF_PARTS_MAX:
            raise PushRefused(f"a branch or tag name has more than {REF_PARTS_MAX} components: {ref[:60]}")
        if not ref.startswith("refs/") or ref.count("/") < 2 or _FORBIDDEN_IN_REF.search(ref):
            raise PushRefused(f"invalid ref name {ref[:60]!r}", hint="see git help check-ref-format")


def branches(updates: Sequence[str]) -> dict[str, str]:
    """Return the new commit of each pushed branch, or all zeros for a deleted one. Raises `PushRefused`."""
    check_updates(updates)
    fields = (update.split(" ") for update in updates)
    return {ref.removeprefix(_BRANCH_REF_PREFIX): new for _, new, ref in fields if ref.startswith(_BRANCH_REF_PREFIX)}


def select_target(updates: Sequence[str], *, has_review_apps: bool = False) -> PushTarget | None:
    """Return the commit to deploy, or `None` if the push only deletes branches. Raises `PushRefused`.

    If the push includes main or master, that is deployed and other refs are only stored. Otherwise, with review apps
    enabled, the push must update a single branch, which is deployed to its review app.
    """
    pushed_branches = branches(updates)
    if main_targets := [
        PushTarget(commit, branch) for branch, commit in pushed_branches.items() if branch in MAIN_BRANCHES
    ]:
        if deleted_branches := [target.branch for target in main_targets if target.commit == _ZERO_ID]:
            raise PushRefused(f"{deleted_branches[0]} is the deployed branch and cannot be deleted")
        if main_targets[0].commit != main_targets[-1].commit:
            raise PushRefused(
                "main and master point to different commits; push only one of them", hint=_OTHER_BRANCH_HINT
            )
        return main_targets[0]
    if not (has_review_apps and pushed_branches):
        hint = (
            _OTHER_BRANCH_HINT
            if has_review_apps
            else f"{_OTHER_BRANCH_HINT}\nto give each branch its own app: flynn review enable"
        )
        raise PushRefused("The push must include a change to the main or master branch to be deployed.", hint=hint)
    review_targets = [PushTarget(commit, branch) for branch, commit in pushed_branches.items() if commit != _ZERO_ID]
    if len(review_targets) > 1:
        raise PushRefused(
            "a push can deploy only one branch",
            hint=f"push them one at a time: git push flynn {review_targets[0].branch}",
        )
    return review_targets[0] if review_targets else None


class HookServer:
    """Tracks the pushes in progress, and serves their pre-receive hooks."""

    def __init__(
        self,
        controller: ControllerClient,
        builder: Builder,
        blobstore: BlobClient,
        repositories: Repositories,
        bundles: BundleStore,
        socket_path: Path,
        *,
        builds_max: int,
    ) -> None:
        self._controller = controller
        self._builder = builder
        self._blobstore = blobstore
        self._repositories = repositories
        self._bundles = bundles
        self.socket_path = socket_path
        self._pushes: dict[str, Push] = {}
        self._handlers: set[asyncio.Task[None]] = set()
        self.build_slots = BuildQueue(builds_max)

    @contextmanager
    def registered(self, push: Push) -> Iterator[str]:
        """Register a push and yield the token for its hook."""
        token = secrets.token_hex(16)
        self._pushes[token] = push
        try:
            yield token
        finally:
            del self._pushes[token]

    def is_recording(self, app_id: str) -> bool:
        """Return whether a push is about to update the refs of the app's repository, which is up to date otherwise."""
        return any(push.app.id == app_id and push.is_recording for push in self._pushes.values())

    async def lock_target(self, push: Push, app: App, report: ProgressCallback) -> None:
        """Take the push lock of the app that a push deploys, unless it has it."""
        if push.target_id != app.id:
            await push.locks.enter_async_context(self._bundles.lock(GitLock.PUSH, app.id, push.description, report))
            push.target_id = app.id

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Serve hook requests. On exit, wait up to `STOP_TIMEOUT_S` for cancelled builds to stop."""
        server = await asyncio.start_unix_server(
            self._handle, self.socket_path, limit=REQUEST_MAX_BYTES, start_serving=False
        )
        try:
            await server.start_serving()
            yield
        finally:
            await close_server(server)
            if self._handlers:
                await asyncio.wait(self._handlers, timeout=STOP_TIMEOUT_S)

    async def _handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await self._serve_hook(reader, writer)

    async def _serve_hook(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            env, lines = _decode(await reader.readuntil(hook.REQUEST_TERMINATOR))
            push = self._pushes[env["HOSTD_PUSH_TOKEN"]]
        except (ValueError, KeyError, EOFError, asyncio.LimitOverrunError):
            return
        push.has_hook_run = True
        task = asyncio.current_task()
        assert task is not None
        self._handlers.add(task)
        task.add_done_callback(self._handlers.discard)
        channel = _HookChannel(writer)
        status = 1
        try:
            async with asyncio.TaskGroup() as tasks:
                deploy_task = tasks.create_task(self._deploy(push, env, lines, channel))
                disconnect_task = tasks.create_task(_cancel_on_disconnect(reader, deploy_task))
                status = await deploy_task
                push.access.outcome = "failed" if status or push.deferred_error else "ok"
                disconnect_task.cancel()
        except* (OSError, asyncio.CancelledError):
            log.info("push to %s: client disconnected", push.app.name)
        finally:
            channel.end(status)

    async def _deploy(self, push: Push, env: Mapping[str, str], lines: str, channel: _HookChannel) -> int:
        try:
            async with deploy_progress(channel.send_line) as report:
                await self._process_push(push, HookRequest.parse(env, lines, push.repository), report)
        except ServiceError as error:
            push.access.error = error.code
            log.info("push to %s by %s refused: %s", push.app.name, push.pusher, error.message)
            await channel.send_error(error)
            return 1
        except OSError:
            raise
        except Exception:
            log.exception("push to %s failed", push.app.name)
            await channel.send_line(" !     internal error; see the log of the gitreceive app")
            return 1
        if push.deferred_error:
            push.access.error = push.deferred_error.code
            await channel.send_line("-----> The commit is stored. git reports a failure only because of this:")
            await channel.send_error(push.deferred_error)
        return 0

    async def _process_push(self, push: Push, request: HookRequest, report: ProgressCallback) -> None:
        """Validate, deploy and record a push. Raises `ServiceError` if git must refuse it."""
        assert push.stored_chain is not None
        # `push.pushOption` may set some for other servers.
        if unknown := set(request.options) - {REBUILD_OPTION, REHEARSE_OPTION, DISCARD_OPTION}:
            await report(f" !     Ignoring the push option {min(unknown)!r}. The options are {_OPTIONS_TEXT}.")
        quarantine, has_review_apps = request.quarantine, REVIEW_TEMPLATE_META_KEY in push.app.meta
        target = select_target(request.updates, has_review_apps=has_review_apps)
        push.access.branch, push.access.commit = ",".join(branches(request.updates)), target.commit if target else ""
        await self._repositories.check_size(push.repository)
        if target:
            await self._repositories.check_commit(push.repository, target.commit, request.updates, quarantine)
            await self._repositories.check_tree(push.repository, target.commit, quarantine)
        await self._check_refs(push, request, report)
        uploaded, lfs_digests = None, None
        # A branch that is pushed to the app of one service gets a review app of that service alone.
        if target and deployed_project(push.app) and (is_source_app(push.app) or not target.is_review):
            uploaded = await self._deploy_project(push, target, request, report)
        elif target:
            uploaded, lfs_digests = await self._deploy_app(push, target, request, report)
        if has_review_apps:
            await self._update_review_apps(push.app, branches(request.updates), target, report)
        lock = self._bundles.lock(GitLock.REPOSITORY, push.app.id, push.description, report)
        await push.locks.enter_async_context(lock)
        push.is_recording = True
        if uploaded is None or not await self._bundles.is_current(push.app.id, push.stored_chain):
            uploaded = await self._upload(push, request, target)  # The push of another branch was recorded meanwhile.
        if target and lfs_digests is not None:
            lfs_digests |= {*uploaded.lfs_digests} if target.is_review else set()
            uploaded = msgspec.structs.replace(uploaded, lfs_digests=tuple(sorted(lfs_digests)))
        await self._bundles.record(push.app.id, push.stored_chain, uploaded)
        with suppress(ServiceError):  # the push is recorded, so the next command will update this copy
            await self._repositories.set_head(push.repository, uploaded.head)

    async def _deploy_app(
        self, push: Push, target: PushTarget, request: HookRequest, report: ProgressCallback
    ) -> tuple[BundleChain, set[str] | None]:
        """Build and release a commit. Return the uploaded commits, and the digests of the build's Git LFS objects."""
        app = await self._target_app(push, target, report)
        if push.target_id != app.id:
            await self.lock_target(push, app, report)
            await self._check_refs(push, request, report)  # An earlier push may have moved the branch.
        recorder = AttemptRecorder(self._controller, app.id, ProgressTracker(), report)
        uploaded = None
        lfs_digests = None
        try:
            async with recorder.recording(await self._describe(push, target, request)):
                built = await self._build(push, app, target, request, recorder)
                lfs_digests = set(built[1].result.lfs_digests) if built else None
                # Upload first, so that a failure of the blob store leaves no release whose commit cannot be stored.
                async with self._bundles.lock(GitLock.REPOSITORY, push.app.id, push.description, recorder.report):
                    uploaded = await self._upload(push, request, target)
                recorder.outcome = await self._release(push, app, target, built, recorder.report)
        except AppNotServing as error:
            push.deferred_error = error
        assert uploaded is not None
        return uploaded, lfs_digests

    async def _deploy_project(
        self, push: Push, target: PushTarget, request: HookRequest, report: ProgressCallback
    ) -> BundleChain:
        """Have the controller deploy a commit to the app's whole compose project. Return the uploaded commits."""
        if await self._repositories.submodules(push.repository, target.commit, request.quarantine):
            hint = "connect its repository with `flynn source set URL`, or use `flynn deploy .`"
            raise PushRefused("a push does not include the submodules of a compose project", hint=hint)
        content = self._repositories.archive(push.repository, target.commit, request.quarantine)
        archive = await store_archive(self._blobstore, push.app.id, content)
        async with self._bundles.lock(GitLock.REPOSITORY, push.app.id, push.description, report):
            uploaded = await self._upload(push, request, target)
        pushed = await self._describe(push, target, request)
        pushed = msgspec.structs.replace(pushed, archive_digest=archive.digest, is_review=target.is_review)
        push.deadline.reschedule(None)  # The attempt may wait for others, and its change has a limit of its own.
        attempt = await deploy_pushed_project(self._controller, push.app.id, pushed, report)
        push.deadline.reschedule(asyncio.get_running_loop().time() + PUSH_TIMEOUT_S)
        push.deferred_error = attempt.failure()
        return uploaded

    async def _describe(self, push: Push, target: PushTarget, request: HookRequest) -> PushedAttempt:
        return PushedAttempt(
            requester=push.pusher.name,
            fingerprint=push.pusher.key.sha256,
            branch=target.branch,
            commit=target.commit,
            commit_info=await self._repositories.commit_info(push.repository, target.commit, request.quarantine),
            is_rehearsed=REHEARSE_OPTION in request.options,
            discards_files=DISCARD_OPTION in request.options,
        )

    async def _refs_after(self, push: Push, request: HookRequest) -> dict[str, str]:
        """Update the local copy, and return its refs after the push. Hold the repository's lock."""
        assert push.stored_chain is not None
        if not await self._bundles.is_current(push.app.id, push.stored_chain):
            push.stored_chain = await self._bundles.update(push.app.id)
        return await self._repositories.refs_after(push.repository, request.updates, request.quarantine)

    async def _check_refs(self, push: Push, request: HookRequest, report: ProgressCallback) -> None:
        """Raise `PushRefused` if git could not apply the push now."""
        async with self._bundles.lock(GitLock.REPOSITORY, push.app.id, push.description, report):
            await self._refs_after(push, request)

    async def _upload(self, push: Push, request: HookRequest, target: PushTarget | None) -> BundleChain:
        """Upload the commits, and return the chain that follows `push.stored_chain`. Hold the repository's lock."""
        refs = await self._refs_after(push, request)
        if target and not target.is_review:
            refs["HEAD"] = target.ref
        assert push.stored_chain is not None
        return await self._bundles.upload(push.repository, refs, push.stored_chain.chain, request.quarantine)

    async def _target_app(self, push: Push, target: PushTarget, report: ProgressCallback) -> App:
        """Return the app to deploy. A review app is created if necessary."""
        if not target.is_review:
            return push.app
        app = await self._controller.send(ENSURE_REVIEW_APP(push.app.id, body=NewReviewApp(branch=target.branch)))
        await report(f"-----> Deploying branch {target.branch} to review app {app.name}")
        await report(f"       The app remains even if this push fails. To delete it: git push flynn :{target.ref}")
        if app.password:
            await report(f"       It is a fork with copied data. Sign in as {FORK_USERNAME} with {app.password}")
        await wait_for_resources(self._controller, app, report)
        return app

    async def _update_review_apps(
        self, parent: App, pushed_branches: Mapping[str, str], target: PushTarget | None, report: ProgressCallback
    ) -> None:
        """Delete the review apps of deleted branches, and report those whose branch was pushed but not deployed."""
        for app in await self._controller.send(LIST_REVIEW_APPS(parent.id)):
            branch = app.branch
            if pushed_branches.get(branch) == _ZERO_ID:
                await self._controller.send(DELETE_APP(app.id, query={"volumes": "1"}))
                await report(f"=====> Deleted review app {app.name}")
            elif branch in pushed_branches and target and branch != target.branch:
                await report(f"       {app.name} was not updated. To deploy it, push {branch} separately.")

    async def _build(
        self, push: Push, app: App, target: PushTarget, request: HookRequest, recorder: AttemptRecorder
    ) -> tuple[BuildSource, BuildOutput] | None:
        """Build a commit, unless the app already runs it."""
        report = recorder.report

        async def report_position(position: int) -> None:
            push.deadline.reschedule(None)
            await report(f"-----> Waiting for other builds: position {position} in the queue")

        quarantine = request.quarantine
        if REBUILD_OPTION not in request.options and await self._is_built(push, app, target.commit, quarantine):
            return None
        is_cached = REBUILD_OPTION not in request.options and await self._builder.is_cached(app)
        is_copy = bool(app.fork)
        async with (
            self._bundles.lock(GitLock.BUILD, app.id, f"the build of {push.description}", report),
            self.build_slots.slot(push.pusher.key.sha256, report_position, is_cached=is_cached, is_copy=is_copy),
        ):
            push.deadline.reschedule(asyncio.get_running_loop().time() + PUSH_TIMEOUT_S)
            source = BuildSource(
                app=app,
                commit=target.commit,
                branch=target.branch,
                pusher=push.pusher.name,
                content=self._repositories.archive(push.repository, target.commit, quarantine),
                submodules=await self._repositories.submodules(push.repository, target.commit, quarantine),
                has_dockerfile=await self._repositories.has_dockerfile(push.repository, target.commit, quarantine),
                repository_id=push.app.id,
                progress=recorder.progress,
                is_rebuild=REBUILD_OPTION in request.options,
                is_rehearsed=REHEARSE_OPTION in request.options,
                discards_files=DISCARD_OPTION in request.options,
                lfs_objects=frozenset(await self._bundles.lfs_objects(push.app.id)),
            )
            if patterns := await self._repositories.export_ignored(push.repository, target.commit, quarantine):
                names = textwrap.shorten(" ".join(patterns), 1000, break_on_hyphens=False)
                await report(f" !     Leaving out what .gitattributes marks as export-ignore: {names}")
                await report(" !     To include it, remove that attribute, or use: flynn deploy")
            return source, await self._builder.build(source, report)

    async def _release(
        self,
        push: Push,
        app: App,
        target: PushTarget,
        built: tuple[BuildSource, BuildOutput] | None,
        report: ProgressCallback,
    ) -> BuildOutcome:
        """Deploy a build, or else check the current release. Raises `AppNotServing` if it is current but fails."""
        releaser = self._builder.releaser
        if built is None:
            await report("-----> No changes affect this app, keeping the current release")
            await report(
                f"       To force a build, push a new commit with: git push -o {REBUILD_OPTION} flynn {target.branch}"
            )
            await releaser.verify(app, target.commit, push.pusher.name, report)
            return BuildOutcome(commit=target.commit)
        source, output = built
        outcome = await releaser.deploy(source, output, report)
        log.info(
            "push to %s by %s: %s is release %d", app.name, push.pusher, target.commit[:12], outcome.release_number
        )
        return outcome

    async def _is_built(self, push: Push, app: App, commit: str, quarantine: Mapping[str, str]) -> bool:
        """Return whether the current release was built from equivalent source, with the same Git LFS objects."""
        built_commit, paths = await self._builder.releaser.deployed_commit_and_paths(app)
        return (
            bool(built_commit)
            and await self._repositories.have_same_files(push.repository, built_commit, commit, paths, quarantine)
            and await self._repositories.has_same_lfs_pointers(push.repository, commit, quarantine)
        )


async def _cancel_on_disconnect(reader: asyncio.StreamReader, deploy_task: asyncio.Task[int]) -> None:
    """Cancel `deploy_task` when the hook disconnects. The hook sends nothing after its request."""
    await reader.read(1)
    deploy_task.cancel()


class _HookChannel:
    """Sends output lines to one hook, followed by its exit status."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer

    async def send_line(self, text: str) -> None:
        """Send a line. Control characters are escaped, because git prints build output on the user's terminal."""
        self._writer.write(escape_controls(text).encode("utf-8", "replace").replace(b"\0", b"") + b"\n")
        await self._writer.drain()

    async def send_error(self, error: ServiceError) -> None:
        for text in f"{error.message}\n{error.hint}".strip().splitlines():
            await self.send_line(f" !     {text}")

    def end(self, status: int) -> None:
        if not self._writer.is_closing():
            self._writer.write(b"\0%d\n" % status)
            self._writer.close()
