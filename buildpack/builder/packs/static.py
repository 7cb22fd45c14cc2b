"""Static site buildpack: serve files with nginx on `$PORT`, configured by an optional `Staticfile`.

The `Staticfile` settings are `root: DIRECTORY`, `pushstate: enabled` (serve index.html for missing pages) and
`directory: visible`. Dotfiles and the files that configure a deployment are never served. `nginx.inc.conf` can add
directives to the block `server`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path

from buildpack.builder import context, output
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import nginx
from buildpack.builder.packs.node import start, workspace

START_SCRIPT = Path(".hostd/static/serve")
INCLUDE_FILE = "nginx.inc.conf"
_STATICFILE_KEYS = ("root", "pushstate", "directory")
_COMMON_OUTPUT_DIRS = ("public", "dist", "_site")
_PRIVATE_FILE = re.compile(
    r"server\.[cm]?js|id_rsa|.*\.(?:env|key|pem|sqlite3?|py|rb|php|go|rs|java|kt|cs|exs?|[cm]ts|tsx|(?<!\.d\.)ts)"
)
"""Keys, databases, and the source of programs that no browser runs."""
_DEPLOYMENT_FILES = r"Dockerfile[^/]*|(?:docker-)?compose[^/]*\.ya?ml|flynn\.yaml|app\.json|Aptfile"
_OTHER_HOSTS_FILES = ("_redirects", "_headers", "_routes.json", "_worker.js", "staticwebapp.config.json", ".htaccess")
"""Files in the document root that configure Netlify, Cloudflare Pages, Azure or Apache."""
_HIDDEN_FILES = ("Procfile", "Staticfile", INCLUDE_FILE, "netlify.toml", "vercel.json", *_OTHER_HOSTS_FILES)
_PAGE_GENERATORS = frozenset(("astro", "@11ty/eleventy", "hexo"))
"""Packages that build a file for every page, but no 404.html unless the site has one."""

_ASSET_EXTENSIONS = (
    "avif|css|eot|gif|ico|jpe?g|js|json|map|mjs|mp3|mp4|otf|pdf|png|svg|ttf|txt|wasm|webm|webp|woff2?|xml"
)
"""Extensions of assets. A missing asset returns 404 even with `pushstate`."""

_START_SCRIPT_TEXT = f"""\
#!/bin/sh
# Serve this app's files on $PORT. With --test, only check the configuration.
{nginx.SCRIPT_PROLOGUE}\
[ "$1" != --test ] || exec nginx -e stderr -c "$run/nginx.conf" -t -q
[ "$(id -u)" != 0 ] || chown www-data "$run"
echo "Serving static files on port $PORT"
nginx -e stderr -c "$run/nginx.conf" -g 'daemon off;' &
trap 'kill -QUIT $!; wait $!; exit 0' TERM # nginx finishes its responses only after SIGQUIT
wait $!
"""

_HTTP_BLOCK = """\
    index index.html index.htm;
    charset utf-8;
    charset_types text/css text/csv text/javascript text/markdown text/plain text/xml application/javascript;
    tcp_nopush on;
    gzip on;
    gzip_vary on;
    gzip_types text/css text/javascript text/plain text/xml application/javascript application/json application/xml
        application/manifest+json application/wasm image/svg+xml;
    %(not_found)s
    %(autoindex)s
"""
# There is no `location /`, so that the app's own file can have one.
_SERVER_BLOCK = """\
        location ~ ^/(?:%(hidden)s)$ { return 404; }
        %(include)s
        %(rewrite)s
%(directory_rules)s
        %(lookup)s
        location @pushstate {
            if ($uri ~* \\.(?:%(assets)s)$) { return 404; }
            try_files /index.html =404;
        }
"""


def detect(app: Path) -> str | None:
    """Detect an app with a Staticfile, or an index.html in the root or a common output directory."""
    is_static = (app / "Staticfile").is_file() or any(
        (directory / "index.html").is_file() for directory in _candidate_roots(app)
    )
    return "Static" if is_static else None


def compile(ctx: context.BuildContext) -> None:
    """Write nginx's configuration and start script to the app."""
    serve(ctx)


def serve(ctx: context.BuildContext, build_output: Path | None = None) -> None:
    """Configure nginx to serve the app's files. `build_output` is the directory of a front-end build, if any.

    Raises `BuildError` if the Staticfile or the app's own directives are invalid.
    """
    app = ctx.app
    settings = read_staticfile(app)
    configured_root = settings.get("root", "")
    root = build_output if build_output and not configured_root else _document_root(app, configured_root)
    relative_root = root.relative_to(app).as_posix()
    output.step(f"Serving {'the app directory' if relative_root == '.' else relative_root + '/'} with nginx")
    if ignored_names := [name for name in _OTHER_HOSTS_FILES if (root / name).is_file()]:
        output.warn(f"Ignoring {', '.join(ignored_names)}. Write such rules as nginx directives in {INCLUDE_FILE}.")

    has_404_page = (root / "404.html").is_file()
    is_single_page = build_output and not has_404_page and not _has_page_generator(app)
    has_pushstate = settings.get("pushstate", "enabled" if is_single_page else "") == "enabled"
    lists_directories = settings.get("directory") == "visible"
    has_include = (app / INCLUDE_FILE).is_file()
    own_directives = re.sub(r"(?m)(?<!\S)#.*", "", context.read_optional(app / INCLUDE_FILE))
    directory = "$uri" if lists_directories else "$directory"
    default_lookup = f"try_files $uri $uri.html {directory}/ {'@pushstate' if has_pushstate else '=404'};"
    if _has_root_location_without_lookup(own_directives):
        output.warn(
            f"`location /` in {INCLUDE_FILE} has no try_files, so it serves only files with the exact path.\n"
            f"To serve the other pages too, add this line to it: {default_lookup}"
        )
    hidden_patterns = [*map(re.escape, _HIDDEN_FILES), *([_DEPLOYMENT_FILES] if root == app else [])]
    http_block = _HTTP_BLOCK % {
        "not_found": "error_page 404 /404.html;" if has_404_page else "",
        "autoindex": "autoindex on;" if lists_directories else "",
    }
    server_block = _SERVER_BLOCK % {
        "hidden": "|".join(hidden_patterns),
        "include": f"include @APP@/{INCLUDE_FILE};" if has_include else "",
        "rewrite": _base_path_rewrite(root) if build_output else "",
        "directory_rules": nginx.directory_rules("index.html", "index.htm"),
        # nginx refuses a second `try_files` in the same block.
        "lookup": "" if "try_files" in _without_blocks(own_directives) else default_lookup,
        "assets": _ASSET_EXTENSIONS,
    }
    script = app / START_SCRIPT
    bundles = root if root == build_output and root != app else None
    nginx.write_config(
        app, script.parent, root=root, bundles=bundles, user="www-data", http=http_block, server=server_block
    )
    context.write(script, _START_SCRIPT_TEXT)
    if has_include:
        output.detail(f"Including {INCLUDE_FILE}")
        nginx.check(ctx, script, INCLUDE_FILE)


def _without_blocks(directives: str) -> str:
    """Return the text of nginx directives up to the end of their block, without the blocks inside them."""
    depth = 0
    kept_parts = []
    for part in re.split(r"([{}])", directives):
        depth += {"{": 1, "}": -1}.get(part, 0)
        if depth < 0:
            break
        if depth == 0:
            kept_parts.append(part)
    return "".join(kept_parts)


def _has_root_location_without_lookup(directives: str) -> bool:
    """A location does not inherit the server's `try_files`, so one for all paths turns off `pushstate` and `.html`."""
    opening = re.search(r"\blocation\s+/\s*\{", directives)
    if opening is None:
        return False
    return not re.search(r"\b(?:try_files|proxy_pass|return)\b", _without_blocks(directives[opening.end() :]))


def _has_page_generator(app: Path) -> bool:
    package = workspace.read_manifest(app)
    names = {*context.section(package, "dependencies"), *context.section(package, "devDependencies")}
    return not names.isdisjoint(_PAGE_GENERATORS)


def _base_path_rewrite(root: Path) -> str:
    """Return a directive that also serves the site under the path that it was built for, as for GitHub Pages."""
    for base, name in re.findall(r'src="/(\w[\w.-]*)/(\w[\w./-]{0,200})"', context.read_optional(root / "index.html")):
        if (root / name).is_file() and not (root / base).exists():
            output.detail(f"The site was built for the path /{base}/, so it is also served there")
            return f"rewrite ^/{re.escape(base)}(?:/(.*))?$ /$1;"
    return ""


def check_published_source(ctx: context.BuildContext, processes: Mapping[str, str]) -> bool:
    """Return whether nginx serves the app's whole directory. Raises `BuildError` if that may be an accident."""
    app, previous = ctx.app, ctx.previous
    config = context.read_optional((app / START_SCRIPT).parent / "conf/nginx.conf")
    if processes.get("web") != release(app)["web"] or "root @APP@;" not in config:
        return False
    if read_staticfile(app).get("root") or ctx.app_environment.get("BUILDPACK_URL") in ("static", "heroku/static"):
        return True
    private = ", ".join(str(file.relative_to(app)) for file in islice(_private_files(app), 5))
    subject = "every file of the app except dotfiles" + (f", including {private}" if private else "")
    roots = [str(root.relative_to(app)) for root in _candidate_roots(app)[1:] if (root / "index.html").is_file()]
    hint = f"To publish only one directory: flynn env set STATICFILE_ROOT={roots[0] if roots else 'DIRECTORY'}"
    was_private = previous.publishes_source is False or previous.builder == "Dockerfile"
    if was_private or (private and not previous.builder):
        raise BuildError(
            f"This release would publish {subject}" + (". The current release does not" if was_private else ""),
            f"If that is intended: flynn env set STATICFILE_ROOT=.\n{hint}",
        )
    (output.warn if private or not previous.builder else output.detail)(f"Publishing {subject}.\n{hint}")
    return True


def _private_files(app: Path) -> Iterator[Path]:
    """Yield the signs that a directory is more than a website. Libraries further down often bundle server code."""
    for directory in workspace.directories(app):
        for file in sorted(path for path in directory.iterdir() if not path.name.startswith(".") and path.is_file()):
            is_own_script = file.suffix in (".js", ".mjs", ".cjs") and directory in (app, app / "src")
            if _PRIVATE_FILE.fullmatch(file.name) or (
                is_own_script and start.SERVER_CODE.search(context.read_optional(file))
            ):
                yield file


def release(app: Path) -> Mapping[str, str]:
    """Return the `web` process type, which starts nginx."""
    return {"web": f"exec {START_SCRIPT}"}


def read_staticfile(app: Path) -> dict[str, str]:
    """Return the Staticfile's settings, if any. Raises `BuildError` with the line number."""
    settings: dict[str, str] = {}
    for number, line in enumerate(context.read_optional(app / "Staticfile").splitlines(), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        name, colon, value = line.partition(":")
        if not colon or name.strip() not in _STATICFILE_KEYS:
            raise BuildError(
                f"Staticfile line {number}: {line.strip()[:60]!r}",
                f"Each line must be `KEY: VALUE`. Valid keys: {', '.join(_STATICFILE_KEYS)}.",
            )
        settings[name.strip()] = value.strip()
    return settings


def _candidate_roots(app: Path) -> list[Path]:
    return [app, *(app / name for name in _COMMON_OUTPUT_DIRS)]


def _document_root(app: Path, configured_root: str) -> Path:
    if configured_root:
        directory = (app / configured_root.strip("/")).resolve()
        if (
            not directory.is_relative_to(app.resolve())
            or not directory.is_dir()
            or set('"{};$\n ') & set(configured_root)
        ):
            raise BuildError(f"Staticfile: root {configured_root!r} is not a directory in this repository")
        return app / directory.relative_to(app.resolve())
    return next((directory for directory in _candidate_roots(app) if (directory / "index.html").is_file()), app)
