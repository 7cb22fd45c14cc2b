"""Builds a Ruby app: its Ruby, the gems of its Gemfile, the assets of Rails.

Standard library, `bundle`, apt and uv only.
"""

from __future__ import annotations

import re
import secrets
import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from buildpack.builder import conda, debian, output
from buildpack.builder import context as contract

PACKAGES = ("ruby", "ruby-dev", "bundler", "libyaml-dev")
GEMS = Path(".hostd/gems")
RUBY = Path(".hostd/ruby")
DEBIAN_SERIES = "3.3"
_VERSION = r"(\d+\.\d+(?:\.\d+)?)"
_WANTED = {
    "Gemfile.lock": rf"^RUBY VERSION\s+ruby {_VERSION}",
    "Gemfile": rf"""^ruby[ (]+["'](?:~> *)?{_VERSION}""",
    ".ruby-version": rf"^(?:ruby-)?{_VERSION}",
    ".tool-versions": rf"^ruby {_VERSION}",
}
_PINS = {"Gemfile": r"(?m)^ruby[ (].*", "Gemfile.lock": r"(?m)^RUBY VERSION\s+ruby .*\s*"}
_PROFILE = """\
export GEM_HOME="$HOME/.hostd/gems" BUNDLE_WITHOUT="${BUNDLE_WITHOUT:-development:test}"
export PATH="$GEM_HOME/bin:$HOME/bin:$HOME/.hostd/ruby/bin:$PATH"
export RACK_ENV="${RACK_ENV:-production}" RAILS_ENV="${RAILS_ENV:-production}"
export RAILS_LOG_TO_STDOUT="${RAILS_LOG_TO_STDOUT:-enabled}"
export RAILS_SERVE_STATIC_FILES="${RAILS_SERVE_STATIC_FILES:-enabled}"
"""


def detect(app: Path) -> str | None:
    """Take an app with a Gemfile."""
    return "Ruby" if (app / "Gemfile").is_file() else None


def compile(shop: contract.Workshop) -> None:
    """Install Ruby and the gems."""
    gems, kept = shop.app / GEMS, shop.cache / f"gems-{provide_ruby(shop)}"
    if kept.is_dir():
        shutil.copytree(kept, gems, symlinks=True)
    tools = shop.for_tools(
        BUNDLE_WITHOUT=shop.app_environment.get("BUNDLE_WITHOUT", "development:test"),
        GEM_HOME=str(gems),
        PATH=f"{gems}/bin:{shop.app / RUBY}/bin:{shop.environment['PATH']}",
        BUNDLE_FROZEN=str((shop.app / "Gemfile.lock").is_file()).lower(),
        BUNDLE_SILENCE_ROOT_WARNING="1",
    )
    output.step("Installing gems")
    local = ["bundle", "install", "--local", "--quiet"]  # those of an Aptfile, and those that the cache had
    quiet = {**tools.environment, "BUNDLE_SILENT": "1"}
    if output.follow(local, cwd=shop.app, environment=quiet, prefix="", silent=True):
        tools.run(["bundle", "install", "--jobs", "4"], "the gems cannot be installed", "bundler's output is above")
    shutil.rmtree(kept, ignore_errors=True)
    if gems.is_dir():
        shutil.copytree(gems, kept, symlinks=True)
    shop.write_profile("ruby", _PROFILE)
    if (shop.app / "bin/rails").is_file():
        _prepare_rails(tools)


def wanted_version(app: Path) -> str:
    """Return the Ruby that an app asks for, such as `3.4` or `3.4.1`; Debian's if it does not care."""
    for name, pattern in _WANTED.items():
        if found := re.search(pattern, contract.text_of(app / name), re.MULTILINE):
            return found[1]
    return DEBIAN_SERIES


def provide_ruby(shop: contract.Workshop) -> str:
    """Install the app's Ruby, or another patch release of it; return its series, such as `3.4`."""
    wanted = wanted_version(shop.app)
    series = ".".join(wanted.split(".")[:2])
    if series == DEBIAN_SERIES:
        output.step(f"Ruby {wanted}: using Debian's newest {series}")
        debian.install(PACKAGES, shop, is_for_running=True)
    else:
        conda.install("ruby", [wanted, series], shop.app / RUBY, shop)
        for config in (shop.app / RUBY).glob("lib/ruby/*/*/rbconfig.rb"):  # gems are compiled by the stack's tools
            _remove(r"[\w/.-]*-conda\w*-linux-gnu-", config)
    for name, pattern in _PINS.items():  # or bundler would refuse another patch release
        _remove(pattern, shop.app / name)
    return series


def _remove(pattern: str, file: Path) -> None:
    if file.is_file():
        file.write_bytes(re.sub(pattern.encode(), b"", file.read_bytes()))


def _prepare_rails(shop: contract.Workshop) -> None:
    """Do what Heroku does for Rails: give it a secret if it has none, and compile its assets."""
    usual = {"RAILS_ENV": "production", "SECRET_KEY_BASE": "only for the build"}
    shop = replace(shop, environment={**usual, **shop.environment})
    if not {"SECRET_KEY_BASE", "RAILS_MASTER_KEY"} & shop.app_environment.keys():
        kept = shop.cache / "secret_key_base"
        secret = contract.text_of(kept) or secrets.token_hex(64)
        kept.write_text(secret)
        shop.write_profile("rails", f'export SECRET_KEY_BASE="${{SECRET_KEY_BASE:-{secret}}}"\n')
        output.warn("Sessions last only as long as the build cache, until: flynn env set SECRET_KEY_BASE=…")
    rails = ["ruby", "bin/rails"]
    tasks: list[str] = []
    output.follow([*rails, "--prereqs"], cwd=shop.app, environment=shop.environment, silent=True, heard=tasks)
    if any(line.split()[-1:] == ["assets:precompile"] for line in tasks):
        output.step("rails assets:precompile")
        shop.run([*rails, "assets:precompile"], "the assets do not compile")


def release(app: Path) -> Mapping[str, str]:
    """Serve as Rails does, or what config.ru says."""
    if (app / "bin/rails").is_file():
        return {"web": "bin/rails server -b 0.0.0.0 -p $PORT"}
    if not (app / "config.ru").is_file():
        return {}
    has_puma = re.search(r"\bpuma\b", (app / "Gemfile").read_text("utf-8", "replace"))
    return {
        "web": f"bundle exec {'puma -b tcp://0.0.0.0:$PORT' if has_puma else 'rackup -o 0.0.0.0 -p $PORT'} config.ru"
    }
