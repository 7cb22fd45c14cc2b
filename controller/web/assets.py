"""Serve the dashboard's static files, and those of pinned npm packages under `vendor/`."""

from __future__ import annotations

import gzip
import hashlib
import re
from pathlib import Path

from starlette.requests import Request
from starlette.responses import Response

_MEDIA_TYPES = {
    ".css": "text/css",
    ".js": "text/javascript",
    ".mjs": "text/javascript",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
}
_NAME = re.compile(r"(?:[\w@][\w.-]{0,99}/){0,8}\w[\w.-]{0,99}", re.ASCII)


class StaticAssets:
    """Files that are compressed once, and that browsers cache until their content changes."""

    def __init__(self, vendor_dir: Path) -> None:
        self._vendor_dir = vendor_dir
        self._files: dict[str, tuple[str, bytes]] = {}

    def url(self, name: str) -> str:
        """Return a URL that changes with the file's content. Raises `OSError`."""
        return f"/static/{name}?v={self._load(name)[0]}"

    async def respond(self, request: Request) -> Response:
        name = request.path_params["name"]
        try:
            version, compressed = self._load(name)
        except OSError:
            return Response("not found\n", 404, media_type="text/plain")
        is_immutable = request.query_params.get("v") == version or name.endswith(".woff2")
        headers = {
            "Cache-Control": "max-age=31536000, immutable" if is_immutable else "no-cache",
            "ETag": f'W/"{version}"',
            "Vary": "Accept-Encoding",
        }
        if request.headers.get("if-none-match") == headers["ETag"]:
            return Response(status_code=304, headers=headers)
        media_type = _MEDIA_TYPES[Path(name).suffix]
        if "gzip" in request.headers.get("accept-encoding", ""):
            return Response(compressed, 200, headers | {"Content-Encoding": "gzip"}, media_type)
        return Response(gzip.decompress(compressed), 200, headers, media_type)

    def _load(self, name: str) -> tuple[str, bytes]:
        if name not in self._files:
            if not _NAME.fullmatch(name) or Path(name).suffix not in _MEDIA_TYPES:
                raise FileNotFoundError(name)
            directory = self._vendor_dir if name.startswith("vendor/") else Path(__file__).parent / "static"
            content = (directory / name.removeprefix("vendor/")).read_bytes()
            self._files[name] = (hashlib.sha256(content).hexdigest()[:12], gzip.compress(content, 6))
        return self._files[name]
