"""Resumable blob downloads.

A blob is written to `downloads/HEX.part` in the store and kept until its layer is unpacked. An interrupted download
resumes with a Range request. The file is used only after its full digest has been verified. Each pull removes partial
files that are more than a day old.
"""

import contextlib
import fcntl
import hashlib
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import urllib3

from orch_images import digests, files
from orch_images.digests import CHUNK_BYTES
from orch_images.errors import DigestMismatch, ImageError
from orch_images.manifests import Descriptor
from orch_images.registry.client import RegistryClient
from orch_images.registry.errors import RegistryUnreachable
from orch_images.registry.pace import TooSlow, iter_body
from orch_support.text import is_decimal

#: The number of consecutive attempts without progress after which a download fails.
ATTEMPTS = 5
_PAUSE_FIRST_S = 0.2
_STALE_S = 24 * 3600.0


class PullStopped(ImageError):  # noqa: N818
    """Raised in a download whose pull has been cancelled."""


class Downloads:
    """Downloads blobs from registries into a directory of partial files, so that downloads can resume.

    Several processes may use the directory concurrently.

    Args:
        directory: a directory on the store's file system.
        stop: cancels the downloads when set.
    """

    def __init__(self, directory: Path, stop: threading.Event) -> None:
        self._directory = directory
        self._stop = stop
        directory.mkdir(mode=0o700, exist_ok=True)

    def sweep(self) -> None:
        """Removes stale partial downloads."""
        now_s = time.time()
        for path in self._directory.iterdir():
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                if now_s - path.stat().st_mtime > _STALE_S and _try_lock(file):
                    path.unlink()

    def discard(self, blob: Descriptor) -> None:
        """Removes an interrupted download that is no longer needed, unless another pull is using it."""
        path = self._path(blob)
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            if _try_lock(file):
                path.unlink()

    def _path(self, blob: Descriptor) -> Path:
        return self._directory / f"{digests.hex_of(blob.digest)}.part"

    @contextlib.contextmanager
    def fetched(self, client: RegistryClient, blob: Descriptor, progress: Callable[[int], None]) -> Iterator[BinaryIO]:
        """Downloads and verifies a blob, and yields its file. The file is removed if the block succeeds.

        Args:
            client: the client for the blob's repository.
            blob: the blob to download.
            progress: receives the size of each chunk, or a negative count when bytes are discarded.

        Raises:
            RegistryError: the download failed. The partial file is kept for the next attempt.
            DigestMismatch: the content does not match its digest. The file is removed.
        """
        with self._opened(self._path(blob)) as (file, remove):
            is_resumed = os.fstat(file.fileno()).st_size > 0
            digest = self._complete(client, blob, file, progress)
            if digest != blob.digest and is_resumed:
                # The partial file may have been damaged locally, for example by a power failure. Start over once.
                file.truncate(0)
                progress(-blob.size_bytes)
                digest = self._complete(client, blob, file, progress)
            if digest != blob.digest:
                remove()
                raise DigestMismatch(
                    f"the blob {blob.digest} from the registry has the digest {digest}; it was discarded; "
                    "check the registry and its mirrors"
                )
            file.seek(0)
            yield file
            remove()

    @contextlib.contextmanager
    def _opened(self, path: Path) -> Iterator[tuple[BinaryIO, Callable[[], None]]]:
        """Opens and locks the partial file of a download. Yields the file and a function that deletes it.

        If another pull holds the lock, yields a temporary file instead. Waiting would save nothing, because the other
        pull deletes its file, and two images with the same blobs in a different order would deadlock.
        """
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b") as file:
            # The other pull may have finished and removed the file between the open and the lock.
            if _try_lock(file) and os.fstat(file.fileno()).st_nlink:
                yield file, lambda: path.unlink(missing_ok=True)
                return
        with tempfile.TemporaryFile(dir=self._directory) as temporary:
            yield temporary, lambda: None

    def _complete(
        self,
        client: RegistryClient,
        blob: Descriptor,
        file: BinaryIO,
        progress: Callable[[int], None],
    ) -> str:
        """Downloads the rest of a blob and returns the digest of the whole file."""
        file.seek(0)
        hashing = hashlib.sha256()
        received = 0
        while data := file.read(min(CHUNK_BYTES, blob.size_bytes - received)):
            hashing.update(data)
            received += len(data)
        progress(received)
        files.require_space(self._directory, blob.size_bytes - received)
        failures = 0
        while received < blob.size_bytes:
            before = received
            try:
                response, resumes = client.blob(blob, received)
                try:
                    if not resumes:  # The registry has ignored the Range header and sends the whole blob.
                        progress(-received)
                        hashing = hashlib.sha256()
                        received = 0
                    file.seek(received)
                    _check_length(response, blob, received)
                    for data in iter_body(response, blob.size_bytes - received):
                        if self._stop.is_set():
                            raise PullStopped("the pull was stopped")
                        file.write(data)
                        hashing.update(data)
                        received += len(data)
                        progress(len(data))
                finally:
                    response.close()
                reason: object = "the connection closed early"
            except (urllib3.exceptions.HTTPError, ConnectionError, TimeoutError, TooSlow) as error:
                reason = error
            if received < blob.size_bytes:
                # A transfer that was too slow does not count as progress, or a registry could keep the pull alive with
                # a few bytes at a time.
                has_progressed = received > before and not isinstance(reason, TooSlow)
                failures = 0 if has_progressed else failures + 1
                if failures >= ATTEMPTS:
                    raise RegistryUnreachable(
                        f"cannot download {blob.digest[:19]}: {' '.join(str(reason).split())[:200]}, "
                        f"{failures} times in a row after {received} of {blob.size_bytes} bytes; try again "
                        "later to resume the download"
                    )
                self._stop.wait(_PAUSE_FIRST_S * 2**failures)
        file.truncate(blob.size_bytes)
        file.flush()
        return f"sha256:{hashing.hexdigest()}"


def _check_length(response: urllib3.BaseHTTPResponse, blob: Descriptor, offset: int) -> None:
    """Rejects a response whose length contradicts the manifest, because retrying would not help."""
    length = response.headers.get("Content-Length", "")
    if is_decimal(length) and offset + int(length) != blob.size_bytes:
        raise DigestMismatch(
            f"the registry reports {offset + int(length)} bytes for {blob.digest[:19]}, but the image's "
            f"manifest says {blob.size_bytes}; push the image again"
        )


def _try_lock(file: BinaryIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
