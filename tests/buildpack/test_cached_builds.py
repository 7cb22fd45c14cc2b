"""In every language, a cached build gives the same files as a clean build after each kind of change.

The builds run in the real images, with the real tools and blob store. Each app reports what it was built from, so a
change that has no effect also fails the test. A clean build is the first build of a new app. To save time, the clean
builds share their downloads of Debian and conda-forge packages, but nothing else. Only PyPI and npm are needed as
registries: the other languages get their packages from the repository.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import re
import shutil
import zipfile
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import pytest

from buildpack.builder import context
from buildpack.receive.pipeline.build import Builder
from buildpack.receive.pipeline.types import BuildSettings, BuildSource
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.model.app_config import NO_RELEASE
from tests.buildpack.conftest import BLOBSTORE_KEY, GitTestCluster, GitTestServer
from tests.buildpack.fakes import PROJECT_ROOT
from tests.buildpack.image_chroot import ImageChroot, build_in, example_files, run_in_slug, unpack_slug
from tests.rootfs.tars import file, tar_of

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(3000)]

AppFiles = Mapping[str, str | bytes]
REUSED = "Reusing the dependencies"
UNREPRODUCIBLE = re.compile(
    r"\.pyc$|/lib-0.*dist-info/(uv_cache\.json|RECORD)$|/conda-meta/|/gem_make\.out$|/maven-archiver/"
    r"|^etc/ssl/certs/java/cacerts$|\.jsa$|^etc/machine-id$"
)
"""Files that also differ between two clean builds, because they record a time or a random name. They must exist."""


@dataclass(frozen=True)
class AppRevision:
    """Each field is 0 before its change, and 1 afterwards. The stack's is in /etc/stack, the variable's in FLAVOR."""

    stack: int = 0
    lock: int = 0
    variable: int = 0
    local: int = 0
    language: int = 0


def python_app(revision: AppRevision) -> AppFiles:
    return {
        ".python-version": ("3.13", "3.12")[revision.language],
        "requirements.txt": "-r requirements/lock.txt\n./lib",
        "requirements/lock.txt": ("six==1.16.0\nidna==3.10", "six==1.17.0")[revision.lock],
        "lib/local.py": f"value = {revision.local}",
        "lib/setup.py": "import os, setuptools\n"
        "print('value =', [os.environ['FLAVOR'], open('/etc/stack').read()], file=open('built.py', 'w'), flush=True)\n"
        "setuptools.setup(name='lib', py_modules=['built', 'local'])",
        "report": "python -V && python -c 'import six, built, local; print(six.__version__, built.value, local.value)'",
    }


def nodejs_app(revision: AppRevision) -> AppFiles:
    dependencies = {"dependencies": {"ms": "2", "lib": "file:lib"}, "devDependencies": {"semver": "7.7.2"}}
    scripts = {
        "postinstall": "echo patched >>node_modules/ms/license.md && rm node_modules/ms/readme.md",
        "build": "semver 1.2.3 >node_modules/.generated && touch node_modules/semver/used",
    }
    packages = {
        "": dependencies,
        "node_modules/lib": {"version": "1.0.0", "resolved": "file:lib", "hasInstallScript": True},
        "node_modules/ms": {"version": ("2.1.2", "2.1.3")[revision.lock]},
        "node_modules/semver": {"version": "7.7.2", "dev": True, "bin": {"semver": "bin/semver.js"}},
    }
    install = "echo $FLAVOR | cat - local /etc/stack >built"
    return {
        ".nvmrc": ("22", "20")[revision.language],
        ".npmrc": "install-links=true",
        "package.json": json.dumps({**dependencies, "scripts": scripts}),
        "package-lock.json": json.dumps({"lockfileVersion": 3, "packages": packages}),
        "lib/package.json": json.dumps({"name": "lib", "version": "1.0.0", "scripts": {"install": install}}),
        "lib/local": str(revision.local),
        "report": "node -v && cd node_modules && cat lib/built .generated && grep version ms/package.json && "
        "test $(grep -c patched ms/license.md) = 1 -a ! -e ms/readme.md -a -e semver/used",
    }


def ruby_app(revision: AppRevision) -> AppFiles:
    version = f"1.{revision.lock}"
    metadata = (
        f"--- !ruby/object:Gem::Specification\nname: built\nversion: !ruby/object:Gem::Version\n  version: '{version}'"
        "\nplatform: ruby\nsummary: x\nauthors: [x]\ndate: 2020-01-01 00:00:00 Z\nextensions: [extconf.rb]\n"
        "files: [extconf.rb]\nrequire_paths: [.]\ndependencies: []\nspecification_version: 4\n"
    )
    extconf = (
        f"File.write 'built.rb', 'p ' + [{version}, ENV['FLAVOR'], File.read('/etc/stack')].inspect\n"
        "File.write 'Makefile', 'all install clean:'"
    )
    parts = {"metadata.gz": metadata.encode(), "data.tar.gz": tar_of(file("extconf.rb", extconf.encode()))}
    gem = tar_of(*(file(name, gzip.compress(content, mtime=0)) for name, content in parts.items()))
    return {
        ".ruby-version": ("3.3", "3.4")[revision.language],
        "Gemfile": "source 'https://gems.invalid'\ngem 'built'\ngem 'local', path: 'local'",
        "Gemfile.lock": "PATH\n  remote: local\n  specs:\n    local (1)\n\nGEM\n  remote: https://gems.invalid/\n"
        f"  specs:\n    built ({version})\n\nPLATFORMS\n  ruby\n\nDEPENDENCIES\n  built\n  local!\n",
        f"vendor/cache/built-{version}.gem": gem,
        "local/local.gemspec": "Gem::Specification.new('local', '1') { |spec| spec.summary = spec.author = 'x' }",
        "local/lib/local.rb": f"p {revision.local}",
        "report": "ruby -rbundler/setup -rbuilt -rlocal -e 'p RUBY_VERSION'",
    }


def php_app(revision: AppRevision) -> AppFiles:
    manifest = {
        "require": {"php": ("^8.4", "^8.5")[revision.language], "test/lib": "*"},
        "repositories": [{"type": "path", "url": "packages/*"}, {"packagist.org": False}],
        "scripts": {"post-install-cmd": "echo $FLAVOR | cat - /etc/stack >>vendor/test/lib/value"},
    }
    package = {
        "name": "test/lib",
        "version": f"1.{revision.lock}",
        "dist": {"type": "path", "url": f"packages/{revision.lock}"},
        "transport-options": {"symlink": False},
    }
    return {
        "composer.json": json.dumps(manifest),
        "composer.lock": json.dumps({"content-hash": "0" * 32, "packages": [package], "packages-dev": []}),
        **{f"packages/{number}/value": f"{number} {revision.local}" for number in range(2)},
        "report": """cat vendor/test/lib/value && php -r 'require "vendor/autoload.php"; echo PHP_VERSION;'""",
    }


def java_app(revision: AppRevision) -> AppFiles:
    """Maven has no lock file, so the POM changes instead. The local dependency is a directory of resources."""
    files = example_files("java")
    build = (
        "<build><filters><filter>/etc/stack</filter></filters>"
        "<resources><resource><directory>lib</directory><filtering>true</filtering></resource></resources>"
    )
    return {
        **files,
        **{name: (PROJECT_ROOT / "tests/apps/maven" / name).read_text() for name in ("Aptfile", ".mvn/maven.config")},
        "system.properties": f"java.runtime.version={(21, 25)[revision.language]}",
        "pom.xml": files["pom.xml"].replace("<build>", build).replace(">1<", f">1.{revision.lock}<"),
        "lib/value": "${project.version} ${env.FLAVOR} ${stack} " + str(revision.local),
        "report": "java -version && unzip -p target/*.jar value",
    }


def go_app(revision: AppRevision) -> AppFiles:
    """Go 1.22 gives each iteration its own loop variable. The compiler reads the variable CGO_CFLAGS."""
    return {
        "go.mod": f"module app\ngo 1.{21 + revision.language}\nrequire a.test/lib v1.{revision.lock}.0\n"
        "replace a.test/lib v1.0.0 => ./lib0\nreplace a.test/lib v1.1.0 => ./lib1\n",
        **{f"lib{number}/go.mod": "module a.test/lib" for number in range(2)},
        **{f"lib{number}/a.go": f'package lib\nconst Value = "{number} {revision.local}"' for number in range(2)},
        "main.go": 'package main\n/*\nenum {\n#include "/etc/stack"\n};\n*/\nimport "C"\nimport "a.test/lib"\n'
        "func main() { println(loop(), lib.Value, C.FLAVOR, C.stack) }",
        # In the file with cgo, the loop behaved the same in both language versions.
        "loop.go": "package main\nfunc loop() int { var p *int; for i := 0; i < 1; i++ { p = &i }; return *p }",
        "report": "bin/app",
    }


def rust_app(revision: AppRevision) -> AppFiles:
    def manifest(name: str, minor: int = 0) -> str:
        return f'[package]\nname = "{name}"\nversion = "1.{minor}.0"\nedition = "2021"\n'

    files = {"rust-toolchain": "1.90"} if revision.language else {}
    for minor in range(2):
        files[f"vendor/{minor}/Cargo.toml"] = manifest("locked", minor)
        files[f"vendor/{minor}/.cargo-checksum.json"] = '{"files": {}}'
        files[f"vendor/{minor}/src/lib.rs"] = (
            f'pub const V: &str = concat!({minor}, env!("FLAVOR"), include_str!("/etc/stack"));'
        )
    return {
        **files,
        ".cargo/config.toml": '[source.test]\nregistry = "https://a.invalid/"\nreplace-with = "vendor"\n'
        '[source.vendor]\ndirectory = "vendor"\n[registries.test]\nindex = "https://a.invalid/"',
        "Cargo.toml": manifest("app") + '[dependencies]\nlib.path = "lib"\nlocked = {version = "1", registry = "test"}',
        "Cargo.lock": 'version = 3\n[[package]]\nname = "app"\nversion = "1.0.0"\ndependencies = ["lib", "locked"]\n'
        '[[package]]\nname = "lib"\nversion = "1.0.0"\n'
        f'[[package]]\nname = "locked"\nversion = "1.{revision.lock}.0"\nsource = "registry+https://a.invalid/"\n',
        "lib/Cargo.toml": manifest("lib"),
        "lib/src/lib.rs": f"pub const V: u8 = {revision.local};",
        "src/main.rs": 'fn main() { println!("{} {}", locked::V, lib::V) }',
        "report": "bin/app && grep -ao 'rustc version [0-9.]*' bin/app",
    }


def describe(path: Path, name: str) -> object:
    if path.is_symlink():
        return path.readlink()
    if path.is_dir() or UNREPRODUCIBLE.search(name):
        return path.stat().st_mode
    if name.startswith("app/target/") and path.suffix == ".jar":  # Its entries have timestamps.
        with zipfile.ZipFile(path) as jar:
            return {entry.filename: entry.CRC for entry in jar.infolist() if not entry.filename.endswith(".properties")}
    return path.stat().st_mode, hashlib.sha256(path.read_bytes()).hexdigest()


@dataclass(frozen=True)
class ObservedBuild:
    """A build's log, its files, the output of its `report` script, and the digests of the layers below its slug."""

    log: str
    files: set[tuple[str, str]]
    report: str
    lower_digests: list[str]

    def differences(self, other: ObservedBuild) -> str:
        return " ".join(sorted({name for name, _ in self.files ^ other.files})[:30])


@dataclass(frozen=True)
class RevisionBuilder:
    """Deploys revisions of an app. Its `cache` is a directory name."""

    server: GitTestServer
    controller: ControllerClient
    images: ImageChroot
    app_files: Callable[[AppRevision], AppFiles]

    async def deploy(self, name: str, cache: str, revision: AppRevision, code: str) -> ObservedBuild:
        async def archive() -> AsyncIterator[bytes]:
            files = {**self.app_files(revision), "Procfile": "web: sh report", "code": code}
            yield tar_of(
                *(file(path, data.encode() if isinstance(data, str) else data) for path, data in files.items())
            )

        async def report(line: str) -> None:
            print(line)
            lines.append(line)

        lines: list[str] = []
        fake, scratch_dir = self.server.controller, self.server.scratch_dir
        stack = scratch_dir / f"stack-{revision.stack}"
        if not stack.exists():
            context.write(stack / "etc/stack", f"stack={revision.stack}\n")
        (scratch_dir / cache).mkdir(exist_ok=True)
        images = ImageChroot((stack, *self.images.layers), scratch_dir / cache)
        build_in(self.server, images)
        app = fake.add_app(name)
        env = {"FLAVOR": str(revision.variable), "CGO_CFLAGS": f"-DFLAVOR={revision.variable}"}
        fake.current_releases[app.id] = msgspec.structs.replace(fake.current_releases.get(app.id, NO_RELEASE), env=env)
        blobstore = BlobClient(f"http://127.0.0.1:{self.server.blobstore_port}", BLOBSTORE_KEY)
        builder = Builder(self.controller, blobstore, BuildSettings(build_artifact="build", stack_artifact=stack.name))
        source = BuildSource(app=app, commit="", branch="", pusher="", content=archive())
        output = await builder.build(source, report)
        await builder.releaser.deploy(source, output, report)
        slug = unpack_slug(self.server, scratch_dir / "slug")
        status, text = await run_in_slug(images, slug, "sh", "report")
        assert (status, (slug / "app/code").read_text()) == (0, code), text
        names = {str(path.relative_to(slug)) for path in slug.rglob("*")} - {"app/code"}
        files = {(name, repr(describe(slug / name, name))) for name in names}
        shutil.rmtree(slug)
        return ObservedBuild("\n".join(lines), files, text, [layer.digest for layer in output.slug.layers[:-1]])


@pytest.mark.parametrize(
    "app_files",
    [
        python_app,
        nodejs_app,
        *(pytest.param(app, marks=pytest.mark.campaign) for app in (ruby_app, php_app, java_app, go_app, rust_app)),
    ],
)
async def test_cached_build_equals_clean_build_after_each_change(
    server: GitTestServer,
    cluster: GitTestCluster,
    image_chroot: ImageChroot,
    app_files: Callable[[AppRevision], AppFiles],
) -> None:
    async with ControllerClient(f"http://127.0.0.1:{cluster.controller_port}", "key") as controller:
        builder, revision = RevisionBuilder(server, controller, image_chroot, app_files), AppRevision()
        cached = await builder.deploy("cached", "warm", revision, "first")
        for change in ("stack", "lock", "variable", "local", "language"):
            previous, revision = cached, replace(revision, **{change: 1})
            cached = await builder.deploy("cached", "warm", revision, "first")
            for path in server.scratch_dir.glob("cold/cache/*/*"):
                if not {"debian", "apt", "conda"} & {path.name, path.parent.name}:
                    shutil.rmtree(path)
            clean = await builder.deploy(f"clean-{change}", "cold", revision, "first")
            assert REUSED not in clean.log
            assert previous.report != cached.report == clean.report, change
            assert not cached.differences(clean), f"{change}: {cached.differences(clean)}"
            if app_files not in (go_app, rust_app):  # Their programs contain their dependencies.
                reused = await builder.deploy("cached", "warm", revision, "second")
                assert (REUSED in reused.log, reused.lower_digests) == (True, cached.lower_digests), change
                assert not reused.differences(clean), f"{change}: {reused.differences(clean)}"
            shutil.rmtree(server.scratch_dir / "layers")
