"""A `BuildSource` that supplies a build with the files, secrets, SSH agents and logins of the client's machine."""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from typing import override

from orch._builds.inputs import local_inputs
from orch._builds.listing import Entry, list_directory, read_bytes, read_ignore_rules
from orch._builds.source import BuildListing, BuildSource
from orch._builds.used_paths import UsedPaths
from orch._local_logins import local_login
from orch_model.builds.session import DOCKERFILE_BYTES_MAX, PART_BYTES
from orch_model.builds.spec import Build, decode_dockerfile
from orch_model.images.registries import registry_of
from orch_proto.node_pb2 import RegistryLogin
from orch_rpc.errors import InvalidArgument

#: Windows lacks O_NOFOLLOW, and only Windows has O_BINARY.
_READ_FLAGS = os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
_BATCH_CHUNKS = 1024


@asynccontextmanager
async def local_source(build: Build, *, with_logins: bool = False) -> AsyncIterator[_LocalSource]:
    """Yields a `BuildSource` that serves a build's directories, Git URLs, secrets and SSH agents from this machine.

    With `with_logins`, the source also supplies the local user's logins for the registries to which the build pushes
    its image or its cache.

    Raises:
        InvalidArgument: a secret is missing, a repository cannot be fetched, or a key cannot be loaded.
    """
    require_secrets(build)
    with ExitStack() as cleanup:
        fetched = await _in_thread(lambda stop: cleanup.enter_context(local_inputs(build, stop)))
        yield _LocalSource(fetched, await asyncio.to_thread(_push_logins, build) if with_logins else {})


def _push_logins(build: Build) -> dict[str, RegistryLogin]:
    logins = {}
    for registry in set(map(registry_of, (*build.pushed_names, *build.cache_to))):
        # An unreadable login for a cache's registry must not fail the build. The node reports a missing login.
        with suppress(InvalidArgument):
            if login := local_login(registry):
                logins[registry] = login
    return logins


def require_secrets(build: Build) -> None:
    """Checks that the content of every build secret in the stack file is available, or raises `InvalidArgument`."""
    if build.secret_problems:
        raise InvalidArgument(f"cannot build {build.image}", "\n".join(build.secret_problems))


async def _in_thread[T](work: Callable[[threading.Event], T]) -> T:
    """Runs a blocking function in a thread, and returns its result.

    If the caller is cancelled, the event that was passed to `work` is set, and the cancellation waits until `work` has
    returned.
    """
    stop = threading.Event()
    running = asyncio.get_running_loop().run_in_executor(None, work, stop)
    try:
        return await asyncio.shield(running)
    finally:
        stop.set()
        await asyncio.gather(running, return_exceptions=True)


class _LocalSource(BuildSource):
    def __init__(self, build: Build, logins: Mapping[str, RegistryLogin]) -> None:
        self._build = build
        self._logins = logins
        self._directories = {"": build.context, **build.directories}
        self._entries: dict[str, list[Entry]] = {}
        self.has_credentials = bool(build.secrets or build.agents or logins)

    @override
    async def dockerfile(self) -> tuple[str, str]:
        build = self._build
        if build.inline:
            return "", build.inline
        path = build.dockerfile_path
        advice = "create a Dockerfile, or select one with `orch build --file` or with build.dockerfile"
        data = await asyncio.to_thread(read_bytes, path, DOCKERFILE_BYTES_MAX, advice)
        try:
            return _relative_path(path, build.context), decode_dockerfile(data)
        except ValueError as error:
            raise InvalidArgument(f"cannot build with {path}", *error.args) from error

    @override
    async def listing(self, context: str, paths: Sequence[str] | None) -> BuildListing:
        return await _in_thread(lambda stop: self._list(context, paths, stop))

    def _list(self, context: str, paths: Sequence[str] | None, stop: threading.Event) -> BuildListing:
        directory = self._directories[context]
        if not directory:
            return BuildListing()
        if not os.path.isdir(directory):
            raise InvalidArgument(f"cannot build from {directory}", "no such directory", "correct the path")
        dockerfile = os.path.join(directory, "Dockerfile") if context else self._build.dockerfile_path
        used = None if paths is None else UsedPaths(directory, [*paths])
        self._entries[context] = list_directory(directory, read_ignore_rules(directory, dockerfile), used, stop)
        return BuildListing(self._entries[context], directory, _cache_owner())

    @override
    async def files(self, context: str, positions: Sequence[int]) -> AsyncGenerator[bytes]:
        paths = [f"{self._directories[context]}/{self._entries[context][at][0]}" for at in positions]
        with closing(_chunks(paths)) as chunks:
            while batch := await _in_thread(lambda _stop: _next_batch(chunks)):
                for chunk in batch:
                    yield chunk

    @override
    async def secret(self, name: str) -> bytes | None:
        return self._build.secrets.get(name)

    @override
    async def login(self, registry: str) -> RegistryLogin | None:
        return self._logins.get(registry)

    @override
    async def has_agent(self, name: str) -> bool:
        return name in self._build.agents

    @override
    async def agent(self, name: str, requests: AsyncIterable[bytes]) -> AsyncGenerator[bytes]:
        reader, writer = await asyncio.open_unix_connection(self._build.agents[name])

        async def send() -> None:
            with suppress(OSError):  # The SSH agent has exited, which also ends the read loop below.
                async for data in requests:
                    writer.write(data)
                    await writer.drain()

        sending = asyncio.create_task(send())
        try:
            while data := await reader.read(PART_BYTES):
                yield data
        finally:
            sending.cancel()
            writer.close()


def _relative_path(path: str, directory: str) -> str:
    return os.path.relpath(path, directory) if path.startswith(directory + os.sep) else path


def _chunks(paths: Sequence[str]) -> Generator[bytes]:
    for path in paths:
        try:
            with open(os.open(path, _READ_FLAGS), "rb", buffering=0) as file:
                while data := file.read(PART_BYTES):
                    yield data
        except OSError as error:
            why = error.strerror or str(error)
            raise InvalidArgument(f"cannot read {path}", why, "fix it, or exclude it in .dockerignore") from error
        yield b""


def _next_batch(chunks: Generator[bytes]) -> list[bytes]:
    """Returns the next batch of file chunks, or an empty list at the end.

    Chunks are read in batches because switching threads takes longer than reading a small file.
    """
    batch = []
    size_bytes = 0
    for chunk in chunks:
        batch.append(chunk)
        size_bytes += len(chunk)
        if size_bytes >= PART_BYTES or len(batch) >= _BATCH_CHUNKS:
            break
    return batch


def _cache_owner() -> str:
    """Returns the user's random secret under which nodes cache build contexts, and creates it on first use.

    If the secret cannot be read or created, the result is an empty string, which disables the cache.
    """
    base = os.environ.get("XDG_CACHE_HOME", "") or os.path.join(os.path.expanduser("~"), ".cache")
    path = os.path.join(base, "orch", "builder-id")
    try:
        with open(path, encoding="ascii") as stream:
            return stream.read(64)
    except FileNotFoundError:
        return _create_cache_owner(path)
    except OSError, ValueError:
        return ""


def _create_cache_owner(path: str) -> str:
    secret = os.urandom(32).hex()
    try:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as stream:
            stream.write(secret)
    except OSError:  # a concurrent build created it first, or the directory is not writable
        return ""
    return secret
