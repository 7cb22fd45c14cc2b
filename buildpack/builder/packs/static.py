"""Builds a folder of static files: nginx on `$PORT`, set up by an optional `Staticfile`.

`Staticfile` lines: `root: FOLDER`, `pushstate: enabled` (missing pages answer index.html), `directory: visible`.
Files whose name starts with a dot, the Procfile and the Staticfile are not served. Standard library only.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import context as contract
from buildpack.builder import output
from buildpack.builder.errors import BuildRefused

RUNNER = Path(".hostd/static/serve")
_KEYS = ("root", "pushstate", "directory")
_LIKELY_ROOTS = ("public", "dist", "_site")

_ASSETS = "avif|css|eot|gif|ico|jpe?g|js|json|map|mjs|mp3|mp4|otf|pdf|png|svg|ttf|txt|wasm|webm|webp|woff2?|xml"
"""What is no page: it is there or not, whatever missing pages answer."""

# PORT is known when the process starts, so nginx's configuration is made then.
_RUNNER = """\
#!/bin/sh
# Serves this app's files on $PORT.
app=$(cd "${0%/*}/../.." && pwd) || exit 1
run=$(mktemp -d) || exit 1
sed -e "s|@PORT@|${PORT:?}|" -e "s|@APP@|$app|" -e "s|@RUN@|$run|" "$app/.hostd/static/nginx.conf" >"$run/nginx.conf" || exit 1
[ "$(id -u)" != 0 ] || chown www-data "$run"
PATH=$PATH:/usr/sbin
echo "Serving static files on port $PORT"
exec nginx -e stderr -c "$run/nginx.conf" -g 'daemon off;'
"""  # noqa: E501

_CONFIGURATION = """\
worker_processes 1;
pid @RUN@/nginx.pid;
error_log stderr warn;
events { worker_connections 1024; }
http {
    include /etc/nginx/mime.types;
    default_type application/octet-stream;
    access_log /dev/stdout combined;
    %(own_folders)s
    sendfile on;
    tcp_nopush on;
    server_tokens off;
    absolute_redirect off;
    gzip on;
    gzip_vary on;
    gzip_types text/css application/javascript application/json image/svg+xml text/plain application/xml;
    server {
        listen @PORT@;
        root @APP@%(root)s;
        index index.html index.htm;
        charset utf-8;
        %(not_found)s
        location ~ /\\.(?!well-known/) { return 404; }
        location ~ ^/(?:Procfile|Staticfile)$ { return 404; }
        location ~* \\.(?:%(assets)s)$ { try_files $uri =404; }
        location / {
            %(directory)s
            try_files $uri $uri.html $uri/ %(fallback)s;
        }
    }
}
"""


def detect(app: Path) -> str | None:
    """Take an app with a Staticfile or an index.html, also in one of the usual output folders."""
    found = (app / "Staticfile").is_file() or any((folder / "index.html").is_file() for folder in _roots(app))
    return "Static" if found else None


def compile(shop: contract.Workshop) -> None:
    """Leave nginx's configuration and the script that starts it in the app."""
    serve(shop.app)


def serve(app: Path, built: Path | None = None) -> None:
    """Have nginx serve the app's files; `built` is the folder of pages that a build has made.

    Such pages often are one that shows all others. So where there is no 404.html, missing pages answer index.html.
    """
    settings = read_staticfile(app)
    wanted = settings.get("root", "")
    root = built if built and not wanted else _root(app, wanted)
    shown = root.relative_to(app).as_posix()
    output.step(f"Serving {'the whole folder' if shown == '.' else shown + '/'} with nginx")
    has_not_found = (root / "404.html").is_file()
    usual = "enabled" if built and not has_not_found else ""
    text = _CONFIGURATION % {
        "assets": _ASSETS,
        "own_folders": contract.NGINX_OWN_FOLDERS,
        "root": "" if shown == "." else f"/{shown}",
        "not_found": "error_page 404 /404.html;" if has_not_found else "",
        "directory": "autoindex on;" if settings.get("directory") == "visible" else "",
        "fallback": "/index.html" if settings.get("pushstate", usual) == "enabled" else "=404",
    }
    contract.write((app / RUNNER).with_name("nginx.conf"), text)
    contract.write(app / RUNNER, _RUNNER)


def release(app: Path) -> Mapping[str, str]:
    """Name the web process."""
    return {"web": f"exec {RUNNER}"}


def read_staticfile(app: Path) -> dict[str, str]:
    """Return the settings of the Staticfile, if there is one. Raises `BuildRefused`, naming the line."""
    settings: dict[str, str] = {}
    for number, line in enumerate(contract.text_of(app / "Staticfile").splitlines(), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        name, colon, value = line.partition(":")
        if not colon or name.strip() not in _KEYS:
            raise BuildRefused(
                f"Staticfile line {number}: {line.strip()[:60]!r}", f"each line is one of {', '.join(_KEYS)}: VALUE"
            )
        settings[name.strip()] = value.strip()
    return settings


def _roots(app: Path) -> list[Path]:
    return [app, *(app / name for name in _LIKELY_ROOTS)]


def _root(app: Path, wanted: str) -> Path:
    if wanted:
        folder = (app / wanted.strip("/")).resolve()
        if not folder.is_relative_to(app.resolve()) or not folder.is_dir() or set('"{};$\n ') & set(wanted):
            raise BuildRefused(f"Staticfile: root {wanted!r} is not a folder of this repository")
        return app / folder.relative_to(app.resolve())
    return next((folder for folder in _roots(app) if (folder / "index.html").is_file()), app)
