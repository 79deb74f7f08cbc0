"""Runs a build on a node: the client side of the protocol in `orch_model.builds.session`."""

import asyncio
import inspect
import stat
from base64 import b64encode
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from typing import Any

from orch._builds.source import BuildSource
from orch._builds.ssh import SshAgentProxy
from orch_model.builds import session as protocol
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_model.builds.session import SessionBroken
from orch_model.builds.spec import BuildResult
from orch_proto import defaults
from orch_rpc.errors import FailedPrecondition, OrchError, Unavailable, from_call_error
from orch_support.cancellation import first_error_group

#: A callback for the progress events of a build. If it returns an awaitable, the build waits for the awaitable.
type OnEvent = Callable[[BuildEvent], object] | None


class WholeContextNeeded(FailedPrecondition):
    """The node needs the whole build context, but the request listed only the paths that the Dockerfile reads."""


async def report(on_event: OnEvent, event: BuildEvent) -> None:
    """Calls `on_event` with a build event, if there is a callback, and awaits the result if it is awaitable."""
    handled = on_event(event) if on_event else None
    if inspect.isawaitable(handled):
        await handled


class ClientSession:
    """The client's side of the build protocol, for building one platform on one node.

    The session sends the request, uploads the files that the node asks for, answers the node's requests for secrets,
    logins and SSH agents, and receives the progress and the result.

    Args:
        request: the result of `encode_request`. The session removes the listings from it once they are sent.
        source: supplies the files and credentials that the node asks for.
        on_event: called with each progress event.
        logins: the only registries whose logins the node may get, or None for all.
    """

    def __init__(
        self, request: dict[str, Any], source: BuildSource, on_event: OnEvent, logins: Collection[str] | None = None
    ) -> None:
        self._logins = logins
        self._request = request
        self._source = source
        self._on_event = on_event
        self._what = f"cannot build {next(iter(request['names'] or request.get('push', ())), 'the image')}"
        #: The listing of each context whose files the node has not requested yet, by the context's name. The value is
        #: None for a context that is sent as an archive.
        self._unsent = {name: listing["entries"] for name, listing in request.get("folders", {}).items()}
        self._unsent[""] = request.get("context", {}).get("entries")
        self._writing = asyncio.Lock()
        self._write: Callable[[bytes], Awaitable[None]]

    async def run(self, read: Callable[[], Awaitable[bytes]], write: Callable[[bytes], Awaitable[None]]) -> BuildResult:
        """Runs the build over a connection to a builder, and returns the result.

        It raises the same errors as `Images.build`.

        Args:
            read: returns the next bytes from the builder, or empty bytes at the end of the stream.
            write: sends bytes to the builder, or raises `ConnectionError`.
        """
        self._write = write
        try:
            async with first_error_group() as group:
                # Keep reading frames during an upload, because the builder may stop reading and send an error.
                needs: asyncio.Queue[tuple[str, list[int] | None]] = asyncio.Queue(len(self._unsent))
                uploading = group.create_task(self._upload(needs))
                agents = SshAgentProxy(self._source, self._send, group)
                try:
                    return await self._receive(read, needs, agents)
                finally:
                    uploading.cancel()
                    agents.close()
        except SessionBroken as error:
            raise Unavailable(self._what, str(error), "check the orchd log on the node") from error

    async def _receive(
        self,
        read: Callable[[], Awaitable[bytes]],
        needs: asyncio.Queue[tuple[str, list[int] | None]],
        agents: SshAgentProxy,
    ) -> BuildResult:
        buffer = bytearray()
        while data := await read():
            buffer += data
            for kind, content in protocol.take_frames(buffer):
                if kind == protocol.EVENT:
                    await report(self._on_event, _parse_event(protocol.parse_json(content)))
                elif kind == protocol.NEED:
                    needs.put_nowait(self._requested_files(protocol.parse_json(content)))
                elif kind == protocol.QUESTION:
                    answer = await self._answer(protocol.parse_json(content))
                    await self._send(protocol.frame(protocol.ANSWER, protocol.encode_json(answer)))
                elif kind in (protocol.AGENT_OPEN, protocol.AGENT_DATA, protocol.AGENT_CLOSE):
                    await agents.received(kind, content)
                elif kind == protocol.RESULT:
                    return _parse_result(protocol.parse_json(content))
                elif kind == protocol.FAILURE:
                    raise self._failure(protocol.parse_json(content))
        raise SessionBroken("the peer closed the connection")

    async def _send(self, frames: bytes) -> None:
        async with self._writing:
            # The frames that the builder sent before it closed the connection explain why.
            with suppress(ConnectionError):
                await self._write(frames)

    async def _upload(self, needs: asyncio.Queue[tuple[str, list[int] | None]]) -> None:
        await self._send(protocol.frame(protocol.REQUEST, protocol.encode_json(self._request)))
        for listings in ("context", "folders"):  # Free the listings: they can be large, and a build can take hours.
            self._request.pop(listings, None)
        while True:
            context, positions = await needs.get()
            if positions is not None:
                await self._send_files(self._source.files(context, positions))
                continue
            if not self._request["url"]:
                async with aclosing(self._source.archive()) as chunks:
                    async for chunk in chunks:
                        await self._send(protocol.frame(protocol.PART, chunk))
            await self._send(protocol.frame(protocol.LAST))

    async def _send_files(self, chunks: AsyncGenerator[bytes]) -> None:
        """Sends the content of files to the node, batching the frames into writes of up to one relay message.

        A larger write would be split into two messages.
        """
        frames: list[bytes] = []
        size_bytes = 0
        async with aclosing(chunks):
            async for chunk in chunks:
                frame = protocol.frame(protocol.PART if chunk else protocol.LAST, chunk)
                if frames and size_bytes + len(frame) > defaults.RELAY_CHUNK_BYTES:
                    await self._send(b"".join(frames))
                    frames, size_bytes = [], 0
                frames.append(frame)
                size_bytes += len(frame)
        await self._send(b"".join(frames))

    def _requested_files(self, need: object) -> tuple[str, list[int] | None]:
        """Validates the node's request for files, and returns the context's name and the files' positions.

        The positions are indexes into the context's listing, or None for a context that is sent as an archive.

        Raises:
            SessionBroken: the node has asked for anything but listed regular files, or for the same context twice.
        """
        match need:
            case [str(context), list(positions)] if context in self._unsent:
                entries = self._unsent.pop(context)
                if entries is None:
                    return context, None
                if all(_is_file(entries, position) for position in positions):
                    return context, positions
        raise SessionBroken("the node requested a file that is not in the build context")

    async def _answer(self, question: object) -> object:
        match question:
            case [protocol.SECRET, str(name)]:
                secret = await self._source.secret(name)
                return None if secret is None else b64encode(secret).decode()
            case [protocol.LOGIN, str(registry)]:
                is_permitted = self._logins is None or registry in self._logins
                login = await self._source.login(registry) if is_permitted else None
                return None if login is None else [login.username, login.password, login.identity_token]
            case [protocol.AGENT, str(name)]:
                return await self._source.has_agent(name)
        raise SessionBroken("the node sent an invalid question")

    def _failure(self, fields: object) -> OrchError:
        match fields:
            case {"needs_whole_context": True} if self._request.get("is_partial"):
                return WholeContextNeeded(self._what)
            case {"code": str(code), "message": str(message)}:
                error = from_call_error(code, message)
                # Add no prefix for clients of Docker's classic builder, because they compare the whole message.
                return error if self._request.get("classic") else type(error)(self._what, message)
        raise SessionBroken("the node sent an invalid failure")


def _is_file(entries: Sequence[Any], position: object) -> bool:
    return isinstance(position, int) and 0 <= position < len(entries) and stat.S_ISREG(entries[position][1])


def _parse_event(fields: object) -> BuildEvent:
    match fields:
        case [str(kind), int(step), str(text), int(elapsed_s) | float(elapsed_s)]:
            known = next((each for each in BuildEventKind if each.value == kind), BuildEventKind.NOTE)
            return BuildEvent(known, step, text, elapsed_s)
    raise SessionBroken("the node sent an invalid event")


def _parse_result(result: object) -> BuildResult:
    match result:
        case {"id": image_id, "digest": digest, "manifests": dict(manifests), "local_bases": dict(bases), **rest}:
            node = str(rest.get("node", ""))
            return BuildResult(_parse_digest(image_id), _parse_digest(digest) if digest else "", manifests, bases, node)
    raise SessionBroken("the node sent an invalid result")


def _parse_digest(found: object) -> str:
    """Returns an image ID or digest from the node, or raises `SessionBroken` if it is malformed.

    The check matters because scripts pass the value on to other commands, through --iidfile or standard output.
    """
    if isinstance(found, str) and found.startswith("sha256:") and found.isascii() and found[7:].isalnum():
        return found
    raise SessionBroken("the node sent an invalid image ID")
