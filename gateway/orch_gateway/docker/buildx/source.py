"""The `BuildSource` that fetches a build's inputs from buildx. It never reads the gateway's own files."""

import posixpath
import stat
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, closing
from typing import override

from orch import Build, BuildListing, BuildSource, FailedPrecondition, InvalidArgument
from orch_gateway.docker.buildx.options import LOCAL
from orch_gateway.docker.buildx.progress import JobProgress
from orch_gateway.docker.buildx.session import BuildxSession
from orch_gateway.docker.buildx.transfer import DirectoryTransfer
from orch_model.builds.session import DOCKERFILE_BYTES_MAX, IGNORE_BYTES_MAX
from orch_model.builds.spec import decode_dockerfile
from orch_proto.node_pb2 import RegistryLogin

#: The names under which buildx offers the main context's directory and the Dockerfile's directory.
_CONTEXT, _DOCKERFILE = "context", "dockerfile"


class BuildxSource(BuildSource):
    """Supplies a build with its Dockerfile, contexts, secrets and logins by fetching them from buildx.

    The caller must close it.

    Args:
        build: the translated build request.
        options: the request's frontend options, which say where the files are.
        session: the buildx session of this build's job.
        find_session: returns a session by ID. Targets that use the same directory share an additional session.
        progress: receives a progress step for each transfer.
    """

    has_credentials = True

    def __init__(
        self,
        build: Build,
        options: Mapping[str, str],
        session: BuildxSession,
        *,
        find_session: Callable[[str], Awaitable[BuildxSession]],
        progress: JobProgress,
    ) -> None:
        self._build = build
        self._options = options
        self._session = session
        self._find_session = find_session
        self._progress = progress
        self._transfers: dict[str, DirectoryTransfer] = {}

    def close(self) -> None:
        """Ends the transfers that are still open."""
        for transfer in self._transfers.values():
            transfer.close()

    @override
    async def dockerfile(self) -> tuple[str, str] | None:
        """Fetches the Dockerfile from buildx, and returns its name and text.

        Returns None if the Dockerfile is inside an archive or a URL context.
        """
        if "context" in self._options and "dockerfilekey" not in self._options:
            return None
        name = self._build.dockerfile
        data = await self._read_file(_DOCKERFILE, name, DOCKERFILE_BYTES_MAX)
        if data is None:
            raise InvalidArgument(f"cannot read {name}", "no such file", "create it, or select another with --file")
        try:
            return name, decode_dockerfile(data)
        except ValueError as error:
            raise InvalidArgument(f"cannot build with {name}", *error.args) from error

    @override
    async def listing(self, context: str, paths: Sequence[str] | None) -> BuildListing | None:
        """Lists the files of a build context on the client, and keeps the transfer open for `files`.

        `context` is the name of a named context, or "" for the main context. `paths` restricts the listing, unless it
        is None. Returns None if the context is not a directory on the client.
        """
        location = self._build.named[context] if context else self._options.get("context", LOCAL + _CONTEXT)
        if not location.startswith(LOCAL):
            return None
        directory, what = location.removeprefix(LOCAL), f"build context {context}".rstrip()
        await self._progress.start(context, f"[internal] load {what}")
        ignored = None
        if not context:
            ignored = await self._read_file(_DOCKERFILE, f"{self._build.dockerfile}.dockerignore", IGNORE_BYTES_MAX)
        if ignored is None:
            ignored = await self._read_file(directory, ".dockerignore", IGNORE_BYTES_MAX)
        session = await self._session_of(directory)
        if paths is not None and not paths:  # given no paths at all, buildx would list everything
            paths = [".dockerignore"]
        call = session.diff_copy(directory, paths=paths or (), excluded=_patterns(ignored or b""))
        if context in self._transfers:  # left over from an earlier attempt that never asked for files
            self._transfers[context].close()
        transfer = self._transfers[context] = DirectoryTransfer(call, f"the {what}")
        await transfer.read_listing()
        # The listing has no owner, so the node caches nothing. buildx sends neither the directory's full path nor
        # change times, so another directory's file with the same size and mtime would pass as unchanged.
        return BuildListing(transfer.entries, "from buildx")

    @override
    async def files(self, context: str, positions: Sequence[int]) -> AsyncGenerator[bytes]:
        """Yields the content of the files at `positions` in a context's listing, then ends the transfer."""
        with closing(self._transfers[context]) as transfer:
            async with aclosing(transfer.files(positions)) as chunks:
                async for chunk in chunks:
                    yield chunk
        await self._progress.complete(context)

    @override
    def archive(self) -> AsyncGenerator[bytes]:
        """Yields the context archive that the client reads from its standard input."""
        return self._session.upload(self._options["context"])

    @override
    async def secret(self, name: str) -> bytes | None:
        """Returns a secret that was passed with ``--secret``, or None if there is no such secret."""
        return await self._session.secret(name)

    @override
    async def login(self, registry: str) -> RegistryLogin | None:
        """Returns the client's ``docker login`` credentials for a registry, or None.

        If the client's credential helper fails, that is only a warning, so that public images can still be pulled.
        """
        try:
            return await self._session.login(registry)
        except FailedPrecondition as error:
            await self._progress.warn(str(error))
            return None

    @override
    async def has_agent(self, name: str) -> bool:
        """Returns whether an SSH agent with this name was passed with ``--ssh``."""
        return await self._session.has_agent(name)

    @override
    def agent(self, name: str, requests: AsyncIterable[bytes]) -> AsyncGenerator[bytes]:
        """Forwards requests to an SSH agent that was passed with ``--ssh``, and yields its replies."""
        return self._session.agent(name, requests)

    async def _session_of(self, directory: str) -> BuildxSession:
        shared = self._options.get(f"local-sessionid:{directory}")
        return await self._find_session(shared) if shared else self._session

    async def _read_file(self, directory: str, path: str, limit_bytes: int) -> bytes | None:
        call = (await self._session_of(directory)).diff_copy(directory, paths=[path])
        with closing(DirectoryTransfer(call, path)) as transfer:
            await transfer.read_listing()
            # The listing contains the file itself, or the symlinks that lead to it followed by their target.
            files = [position for position, entry in enumerate(transfer.entries) if stat.S_ISREG(entry[1])]
            is_directory = any(entry[0] == path and stat.S_ISDIR(entry[1]) for entry in transfer.entries)
            if not files or is_directory:
                return None
            data = bytearray()
            async with aclosing(transfer.files(files[:1])) as chunks:
                async for chunk in chunks:
                    data += chunk
                    if len(data) > limit_bytes:
                        why = f"it is larger than {limit_bytes} bytes"
                        raise InvalidArgument(f"cannot use {path}", why, "use a smaller file")
            return bytes(data)


def _patterns(ignore_file: bytes) -> list[str]:
    """Parses a ``.dockerignore`` into normalised patterns, which buildx matches against relative paths."""
    patterns = []
    for line in ignore_file.decode("utf-8-sig", "replace").splitlines():
        text = line.strip()
        if not text or line.startswith("#"):
            continue
        negation = "!" if text.startswith("!") else ""
        if path := posixpath.normpath(text.removeprefix("!").strip()).lstrip("/"):
            patterns.append(negation + path)
    return patterns
