"""Ruby buildpack: install Ruby and the app's gems, and precompile Rails assets."""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from buildpack.builder import context, debian, output, version_files
from buildpack.builder.errors import BuildError
from buildpack.builder.inputs import InstallInputs, existing_paths
from buildpack.builder.packs import assets
from buildpack.builder.shared import RuntimeSpec

DEBIAN_PACKAGES = ("ruby", "ruby-dev", "bundler", "libyaml-dev")
GEMS_DIR = Path(".hostd/gems")
RUBY_DIR = Path(".hostd/ruby")
DEBIAN_SERIES = "3.3"
_VERSION_NUMBER_PATTERN = r"(\d+\.\d+(?:\.\d+)?)"
_VERSION_PATTERNS = {
    "Gemfile.lock": rf"^RUBY VERSION\s+ruby {_VERSION_NUMBER_PATTERN}",
    "Gemfile": rf"""^ruby[ (]+["'](?:~> *)?{_VERSION_NUMBER_PATTERN}""",
}
_VERSION_PINS = {
    "Gemfile": "(?m)^(?:\N{BYTE ORDER MARK})?ruby[ (].*",
    "Gemfile.lock": r"(?m)^RUBY VERSION\s+ruby .*\s*",
}
_GEMFILE_PATH = re.compile(
    r"""\b(?:path|file|git|eval_gemfile|require_relative|load|read\w*|expand_path)\b[ :=>(]+["'](.+?)["']"""
)
_PROFILE_SCRIPT = """\
export GEM_HOME="$HOME/.hostd/gems" BUNDLE_WITHOUT="${BUNDLE_WITHOUT:-development:test}"
export PATH="$GEM_HOME/bin:$HOME/bin:$HOME/.hostd/ruby/bin:$PATH"
export RACK_ENV="${RACK_ENV:-production}" RAILS_ENV="${RAILS_ENV:-production}"
export RAILS_LOG_TO_STDOUT="${RAILS_LOG_TO_STDOUT:-enabled}"
export RAILS_SERVE_STATIC_FILES="${RAILS_SERVE_STATIC_FILES:-enabled}"
"""


def detect(app: Path) -> str | None:
    """Detect an app with a Gemfile."""
    return "Ruby" if (app / "Gemfile").is_file() else None


def install_inputs(ctx: context.BuildContext) -> InstallInputs | None:
    """Return what `_install` reads, or None if the app itself is one of the gems. Raises `BuildError`."""
    app = ctx.app
    paths = [app / "Gemfile", *existing_paths(app, [ctx.app_environment.get("BUNDLE_GEMFILE", "")])]
    for file in paths:  # A Gemfile can load further ones.
        text = context.read_optional(file)
        names = [name + suffix for name in _GEMFILE_PATH.findall(text) for suffix in ("", ".rb")]
        names += ["."] if re.search(r"(?m)^\s*gemspec\b", text) else []
        paths += set(existing_paths(file.parent, names)).difference(paths)
    paths += [Path(f"{path}.lock") for path in paths]
    paths += existing_paths(app, re.findall(r"remote: (\S+)", context.read_optional(app / "Gemfile.lock")))
    paths += [app / name for name in (".bundle", "vendor/cache", "vendor/bundle")]
    if app in paths:
        return None
    asset_inputs = assets.install_inputs(ctx, needs_modules=(app / "bin/rails").is_file())
    return InstallInputs(paths, [requested_version(app)]) + asset_inputs


def _with_ruby_env(ctx: context.BuildContext) -> context.BuildContext:
    return ctx.with_app_env(
        BUNDLE_WITHOUT=ctx.app_environment.get("BUNDLE_WITHOUT", "development:test"),
        GEM_HOME=str(ctx.app / GEMS_DIR),
        PATH=f"{ctx.app / GEMS_DIR}/bin:{ctx.app / RUBY_DIR}/bin:{ctx.environment['PATH']}",
        BUNDLE_FROZEN=str((ctx.app / "Gemfile.lock").is_file()).lower(),
        BUNDLE_SILENCE_ROOT_WARNING="1",
    )


def _install(ctx: context.BuildContext) -> None:
    gems, cached_gems = ctx.app / GEMS_DIR, ctx.cache / f"gems-{ensure_ruby(ctx)}"
    is_restored = cached_gems.is_dir() and (ctx.app / "Gemfile.lock").is_file()  # The cache must not choose versions.
    if is_restored:
        shutil.copytree(cached_gems, gems, symlinks=True)
    ruby_ctx = _with_ruby_env(ctx)
    output.step("Installing gems")
    # This succeeds if the cache or an Aptfile provides every gem.
    local_install = ["bundle", "install", "--local", "--quiet"]
    quiet_environment = {**ruby_ctx.environment, "BUNDLE_SILENT": "1"}
    if output.run(local_install, cwd=ctx.app, environment=quiet_environment, prefix="", silent=True):
        ruby_ctx.run(
            ["bundle", "install", "--jobs", "4"], "Failed to install gems via Bundler", "See Bundler's output."
        )
    if is_restored:
        ruby_ctx.run(["bundle", "clean", "--force"], "Failed to remove the gems of earlier builds", silent=True)
    shutil.rmtree(cached_gems, ignore_errors=True)
    if gems.is_dir():
        shutil.copytree(gems, cached_gems, symlinks=True)
    shutil.rmtree(gems / "cache/bundler/git", ignore_errors=True)  # The URLs of these clones include their passwords.
    assets.install(ruby_ctx, needs_modules=(ctx.app / "bin/rails").is_file())


def compile(ctx: context.BuildContext) -> None:
    """Install Ruby and the gems."""
    ctx.dependencies.install(partial(_install, ctx))
    ruby_ctx = _with_ruby_env(ctx)
    ctx.write_profile("ruby", _PROFILE_SCRIPT)
    is_rails = has_rails(ctx.app)
    if is_rails:
        defaults = {"RAILS_ENV": "production", "SECRET_KEY_BASE": "only for the build"}
        ruby_ctx = replace(ruby_ctx, environment={**defaults, **ruby_ctx.environment})
    with assets.built(ruby_ctx, needs_modules=is_rails) as assets_ctx:
        if is_rails:
            _prepare_rails(assets_ctx)


def has_rails(app: Path) -> bool:
    """Return whether the source is a Rails app."""
    return (app / "bin/rails").is_file()


def key_in_old_slug(layer: Path, ctx: context.BuildContext) -> str:
    """Return the `SECRET_KEY_BASE` that version 1.0.0 wrote into a slug, or an empty string. Raises `BuildError`."""
    result = ctx.capture("tar", "-xOf", str(layer), "--wildcards", "app/*.profile.d/rails.sh", errors="replace")
    if result.returncode and "Not found in archive" not in result.stderr:
        raise BuildError(f"Failed to read the app's secret key from its current slug: {result.stderr[-300:]}")
    match = re.search(r"\$\{SECRET_KEY_BASE:-([0-9a-f]{128})\}", result.stdout)
    return match[1] if match else ""


def requested_version(app: Path) -> str:
    """Return the Ruby version that the app requests, such as `3.4` or `3.4.1`. The default is Debian's series."""
    for name, pattern in _VERSION_PATTERNS.items():
        if match := re.search(pattern, context.read_optional(app / name), re.MULTILINE):
            return match[1]
    return version_files.pinned_number(app, "ruby") or DEBIAN_SERIES


def ensure_ruby(ctx: context.BuildContext) -> str:
    """Install the requested Ruby, or another patch release of it. Return its series, such as `3.4`."""
    version = requested_version(ctx.app)
    series = ".".join(version.split(".")[:2])
    version_files.warn_if_overridden(ctx.app, "ruby", series)
    if series == DEBIAN_SERIES:
        output.step(f"Ruby {version} requested, using Debian's latest {series} release")
        debian.install(DEBIAN_PACKAGES, ctx, is_for_runtime=True)
    else:
        ruby = ctx.shared.add_to_app(RuntimeSpec("ruby", (version, series)), ctx.app, RUBY_DIR)
        output.step(f"Using Ruby {ruby.version}")
    for name, pattern in _VERSION_PINS.items():  # otherwise Bundler rejects a different patch release
        _remove_matches(pattern, ctx.app / name)
    return series


def _remove_matches(pattern: str, file: Path) -> None:
    if file.is_file():
        file.write_bytes(re.sub(pattern.encode(), b"", file.read_bytes()))


def _prepare_rails(ctx: context.BuildContext) -> None:
    """Precompile the assets of a Rails app, as Heroku does."""
    rails = ["ruby", "bin/rails"]
    tasks: list[str] = []
    output.run([*rails, "--prereqs"], cwd=ctx.app, environment=ctx.environment, silent=True, captured_lines=tasks)
    if any(line.split()[-1:] == ["assets:precompile"] for line in tasks):
        output.step("Running: rails assets:precompile")
        ctx.run([*rails, "assets:precompile"], "Precompiling assets failed")


def may_start(ctx: context.BuildContext) -> bool:
    """Return whether the source is a Rails or Rack app."""
    return bool(release(ctx.app))


def start_advice(app: Path) -> tuple[str, list[str]]:
    """Return why the app has no default process, and the commands that might start it."""
    names = [name for name in ("app.rb", "server.rb", "main.rb") if (app / name).is_file()]
    return "It has neither bin/rails nor config.ru.", [f"bundle exec ruby {name}" for name in names]


def release(app: Path) -> Mapping[str, str]:
    """Return the default `web` process type for a Rails or Rack app."""
    if (app / "bin/rails").is_file():
        return {"web": "bin/rails server -b 0.0.0.0 -p $PORT"}
    if not (app / "config.ru").is_file():
        return {}
    has_puma = re.search(r"\bpuma\b", context.read_optional(app / "Gemfile"))
    return {
        "web": f"bundle exec {'puma -b tcp://0.0.0.0:$PORT' if has_puma else 'rackup -o 0.0.0.0 -p $PORT'} config.ru"
    }
