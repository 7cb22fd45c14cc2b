"""PHP buildpack: install PHP and the Composer dependencies, and serve the app with nginx.

The document root is `public/` or `web/` if it has an index.php, or else the app directory. Requests for missing files
go to index.php, as frameworks expect.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from buildpack.builder import conda, context, debian, output, procfile
from buildpack.builder.errors import BuildError
from buildpack.builder.inputs import InstallInputs, existing_paths, strings_in
from buildpack.builder.packs import assets

DEFAULT_EXTENSIONS = ("bcmath", "curl", "gd", "intl", "mbstring", "mysql", "pgsql", "sqlite3", "xml", "zip")
CONDA_PHP_DIR = Path(".hostd/php/conda")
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
_START_SCRIPT_TEXT = """\
#!/bin/bash
# Serve this app on $PORT with nginx and PHP. Exit if either one exits.
app=$(cd "${0%/*}/../.." && pwd) && run=$(mktemp -d) || exit 1
for file in nginx php-fpm; do
    sed -e "s|@PORT@|${PORT:?}|" -e "s|@APP@|$app|" -e "s|@RUN@|$run|" "$app/.hostd/php/$file.conf" >"$run/$file.conf"
done
PATH=$PATH:/usr/sbin
if [ -d "$app/.hostd/php/conda" ]; then # conda-forge's PHP has no FPM
    PHP_FCGI_CHILDREN=8 php-cgi -c "$app/.hostd/php/conda/php.ini" -b "$run/php.sock" &
    php=$! php_signal=TERM
else
    "$(compgen -c php-fpm | sort | tail -n 1)" -R -F -y "$run/php-fpm.conf" &
    php=$! php_signal=QUIT
fi
until [ -S "$run/php.sock" ]; do kill -0 $! && sleep 0.05 || exit 1; done # otherwise the first request could fail
nginx -e stderr -c "$run/nginx.conf" -g 'daemon off;' &
# nginx and FPM finish their requests only after SIGQUIT. A script can continue after it has sent its response.
trap 'kill -QUIT $!; wait $!; kill -$php_signal $php; wait $php; exit 0' TERM
wait -n
exit 1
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
"""
_NGINX_CONFIG = """\
user root;
worker_processes 1;
pid @RUN@/nginx.pid;
error_log stderr warn;
events { worker_connections 1024; }
http {
    include /etc/nginx/mime.types;
    access_log /dev/stdout combined;
    %(temp_paths)s
    client_max_body_size 0;
    server_tokens off;
    absolute_redirect off;
    map $http_x_forwarded_proto $forwarded_https { https on; }
    server {
        listen @PORT@;
        root @APP@/%(root)s;
        index index.php index.html;
        location ~ /\\.(?!well-known/) { return 404; }
        location ~ ^/(?:Procfile|Aptfile|composer\\.(?:json|lock)|vendor/.*)$ { return 404; }
        location / { try_files $uri $uri/ /index.php$is_args$args; }
        location ~ \\.php$ {
            try_files $uri =404;
            include /etc/nginx/fastcgi_params;
            fastcgi_param SCRIPT_FILENAME $document_root$fastcgi_script_name;
            fastcgi_param HTTPS $forwarded_https if_not_empty;
            fastcgi_read_timeout 1h;
            fastcgi_pass unix:@RUN@/php.sock;
        }
    }
}
"""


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
    root = document_root(ctx.app)
    output.step(f"Serving {'the app directory' if root == '.' else root + '/'} with nginx and PHP")
    nginx = _NGINX_CONFIG % {"temp_paths": context.NGINX_TEMP_PATHS, "root": root}
    for name, text in (("nginx.conf", nginx), ("php-fpm.conf", _FPM_CONFIG), ("serve", _START_SCRIPT_TEXT)):
        context.write(ctx.app / ".hostd/php" / name, text)
    for script in (ctx.app / "vendor/bin/heroku-php-apache2", ctx.app / "vendor/bin/heroku-php-nginx"):
        script.unlink(missing_ok=True)
        context.write(script, '#!/bin/sh\nexec "$HOME/.hostd/php/serve"\n')
    ctx.write_profile("php", f'export PATH="$HOME/{CONDA_PHP_DIR}/bin:$PATH:$HOME/vendor/bin"\n')
    if any((ctx.app / root).rglob(".htaccess")):
        output.warn(
            "nginx ignores .htaccess, so files that it denies will be served.\n"
            "Its RewriteRule lines do not apply either: missing paths go to index.php, without added parameters.\n"
            "If the app depends on them, build it with a Dockerfile that starts with `FROM php:apache`."
        )


def _ensure_php(ctx: context.BuildContext) -> None:
    """Install a newer PHP if composer.json requires one.

    conda-forge's older versions are not used, because they lack mbstring and database drivers. Composer rejects an
    unsatisfied constraint later.
    """
    constraint = str(_read_manifest(ctx.app)["require"].get("php", "*"))
    result = ctx.capture("php", "-r", _NEWER_SERIES_SCRIPT, "--", constraint)
    if result.returncode or not result.stdout:
        return
    conda.install("php", result.stdout.split(), ctx.app / CONDA_PHP_DIR, ctx)
    for settings in Path("/etc/php").glob("*/fpm/php.ini"):  # without a php.ini, PHP shows errors to visitors
        shutil.copy(settings, ctx.app / CONDA_PHP_DIR)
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


def document_root(app: Path) -> str:
    """Return the document root: the argument of Heroku's script in the Procfile, or a default. Raises `BuildError`."""
    web = procfile.read(app).get("web", "")
    if match := re.search(r"heroku-php-(?:apache2|nginx)((?: +-[CcFfilp] +\S+| +-v)*) *(\S*)", web):
        options, root = match[1].strip(), match[2].strip("\"'/")
        if options:
            output.warn(f"Ignoring unsupported options in the Procfile: {options}")
        if not re.fullmatch(r"[\w./-]*", root) or ".." in root or not (app / root).is_dir():
            raise BuildError(f"Procfile: {root!r} is not a directory in this app")
        if root:
            return root
    return next((name for name in _DOCUMENT_ROOTS if (app / name / "index.php").is_file()), ".")


def extra_extensions(app: Path) -> list[str]:
    """Return the Debian names of the additional extensions that composer.json requires. Raises `BuildError`."""
    requirements = _read_manifest(app)["require"]
    names = {name.removeprefix("ext-").lower().replace("-", "_") for name in requirements if name.startswith("ext-")}
    packages = {_PACKAGE_BY_EXTENSION.get(name, name) for name in names if re.fullmatch(r"\w+", name)}
    return sorted(packages - _BUILT_IN_EXTENSIONS - {*DEFAULT_EXTENSIONS})


def release(app: Path) -> Mapping[str, str]:
    """Return the `web` process type, which starts nginx and PHP."""
    return {"web": "exec .hostd/php/serve"}
