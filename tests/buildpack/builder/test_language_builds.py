"""The Ruby, PHP, Go, Java and static buildpacks, and Debian packages, with stand-ins for their tools."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from buildpack.builder import debian
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import go, java, nginx, php, ruby, rust, static
from tests.buildpack.builder.conftest import new_build, runtime_environment
from tests.support.build_tools import FakeBuildTools

LOCAL_INSTALL = "bundle install --local --quiet"
BUNDLE_SCRIPT = '[ "$2" = --local ] && exec test -d "$GEM_HOME/rack"; mkdir -p "$GEM_HOME/rack"'


def test_gems_are_downloaded_only_if_the_cache_lacks_them(tools: FakeBuildTools) -> None:
    tools.add("bundle", BUNDLE_SCRIPT)
    runtime = "debian-install runtime ruby ruby-dev bundler libyaml-dev"
    for files, downloads in (({}, ["bundle install --jobs 4"]), ({"Gemfile.lock": ""}, ["bundle clean --force"])):
        ruby.compile(ctx := new_build(tools, {"Gemfile": "", **files}))
        assert tools.take_commands() == [runtime, LOCAL_INSTALL, *downloads]
        expected = {"BUNDLE_FROZEN": "true" if files else "false", "BUNDLE_WITHOUT": "development:test"}
        assert tools.environment("bundle").items() >= expected.items()
    variables = runtime_environment(ctx.app)
    assert (variables["GEM_HOME"], variables.get("SECRET_KEY_BASE")) == ("/app/.hostd/gems", None)


def test_other_ruby_comes_from_conda_forge_and_its_pin_is_removed(tools: FakeBuildTools) -> None:
    tools.add("bundle")
    files = {"Gemfile": "ruby '3.4.1'\ngem 'rack'", "Gemfile.lock": "GEM\nRUBY VERSION\n   ruby 3.4.1p0\n"}
    ruby.compile(ctx := new_build(tools, files))
    assert tools.take_commands() == ["pull-runtime /runtimes/ruby-3.4.1 ruby 3.4.1 3.4", LOCAL_INSTALL]
    assert [(ctx.app / name).read_text().strip() for name in files] == ["gem 'rack'", "GEM"]
    assert (ctx.app / ".hostd/ruby").readlink() == tools.root / "runtimes/ruby-3.4.1"


def test_rails_app_gets_assets_and_no_secret_key(tools: FakeBuildTools) -> None:
    def build(task: str, **variables: str) -> tuple[str, str]:
        tools.add("ruby", f"echo bin/rails {task}")
        ruby.compile(ctx := new_build(tools, {"Gemfile": "", "bin/rails": ""}, **variables))
        return tools.take_commands()[-1].split()[-1], runtime_environment(ctx.app).get("SECRET_KEY_BASE", "")

    tools.add("bundle")
    assert (build("assets:precompile"), tools.environment("ruby")["RAILS_ENV"]) == (
        ("assets:precompile", ""),
        "production",
    )
    assert build("db:migrate", RAILS_ENV="staging") == ("--prereqs", "")
    assert tools.environment("ruby")["RAILS_ENV"] == "staging"


@pytest.mark.parametrize(
    ("files", "web"),
    [
        ({"bin/rails": "", "config.ru": ""}, "bin/rails server -b 0.0.0.0 -p $PORT"),
        ({"Gemfile": "gem 'puma'", "config.ru": ""}, "bundle exec puma -b tcp://0.0.0.0:$PORT config.ru"),
        ({"Gemfile": "", "config.ru": ""}, "bundle exec rackup -o 0.0.0.0 -p $PORT config.ru"),
        ({"Gemfile": ""}, None),
    ],
)
def test_default_ruby_server(tools: FakeBuildTools, files: dict[str, str], web: str | None) -> None:
    assert ruby.release(new_build(tools, files).app).get("web") == web


@pytest.mark.parametrize(("newer_series", "program"), [("", "php"), ("8.5", "conda-php")])
def test_php_gets_its_extensions_version_and_dependencies(
    tools: FakeBuildTools, newer_series: str, program: str
) -> None:
    tools.add("php", f'[ "$4" != ^8 ] || printf "{newer_series}"')
    tools.add("pull-runtime", f'ln -s {tools.add("conda-php")} "$1/bin/php"')
    requirements = '"php": "^8", "ext-Redis": "*", "ext-json": "*", "ext-pdo_mysql": "*", "ext-a;b": "*", "twig": "*"'
    php.compile(ctx := new_build(tools, {"composer.json": f'{{"require": {{{requirements}}}}}', "web/index.php": ""}))
    packages, composer, _, *downloads, install, finish = tools.take_commands()
    assert packages.split() == ["debian-install", "runtime"] + [
        f"php-{name}" for name in ("fpm", *php.DEFAULT_EXTENSIONS, "redis")
    ]
    assert composer == "debian-install runtime composer"
    assert (install.split()[-2:], finish.split()[-1]) == (["--no-scripts", "--no-autoloader"], "--optimize-autoloader")
    assert downloads == (["pull-runtime /runtimes/php-8.5 php 8.5"] if newer_series else [])
    assert install.startswith(f"{program} -d include_path=.:/usr/share/php /usr/bin/composer install --no-dev ")
    assert "root @APP@/web;" in (ctx.app / ".hostd/php/conf/nginx.conf").read_text()
    for script in (php.release(ctx.app)["web"].removeprefix("exec "), "vendor/bin/heroku-php-nginx"):
        assert os.access(ctx.app / script, os.X_OK)
    assert runtime_environment(ctx.app)["PATH"] == "/app/.hostd/php/conda/bin:/bin:/app/vendor/bin"


@pytest.mark.parametrize(("programs", "processes"), [("bin/a", {"web": "bin/a"}), ("bin/a bin/b", {})])
def test_only_a_single_go_program_becomes_web(tools: FakeBuildTools, programs: str, processes: dict[str, str]) -> None:
    tools.add("go", f"touch {programs}")
    go.compile(ctx := new_build(tools, {"go.mod": ""}, GOFLAGS="-tags=x"))
    assert tools.take_commands() == ["debian-install build golang-go", "go build -o bin/ ./..."]
    expected = {"GOFLAGS": "-buildvcs=false -modcacherw -tags=x", "GOTOOLCHAIN": "auto", "GOCACHE": "/cache/build"}
    assert tools.environment("go").items() >= expected.items()
    assert (go.release(ctx.app), runtime_environment(ctx.app)["PATH"]) == (processes, "/bin:/app/bin")


@pytest.mark.parametrize(
    ("files", "variables", "commands"),
    [
        ({"pom.xml": ""}, {}, ["debian-install build maven", "mvn -B -DskipTests clean package"]),
        ({"pom.xml": "", "mvnw": 'mvn "$@"'}, {"MAVEN_CUSTOM_GOALS": "verify"}, ["mvn -B -DskipTests verify"]),
        ({"build.gradle": "task stage", "gradlew": 'gradle "$@"'}, {}, ["gradle --no-daemon stage"]),
        ({"build.gradle": ""}, {}, ["pull-runtime /runtimes/gradle-9 gradle 9", "gradle --no-daemon assemble"]),
    ],
)
def test_java_is_built_with_the_apps_tool(
    tools: FakeBuildTools, files: dict[str, str], variables: dict[str, str], commands: list[str]
) -> None:
    tools.add("mvn")
    script = f'mkdir -p "$1/conda-meta/$2-$3.0-x.json"; ln -s {tools.add("gradle")} "$1/bin/$2"'
    tools.add("pull-runtime", script)
    java.compile(ctx := new_build(tools, files | {"app/build.gradle": "jvmToolchain(17)"}, **variables))
    assert tools.take_commands() == ["pull-runtime /runtimes/openjdk-17 openjdk 17 18 19 20 21 22", *commands]
    build_home = tools.environment(commands[-1].split()[0])["JAVA_HOME"]
    runtime_home = runtime_environment(ctx.app)["JAVA_HOME"]
    assert runtime_home.removeprefix(str(tools.root)) == build_home == "/runtimes/openjdk-17"


@pytest.mark.parametrize(
    ("files", "directives"),
    [
        ({"index.html": ""}, {"root @APP@;", "$directory/ =404;"}),
        ({"public/index.html": "", "public/404.html": ""}, {"root @APP@/public;", "$directory/ =404;", "error_page"}),
        (
            {"Staticfile": "# a comment\nroot: /www/\npushstate: enabled\ndirectory: visible", "www/a": ""},
            {"root @APP@/www;", "$uri/ @pushstate;", "autoindex on;"},
        ),
    ],
)
def test_staticfile_configures_nginx(tools: FakeBuildTools, files: dict[str, str], directives: set[str]) -> None:
    static.compile(ctx := new_build(tools, files))
    config = (ctx.app / ".hostd/static/conf/nginx.conf").read_text()
    assert {text for text in {*directives, "error_page", "autoindex on;"} if text in config} == directives
    assert os.access(ctx.app / static.START_SCRIPT, os.X_OK)


def test_debian_packages_are_cached_for_a_week_by_their_history(tmp_path: Path) -> None:
    def install(*names: str, is_for_runtime: bool = False) -> list[str]:
        ctx = new_build(tools, {})
        for name in names:
            debian.install([name], ctx, is_for_runtime=is_for_runtime)
        assert (ctx.app / debian.SYSTEM_DIR / "etc/passwd").exists() == is_for_runtime
        return [command.split()[-1] for command in tools.take_commands() if "autoremove" not in command]

    tools = FakeBuildTools(tmp_path)
    tools.add("apt-get")
    tools.add("find", r"printf '/etc/passwd\0'", is_recorded=False)
    restore = tools.add("restore")
    tools.add("cp", f'case $3 in {tmp_path}/*) exec /bin/cp "$@" ;; *) {restore} "$3" ;; esac', is_recorded=False)
    assert install("fake-a", is_for_runtime=True) == ["update", "fake-a"]
    assert install("fake-a", "fake-b") == ["/", "update", "fake-b"]
    assert install("fake-b") == ["update", "fake-b"]
    for cache_entry in (tmp_path / "cache/debian").iterdir():
        os.utime(cache_entry, (0, cache_entry.stat().st_mtime - 8 * 86400))
    assert install("fake-a") == ["update", "fake-a"]
    tools.add("apt-get", "echo Unable to locate package; exit 100")
    for _ in range(2):
        with pytest.raises(BuildError, match="Failed to install Debian packages: fake-c") as caught:
            install("fake-c")
        assert "no such package" in caught.value.hint


@pytest.mark.parametrize(
    ("files", "commands"),
    [
        ({}, ["debian-install build cargo", "cargo build --release"]),
        (
            {"rust-toolchain": "1.90", "Cargo.lock": ""},
            ["pull-runtime /runtimes/rust-1.90 rust 1.90", "cargo build --release --locked"],
        ),
    ],
)
def test_only_rust_programs_are_copied_into_the_app(
    tools: FakeBuildTools, files: dict[str, str], commands: list[str]
) -> None:
    tools.add(
        "cargo", "set -e; d=${CARGO_TARGET_DIR:?}/release; mkdir -p $d/deps; cd $d; touch a a.d a.so; chmod +x a a.so"
    )
    rust.compile(ctx := new_build(tools, files, RUSTFLAGS="-g"))
    assert (tools.take_commands(), rust.release(ctx.app)) == (commands, {"web": "bin/a"})
    assert os.listdir(ctx.app / "target/release") == ["a"]
    variables = tools.environment("cargo")
    assert (variables["RUSTFLAGS"], variables["CARGO_HOME"], variables["PATH"].split(":")[0]) == (
        "-g",
        "/cache/home",
        "/runtimes/rust-1.90/bin" if files else "/tools/bin",
    )


def test_default_java_has_only_its_runtime_in_the_slug(tools: FakeBuildTools) -> None:
    tools.add("debian-install", '[ "$1" = runtime ]')  # Stop before the build looks for Java on this machine.
    with pytest.raises(BuildError, match="apt failed"):
        java.compile(new_build(tools, {"build.gradle": "// jvmToolchain(17)"}))
    assert tools.take_commands() == [
        "debian-install runtime openjdk-21-jre-headless",
        "debian-install build openjdk-21-jdk-headless",
    ]


@pytest.mark.parametrize(
    ("name", "web", "warning"),
    [
        (".htaccess", "nginx -v", ""),
        ("public/a/.htaccess", "nginx", "ignores .htaccess"),
        ("a.conf", "apache2 -C a.conf", "Procfile: -C a.conf. Apache's"),
        *(("a", f"nginx {option} a", f"Procfile: {option} a. ") for option in ("-c", "-f", "-l", "-p")),
    ],
)
def test_php_warns_of_ignored_server_settings(
    tools: FakeBuildTools, capsys: pytest.CaptureFixture[str], name: str, web: str, warning: str
) -> None:
    php.compile(
        new_build(tools, {"index.php": "", "public/index.php": "", name: "", "Procfile": f"web: heroku-php-{web}"})
    )
    text = capsys.readouterr().out
    assert ("Serving public/ " in text, warning in text, " ! " in text) == (True, True, bool(warning))
    assert len(tools.take_commands()) == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        *((root, "not a directory in this app") for root in ("..", "missing", "a;b", "'a b'")),
        *((f"-C {name}", "not a file in this app") for name in ("missing", "/etc/passwd", "'a b/index.php'")),
        *((arguments, "invalid arguments") for arguments in ("-x", "-C", "'public")),
    ],
)
def test_php_arguments_must_be_plain_paths_in_the_app(tools: FakeBuildTools, arguments: str, message: str) -> None:
    files = {"a;b/index.php": "", "a b/index.php": "", "Procfile": f"web: heroku-php-nginx {arguments}"}
    with pytest.raises(BuildError, match=message):
        php.server_options(new_build(tools, files).app)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("heroku-php-apache2", php.PhpServerOptions(".", {})),
        ("vendor/bin/heroku-php-nginx -C ./a.conf www/", php.PhpServerOptions("www", {"-C": "a.conf"})),
        ("php a && heroku-php-apache2 'www' -Fa.conf 2>&1 | cat", php.PhpServerOptions("www", {"-F": "a.conf"})),
    ],
)
def test_php_options_are_read_from_the_procfile(
    tools: FakeBuildTools, command: str, expected: php.PhpServerOptions
) -> None:
    app = new_build(tools, {"www/a": "", "a.conf": "", "Procfile": f"web: {command}"}).app
    assert php.server_options(app) == expected


@pytest.mark.parametrize(
    ("files", "root"),
    [
        ({"dist/404.html": ""}, "dist"),
        ({"dist/index.html": "", "package.json": '{"dependencies": {"astro": "*"}}'}, "dist"),
        ({"Staticfile": "root: www\n\npushstate: disabled", "www/a": ""}, "www"),
    ],
)
def test_built_site_can_opt_out_of_pushstate(tools: FakeBuildTools, files: dict[str, str], root: str) -> None:
    ctx = new_build(tools, files)
    static.serve(ctx, ctx.app / "dist")
    config = (ctx.app / ".hostd/static/conf/nginx.conf").read_text()
    assert f"root @APP@/{root};" in config
    assert "$directory/ =404;" in config
    with pytest.raises(BuildError, match="line 2: 'root'"):
        static.read_staticfile(new_build(tools, {"Staticfile": "\nroot"}).app)


@pytest.mark.parametrize(
    ("built", "kept"),
    [
        (
            "index-BxK3a9_z.js index-D-uTWkrm.css logo-C3kq9Zab.png photo.jpg",
            "index-BxK3a9_z.js index-D-uTWkrm.css logo-C3kq9Zab.png",
        ),
        ("main.83f73b43.js 4.0c1d2e3f.chunk.js post-83f73b43.json", "main.83f73b43.js 4.0c1d2e3f.chunk.js"),
        ("index-BxK3a9_z.js copied-v2Beta10.js copied.js", "index-BxK3a9_z.js"),
        ("index.js user-Settings.js", ""),
        ("user-settings.js", ""),
        ("myBundle.js bundle01.js app.Settings.js", ""),
        ("BxK3a9_z.js myBundle.js", "BxK3a9_z.js"),
        ("photo-DSC01234.jpg", ""),
    ],
)
def test_only_clearly_hashed_files_get_a_long_lifetime(tools: FakeBuildTools, built: str, kept: str) -> None:
    names = ["public/copied-v2Beta10.js", "public/copied.js", *(f"dist/{name}" for name in built.split())]
    ctx = new_build(tools, dict.fromkeys(names, ""))
    static.serve(ctx, ctx.app / "dist")
    config = (ctx.app / ".hostd/static/conf/nginx.conf").read_text()
    assert set(re.findall(r"/(\S+) 1y;", config)) == set(kept.lower().split())


@pytest.mark.parametrize(
    ("directives", "has_default_lookup", "is_warned"),
    [
        ("location /docs/ { try_files $uri =404; } # try_files", True, False),
        ("try_files $uri /index.html;", False, False),
        ("location / { add_header X-Frame-Options DENY; }", True, True),
        ("location / { if ($a) { set $b c; } try_files $uri /index.html; }", True, False),
    ],
)
def test_own_directives_replace_the_lookup_of_pages_only_with_another_or_a_warning(
    tools: FakeBuildTools,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    directives: str,
    has_default_lookup: bool,
    is_warned: bool,
) -> None:
    monkeypatch.setattr(nginx, "check", lambda *_: None)  # tests/buildpack/servers runs the real nginx.
    ctx = new_build(tools, {"index.html": "", "nginx.inc.conf": directives})
    static.serve(ctx)
    assert ("$uri.html" in (ctx.app / ".hostd/static/conf/nginx.conf").read_text()) == has_default_lookup
    assert ("has no try_files" in capfd.readouterr().out) == is_warned


def test_cache_entry_from_the_future_is_stale(tmp_path: Path) -> None:
    now_s = tmp_path.stat().st_mtime
    for age_days, is_fresh in ((6, True), (-1, False)):
        os.utime(tmp_path, (0, now_s - age_days * 86400))
        assert debian.is_cache_entry_fresh(tmp_path) == is_fresh
