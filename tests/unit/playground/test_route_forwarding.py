"""The process that forwards the host's ports to a playground's nodes."""

import asyncio
from functools import partial

from orch_playground.routes import _relay


def test_a_connection_goes_to_the_first_node_that_accepts_it() -> None:
    """The answer arrives after the client has closed its side, and the node that refused is tried last from now on."""

    async def node(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write((await reader.read()).upper())
        writer.close()

    async def main() -> bytes:
        async with await asyncio.start_server(partial(_relay, addresses), "127.0.0.1", 0) as relay:
            port = relay.sockets[0].getsockname()[1]
            async with await asyncio.start_server(node, "127.0.0.3", port):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"hello")
                writer.write_eof()
                answer = await asyncio.wait_for(reader.read(), 30)
                writer.close()
                return answer

    addresses = ["127.0.0.2", "127.0.0.3"]
    assert asyncio.run(main()) == b"HELLO"
    assert addresses == ["127.0.0.3", "127.0.0.2"]
