"""PHP buildpack: install PHP and the Composer dependencies, and serve the app with nginx.

The document root is `public/` or `web/` if it has an index.php, or else the app directory. Requests for missing files
go to index.php, as frameworks expect.

Source of the Procfile's options, and of the name `heroku-fcgi` in an app's own directives: `heroku-php-nginx --help`.
"""

from __future__ import annotations

import getopt
import json
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from buildpack.builder import context, debian, limits, output, procfile
from buildpack.builder.errors import BuildError
from buildpack.builder.inputs import InstallInputs, existing_paths, strings_in
from buildpack.builder.packs import assets, nginx
from buildpack.builder.shared import RuntimeSpec

DEFAULT_EXTENSIONS = ("bcmath", "curl", "gd", "intl", "mbstring", "mysql", "pgsql", "sqlite3", "xml", "zip")
SERVER_DIR = Path(".hostd/php")
CONDA_PHP_DIR = SERVER_DIR / "conda"
"""The app subdirectory for PHP from conda-forge."""
_NEWER_SERIES_SCRIPT = """
require "Composer/Semver/autoload.php";
$fits = fn ($version) => Composer\\Semver\\Semver::satisfies($version, $argv[1]);
foreach ($fits(PHP_VERSION) ? [] : range(PHP_MINOR_VERSION + 1, 9) as $minor)
    if (array_filter(range(0, 99), fn ($patch) => $fits(PHP_MAJOR_VERSION . ".$minor.$patch")))
        echo PHP_MAJOR_VERSION, ".$minor\\n";
"""
"""A script that prints the newer PHP series that satisfy a Composer constraint, unless the running PHP does."""
_DOCUMENT_ROOTS = ("public", "web", ".")
_PACKAGE_BY_EXTENSION = {"dom": "xml", "simplexml": "xml", "xmlreader": "xml", "xmlwriter": "xml", "mysqli": "mysql"}
_PACKAGE_BY_EXTENSION |= {"pdo_mysql": "mysql", "pdo_pgsql": "pgsql", "pdo_sqlite": "sqlite3"}
_BUILT_IN_EXTENSIONS = frozenset(
    "calendar ctype date exif ffi fileinfo filter ftp gettext hash iconv json libxml openssl pcntl pcre pdo phar posix "
    "readline reflection session shmop sockets sodium spl standard sysvmsg sysvsem sysvshm tokenizer zlib".split()
)
_HEROKU_COMMAND = re.compile(r"heroku-php-(apache2|nginx)(.*?)(?:\s\d?>|\s#|[;&|]|$)")
_OWN_FILE_BY_OPTION = {"-C": "own-nginx.conf", "-F": "own-fpm.conf", "-i": "own-php.ini"}
"""The options that name a file of the app, and the name of its copy beside our configuration."""
_ADVICE_BY_OPTION = {
    "-C": "Apache's directives do not apply to nginx. Use heroku-php-nginx -C FILE.",
    "-c": "Use heroku-php-nginx -C FILE, with the directives of the block `server`.",
    "-f": "Use -F FILE, with the settings of the pool.",
    "-l": "Write the log to stderr instead.",
    "-p": "The server listens on $PORT.",
}
_START_SCRIPT_TEXT = f"""\
#!/bin/bash
# Serve this app on $PORT with nginx and PHP. Exit if either one exits. With --test, only check the configuration.
{nginx.SCRIPT_PROLOGUE}\
copy_own_file() {{ # As on Heroku, a name that ends in .php is a template, which can read the app's variables.
    if [[ $1 == *.php ]]; then php "$app/$1"; else cat "$app/$1"; fi >"$run/$2" || exit 1
}}
@COPY_OWN_FILES@
# Debian's file has the settings for production. Without it, PHP shows errors to visitors. The last value wins.
cat /etc/php/*/fpm/php.ini "$run/hostd-php.ini" "$run/own-php.ini" >"$run/php.ini"
fpm=("$(compgen -c php-fpm | sort | tail -n 1)" -R -c "$run/php.ini" -y "$run/php-fpm.conf")
if [ "$1" = --test ]; then
    php -r 'exit(is_array(parse_ini_file($argv[1])) ? 0 : 1);' "$run/own-php.ini" && "${{fpm[@]}}" -t || exit 1
    exec nginx -e stderr -c "$run/nginx.conf" -t -q
fi
if [ -d "$here/conda" ]; then # conda-forge's PHP has no FPM
    PHP_FCGI_CHILDREN=8 php-cgi -c "$run/php.ini" -b "$run/php.sock" &
    php=$! php_signal=TERM
else
    "${{fpm[@]}}" -F &
    php=$! php_signal=QUIT
fi
until [ -S "$run/php.sock" ]; do kill -0 $! && sleep 0.05 || exit 1; done # otherwise the first request could fail
nginx -e stderr -c "$run/nginx.conf" -g 'daemon off;' &
# nginx and FPM finish their requests only after SIGQUIT. A script can continue after it has sent its response.
trap 'kill -QUIT $!; wait $!; kill -$php_signal $php; wait $php; exit 0' TERM
wait -n
exit 1
"""
_PROFILE_SCRIPT = f"""\
export PATH="$HOME/{CONDA_PHP_DIR}/bin:$PATH:$HOME/vendor/bin"
export PHP_INI_SCAN_DIR="${{PHP_INI_SCAN_DIR-}}:$HOME/{SERVER_DIR}/ini" # An empty entry is PHP's own directory.
"""
_COMMON_INI = "variables_order = EGPCS\n"
"""Fill `$_ENV`, also in workers and one-off jobs."""
# The router does not limit uploads. PHP's value for that is 0, but WordPress then refuses every file.
_WEB_INI = f"""
upload_max_filesize = 1024G
post_max_size = 1024G
max_execution_time = {limits.SILENCE_MAX_S}
max_input_time = {limits.SILENCE_MAX_S}
"""
_FPM_CONFIG = """\
[global]
error_log = /dev/stderr
log_limit = 8192
process_control_timeout = 1d
[www]
listen = @RUN@/php.sock
user = root
pm = dynamic
pm.max_children = 16
pm.start_servers = 2
pm.min_spare_servers = 1
pm.max_spare_servers = 4
clear_env = no
catch_workers_output = yes
decorate_workers_output = no
include = @RUN@/own-fpm.conf
"""
_HTTP_BLOCK = """\
    index index.php index.html;
    upstream heroku-fcgi { server unix:@RUN@/php.sock; }
    map $http_x_forwarded_proto $hostd_https { https on; }
    map $http_x_forwarded_proto $hostd_scheme { https https; default http; }
    map $http_x_forwarded_port $hostd_port { "" $server_port; default $http_x_forwarded_port; }
"""
# The app's file comes first, so that its locations win. There is no `location /`, so that it can have one.
_SERVER_BLOCK = """\
        include own-nginx.conf;
%(directory_rules)s
        %(fallback)s
        location ~ ^/(?:%(hidden)s)(?:/|$) { return 404; }
        # No file has the first name, so try_files always continues in the named location, which apps can use too.
        location ~ \\.php(?:/|$) { try_files /.none @heroku-fcgi; }
        location @heroku-fcgi {
            fastcgi_split_path_info ^(.+?\\.php)(/.*)$;
            # A missing script is not found. But a path that goes on after it, as in /src/a.php/raw, may be a route.
            if (!-f $document_root$fastcgi_script_name) {
                rewrite \\.php/ /index.php last;
                return 404;
            }
            include fastcgi_params;
            fastcgi_param SCRIPT_FILENAME $document_root$fastcgi_script_name;
            fastcgi_param PATH_INFO $fastcgi_path_info if_not_empty;
            fastcgi_pass heroku-fcgi;
        }
"""
_FASTCGI_PARAMS = """\
fastcgi_param CONTENT_LENGTH $content_length;
fastcgi_param CONTENT_TYPE $content_type;
fastcgi_param DOCUMENT_ROOT $document_root;
fastcgi_param DOCUMENT_URI $document_uri;
fastcgi_param GATEWAY_INTERFACE CGI/1.1;
fastcgi_param HTTPS $hostd_https if_not_empty;
fastcgi_param QUERY_STRING $query_string;
fastcgi_param REDIRECT_STATUS 200;
fastcgi_param REMOTE_ADDR $remote_addr;
fastcgi_param REMOTE_PORT $realip_remote_port;
fastcgi_param REMOTE_USER $remote_user;
fastcgi_param REQUEST_METHOD $request_method;
fastcgi_param REQUEST_SCHEME $hostd_scheme;
fastcgi_param REQUEST_URI $request_uri;
fastcgi_param SCRIPT_NAME $fastcgi_script_name;
fastcgi_param SERVER_ADDR $server_addr;
fastcgi_param SERVER_NAME $host;
fastcgi_param SERVER_PORT $hostd_port;
fastcgi_param SERVER_PROTOCOL $server_protocol;
fastcgi_param SERVER_SOFTWARE nginx/$nginx_version;
"""
"""Replaces Debian's file of this name, also in the app's own directives, to describe the visitor's request."""


@dataclass(frozen=True)
class PhpServerOptions:
    """The document root, and the app's own files by the keys of `_OWN_FILE_BY_OPTION`. All are relative to the app."""

    root: str
    own_files: Mapping[str, str]


def detect(app: Path) -> str | None:
    """Detect an app with a composer.json or an index.php in its root."""
    return "PHP" if (app / "composer.json").is_file() or (app / "index.php").is_file() else None


def install_inputs(ctx: context.BuildContext) -> InstallInputs:
    """Return what `_install` reads. Raises `BuildError`."""
    app, manifest = ctx.app, _read_manifest(ctx.app)
    paths = [*app.glob("composer.*"), *(app / name for name in ("auth.json", "symfony.lock", "patches", "vendor"))]
    paths += existing_paths(app, strings_in(manifest.get("repositories")))
    paths += filter(Path.is_file, existing_paths(app, strings_in(manifest.get("extra"))))  # the settings of plugins
    return InstallInputs(paths) + assets.install_inputs(ctx)


def _install(ctx: context.BuildContext) -> None:
    packages = ["php-fpm", *(f"php-{name}" for name in (*DEFAULT_EXTENSIONS, *extra_extensions(ctx.app)))]
    debian.install(packages, ctx, is_for_runtime=True)
    if (ctx.app / "composer.json").is_file():
        debian.install(("composer",), ctx, is_for_runtime=True)  # in the layer, because every build runs it
        _ensure_php(ctx)
        # The second install cannot make up for these events. Without a lock file, the first one is an update.
        events = {"pre-install-cmd", "pre-operations-exec", "pre-package-install", "post-package-install"}
        events |= set() if (ctx.app / "composer.lock").is_file() else {"pre-update-cmd", "post-update-cmd"}
        if scripts := events.intersection(context.section(_read_manifest(ctx.app), "scripts")):
            output.detail(f"Every build installs vendor/, because composer.json has a {min(scripts)} script")
            return None
        _run_composer(ctx, "--no-scripts", "--no-autoloader")
    assets.install(_with_php_path(ctx))


def _with_php_path(ctx: context.BuildContext) -> context.BuildContext:
    return ctx.with_env(PATH=f"{ctx.app / CONDA_PHP_DIR}/bin:{ctx.environment['PATH']}")


def _run_composer(ctx: context.BuildContext, *options: str) -> None:
    output.step(f"Running: composer install {' '.join(options)}")
    composer = ["php", "-d", "include_path=.:/usr/share/php", "/usr/bin/composer"]
    _with_php_path(ctx).with_app_env(COMPOSER_HOME=str(ctx.cache / "composer"), COMPOSER_ALLOW_SUPERUSER="1").run(
        [*composer, "install", "--no-dev", "--prefer-dist", "--no-interaction", *options],
        "Failed to install dependencies from composer.json",
        "Add a missing extension to `require` in composer.json. For an older PHP, use a Dockerfile.",
        hint_if="your php version|is missing from your system",
    )


def compile(ctx: context.BuildContext) -> None:
    """Install PHP and the dependencies, and write the server configuration to the app."""
    ctx.dependencies.install(partial(_install, ctx))
    if (ctx.app / "composer.json").is_file():
        _run_composer(ctx, "--optimize-autoloader")  # The autoloader and the scripts depend on the app's code.
    with assets.built(_with_php_path(ctx)):
        pass  # PHP frameworks have no asset step of their own
    options = server_options(ctx.app)
    output.step(f"Serving {'the app directory' if options.root == '.' else options.root + '/'} with nginx and PHP")
    _write_nginx_config(ctx.app, options)
    _write_start_script(ctx.app, options)
    ctx.write_profile("php", _PROFILE_SCRIPT)
    if "-F" in options.own_files and (ctx.app / CONDA_PHP_DIR).is_dir():
        output.warn(f"Ignoring {options.own_files['-F']}, because this PHP version has no FPM")
    if options.own_files:
        names = " or ".join(options.own_files.values())
        nginx.check(_with_php_path(ctx), ctx.app / SERVER_DIR / "serve", names)
    if any((ctx.app / options.root).rglob(".htaccess")) and "-C" not in options.own_files:
        output.warn(
            "nginx ignores .htaccess, so files that it denies will be served.\n"
            "Its RewriteRule lines do not apply either: missing paths go to index.php, without added parameters.\n"
            "If the app depends on them, build it with a Dockerfile that starts with `FROM php:apache`."
        )


def _write_nginx_config(app: Path, options: PhpServerOptions) -> None:
    root = app / options.root
    hidden_patterns = [r"Procfile|Aptfile|composer\.(?:json|lock)"]
    if root == app:  # In `public/`, a directory of this name has the assets of Laravel's packages.
        hidden_patterns.append("vendor/.*")
    own_paths = [app / name for name in options.own_files.values()]
    hidden_patterns += [re.escape(str(path.relative_to(root))) for path in own_paths if path.is_relative_to(root)]
    # nginx refuses a second `try_files` in the same block. A file that has one does its own routing, as on Heroku.
    has_own_routing = "-C" in options.own_files and "try_files" in context.read_optional(app / options.own_files["-C"])
    server_block = _SERVER_BLOCK % {
        "directory_rules": nginx.directory_rules("index.php", "index.html"),
        "fallback": "" if has_own_routing else "try_files $uri $directory/ /index.php$is_args$args;",
        "hidden": "|".join(hidden_patterns),
    }
    bundles = root / "build" if (root / "build").is_dir() else None  # Laravel's Vite and Symfony's Encore write there.
    nginx.write_config(
        app, app / SERVER_DIR, root=root, bundles=bundles, user="root", http=_HTTP_BLOCK, server=server_block
    )
    context.write(app / SERVER_DIR / "conf/fastcgi_params", _FASTCGI_PARAMS)


def _write_start_script(app: Path, options: PhpServerOptions) -> None:
    """Write the script that starts the servers, Heroku's names for it, and the settings of PHP."""
    directory = app / SERVER_DIR
    copies = [f"copy_own_file {name} {_OWN_FILE_BY_OPTION[option]}" for option, name in options.own_files.items()]
    context.write(directory / "serve", _START_SCRIPT_TEXT.replace("@COPY_OWN_FILES@", "\n".join(copies)))
    context.write(directory / "ini/hostd.ini", _COMMON_INI)
    context.write(directory / "conf/hostd-php.ini", _WEB_INI)
    context.write(directory / "conf/php-fpm.conf", _FPM_CONFIG)
    for name in _OWN_FILE_BY_OPTION.values():
        context.write(directory / "conf" / name, "")
    for script in (app / "vendor/bin/heroku-php-apache2", app / "vendor/bin/heroku-php-nginx"):
        script.unlink(missing_ok=True)
        context.write(script, f'#!/bin/sh\nexec "$HOME/{SERVER_DIR}/serve"\n')


def _ensure_php(ctx: context.BuildContext) -> None:
    """Install a newer PHP if composer.json requires one.

    conda-forge's older versions are not used, because they lack mbstring and database drivers. Composer rejects an
    unsatisfied constraint later.
    """
    constraint = str(_read_manifest(ctx.app)["require"].get("php", "*"))
    result = ctx.capture("php", "-r", _NEWER_SERIES_SCRIPT, "--", constraint)
    if result.returncode or not result.stdout:
        return
    php = ctx.shared.add_to_app(RuntimeSpec("php", tuple(result.stdout.split())), ctx.app, CONDA_PHP_DIR)
    output.step(f"Using PHP {php.version}")
    output.warn(
        "This PHP version lacks Debian's extensions, such as MySQL, gd and redis. Use a Dockerfile if you need them."
    )


def _read_manifest(app: Path) -> dict[str, Any]:
    """Return composer.json, always with a `require` table. Raises `BuildError`."""
    file = app / "composer.json"
    try:
        manifest = json.loads(file.read_text("utf-8-sig")) if file.is_file() else {}
        return {**manifest, "require": dict(manifest.get("require") or {})}
    except (ValueError, AttributeError, TypeError) as error:
        raise BuildError(f"Failed to parse composer.json: {error}") from error


def server_options(app: Path) -> PhpServerOptions:
    """Read the arguments of Heroku's script in the Procfile, and name those without effect. Raises `BuildError`."""
    default_root = next((name for name in _DOCUMENT_ROOTS if (app / name / "index.php").is_file()), ".")
    command = _HEROKU_COMMAND.search(procfile.read(app).get("web", ""))
    if command is None:
        return PhpServerOptions(default_root, {})
    server, argument_text = command.groups()
    try:
        options, operands = getopt.gnu_getopt(shlex.split(argument_text), "C:c:F:f:i:l:p:v", ["verbose"])
    except (getopt.GetoptError, ValueError) as error:
        hint = "Use `heroku-php-nginx [-C FILE] [-F FILE] [-i FILE] [DIRECTORY]`."
        raise BuildError(f"Procfile: invalid arguments for heroku-php-{server}: {error}", hint) from error

    own_files = {}
    for option, value in options:
        is_for_apache = option == "-C" and server == "apache2"
        if option in _OWN_FILE_BY_OPTION and not is_for_apache:
            if not (_is_plain_path(value) and (app / value).is_file()):
                hint = f"Commit the file, or remove the option {option}. Its path is relative to the app."
                raise BuildError(f"Procfile: {value!r} is not a file in this app", hint)
            own_files[option] = str(Path(value))
        elif option in _ADVICE_BY_OPTION:
            output.warn(f"Ignoring an option in the Procfile: {option} {value}. {_ADVICE_BY_OPTION[option]}")
    root = operands[0].strip("/") if operands else ""
    if root and not (_is_plain_path(root) and (app / root).is_dir()):
        raise BuildError(f"Procfile: {root!r} is not a directory in this app")
    return PhpServerOptions(root or default_root, own_files)


def _is_plain_path(text: str) -> bool:
    """Return whether a path stays in the app, and needs no quoting in a script or in nginx's configuration."""
    return bool(re.fullmatch(r"[\w.][\w./-]*", text)) and ".." not in text


def extra_extensions(app: Path) -> list[str]:
    """Return the Debian names of the additional extensions that composer.json requires. Raises `BuildError`."""
    requirements = _read_manifest(app)["require"]
    names = {name.removeprefix("ext-").lower().replace("-", "_") for name in requirements if name.startswith("ext-")}
    packages = {_PACKAGE_BY_EXTENSION.get(name, name) for name in names if re.fullmatch(r"\w+", name)}
    return sorted(packages - _BUILT_IN_EXTENSIONS - {*DEFAULT_EXTENSIONS})


def release(app: Path) -> Mapping[str, str]:
    """Return the `web` process type, which starts nginx and PHP."""
    return {"web": f"exec {SERVER_DIR}/serve"}
