"""Exposes build secrets as files on a tmpfs while a step runs.

Each build has a private directory for these files, and holds a lock on it. If the build is killed, the next build or
the agent finds the directory unlocked and removes it.
"""

import contextlib
import fcntl
import os
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path

from orch_builder.errors import BuildError
from orch_images import files
from orch_kernel.private_root import outside
from orch_model.builds.dockerfile.mount_specs import MountSpec

#: The same limit as for cluster secrets and in Docker.
SECRET_BYTES_MAX = 500 * 1024
DEFAULT_DIRECTORY = Path("/dev/shm")  # noqa: S108 - a tmpfs, and the directory created there is private
#: The prefix of the private directories. It is short because they also hold sockets, whose paths have at most 107
#: bytes.
_PREFIX = "orch-tmp-"
_TRY_LOCK = fcntl.LOCK_EX | fcntl.LOCK_NB

#: Returns a secret by ID, or None if the client does not have it.
type FindSecret = Callable[[str], bytes | None]


class SecretFiles:
    """Provides the secrets of one build to its RUN steps, as bytes or as temporary files."""

    def __init__(self, find: FindSecret, directory: Path) -> None:
        """Gets secrets from `find`. Files are created in `directory`."""
        self._find = find
        self._directory = directory

    @property
    def directory(self) -> Path:
        """The build's private directory, which also holds its SSH agent sockets."""
        return self._directory

    def content(self, name: str) -> bytes | None:
        """Returns a secret by ID, or None if it was not provided. Raises `BuildError` if it is too large."""
        content = self._find(name)
        if content and len(content) > SECRET_BYTES_MAX:
            raise BuildError(f"the secret {name} has more than {SECRET_BYTES_MAX} bytes; use a smaller one")
        return content

    @contextlib.contextmanager
    def file(self, spec: MountSpec) -> Iterator[Path]:
        """Yields a temporary file with the secret, owner and mode that `spec` requests."""
        self._directory.mkdir(exist_ok=True)
        path = self._directory / secrets.token_hex(8)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(self.content(spec.id) or b"")
                os.fchown(file.fileno(), spec.uid, spec.gid)
                os.fchmod(file.fileno(), 0o400 if spec.mode is None else spec.mode)
            yield path
        finally:
            path.unlink(missing_ok=True)


@contextlib.contextmanager
def open_secrets(find: FindSecret, parent: Path | None) -> Iterator[SecretFiles]:
    """Yields a build's secrets, backed by a private directory under the tmpfs `parent`."""
    with private_directory(parent or DEFAULT_DIRECTORY) as directory:
        yield SecretFiles(find, directory)


@contextlib.contextmanager
def private_directory(parent: Path) -> Iterator[Path]:
    """Creates and yields a private directory under `parent`, and removes it afterwards.

    The directory is locked while it is in use, so that `sweep` leaves it alone. It can itself be the `parent` of
    another private directory.
    """
    sweep(parent)
    directory = parent / f"{_PREFIX}{secrets.token_hex(4)}"
    with contextlib.ExitStack() as exit_stack:
        with _locked(parent, fcntl.LOCK_SH):  # keeps `sweep` away until the new directory is locked
            directory.mkdir(mode=0o700)
            exit_stack.enter_context(_locked(directory, fcntl.LOCK_SH))
        try:
            yield directory
        finally:
            outside(lambda: files.remove_tree(directory))


def sweep(parent: Path) -> None:
    """Removes the secret directories that killed builds left under `parent`."""
    for directory in parent.glob(f"{_PREFIX}*"):
        # An OSError means that the directory's build still holds the lock, or is removing the directory.
        with contextlib.suppress(OSError), _locked(parent, _TRY_LOCK), _locked(directory, _TRY_LOCK):
            files.remove_tree(directory)


@contextlib.contextmanager
def _locked(directory: Path, operation: int) -> Iterator[None]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, operation)
        yield
    finally:
        os.close(descriptor)
