"""Find a Python app's web application in its source, without running it.

Source: the deployment guides of Django, Flask, FastAPI, Dash, Streamlit and Gradio.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from buildpack.builder import context, limits

_WSGI_SERVERS = {"gunicorn": "gunicorn {}"}
_THREADED_GUNICORN = "gunicorn --threads 8 {}"
"""One process with threads, like Flask's own server. Bottle's has no threads, so its apps may not expect any."""
_HYPERCORN_CONFIG = ".hostd/hypercorn.toml"
_ASGI_SERVERS = {
    "uvicorn": "uvicorn {} --host 0.0.0.0 --port $PORT",
    "daphne": "daphne --proxy-headers --bind 0.0.0.0 --port $PORT {}",
    "hypercorn": f"hypercorn {{}} --bind 0.0.0.0:$PORT --config $HOME/{_HYPERCORN_CONFIG}",
}
_GUNICORN_OPTION_BY_SETTING = {
    "timeout": f"--timeout={limits.SILENCE_MAX_S}",
    "limit_request_line": "--limit-request-line=0",  # This means no limit. gunicorn has no other value above 8190.
    "limit_request_field_size": f"--limit-request-field_size={limits.HEAD_MAX_BYTES}",
    "limit_request_fields": f"--limit-request-fields={limits.HEADER_COUNT_MAX}",
}
_WSGI_CALL = r"\b(?:Flask|APIFlask|Bottle|Dash)\("
_ASGI_CALL = r"\b(?:FastAPI|Starlette|Litestar|Quart|FastHTML|fast_app)\("
_ASSIGNMENT = r"\s*(?::[^=\n]+)?=(?!=)\s*"
_CONVENTIONAL_FILES = ("app.py", "main.py", "app/main.py")
_ENTRY_FILES = ("wsgi.py", "asgi.py", "application.py", "server.py", "run.py", "app.py", "main.py")
_PACKAGE_FILES = (*_ENTRY_FILES, "api.py", "index.py", "__init__.py")
_OTHER_FILES = (*_ENTRY_FILES, "*.py", *(f"{parent}/{name}" for parent in ("*", "src/*") for name in _PACKAGE_FILES))
_AUXILIARY_NAME = re.compile(r"tests?|test_.*|conftest|setup|docs?|examples?|venv|node_modules")
_SERVER_START = re.compile(
    r"\bserve\(|\b(?:app|ui|uvicorn|socketio)\.run\(|\.(?:launch|listen|run_app|serve_forever)\("
)
WHITENOISE_DIR = Path(".hostd/whitenoise")
_WRAPPER_MODULE = "hostd_wsgi"
_WRAPPER_TEXT = """\
# Written by the build, because the app has nothing that serves its static files.
import mimetypes
import os
import sys

from {module} import application
from django.conf import settings
from django.contrib.staticfiles.handlers import StaticFilesHandler


def add_type(headers, path, url):  # WhiteNoise's own table lacks types such as that of .webmanifest.
    if headers["Content-Type"] == "application/octet-stream" and not mimetypes.guess_type(path)[1]:
        headers["Content-Type"] = mimetypes.guess_type(path)[0] or headers["Content-Type"]


if "django.contrib.staticfiles" in settings.INSTALLED_APPS and settings.STATIC_URL:
    if settings.DEBUG or not (settings.STATIC_ROOT and os.path.isdir(settings.STATIC_ROOT)):
        application = StaticFilesHandler(application)  # as runserver does
    elif settings.STATIC_URL.startswith("/"):
        sys.path.append({whitenoise_dir!r})
        from whitenoise import WhiteNoise

        application = WhiteNoise(
            application, root=settings.STATIC_ROOT, prefix=settings.STATIC_URL, add_headers_function=add_type
        )
"""


def commands_by_server(app: Path) -> dict[str, str]:
    """Return the command of each server that could run the app, in order of preference."""
    commands = _django_commands(app)
    # Files with unusual names count only if nothing else was found, because they are often helper tools.
    objects = _object_commands(app, is_conventional=bool(commands))
    other_scripts = () if commands or objects else ("Home.py", "*.py")
    for script, text in _sources(app, "streamlit_app.py", "app.py", "main.py", *other_scripts).items():
        if re.search(r"(?m)^(import|from) streamlit\b", text):
            commands.setdefault("streamlit", f"streamlit run {script} --server.port $PORT --server.headless true")
        elif re.search(r"(?m)^(import|from) gradio\b", text) and ".launch(" in text and "FastAPI(" not in text:
            commands.setdefault("gradio", f"GRADIO_SERVER_NAME=0.0.0.0 GRADIO_SERVER_PORT=$PORT python {script}")
        elif re.search(r"(?m)^from nicegui\b", text) and "ui.run(" in text:
            commands.setdefault("python", f"python {script}")
    return commands | {server: command for server, command in objects.items() if server not in commands}


def raise_limits(ctx: context.BuildContext, server: str) -> None:
    """Let a server of `commands_by_server` accept whatever the router does. The app's own settings take precedence."""
    if server == "gunicorn":
        # The variable overrides gunicorn.conf.py, so it must omit what that file sets.
        own_config = context.read_optional(ctx.app / (django_dir(ctx.app) or ".") / "gunicorn.conf.py")
        own_names = re.findall(r"(?m)^\s*(\w+)\s*[:=]", own_config)
        options = " ".join(option for name, option in _GUNICORN_OPTION_BY_SETTING.items() if name not in own_names)
        ctx.write_profile("python-server", f'export GUNICORN_CMD_ARGS="{options} ${{GUNICORN_CMD_ARGS-}}"\n')
    elif server == "uvicorn":
        name = "UVICORN_H11_MAX_INCOMPLETE_EVENT_SIZE"
        ctx.write_profile("python-server", f'export {name}="${{{name}:-{limits.HEAD_MAX_BYTES}}}"\n')
    elif server == "hypercorn":
        context.write(ctx.app / _HYPERCORN_CONFIG, f"h11_max_incomplete_size = {limits.HEAD_MAX_BYTES}\n")


def django_dir(app: Path) -> Path | None:
    """Return the directory of manage.py, relative to the app."""
    files = list(_sources(app, "manage.py") or _sources(app, "*/manage.py"))
    return files[0].parent if len(files) == 1 else None


def add_static_files(app: Path) -> bool:
    """Make the default command of a Django project on WSGI serve its static files. Return whether it does."""
    module, directory = _django_commands(app).get("gunicorn", "").rpartition(" ")[2], django_dir(app)
    if not (directory and module != _WRAPPER_MODULE and all(map(str.isidentifier, module.split(".")))):
        return False
    text = _WRAPPER_TEXT.format(module=module, whitenoise_dir=str(app / WHITENOISE_DIR))
    context.write(app / directory / f"{_WRAPPER_MODULE}.py", text)
    return True


def likely_commands(app: Path) -> list[str]:
    """Return the commands for the files and packages that are meant to be run: those that start a server, if any do."""
    sources = _sources(app, *_ENTRY_FILES, "*.py")
    texts = {file.name: text for file, text in sources.items() if file.name != "manage.py"}
    names = [name for name, text in texts.items() if "__main__" in text or name in _ENTRY_FILES]
    names.sort(key=lambda name: "__main__" not in texts[name])
    servers = [f"python {name}" for name in names if _SERVER_START.search(texts[name])]
    packages = [f"python -m {file.parent.name}" for file in _sources(app, "*/__main__.py", "src/*/__main__.py")]
    return servers or [*packages, *(f"python {name}" for name in names)]


def _sources(app: Path, *patterns: str) -> dict[Path, str]:
    """Return the text of the matching files by relative path. These paths need no quoting in a shell."""
    files = (file.relative_to(app) for pattern in patterns for file in sorted(app.glob(pattern)))
    return {
        file: context.read_optional(app / file)
        for file in files
        if all(re.fullmatch(r"\w[\w-]*", p) and not _AUXILIARY_NAME.fullmatch(p) for p in file.with_suffix("").parts)
    }


def _module(file: Path) -> str:
    return ".".join(file.with_suffix("").parts).removesuffix(".__init__")


def _django_commands(app: Path) -> dict[str, str]:
    if (directory := django_dir(app)) is None:
        return {}
    manage, prefix = context.read_optional(app / directory / "manage.py"), f"cd {directory} && " * bool(directory.name)
    for name, servers, suffix in (("wsgi.py", _WSGI_SERVERS, ""), ("asgi.py", _ASGI_SERVERS, ":application")):
        files = list(_sources(app / directory, f"{_WRAPPER_MODULE}.py") or _sources(app / directory, f"*/{name}"))
        if not files and "django" in manage:
            files = list(_sources(app / directory, name, f"*/*/{name}"))
        if len(files) > 1:
            files = [file for file in files if re.search(rf"\b{file.parent.name}\.settings", manage)]
        if len(files) == 1:
            return {server: prefix + command.format(_module(files[0]) + suffix) for server, command in servers.items()}
    return {}


def _object_commands(app: Path, *, is_conventional: bool) -> dict[str, str]:
    """Return the commands for an application object, or for a Flask factory. Stronger evidence comes first."""
    searches = (
        (_CONVENTIONAL_FILES, r"(server) = app\.server\b"),
        (_CONVENTIONAL_FILES, rf"(app){_ASSIGNMENT}"),
        (_CONVENTIONAL_FILES, r"(app)\s*,[\w, *]+=\s*fast_app\("),
        (_ENTRY_FILES, r"from [\w.]+ import .*\b(app|application)\b(?! as)"),
        (_OTHER_FILES, rf"(\w+){_ASSIGNMENT}(?:\w+\.)?(?:{_WSGI_CALL}|{_ASGI_CALL}|(?:create|make|get)_app\w*\()"),
        (_OTHER_FILES, r"def (create_app\()\s*(?:\)|\w+(?::[^,=)]+)?\s*=)(?s:.*)\bFlask\("),
    )
    for patterns, definition in searches:
        if is_conventional and patterns != _CONVENTIONAL_FILES:
            break
        for file, text in _sources(app, *patterns).items():
            if match := re.search(f"(?m)^{definition}", text):
                return _server_commands(app, file, text, match[1].replace("(", "()"))
    return {}


def _server_commands(app: Path, file: Path, text: str, name: str) -> dict[str, str]:
    servers = {"uvicorn": _ASGI_SERVERS["uvicorn"], **_WSGI_SERVERS}
    if re.search(_ASGI_CALL, text) or file.name == "asgi.py":
        servers = _ASGI_SERVERS
    elif (re.search(_WSGI_CALL, text) and "asgi" not in text.lower()) or file.name == "wsgi.py":
        servers = _WSGI_SERVERS
    if "gunicorn" in servers and not re.search(r"\bBottle\(", text) and not (app / "gunicorn.conf.py").exists():
        servers = servers | {"gunicorn": _THREADED_GUNICORN}
    prefix, top = "", file.parts[0]
    if len(file.parts) > 1 and str(file) not in _CONVENTIONAL_FILES and not (app / top / "__init__.py").exists():
        prefix = f"PYTHONPATH=$PYTHONPATH:{top} "  # Its modules may import each other without the directory's name.
        file = file.relative_to(top) if len(file.parts) > 2 else file
    target = shlex.quote(f"{_module(file)}:{name}")
    return {server: prefix + command.format(target) for server, command in servers.items()}
