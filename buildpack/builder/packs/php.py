"""Builds a PHP app: Debian's PHP or a newer one behind nginx, and the packages of its composer.json.

Pages come from `public/` or `web/` if one has an index.php, else from the whole folder; paths without a file go to
index.php, as frameworks expect it. Standard library, `composer` and apt only.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import conda, debian, output, procfile
from buildpack.builder import context as contract
from buildpack.builder.errors import BuildRefused

EXTENSIONS = ("bcmath", "curl", "gd", "intl", "mbstring", "mysql", "pgsql", "sqlite3", "xml", "zip")
PHP = Path(".hostd/php/own")
"""Where an app has a PHP that is not Debian's."""
_NEWER = """
require "Composer/Semver/autoload.php";
$fits = fn ($version) => Composer\\Semver\\Semver::satisfies($version, $argv[1]);
foreach ($fits(PHP_VERSION) ? [] : range(PHP_MINOR_VERSION + 1, 9) as $minor)
    if (array_filter(range(0, 99), fn ($patch) => $fits(PHP_MAJOR_VERSION . ".$minor.$patch")))
        echo PHP_MAJOR_VERSION, ".$minor\\n";
"""
"""Prints the newer series that fit a constraint of composer's, unless this PHP does."""
_ROOTS = ("public", "web", ".")
_IN_PACKAGE = {"dom": "xml", "simplexml": "xml", "xmlreader": "xml", "xmlwriter": "xml", "mysqli": "mysql"}
_IN_PACKAGE |= {"pdo_mysql": "mysql", "pdo_pgsql": "pgsql", "pdo_sqlite": "sqlite3"}
_BUILT_IN = frozenset(
    "calendar ctype date exif ffi fileinfo filter ftp gettext hash iconv json libxml openssl pcntl pcre pdo phar posix "
    "readline reflection session shmop sockets sodium spl standard sysvmsg sysvsem sysvshm tokenizer zlib".split()
)
_RUNNER = """\
#!/bin/bash
# Serves this app on $PORT: nginx, and PHP behind it. Both or none.
app=$(cd "${0%/*}/../.." && pwd) && run=$(mktemp -d) || exit 1
for file in nginx php-fpm; do
    sed -e "s|@PORT@|${PORT:?}|" -e "s|@APP@|$app|" -e "s|@RUN@|$run|" "$app/.hostd/php/$file.conf" >"$run/$file.conf"
done
PATH=$PATH:/usr/sbin
if [ -d "$app/.hostd/php/own" ]; then # conda-forge's has no FPM
    PHP_FCGI_CHILDREN=8 php-cgi -c "$app/.hostd/php/own/php.ini" -b "$run/php.sock" &
else
    "$(compgen -c php-fpm | sort | tail -n 1)" -R -F -y "$run/php-fpm.conf" &
fi
until [ -S "$run/php.sock" ]; do kill -0 $! && sleep 0.05 || exit 1; done # or the first visitor meets an error
nginx -e stderr -c "$run/nginx.conf" -g 'daemon off;' &
wait -n
exit 1
"""
_FPM = """\
[global]
error_log = /dev/stderr
log_limit = 8192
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
_NGINX = """\
user root;
worker_processes 1;
pid @RUN@/nginx.pid;
error_log stderr warn;
events { worker_connections 1024; }
http {
    include /etc/nginx/mime.types;
    access_log /dev/stdout combined;
    %(own_folders)s
    client_max_body_size 0;
    server_tokens off;
    absolute_redirect off;
    map $http_x_forwarded_proto $came_by_https { https on; }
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
            fastcgi_param HTTPS $came_by_https if_not_empty;
            fastcgi_read_timeout 1h;
            fastcgi_pass unix:@RUN@/php.sock;
        }
    }
}
"""


def detect(app: Path) -> str | None:
    """Take an app with a composer.json, or an index.php at its root."""
    return "PHP" if (app / "composer.json").is_file() or (app / "index.php").is_file() else None


def compile(shop: contract.Workshop) -> None:
    """Install PHP and the packages, and leave the configuration in the app."""
    has_composer = (shop.app / "composer.json").is_file()
    packages = ["php-fpm", *(f"php-{name}" for name in (*EXTENSIONS, *extensions(shop.app)))]
    debian.install(packages, shop, is_for_running=True)
    if has_composer:
        debian.install(("composer",), shop)
        composer = [_provide_php(shop), "-d", "include_path=.:/usr/share/php", "/usr/bin/composer"]
        output.step("composer install")
        shop.for_tools(
            PATH=f"{shop.app / PHP}/bin:{shop.environment['PATH']}",
            COMPOSER_HOME=str(shop.cache / "composer"),
            COMPOSER_ALLOW_SUPERUSER="1",
        ).run(
            [*composer, "install", "--no-dev", "--prefer-dist", "--optimize-autoloader", "--no-interaction"],
            "the packages of composer.json cannot be installed",
            "composer's output is above; a version or an extension that is not here needs a Dockerfile",
        )
    root = document_root(shop.app)
    output.step(f"Serving {'the whole folder' if root == '.' else root + '/'} with nginx and PHP")
    nginx = _NGINX % {"own_folders": contract.NGINX_OWN_FOLDERS, "root": root}
    for name, text in (("nginx.conf", nginx), ("php-fpm.conf", _FPM), ("serve", _RUNNER)):
        contract.write(shop.app / ".hostd/php" / name, text)
    for script in (shop.app / "vendor/bin/heroku-php-apache2", shop.app / "vendor/bin/heroku-php-nginx"):
        script.unlink(missing_ok=True)
        contract.write(script, '#!/bin/sh\nexec "$HOME/.hostd/php/serve"\n')
    shop.write_profile("php", f'export PATH="$HOME/{PHP}/bin:$PATH:$HOME/vendor/bin"\n')
    if any((shop.app / root).rglob(".htaccess")):
        output.warn("nginx reads no .htaccess: what these files forbid is served. Paths without a file go to index.php")


def _provide_php(shop: contract.Workshop) -> str:
    """Install a newer PHP if composer.json asks for one; return the program of the app's PHP.

    conda-forge has older ones, too, but without mbstring and the drivers of databases. Composer refuses what is left.
    """
    wanted = str(_required(shop.app).get("php", "*"))
    asked = shop.ask("php", "-r", _NEWER, "--", wanted)
    if asked.returncode or not asked.stdout:
        return "php"
    conda.install("php", asked.stdout.split(), shop.app / PHP, shop)
    for settings in Path("/etc/php").glob("*/fpm/php.ini"):  # without any, visitors would see errors
        shutil.copy(settings, shop.app / PHP)
    output.warn(
        "This PHP has none of Debian's extensions: no MySQL, gd or redis. An app that needs one needs a Dockerfile"
    )
    return str(shop.app / PHP / "bin/php")


def _required(app: Path) -> dict[str, object]:
    """Return what composer.json requires. Raises `BuildRefused`."""
    file = app / "composer.json"
    try:
        return dict(json.loads(file.read_text("utf-8-sig")).get("require") or {}) if file.is_file() else {}
    except (ValueError, AttributeError, TypeError) as error:
        raise BuildRefused(f"composer.json does not parse: {error}") from error


def document_root(app: Path) -> str:
    """Return the folder to serve: what the Procfile gives Heroku's script, else a usual one. Raises `BuildRefused`."""
    web = procfile.read(app).get("web", "")
    if found := re.search(r"heroku-php-(?:apache2|nginx)((?: +-[CcFfilp] +\S+| +-v)*) *(\S*)", web):
        options, root = found[1].strip(), found[2].strip("\"'/")
        if options:
            output.warn(f"These options of the Procfile have no effect here: {options}")
        if not re.fullmatch(r"[\w./-]*", root) or ".." in root or not (app / root).is_dir():
            raise BuildRefused(f"Procfile: {root!r} is not a folder of this app")
        if root:
            return root
    return next((name for name in _ROOTS if (app / name / "index.php").is_file()), ".")


def extensions(app: Path) -> list[str]:
    """Return Debian's names of the further extensions that composer.json asks for. Raises `BuildRefused`."""
    asked = _required(app)
    names = {name.removeprefix("ext-").lower().replace("-", "_") for name in asked if name.startswith("ext-")}
    found = {_IN_PACKAGE.get(name, name) for name in names if re.fullmatch(r"\w+", name)}
    return sorted(found - _BUILT_IN - {*EXTENSIONS})


def release(app: Path) -> Mapping[str, str]:
    """Name the web process."""
    return {"web": "exec .hostd/php/serve"}
