"""Entry point of the build job: compile an app's source into a slug.

The job fetches the source, runs the buildpack, packs the slug, and uploads it with a `BuildResult`. The blob store is
the only cluster service that it uses. If the app cannot be built, it prints the reason and exits with status 1. Code in
this package can import only the standard library, `packaging` and PyYAML.

Environment:
    APP_NAME, APP_ENV: the app's name, and its environment as JSON.
    APP_JSON: the `buildpacks` and the `predeploy` script of the app's app.json, as a JSON object.
    MEMORY_LIMIT_BYTES, SWAP_LIMIT_BYTES: what hostd has granted.
    PLACEHOLDER_ENV: see `controller.state.jobs.builds`. APP_ENV overrides the placeholders.
    PREVIOUS_BUILD: a `context.PreviousBuild` as JSON.
    PREVIOUS_SLUG_DIR: the files of the current slug, if PREVIOUS_BUILD lacks what they show.
    SHARED_LAYERS: see `buildpack.builder.shared`.
    SOURCE_URL, SLUG_URL, RESULT_URL: one-time blob store URLs.
    SOURCE_VERSION, SUBMODULES: the commit, and its submodules as `git ls-tree` lines.
    SOURCE_DIRECTORY: the only directory of the source to keep, if that is a checkout with several build contexts.
    BLOBSTORES, LFS_TICKET: the instances to fetch Git LFS objects from, and the ticket that authorizes it.
    KEY_LAYER: the SHA-256 and size of the current slug, if it may hold the app's secret key. The ticket covers it.
    BLOBSTORE_CA: see `buildpack.builder.transfer`.
    SLUG_UNPACKED_MAX_BYTES: the size limit of the unpacked slug.
    DEPENDENCY_LAYERS, LAYERS_URL: see `buildpack.builder.dependencies` and `buildpack.builder.image`.
    STACK_ID: identifies the stack image.
    IS_REBUILD: `true` if the user asked for a build without caches.
    BUILD_DIR, CACHE_DIR, WORK_DIR: default to /app, /cache and /tmp.
"""

from __future__ import annotations

import errno
import io
import json
import os
import platform
import re
import shlex
import shutil
import tempfile
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from buildpack.builder import (
    chain,
    context,
    debian,
    detect,
    diagnosis,
    fetch,
    launcher,
    other_platforms,
    output,
    overrides,
    procfile,
    shared,
    slug,
    source,
    suggestions,
    survey,
    transfer,
    version_files,
)
from buildpack.builder.dependencies import DependencyLayers
from buildpack.builder.errors import BuildError, BuildRemedy, DependenciesChanged, DiagnosedBuildError
from buildpack.builder.inputs import InstallInputs
from buildpack.builder.memory import BuildMemory
from buildpack.builder.packs import ruby, static
from buildpack.builder.packs.docker import build_context
from discovery.text import format_bytes_short

_STACK_MARKER = ".stack"
_COMPILED_PACKAGE_CACHES = ("python/uv/sdists-*", "ruby/gems-*", "*/pnpm", "*/assets/pnpm")
"""Caches of compiled packages, whose tools ignore the variables and libraries that they were compiled with."""
CACHE_MAX_BYTES = 2 * 1024**3
HEROKU_STACK = "heroku-24"
"""Heroku's buildpacks select downloads by this name. It is the newest Heroku stack no newer than our base OS."""
CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
_INHERITED_VARIABLES = ("PATH", "LANG", "TZ", "MEMORY_LIMIT_BYTES", "SWAP_LIMIT_BYTES")
_PROXY_VARIABLE = re.compile(r"(?:https?|no|all|ftp)_proxy", re.IGNORECASE)
_RESERVED_VARIABLES = re.compile(r"PATH|HOME|SHELL|IFS|GIT_DIR|CPATH|CPPATH|(?:LD|BASH|DYLD)_.*|BASHOPTS|PYTHON[A-Z]*")
_CRON_SCHEDULE_PATTERN = re.compile(r"([\d*/,-]+\s+){3}")
_NPM_VARIABLES = re.compile(r"^npm_package_.* INIT_CWD=\S+ ")
_ENV_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(frozen=True)
class BuildTask:
    """The inputs and outputs of one build."""

    app_name: str
    source_url: str
    slug_url: str
    result_url: str
    version: str
    app_environment: Mapping[str, str]
    submodules: str
    blobstore_urls: tuple[str, ...]
    lfs_ticket: str
    root_dir: Path
    subdirectory: str
    cache_dir: Path
    work_dir: Path
    unpacked_max_bytes: int
    previous: context.PreviousBuild = field(default_factory=context.PreviousBuild)
    buildpacks: Sequence[str] = ()
    predeploy: str = ""
    source_directory: str = ""
    shared_layers: shared.SharedLayers = field(default_factory=shared.SharedLayers)

    @property
    def is_compose_service(self) -> bool:
        """Whether a compose file decides how the app is built and what it runs."""
        return context.COMPOSE_ARGS_VARIABLE in self.app_environment

    @property
    def app_dir(self) -> Path:
        """The app's directory within the repository."""
        return self.root_dir / self.subdirectory

    @classmethod
    def read(cls, environment: Mapping[str, str]) -> BuildTask:
        """Read the task from the job's environment. Raises `KeyError` if a required variable is missing."""
        app_environment = json.loads(environment.get("PLACEHOLDER_ENV", "{}"))
        app_environment |= json.loads(environment.get("APP_ENV", "{}"))
        previous = context.PreviousBuild(**json.loads(environment.get("PREVIOUS_BUILD", "{}")))
        if slug_dir := environment.get("PREVIOUS_SLUG_DIR"):
            previous_app_dir = Path(slug_dir, "app", context.app_subdirectory(app_environment))
            has_icu = detect.Buildpack("python").module().has_sqlite_icu(previous_app_dir)
            previous = replace(previous, has_sqlite_icu=has_icu)
        return cls(
            app_name=environment["APP_NAME"],
            source_url=environment["SOURCE_URL"],
            source_directory=environment.get("SOURCE_DIRECTORY", ""),
            slug_url=environment["SLUG_URL"],
            result_url=environment["RESULT_URL"],
            version=environment.get("SOURCE_VERSION", ""),
            app_environment=app_environment,
            submodules=environment.get("SUBMODULES", ""),
            blobstore_urls=tuple(environment.get("BLOBSTORES", "").split()),
            lfs_ticket=environment.get("LFS_TICKET", ""),
            root_dir=Path(environment.get("BUILD_DIR", "/app")),
            subdirectory=context.app_subdirectory(app_environment),
            cache_dir=Path(environment.get("CACHE_DIR", "/cache")),
            work_dir=Path(tempfile.mkdtemp(prefix="build-", dir=environment.get("WORK_DIR", "/tmp"))),
            unpacked_max_bytes=int(environment["SLUG_UNPACKED_MAX_BYTES"]),
            previous=previous,
            shared_layers=shared.SharedLayers.read(environment),
            **json.loads(environment.get("APP_JSON", "{}")),
        )

    def app_context(self, environment: Mapping[str, str]) -> context.BuildContext:
        """Return the context for the app's directory, with `environment` for its tools."""
        return context.BuildContext(
            self.app_dir,
            self.cache_dir,
            self.app_environment,
            environment,
            previous=self.previous,
            shared=self.shared_layers,
        )


def tool_environment(task: BuildTask, job_environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for build tools: build settings, the host's proxy variables and its CA bundle."""
    environment = {
        name: value
        for name, value in job_environment.items()
        if name in _INHERITED_VARIABLES or _PROXY_VARIABLE.fullmatch(name)
    }
    environment |= {
        "HOME": str(task.work_dir / "home"),  # keeps the dotfiles that tools write out of the slug
        "LANG": job_environment.get("LANG", "C.UTF-8"),
        "APP_DIR": str(task.app_dir),
        "STACK": HEROKU_STACK,
        "SOURCE_VERSION": task.version,
        "SOURCE_COMMIT": task.version,  # Coolify's name for it
        "REQUEST_ID": task.version,
        "TMPDIR": str(task.work_dir),
        # Without an askpass program, git's error message prints the URL's user name, which may be a token.
        "GIT_ASKPASS": task.app_environment.get("GIT_ASKPASS", "true"),
    }
    environment |= BuildMemory.read(job_environment).worker_variables()
    if CA_BUNDLE.exists():
        names = ("SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS", "GIT_SSL_CAINFO", "CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE")
        environment |= dict.fromkeys((*names, "PIP_CERT", "npm_config_cafile"), str(CA_BUNDLE))
    return environment


def build(task: BuildTask, job_environment: Mapping[str, str]) -> None:
    """Build the slug and upload it. Raises `BuildError`, or `OSError` if the disk is full."""
    environment = tool_environment(task, job_environment)
    Path(environment["HOME"]).mkdir(exist_ok=True)
    clear_cache_of_other_stack(task.cache_dir, platform.freedesktop_os_release()["VERSION_CODENAME"])
    mounted = [slug.PackedLayer(**fields) for fields in json.loads(job_environment.get("DEPENDENCY_LAYERS", "[]"))]
    root_ctx = context.BuildContext(task.root_dir, task.cache_dir, {}, environment)
    dependencies = DependencyLayers(root_ctx, mounted, task.unpacked_max_bytes)
    # Detection, `.slugignore` and the key must see only the source, and not the mounted layers.
    staged = replace(task, root_dir=task.work_dir / "source") if mounted else task
    lfs_pointers = fetch_source(staged, environment)
    detection = chain.choose_builder(staged.app_context(environment), task.work_dir, task.buildpacks)
    source_fields: dict[str, object] = {
        "paths": remove_other_apps(staged, detection.pack),
        "lfs_digests": sorted({f"sha256:{sha256}" for sha256, _ in lfs_pointers.values()}),
    }
    source.fetch_lfs_objects(lfs_pointers, task.blobstore_urls, task.lfs_ticket)
    procfile_types = declared_types(staged)
    if detection.pack.name != "dockerfile":
        overrides.write_files(staged.app_dir, task.app_environment, procfile_types)
    dependencies.prepare(staged.root_dir, None if detection.preceding else install_inputs(detection.pack, staged))
    if mounted and not task.shared_layers.use_recorded(task.app_dir):
        raise DependenciesChanged  # They were installed with a runtime that the cluster has lost.
    output.step(f"{detection.display_name} app detected")
    if detection.explanation and not task.is_compose_service:
        output.detail(detection.explanation)
    if not (task.previous.builder or task.is_compose_service):
        other_platforms.warn_of_ignored_files(task.app_dir)
    if all(pack.directory is None and pack.name != "dockerfile" for pack in detection.packs):
        version_files.warn_of_other_tools(task.app_dir, _versioned_tools(detection, task.app_dir))
    if detection.pack.has_function("may_start") and not detection.preceding and not _has_work(task, procfile_types):
        if not detection.pack.module().may_start(task.app_context(environment)):
            raise nothing_to_run(detection.pack, task)
    if detection.pack.name != "dockerfile":  # which has a larger cache, and limits it itself
        limit_cache_size(task.cache_dir)  # done first, because a full cache may have made the previous build fail
        clear_outdated_caches(task, job_environment)
    if detection.pack.name != "dockerfile" and not mounted and (packages := debian.read_aptfile(task.app_dir)):
        debian.install(packages, replace(root_ctx, app=task.app_dir), is_for_runtime=True)
    if detection.pack.name != "dockerfile":
        source_fields["survey"] = survey.survey_slug(task.app_dir, task.subdirectory, _script_runner(task.app_dir))
    is_first_guess = not (task.previous.builder or task.app_environment.get("BUILDPACK_URL"))
    alternatives = detect.other_languages(task.app_dir, detection.pack) if is_first_guess else []
    try:
        if detection.preceding:
            procfile_types = run_buildpacks(detection, task, environment, procfile_types)
        else:
            run_buildpack(detection.pack, task, environment, dependencies)
    except BuildError as error:
        if detection.pack.name != "dockerfile":
            complete_advice(error, task.app_dir, task.app_environment, alternatives)
        raise
    processes = process_types(detection, procfile_types, task, environment)
    if not (_has_work(task, processes) or task.is_compose_service):
        raise nothing_to_run(detection.pack, task)
    source_fields["choices"] = {
        "selection": detect.selection_digest(task.app_environment),
        "publishes_source": static.check_published_source(task.app_context(environment), processes),
        "has_other_python": (task.app_dir / context.CONDA_PYTHON_DIR).exists(),
        "node_major": _node_major(task.app_dir),
        "has_sqlite_icu": task.previous.has_sqlite_icu,
    }
    source_fields["used_images"] = sorted(task.shared_layers.used_references)
    source_fields["used_runtimes"] = sorted(map(str, task.shared_layers.used_prefixes))
    if detection.pack == detect.Buildpack("dockerfile"):
        image_fields = json.loads((task.app_dir / context.IMAGE_RESULT_FILE).read_bytes())
        upload_result(task, detection.display_name, processes, {**source_fields, **image_fields})
        return
    if detect.Buildpack("ruby") in detection.packs and ruby.has_rails(task.app_dir):
        key = previous_secret_key(task, job_environment.get("KEY_LAYER", ""), root_ctx)
        source_fields |= {"needs_secret_key": True, "secret_key": key}
    source_fields["released_runtimes"] = sorted(map(str, shared.recorded_prefixes(task.app_dir)))
    launcher.install(task.root_dir, processes, task.subdirectory)
    upload_result(task, detection.display_name, processes, {**source_fields, **upload_slug(task, dependencies)})


def _versioned_tools(detection: detect.Detection, app: Path) -> set[str]:
    """Return the tools whose pinned versions the built-in buildpacks read. Those of Go and PHP read none."""
    tools = {pack.name for pack in detection.packs} & {"java", "python", "ruby", "rust"}
    if (app / "package.json").is_file():
        tools |= {"node", _script_runner(app)}
    return tools


def _script_runner(app: Path) -> str:
    with suppress(BuildError):  # The app has no package.json, or only an invalid one that its buildpack ignores.
        return (
            detect.Buildpack("nodejs").module().package_manager(app).name if (app / "package.json").exists() else "npm"
        )
    return "npm"


def _node_major(app: Path) -> int:
    version = re.search(r'"node": "(\d{1,3})\.', context.read_optional(app / context.NODE_TOOLS_FILE))
    return int(version[1]) if version else 0


def previous_secret_key(task: BuildTask, key_layer: str, ctx: context.BuildContext) -> str:
    """Return the key that a Rails app has in its current slug, if any. Raises `BuildError`."""
    if not key_layer:
        return ""
    (sha256, size_bytes), file = key_layer.split(), task.work_dir / "previous-slug"
    if not source.fetch_blob(file, sha256, int(size_bytes), task.blobstore_urls, task.lfs_ticket):
        hint = "If it is lost, set a new key: flynn env set SECRET_KEY_BASE=$(openssl rand -hex 64)"
        raise BuildError("Failed to download the current slug, which has the app's secret key", hint)
    return ruby.key_in_old_slug(file, ctx)


def complete_advice(error: BuildError, app: Path, variables: Mapping[str, str], alternatives: list[str]) -> None:
    """Name a stale lock file. If a buildpack's error has no remedy, offer the Dockerfile or else the `alternatives`."""
    if lock := diagnosis.stale_lock_file(output.failure_lines):
        remedy = BuildRemedy("To build without its pinned versions", context.ignore_command(variables, lock))
        error.advise(f"{lock} is out of date. Commit a current one.", remedy)
    if error.remedy:
        return
    if context.default_dockerfile(app).is_file():
        command = context.set_command("BUILDPACK_URL", "dockerfile")
        error.advise(error.hint, BuildRemedy("To build the Dockerfile instead", command))
    else:
        error.advise("\n".join([error.hint, *alternatives]).strip(), None)


def _has_work(task: BuildTask, processes: Mapping[str, str]) -> bool:
    return task.previous.has_own_commands or bool(processes.keys() - {"release"})


def nothing_to_run(pack: detect.Buildpack, task: BuildTask) -> BuildError:
    """Return the error for an app without processes. Its hint names what was found, most likely remedy first."""
    app, is_image = task.app_dir, pack.name == "dockerfile"
    reason, commands = "The image has no CMD." if is_image else "The build produced no single program to start.", []
    if pack.has_function("start_advice"):
        reason, commands = pack.module().start_advice(app)
    lines = [f"If `{command}` serves it: {context.set_command('PROCFILE_WEB', command)}" for command in commands[:3]]
    if not is_image:
        lines += suggestions.in_root(app, has_chosen_buildpack=bool(task.app_environment.get("BUILDPACK_URL")))
        lines += suggestions.in_subdirectories(app, task.subdirectory)
    lines.append("For any other command, add `web: COMMAND` or `worker: COMMAND` to a Procfile, or set PROCFILE_WEB.")
    return BuildError(f"{task.app_name} has nothing to run. {reason}", "\n".join(lines))


def install_inputs(pack: detect.Buildpack, task: BuildTask) -> InstallInputs | None:
    """Return what the app's dependency layers depend on, or None if it gets none. Raises `BuildError`.

    git-receive adds the images, and with them the builder's code: it mounts no layers that other images produced.
    """
    if pack.directory or pack.name == "dockerfile":
        return None
    pins = [str(pin) for pin in version_files.read_pins(task.app_dir).values()]
    common = _compiler_inputs(task) + InstallInputs(facts=[pack.name, *pins])
    if not hasattr(pack.module(), "install_inputs"):
        return common if debian.read_aptfile(task.app_dir) else None
    inputs = pack.module().install_inputs(task.app_context({}))
    return common + inputs if inputs else None


def _compiler_inputs(task: BuildTask) -> InstallInputs:
    variables = json.dumps(task.app_environment, sort_keys=True)
    return InstallInputs(facts=[platform.machine(), variables, *debian.read_aptfile(task.app_dir)])


def fetch_source(task: BuildTask, environment: Mapping[str, str]) -> dict[Path, tuple[str, int]]:
    """Fetch the source and apply `.slugignore`. Return its Git LFS pointers, whose objects are still missing."""
    source.unpack(task.source_url, task.root_dir)
    if task.source_directory:
        source.keep_only(task.root_dir, task.source_directory)
    source.fetch_submodules(
        task.submodules, context.BuildContext(task.root_dir, task.cache_dir, task.app_environment, environment)
    )
    pointers = source.find_lfs_pointers(task.root_dir)
    patterns = task.app_environment.get("SLUGIGNORE", "").split()
    if not task.is_compose_service:
        source.apply_slugignore(task.root_dir, () if task.subdirectory else patterns)
    if task.subdirectory:
        source.check_subdirectory(task.root_dir, task.subdirectory)
        source.apply_slugignore(task.app_dir, patterns)
    return pointers


def remove_other_apps(task: BuildTask, pack: detect.Buildpack) -> list[str]:
    """Remove what an app in a subdirectory does not need. Return the `paths` field of the `BuildResult`."""
    if not task.subdirectory:
        return []
    needs_repository = False
    if pack == detect.Buildpack("dockerfile"):
        location = build_context.locate(task.app_dir, task.subdirectory, task.app_environment)
        needs_repository = not location.context_dir.is_relative_to(task.app_dir.resolve())
    return source.select_subdirectory(task.root_dir, task.subdirectory, needs_repository=needs_repository)


def declared_types(task: BuildTask) -> dict[str, str]:
    """Return the process types of the Procfile, the variables and app.json. Raises `BuildError`."""
    return (
        {} if task.is_compose_service else overrides.process_types(task.app_dir, task.app_environment, task.predeploy)
    )


def run_buildpacks(
    detection: detect.Detection, task: BuildTask, environment: Mapping[str, str], types: dict[str, str]
) -> dict[str, str]:
    """Run a list of buildpacks, without dependency layers. Return `types`, unless one has replaced the Procfile."""

    def compile(pack: detect.Buildpack, variables: Mapping[str, str], exported: Mapping[str, str]) -> None:
        run_buildpack(pack, replace(task, app_environment=variables), exported, context.DependencyInstaller())

    before = procfile.read(task.app_dir)
    chain.run(detection, task.app_context(environment), compile)
    return types if procfile.read(task.app_dir) == before else declared_types(task)


def run_buildpack(
    pack: detect.Buildpack, task: BuildTask, environment: Mapping[str, str], dependencies: context.DependencyInstaller
) -> None:
    """Run the buildpack's `bin/compile`."""
    env_dir = task.work_dir / "env"
    write_env_dir(env_dir, task.app_environment)
    cache = task.cache_dir / pack.name
    cache.mkdir(parents=True, exist_ok=True)
    if pack.directory is None:
        if not hasattr(pack.module(), "install_inputs"):
            dependencies.install(lambda: None)  # The layer has only the packages of the Aptfile.
        variables = context.read_env_dir(env_dir)
        ctx = replace(task.app_context(environment), cache=cache, app_environment=variables, dependencies=dependencies)
        pack.module().compile(ctx)
        return
    status = output.run(
        pack.command("compile", task.app_dir, cache, env_dir),
        cwd=pack.directory,  # as on Heroku, whose nginx buildpack depends on it
        environment=environment,
        prefix="",
    )
    if status != 0:
        raise BuildError("The buildpack failed to compile the app", "See its output.")


def write_env_dir(directory: Path, environment: Mapping[str, str]) -> None:
    """Write the app's environment as one file per variable, omitting variables that would affect build tools."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, value in environment.items():
        if _ENV_NAME.fullmatch(name) and not _RESERVED_VARIABLES.fullmatch(name):
            (directory / name).write_text(value, encoding="utf-8")
        else:
            output.detail(f"{name} is set only at run time, because it could disturb the build tools")


def process_types(
    detection: detect.Detection, procfile_types: Mapping[str, str], task: BuildTask, environment: Mapping[str, str]
) -> dict[str, str]:
    """Return the Procfile's process types, plus the buildpack's defaults that it does not override."""
    for name in [name for name, command in procfile_types.items() if _CRON_SCHEDULE_PATTERN.match(command)]:
        output.warn(
            f"The command of {name} starts with a cron schedule, which a Procfile does not support.\n"
            f"Use: flynn cron add {name} 'SCHEDULE' -- COMMAND"
        )
    defaults = release_defaults(detection.pack, task.app_dir, environment)
    default_processes = {name: command for name, command in defaults.items() if name not in procfile_types}
    if default_processes.get("web") == "" and procfile_types.keys() - {"release"} and not task.previous.has_web:
        del default_processes["web"]  # The CMD of a worker's image is often inherited, or is the worker again.
        command = shlex.join(json.loads((task.app_dir / context.IMAGE_RESULT_FILE).read_bytes())["image"]["cmd"])
        output.warn("The Procfile has no web, so the image's CMD is not started and the app serves no requests.")
        output.warn(f"To serve them: {context.set_command('PROCFILE_WEB', command or 'COMMAND')}")
    previous = task.previous
    if detection.pack.name == "python" and previous.builder and previous.has_own_commands and not previous.has_web:
        if command := default_processes.pop("web", ""):  # A guess must not make a private app public.
            output.detail(f"The app still has no web. To add it: {context.set_command('PROCFILE_WEB', command)}")
    processes = {**procfile_types, **default_processes}
    for name, command in processes.items():
        variable = f"PROCFILE_{name.upper()}"  # Viewers can read the log, so a variable appears only by its name.
        shown = f"${variable}" if task.app_environment.get(variable) else _NPM_VARIABLES.sub("", command)
        output.step(f"Process {name}: {shown or 'the command of the image'}")
    return processes


def release_defaults(pack: detect.Buildpack, app: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the buildpack's default process types, or none if it has no `bin/release`."""
    if pack.directory is None:
        return dict(pack.module().release(app))
    if not pack.has_script("release"):
        return {}
    result = pack.capture("release", app, environment)
    if result.returncode != 0:
        raise BuildError(
            f"The buildpack's bin/release failed (exit status {result.returncode})",
            result.stderr.strip()[-300:],
        )
    types = parse_default_process_types(result.stdout)
    return procfile.parse("\n".join(f"{name}: {command}" for name, command in types.items()).encode())


def parse_default_process_types(text: str) -> dict[str, str]:
    """Return `default_process_types` from the YAML output of `bin/release`. Raises `BuildError`.

    Only that section must be valid, because scripts also print messages and unquoted `config_vars`. It may be indented
    with tabs. Every value stays a string, also `true` and `010`.
    """
    import yaml

    text = text.replace("\r\n", "\n")
    section = re.search(r"^default_process_types *:(?!\S).*(?:\n(?:[ \t#].*)?)*", text, re.MULTILINE)
    if section is None:
        return {}
    message = "The buildpack's bin/release printed invalid default_process_types"
    hint = "Each entry must be `type: command` in YAML, with a command of one line. Quote one that contains `: `."
    try:
        document = yaml.load(section[0].expandtabs(), yaml.BaseLoader)  # noqa: S506 — this loader makes no objects
    except (yaml.YAMLError, RecursionError, ValueError, OverflowError) as error:  # The last two are for bad escapes.
        raise BuildError(message, hint) from error  # The error's text could quote a variable of the app.
    types = document["default_process_types"] or {}
    if types in ("null", "~"):
        return {}
    if not isinstance(types, dict) or any(not isinstance(item, str) or "\n" in item.strip() for item in types.values()):
        raise BuildError(message, hint)
    return {name: command.strip() for name, command in types.items()}


def upload_slug(task: BuildTask, dependencies: DependencyLayers) -> dict[str, object]:
    """Upload the slug and any new dependency layers. Return their fields of the `BuildResult`. Raises `BuildError`."""
    file = task.work_dir / "slug.tar.zst"
    *released_layers, packed = dependencies.pack_slug(file)
    total_bytes = packed.size_bytes + sum(layer.size_bytes for layer in released_layers)
    summary = f"Compiled slug size is {format_bytes_short(total_bytes)}"
    if total_bytes > slug.MAX_BYTES:
        raise BuildError(f"{summary}; the limit is {format_bytes_short(slug.MAX_BYTES)}", slug.TOO_LARGE_HINT)
    output.step(
        summary + (f", of which {format_bytes_short(packed.size_bytes)} is new" if dependencies.is_reused else "")
    )
    with file.open("rb") as content:
        transfer.upload(task.slug_url, "Failed to upload the slug", content, packed.size_bytes)
    dependencies.wait_for_uploads()
    return {
        "digest": packed.digest,
        "size_bytes": packed.size_bytes,
        "media_type": packed.media_type,
        "dependency_layers": [asdict(layer) for layer in dependencies.layers],
        "released_layer_count": len(released_layers),
    }


def upload_result(
    task: BuildTask, buildpack_name: str, processes: Mapping[str, str], fields: Mapping[str, object]
) -> None:
    """Upload the `BuildResult`. `fields` are its remaining fields."""
    body = json.dumps({"buildpack": buildpack_name, "processes": dict(processes), **fields}).encode()
    transfer.upload(task.result_url, "Failed to upload the build result", io.BytesIO(body), len(body))


def limit_cache_size(cache: Path) -> None:
    """Clear the cache if it exceeds `CACHE_MAX_BYTES` or half of its volume."""
    if not cache.is_dir():
        return
    disk = os.statvfs(cache)
    limit_bytes = min(CACHE_MAX_BYTES, disk.f_blocks * disk.f_frsize // 2)
    # The entire volume's usage is within the limit, so skip the directory walk.
    if (disk.f_blocks - disk.f_bfree) * disk.f_frsize <= limit_bytes:
        return
    total_bytes = slug.disk_usage_bytes(cache)
    if total_bytes > limit_bytes:
        output.detail(f"Clearing the build cache, which has grown to {format_bytes_short(total_bytes)}")
        _empty_directory(cache, keep=[_STACK_MARKER])


def clear_cache_of_other_stack(cache: Path, stack: str) -> None:
    """Clear the cache unless it was written on this stack, because another stack has different libraries."""
    marker = cache / _STACK_MARKER
    cache.mkdir(parents=True, exist_ok=True)
    if marker.is_file() and marker.read_text() == stack:
        return
    if any(path.name != "lost+found" for path in cache.iterdir()):
        output.detail("Stack has changed, clearing the build cache")
        _empty_directory(cache)
    marker.write_text(stack)


def clear_outdated_caches(task: BuildTask, job_environment: Mapping[str, str]) -> None:
    """Remove the cached files that would make this build differ from a clean one."""
    cache, stack_id = task.cache_dir, job_environment.get("STACK_ID", "")
    if job_environment.get("IS_REBUILD") == "true" or context.read_optional(cache / ".stack-id") != stack_id:
        # Tools also read settings from the parents of their cache, where a malicious package may have left some.
        _empty_directory(cache, keep=[_STACK_MARKER])
        context.write(cache / ".stack-id", stack_id)
    key = _compiler_inputs(task).key(task.root_dir)
    if context.read_optional(cache / ".compiler-key") != key:
        for path in [path for pattern in _COMPILED_PACKAGE_CACHES for path in cache.glob(pattern)]:
            source.remove(path)
        context.write(cache / ".compiler-key", key)


def _empty_directory(directory: Path, *, keep: Collection[str] = ()) -> None:
    for path in directory.glob("*"):
        if path.name in keep and not path.is_symlink():
            continue
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


def main() -> int:
    """Run the build and return the exit status."""
    try:
        if "FETCH_URL" in os.environ:
            fetch.fetch_branch(os.environ)
            return 0
        if "INSPECT_RUNTIMES" in os.environ:
            # Importing this loads two buildpacks, which would delay every build of another language.
            from buildpack.builder.inspection import inspect_slug

            inspect_slug(os.environ)
            return 0
        task = BuildTask.read(os.environ)
        BuildMemory.read(os.environ).limit_cpus()
        try:
            build(task, os.environ)
        except shared.RuntimeRequired as request:
            upload_result(task, "", {}, {"required_runtime": request.fields})
        except shared.ImagesRequired as request:
            upload_result(task, "", {}, {"required_images": request.references})
        except DependenciesChanged:
            output.step("The dependencies have changed")
            upload_result(task, "", {}, {"has_stale_dependencies": True})
    except BuildError as error:
        variables = json.loads(os.environ.get("APP_ENV", "{}"))
        is_diagnosed = isinstance(error, DiagnosedBuildError) and not diagnosis.has_oom_kill()
        cause = (
            "" if is_diagnosed else diagnosis.recognize(output.failure_lines, BuildMemory.read(os.environ), variables)
        )
        lines = [cause] if cause else [diagnosis.error_line(output.failure_lines), error.hint]
        output.print_error(BuildError(error.message, "\n".join(filter(None, lines))))
        return 1
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        output.print_error(BuildError("The builder's disk is full", "Free space on the host, then push again."))
        return 1
    return 0


if __name__ == "__main__":
    os._exit(main())  # output is already flushed; skip interpreter shutdown, which would delay the push
