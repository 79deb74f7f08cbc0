"""Runs a build on a node: the client side of the protocol in `orch_model.builds.session`."""

from __future__ import annotations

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

#: Receives the progress. If it returns an awaitable, the build waits for that.
OnEvent = Callable[[BuildEvent], object] | None


class WholeContextNeeded(FailedPrecondition):
    """The node cannot build with only the paths that the Dockerfile reads."""


async def report(on_event: OnEvent, event: BuildEvent) -> None:
    """Passes an event on, and waits if its receiver asks for that."""
    handled = on_event(event) if on_event else None
    if inspect.isawaitable(handled):
        await handled


class ClientSession:
    """The client's end of one run.

    Args:
        request: the result of `encode_request`. The session takes the listings out of it once they are sent.
        source: supplies what the node asks for.
        on_event: receives the progress.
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
        #: The entries of each context that the node has yet to ask for, or None for an archive.
        self._unsent = {name: listing["entries"] for name, listing in request.get("folders", {}).items()}
        self._unsent[""] = request.get("context", {}).get("entries")
        self._writing = asyncio.Lock()
        self._write: Callable[[bytes], Awaitable[None]]

    async def run(self, read: Callable[[], Awaitable[bytes]], write: Callable[[bytes], Awaitable[None]]) -> BuildResult:
        """Builds over a connection to a builder, and raises the errors of `Images.build`.

        Args:
            read: returns the next bytes, or none at the end.
            write: sends bytes, or raises `ConnectionError`.
        """
        self._write = write
        try:
            async with first_error_group() as group:
                # Frames are read during an upload, because the builder may stop reading and say why.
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
            with suppress(ConnectionError):  # what the builder has sent says why
                await self._write(frames)

    async def _upload(self, needs: asyncio.Queue[tuple[str, list[int] | None]]) -> None:
        await self._send(protocol.frame(protocol.REQUEST, protocol.encode_json(self._request)))
        for listings in ("context", "folders"):  # they can be large, and a build can take hours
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
        """Fills each write up to the size of a relay's message. A larger one would take a second message."""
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
        """Returns the context and the positions that the node requests. Only listed regular files are sent."""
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
                # Clients of the classic builder compare the whole message.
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
    """Validates an ID or digest. Scripts pass it on to other commands, through --iidfile or standard output."""
    if isinstance(found, str) and found.startswith("sha256:") and found.isascii() and found[7:].isalnum():
        return found
    raise SessionBroken("the node sent an invalid image ID")
