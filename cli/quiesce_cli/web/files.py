"""What browsers load besides data: the static files of the status page and of Studio, and the page for a refusal."""

import base64
import gzip
import hashlib
import html
import mimetypes
import re
import zipfile
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

from starlette.datastructures import Headers
from starlette.responses import HTMLResponse, Response

from quiesce.errors import FileUnusable
from quiesce_cli.web.requests import HttpError

# Forbids loading resources from other hosts, and embedding the page in a frame.
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'{script_hashes}; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_PAGE_DIRECTORY = Path(__file__).with_name("page")
_REFUSAL_PAGE = """<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>Quiesce</title>
<h1>Quiesce has refused the request</h1>
<p role="alert">{message}</p>
</html>
"""


class _PageFile(NamedTuple):
    gzipped_content: bytes
    media_type: str
    etag: str


class PageFiles:
    """The page's static files, held in memory and keyed by URL path. index.html is served at the empty path."""

    def __init__(self, directory: Path = _PAGE_DIRECTORY) -> None:
        self._security_policy = _build_security_policy((directory / "index.html").read_bytes())
        self._files: dict[str, _PageFile] = {}
        for path in directory.rglob("*.*"):
            content = path.read_bytes()
            media_type = mimetypes.guess_type(path.name)[0] or "application/octet-stream"
            etag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
            name = path.relative_to(directory).as_posix()
            url_path = "" if name == "index.html" else f"status/{name}"
            self._files[url_path] = _PageFile(gzip.compress(content, mtime=0), media_type, etag)

    def serve_file(self, path: str, headers: Headers) -> Response | None:
        """Return a response for a static file, honoring ETags and gzip support, or None if the path is unknown."""
        if path not in self._files:
            return None
        content, media_type, etag = self._files[path]
        # `no-cache` makes the browser revalidate its copy every time, so an upgrade takes effect immediately.
        response_headers = {
            "ETag": etag,
            "Cache-Control": "no-cache",
            "Content-Security-Policy": self._security_policy,
            "Vary": "Accept-Encoding",
        }
        if headers.get("if-none-match") == etag:
            return Response(None, HTTPStatus.NOT_MODIFIED, response_headers)
        if "gzip" in headers.get("accept-encoding", ""):
            return Response(
                content, HTTPStatus.OK, response_headers | {"Content-Encoding": "gzip"}, media_type=media_type
            )
        return Response(gzip.decompress(content), HTTPStatus.OK, response_headers, media_type=media_type)


def _build_security_policy(page: bytes) -> str:
    """Return a content security policy that allows the inline scripts of `page`, and no other inline scripts."""
    digests = [hashlib.sha256(script).digest() for script in re.findall(rb"<script>(.*?)</script>", page, re.DOTALL)]
    script_hashes = "".join(f" 'sha256-{base64.b64encode(digest).decode()}'" for digest in digests)
    return _CONTENT_SECURITY_POLICY.format(script_hashes=script_hashes)


class Studio:
    """Serves OrientDB Studio's static files from its official ZIP archive."""

    def __init__(self, archive: Path) -> None:
        """Load the files into memory.

        Raises:
            FileUnusable: the file is unreadable, or is not a Studio archive.
        """
        try:
            with zipfile.ZipFile(archive) as files:
                names = [
                    name for name in files.namelist() if name.startswith("www/") and not name.endswith(("/", ".map"))
                ]
                self._files = {name.removeprefix("www/"): files.read(name) for name in names}
        except (OSError, zipfile.BadZipFile) as error:
            raise FileUnusable(file=archive, detail=error) from None
        if "index.html" not in self._files:
            raise FileUnusable(file=archive, detail="it is not an OrientDB Studio archive (www/index.html is missing)")

    def serve_file(self, name: str) -> Response:
        """Return a response with the named file. Raises HttpError if it does not exist."""
        content = self._files.get(name)
        if content is None:
            raise HttpError(HTTPStatus.NOT_FOUND, f"File not found in Studio: {name[:200]}")
        media_type = mimetypes.guess_type(name)[0] or "application/octet-stream"
        # Forbid framing to prevent clickjacking.
        return Response(content, HTTPStatus.OK, {"X-Frame-Options": "DENY"}, media_type=media_type)


def build_refusal_page(error: HttpError) -> Response:
    """Return an error as a page for a person. It loads no files, because they might be refused too."""
    message = re.sub(r"`([^`]*)`", r"<code>\1</code>", html.escape(error.content))
    page = _REFUSAL_PAGE.format(message=message)
    headers = {**(error.headers or {}), "Content-Security-Policy": _build_security_policy(b"")}
    return HTMLResponse(page, error.status, headers)
