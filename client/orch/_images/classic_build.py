"""Runs a classic build, whose context is an archive. Only the builder looks into it, and no local file is read."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Sequence
from contextlib import aclosing

from orch._builds.session import parse_event, parse_image_id
from orch._connection.connection import Connection
from orch._images.transfer import outputs
from orch_model.builds import session as protocol
from orch_model.builds.events import BuildEvent
from orch_model.builds.spec import Build
from orch_proto.node_pb2 import ImageBuildCall, RegistryLogin, RelayCall
from orch_rpc.errors import Unavailable


async def build_archive(
    connection: Connection, build: Build, archive: AsyncIterable[bytes], logins: Sequence[RegistryLogin], node: str
) -> AsyncGenerator[BuildEvent | str]:
    """Implements `Images.build_archive`."""
    names = [name for name in (build.image, *build.tags) if name]
    request = {"version": protocol.VERSION, "classic": True, "progress": True, "names": names, **build.options}
    request |= {"url": build.context, "file": build.dockerfile}
    request["logins"] = {each.registry: [each.username, each.password, each.identity_token] for each in logins}
    needed = asyncio.Event()
    buffer = bytearray()
    image_id = ""
    problem = "the builder exited without a result"

    async def frames() -> AsyncIterator[bytes]:
        yield protocol.frame(protocol.REQUEST, protocol.encode_json(request))
        await needed.wait()  # a write to a builder that has refused the request would hide its reason
        async for chunk in archive:
            yield protocol.frame(protocol.PART, chunk)
        yield protocol.frame(protocol.LAST)

    name = next(iter(names), "")
    call = RelayCall(image_build=ImageBuildCall(name=name))
    action = f"build {name or 'the image'}"
    try:
        async with aclosing(outputs(connection, call, action, node, upload=frames())) as messages:
            async for output in messages:
                buffer += output.data
                for kind, content in protocol.take_frames(buffer):
                    if kind == protocol.NEED:
                        needed.set()
                    elif kind == protocol.EVENT:
                        yield parse_event(protocol.parse_json(content))
                    elif kind == protocol.RESULT:
                        image_id = parse_image_id(protocol.parse_json(content))
    except protocol.SessionBroken as error:
        problem = str(error)
    if not image_id:
        raise Unavailable(f"cannot {action}", problem, "check the orchd log on the node")
    yield image_id
