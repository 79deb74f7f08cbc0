"""Serves the web UI's static files. Each file is compressed on its first request, and then cached."""

import gzip
import hashlib
from functools import cache
from pathlib import Path
from typing import Final

from aiohttp import web

_DIRECTORY: Final = Path(__file__).with_name("static")
_TYPES: Final = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}


@cache
def _paths() -> dict[str, Path]:
    paths = {f"/{path.relative_to(_DIRECTORY)}": path for path in _DIRECTORY.rglob("*") if path.is_file()}
    return paths | {"/": _DIRECTORY / "index.html"}


@cache
def _load(path: Path, _modified_ns: int) -> tuple[bytes, bytes, str]:
    """Returns a file's content, its compressed content and its ETag."""
    content = path.read_bytes()
    return content, gzip.compress(content), f'W/"{hashlib.sha256(content).hexdigest()[:32]}"'


async def serve_file(request: web.Request) -> web.Response:
    """Responds with a static file of the web UI.

    Browsers must revalidate it by its ETag on every load, so they never mix files from two versions of orch.
    """
    if (path := _paths().get(request.path)) is None:
        raise web.HTTPNotFound
    content, compressed, etag = _load(path, path.stat().st_mtime_ns)
    headers = {"ETag": etag, "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}
    if request.headers.get("If-None-Match") == etag:
        return web.Response(status=304, headers=headers)
    if "gzip" in request.headers.get("Accept-Encoding", ""):
        content = compressed
        headers["Content-Encoding"] = "gzip"
    content_type = _TYPES.get(path.suffix, "text/plain")
    return web.Response(body=content, headers=headers, content_type=content_type, charset="utf-8")
