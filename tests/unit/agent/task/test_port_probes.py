"""HTTP and TCP health checks against real servers, including hostile ones."""

import asyncio
import itertools
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from orch_agent.task.connections import connect_inside
from orch_agent.task.health import plan_health
from orch_agent.task.port_probes import probe_port
from orch_images.model import HealthCheck
from orch_proto.types_pb2 import HealthConfig

OK = b"HTTP/1.1 200 hunter2\r\n\r\nhunter2"


def probe(chunks: Iterable[bytes], *, address: str = "127.0.0.1", hang: bool = False) -> tuple[bool, str]:
    """Checks a server that sends these chunks, and then closes the connection unless it should hang."""
    requests = []

    async def run() -> tuple[bool, str]:
        finished = asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            requests.append(await reader.readuntil(b"\r\n\r\n"))
            with suppress(OSError):
                for chunk in chunks:
                    writer.write(chunk)
                    await writer.drain()
                    await asyncio.sleep(0)
                await reader.read(1 if hang else 0)
            writer.close()
            finished.set()

        async with await asyncio.start_server(serve, address, 0) as server:
            port = server.sockets[0].getsockname()[1]
            result = await probe_port(partial(connect_inside, None, ["127.0.0.9"]), port, "/a?b", 0.3 if hang else 20)
            await finished.wait()
            return result

    passed, output = asyncio.run(run())
    assert [request.partition(b":")[0] for request in requests] == [b"GET /a?b HTTP/1.1\r\nHost"]
    assert "hunter2" not in output
    return passed, output


@pytest.mark.parametrize(
    ("chunks", "passes", "output"),
    [
        ([OK], True, "status 200"),
        ([bytes([byte]) for byte in OK], True, "status 200"),
        ([b"HTTP/1.0 302 Found\r\nLocation: /hunter2\r\n\r\n"], True, "status 302"),
        ([b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n", OK], True, "status 200"),
        ([b"HTTP/1.1 503 hunter2\r\n\r\n", OK], False, "status 503"),
        ([b"HTTP/1.1 404\r\n\r\n"], False, "status 404"),
        ([b"SSH-2.0-hunter2\r\n"], False, "did not answer with HTTP"),
        ([], False, "did not answer with HTTP"),
        (itertools.chain([OK], itertools.repeat(b"x" * 65536)), True, "status 200"),
        (itertools.repeat(b"HTTP/1.1 100 Continue\r\n\r\n"), False, "did not answer with HTTP"),
        (itertools.repeat(b"H"), False, "did not answer with HTTP"),
    ],
)
def test_the_status_decides(chunks: Iterable[bytes], output: str, *, passes: bool) -> None:
    """One request is sent, endless responses end the check, and the output quotes nothing."""
    passed, text = probe(chunks)
    assert passed == passes
    assert text.endswith(output)


def test_a_response_in_many_pieces_is_read_to_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that renders a page bit by bit would otherwise log a broken pipe for each check."""
    monkeypatch.setattr("orch_agent.task.port_probes._BODY_WAIT_S", 20)
    pieces = iter([OK, *[b"x" * 10] * 200])
    assert probe(pieces)[0]
    assert not list(pieces)


def test_a_stalled_agent_does_not_blame_the_task() -> None:
    """The agent stands still for longer than the timeout, and only then sends its request."""

    async def connect(_port: int) -> socket.socket:
        time.sleep(1.1)  # noqa: ASYNC251 - the stall
        await asyncio.sleep(0.01)
        return ours

    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.settimeout(0)
        theirs.sendall(OK)
        theirs.shutdown(socket.SHUT_WR)
        assert asyncio.run(probe_port(connect, 80, "/", 1)) == (True, "GET / on port 80 returned status 200")


def test_a_server_that_hangs() -> None:
    """Silence fails at the timeout, but a body that never ends does not undo a good status."""
    assert probe([], hang=True)[1].endswith("did not answer within 0.3 s")
    assert probe([OK], hang=True)[0]


def test_a_server_on_the_own_address_only() -> None:
    """The task's addresses are tried after loopback."""
    assert probe([OK], address="127.0.0.9")[0]


def test_tcp_and_a_namespace_that_is_gone(tmp_path: Path) -> None:
    """A port passes once it listens. A missing namespace never falls back on the node's."""
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        port = server.getsockname()[1]

        def check(namespace: str | None = None) -> tuple[bool, str]:
            return asyncio.run(probe_port(partial(connect_inside, namespace, ()), port, "", 20))

        assert check() == (False, f"nothing listens on port {port}")
        server.listen()
        assert check()[0]
        assert check(str(tmp_path / "task")) == (False, "the task's network is gone")
        (tmp_path / "task").touch()
        assert check(str(tmp_path / "task")) == (False, "the task's network is gone")


def test_it_replaces_the_check_of_the_image() -> None:
    """The image's command does not run, even if it is NONE, and the service's timing applies."""
    for test in (("CMD", "true"), ("NONE",)):
        plan = plan_health(HealthConfig(tcp_port=5432, interval_ms=2000), HealthCheck(test=test), None)
        assert plan is not None
        assert (plan.command, plan.port, plan.interval_s) == ((), 5432, 2)
