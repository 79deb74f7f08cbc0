"""Downloads URLs for ADD, with a size limit and checksum verification.

Source: Dockerfile reference, ADD. The file gets mode 0600 and the server's modification time. If the destination is a
directory, the file name comes from the URL's path.
"""

import email.utils
import hashlib
import http.client
import os
import posixpath
import re
import secrets
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

from orch_builder.errors import BuildError
from orch_images.layers.safe_path import is_plain_name

FETCH_BYTES_MAX = 4 * 1024**3
#: How long to wait for data from the server.
FETCH_TIMEOUT_S = 60.0
_CHUNK_BYTES = 1024 * 1024
_CHECKSUM = re.compile(r"sha256:[0-9a-f]{64}\Z")


# The file and FTP handlers are omitted, so that redirects can only lead to HTTP or HTTPS.
_HANDLERS = (
    urllib.request.ProxyHandler,
    urllib.request.UnknownHandler,
    urllib.request.HTTPHandler,
    urllib.request.HTTPSHandler,
    urllib.request.HTTPDefaultErrorHandler,
    urllib.request.HTTPRedirectHandler,
    urllib.request.HTTPErrorProcessor,
)


def is_remote(word: str) -> bool:
    """Returns whether a source of ADD is an HTTP or HTTPS URL."""
    return word.lower().startswith(("http://", "https://"))


def is_checksum(text: str) -> bool:
    """Returns whether a --checksum value is in a supported format."""
    return bool(_CHECKSUM.match(text))


def file_name(url: str) -> str:
    """Returns the file name in a URL, or "" if it has none."""
    name = urllib.parse.unquote(posixpath.basename(urllib.parse.urlsplit(url).path))
    return name if is_plain_name(name) else ""


def fetch(url: str, directory: Path, *, checksum: str) -> Path:
    """Downloads `url` to a new file in `directory` and returns its path.

    Raises:
        BuildError: the download failed, is too large, or does not match a non-empty `checksum`.
    """
    opener = urllib.request.OpenerDirector()
    for handler in _HANDLERS:
        opener.add_handler(handler())
    request = urllib.request.Request(url, headers={"User-Agent": "orch"})  # noqa: S310 - the caller allows only HTTP(S)
    target = directory / secrets.token_hex(8)
    total = hashlib.sha256()
    try:
        with opener.open(request, timeout=FETCH_TIMEOUT_S) as response, target.open("xb") as file:
            received = 0
            while data := response.read(_CHUNK_BYTES):
                received += len(data)
                if received > FETCH_BYTES_MAX:
                    raise BuildError(f"ADD {url}: it is larger than {FETCH_BYTES_MAX >> 30} GiB; fetch it in a RUN")
                total.update(data)
                file.write(data)
            expected = response.headers.get("Content-Length", "")
            modified = response.headers.get("Last-Modified", "")
    except (OSError, ValueError, http.client.HTTPException) as error:
        target.unlink(missing_ok=True)
        if isinstance(error, urllib.error.HTTPError):
            error.close()
        raise BuildError(f"ADD {url}: download failed: {error}; check the URL and the network") from error
    if expected.isdecimal() and int(expected) != received:
        raise BuildError(f"ADD {url}: {received} of {expected} bytes arrived; build again")
    digest = f"sha256:{total.hexdigest()}"
    if checksum and digest != checksum:
        raise BuildError(f"ADD {url}: its digest is {digest}, not {checksum}; correct --checksum if the file is right")
    target.chmod(0o600)
    mtime_s = _seconds(modified)
    os.utime(target, (mtime_s, mtime_s))
    return target


def _seconds(modified: str) -> int:
    try:
        return max(0, int(email.utils.parsedate_to_datetime(modified).timestamp()))
    except TypeError, ValueError, OverflowError:
        return 0
