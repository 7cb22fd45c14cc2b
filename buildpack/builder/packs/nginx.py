"""The configuration of nginx that PHP apps and static sites share.

This nginx runs behind the router, and must not undo what the router promises. Its limits are therefore at least as
generous as those in `router.haproxy.config`, and it takes the visitor's address from the router.

A server is a directory in the app, with the script `serve` and the templates in `conf/`. The port and the temporary
directory are not known until the process starts, so the script then fills in `@PORT@`, `@APP@` and `@RUN@`.

Source: nginx documentation, ngx_http_core_module, ngx_http_headers_module and ngx_http_realip_module.
"""

from __future__ import annotations

import mimetypes
import os
import re
from collections.abc import Iterator
from pathlib import Path

from buildpack.builder import context, limits
from buildpack.builder.packs.node import workspace

TYPES_FILE = Path("/etc/nginx/mime.types")

SCRIPT_PROLOGUE = """\
here=$(cd "${0%/*}" && pwd) && app=${here%/.hostd/*} && run=$(mktemp -d) || exit 1
for file in "$here"/conf/*; do
    sed -e "s|@PORT@|${PORT:?}|g" -e "s|@APP@|$app|g" -e "s|@RUN@|$run|g" "$file" >"$run/${file##*/}" || exit 1
done
PATH=$PATH:/usr/sbin
"""
"""The first commands of `serve`. They leave the completed configuration in the directory `$run`."""

# The settings are in the block `http`, so that the app's own file can replace each of them in the block `server`.
_CONFIG = """\
user %(user)s;
worker_processes 1;
pid @RUN@/nginx.pid;
error_log stderr warn;
events { worker_connections 1024; }
http {
    types_hash_max_size 16384;
    types_hash_bucket_size 128;
    include mime.types;
    default_type application/octet-stream;
    access_log /dev/stdout combined;
    server_tokens off;
    absolute_redirect off;
    sendfile on;

    client_body_temp_path @RUN@/body;
    proxy_temp_path @RUN@/proxy;
    fastcgi_temp_path @RUN@/fastcgi;
    uwsgi_temp_path @RUN@/uwsgi;
    scgi_temp_path @RUN@/scgi;

    # On an HTTP route, the router replaces any such header that a visitor sends. A TCP route cannot do that.
    set_real_ip_from 0.0.0.0/0;
    real_ip_header X-Real-IP;

    underscores_in_headers on;
    large_client_header_buffers 4 %(head_bytes)d;
    client_max_body_size 0;
    client_body_timeout %(timeout_s)ds;
    send_timeout %(timeout_s)ds;
%(upstream_settings)s
    # Without Cache-Control, a browser reuses a file for a tenth of its age, and so misses a deploy. "epoch" sends
    # no-cache. Unlike add_header, this directive still applies if the app adds headers of its own.
    map_hash_bucket_size 512;
    map $uri $hostd_file_lifetime {
        default epoch;
%(hashed_files)s    }
    # The status is empty if nginx serves a file itself. A response of PHP or a proxied server keeps its own headers.
    map $upstream_status $hostd_lifetime {
        "" $hostd_file_lifetime;
        default off;
    }
    expires $hostd_lifetime;

%(http)s
    server {
        listen @PORT@;
        root @APP@%(root)s;
        location ~ /\\.(?!well-known/) { return 404; }
%(server)s    }
}
"""
# Requests are still buffered. PHP cannot read a body of unknown length, and a slow upload would occupy a worker.
_UPSTREAM_SETTINGS = """\
    %(module)s_buffering off;
    %(module)s_buffer_size %(head_bytes)d;
    %(module)s_buffers 4 %(head_bytes)d;
    %(module)s_read_timeout %(timeout_s)ds;
    %(module)s_send_timeout %(timeout_s)ds;
"""
_HASHED_NAME = re.compile(
    r"(?:.*[.-])?(?:(?=[\w-]{0,7}[A-Z\d])[\w-]{8}|[\da-f]{8,})(?:\.min|\.chunk)?"
    r"\.(?:m?js|css|wasm|woff2?|ttf|avif|gif|jpe?g|png|svg|webp)",
    re.ASCII,
)
"""A name as Vite, Rollup, esbuild or webpack write it, such as `index-BxK3a9_z.js` or `main.83f73b43.css`."""
_WORDS_BEFORE_SUFFIX = re.compile(
    r"(?:.*[.-])?(?!min\.|chunk\.)[A-Z]?[a-z]{2,}(?:[A-Z][a-z]{2,})*\d*(?:\.min|\.chunk)?\.\w+", re.ASCII
)
"""A name that has words in the place of the hash, such as `myBundle.js` or `app.Settings.js`."""
_PLAIN_URL_PATH = re.compile(r"[\w./@~-]{1,200}", re.ASCII)


def write_config(
    app: Path, directory: Path, *, root: Path, bundles: Path | None, user: str, http: str, server: str
) -> None:
    """Write the templates of nginx's configuration to `directory/conf`.

    `root` is the document root, whose path must need no quoting. `bundles` is the directory in which a front-end build
    has left its output, if there is one. `user` runs the workers if the job runs as root. `http` and `server` are
    further lines for those blocks.
    """
    numbers = {"head_bytes": limits.HEAD_MAX_BYTES, "timeout_s": limits.SILENCE_MAX_S}
    hashed_paths = sorted(f"/{file.relative_to(root)}" for file in _hashed_files(app, bundles)) if bundles else []
    # nginx refuses a map with two keys that differ only in case.
    map_keys = dict.fromkeys(path.lower() for path in hashed_paths if _PLAIN_URL_PATH.fullmatch(path))
    text = _CONFIG % {
        **numbers,
        "user": user,
        "root": "" if root == app else f"/{root.relative_to(app)}",
        "upstream_settings": "".join(_UPSTREAM_SETTINGS % {**numbers, "module": name} for name in ("fastcgi", "proxy")),
        "hashed_files": "".join(f"        {key} 1y;\n" for key in map_keys),
        "http": http,
        "server": server,
    }
    context.write(directory / "conf/nginx.conf", text)
    context.write(directory / "conf/mime.types", _content_types())
    _renew_validators(root)


def directory_rules(*index_names: str) -> str:
    """Return directives that set `$directory`, for use as `$directory/` in `try_files`.

    With `$uri/` instead, a directory without an index would answer 403. A directory such as `assets` would then hide
    the app's own page of that name. `$directory` is therefore the URI only if that has an index. Otherwise it is
    `/.none`, a path that does not exist, so that `try_files` goes on to its next choice.
    """
    tests = [f"        if (-f $request_filename/{name}) {{ set $directory $uri; }}\n" for name in index_names]
    return "".join(["        set $directory /.none;\n", *tests])


def check(ctx: context.BuildContext, script: Path, names: str) -> None:
    """Run `serve --test`, which prints the server's messages. Raises `BuildError` that names the app's own files."""
    ctx.with_app_env(PORT="8080").run(
        [str(script), "--test"],
        f"The web server does not accept {names}",
        "Correct the line that its message names, and push again.",
        silent=True,
    )


def _content_types() -> str:
    """Return nginx's table of types, and then those that it lacks, such as `.mjs`, from Debian's `media-types`."""
    known_words = set(context.read_optional(TYPES_FILE).replace(";", " ").split())
    mimetypes.init()
    types = {suffix[1:]: name for suffix, name in mimetypes.types_map.items() if re.fullmatch(r"\.[a-z\d]+", suffix)}
    lines = [f"    {name} {extension};\n" for extension, name in types.items() if extension not in known_words]
    return "".join([f"include {TYPES_FILE};\n", "types {\n", *lines, "}\n"])


def _files(directory: Path) -> list[Path]:
    return [path for path in directory.iterdir() if path.is_file()]


def _hashed_files(app: Path, bundles: Path) -> Iterator[Path]:
    """Yield the files in `bundles` whose names change with their content, so that browsers can keep them.

    A wrong guess would leave visitors with an old file for a year, and a name alone can mislead: `app-v2Beta10.js`
    looks hashed. We therefore omit every file that the build may have copied from the source. And a bundler hashes
    either all of its scripts and styles or none, so we omit a directory in which one of them has a plain name.
    """
    source_directories = (path for path in workspace.directories(app) if not path.is_relative_to(bundles))
    source_names = {file.name for directory in source_directories for file in _files(directory)}
    for directory in workspace.directories(bundles):
        built_files = [file for file in _files(directory) if file.name not in source_names]
        code_names = [file.name for file in built_files if file.suffix in (".js", ".mjs", ".css")]
        if code_names and all(map(_HASHED_NAME.fullmatch, code_names)):
            hashed_files = (file for file in built_files if _HASHED_NAME.fullmatch(file.name))
            # Some real hashes look like words too, so such a name does not count against the rest of its directory.
            yield from (file for file in hashed_files if not _WORDS_BEFORE_SUFFIX.fullmatch(file.name))


def _renew_validators(root: Path) -> None:
    """Give the served files the time of this build.

    nginx derives ETag and Last-Modified from a file's time and size. Some archives and tools give all files a fixed
    time, and a page keeps its size if only a hash in it changes. Browsers would then be told to keep the old page.
    """
    for directory in workspace.directories(root):
        for file in _files(directory):
            os.utime(file, follow_symlinks=False)
