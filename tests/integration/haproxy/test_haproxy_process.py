"""The process of the real HAProxy: reloads, crashes, upgrades and its saved state."""

import asyncio
import os
import signal
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from orch_agent.ingress.process import is_port_free
from orch_agent.ingress.runtime_api import RuntimeApi
from orch_model.ingress.listing import routes_digest
from orch_proto import defaults
from orch_proto.node_pb2 import RoutesServedCall
from support.agent.haproxy_harness import SHOP, UPGRADE, Harness, installed, read_head, route, with_harness
from support.polling import until

pytestmark = pytest.mark.slow


@with_harness(backends=1)
async def test_reload(harness: Harness) -> None:
    """After a reload for more backends, a WebSocket stays open and an idle client reaches the current tasks."""
    await harness.assign("web", SHOP, tasks=["old"])
    worker = await harness.worker()
    idle, tunnel, stream = [await harness.connect("shop.test") for _ in range(3)]
    assert (await idle.ask()).seen["task"] == "old"
    assert (await tunnel.ask("/", UPGRADE)).status == 101
    stream.writer.write(b"GET /stream HTTP/1.1\r\nHost: shop.test\r\n\r\n")
    await read_head(stream.reader)
    assert await stream.reader.readexactly(1) == b"{"
    await harness.assign("more", route("a.test"), route("b.test"), tasks=["more"])
    assert await harness.worker() != worker
    await harness.assign("web", SHOP, tasks=["new"])
    assert (await harness.ask("b.test/")).seen["task"] == "more"
    seen = (await idle.ask()).seen
    assert (seen["task"], seen["headers"]["x-real-ip"]) == ("new", "127.0.0.1")
    tunnel.writer.write(b"x")
    assert await tunnel.reader.readexactly(1) == b"x"


@with_harness(backends=1)
async def test_the_first_clients_wait_for_the_routes(harness: Harness) -> None:
    """A new HAProxy fails no handshake and answers no 404, even if it needs more backends or its agent restarts."""
    assigning = asyncio.create_task(harness.assign("web", SHOP, route("a.test"), tasks=["web"]))
    await until(lambda: harness.managed.enabled)
    await harness.stop_agent()
    assigning.cancel()
    await until(lambda: "HTTPS_SOCKETS" in harness.managed.stored and harness.haproxy.files.has("runtime.sock"))
    early = asyncio.gather(harness.ask("shop.test/"), harness.ask("http://shop.test/"))
    await harness.worker()
    await harness.restart_agent()
    assert [each.status for each in await early] == [200, 308]


@pytest.mark.long
@with_harness(start_ms=3000)
async def test_a_failed_first_reload_starts_afresh(harness: Harness) -> None:
    """The first process takes no clients, so it must not stay, and no deploy may hear that it serves."""
    question = RoutesServedCall(digest=routes_digest([], lambda _host: 0, []))
    answers = []

    def damage_once() -> None:
        answers.append(harness.ingress.serves(question))
        del harness.haproxy.write_config
        harness.haproxy.files.write("backends/b0.cfg", "global\n  damaged\n")

    harness.haproxy.write_config = damage_once
    await harness.assign("web", SHOP, tasks=["web"])
    await until(lambda: harness.ingress.is_serving)
    assert (await harness.ask("shop.test/")).status == 200
    assert answers == [False]
    assert harness.ingress.serves(question)


@with_harness()
async def test_a_slow_start_is_no_problem(harness: Harness) -> None:
    """On a busy host, it takes longer than a proxy that serves may be silent. A problem would fail the deploy."""
    problems = set()
    connect = harness.haproxy.connect

    async def record_problem() -> RuntimeApi | None:
        problems.add(harness.ingress.problem)
        return await connect()

    with patch.object(defaults, "PROXY_SILENCE_MS", 0), patch.object(harness.haproxy, "connect", record_problem):
        await harness.assign("web", SHOP, tasks=["web"])
        await harness.assign("web")
        await until(lambda: harness.process is None and not harness.directory.exists())
        await harness.assign("web", SHOP, tasks=["web"])
        assert problems == {""}
        os.kill(await harness.worker(), signal.SIGKILL)
        await until(lambda: any("does not answer" in each for each in problems))


@pytest.mark.long
@with_harness(start_ms=3000)
async def test_starts_that_never_serve_are_a_problem(harness: Harness) -> None:
    """Each attempt answers the agent and then fails to reload. The time of all attempts counts."""
    harness.haproxy.write_config = lambda: harness.haproxy.files.write("backends/b0.cfg", "global\n  damaged\n")
    with patch.multiple(defaults, PROXY_START_MS=4000, PROXY_SILENCE_MS=2000):
        await harness.assign("web", SHOP, tasks=["web"])
        await until(lambda: harness.ingress.problem)
        del harness.haproxy.write_config
        await until(lambda: harness.ingress.is_serving and not harness.ingress.problem)
    assert (await harness.ask("shop.test/")).status == 200


@with_harness()
async def test_life_cycle(harness: Harness) -> None:
    """HAProxy runs without privileges, and only while there is a route. Its last requests finish."""
    await harness.ingress.apply([])
    assert harness.process is None
    for _ in range(2):
        await harness.assign("web", SHOP, tasks=["web"])
        status = await asyncio.to_thread(Path(f"/proc/{await harness.worker()}/status").read_text)
        assert all(line in status for line in ("NoNewPrivs:\t1", f"CapPrm:\t{0:016}", f"Uid:\t{installed().user_id}\t"))
        await harness.haproxy.check()
        assert (harness.ingress.problem, harness.haproxy_user_id) == ("", installed().user_id)
        harness.waiting, harness.release = 0, asyncio.Event()
        slow = asyncio.create_task(harness.ask("shop.test/slow"))
        await until(lambda: harness.waiting)
        await harness.assign("web")
        assert all(map(is_port_free, harness.options.ports))
        harness.release.set()
        assert (await slow).status == 200
        await until(lambda: harness.process is None and not harness.directory.exists())
        assert not harness.targets["web"]


@with_harness()
async def test_a_frozen_process_is_ended(harness: Harness) -> None:
    """It could not be found again once its files are gone, and the keeper would never start another."""
    await harness.assign("web", SHOP, tasks=["web"])
    await harness.stop_agent()
    os.kill(worker := await harness.worker(), signal.SIGSTOP)
    try:
        await harness.haproxy.terminate()
        await until(lambda: harness.process is None)
    finally:
        with suppress(ProcessLookupError):
            os.kill(worker, signal.SIGKILL)


@pytest.mark.long
@with_harness()
async def test_port_in_use(harness: Harness) -> None:
    """The problem names the program, and routes are served once it has gone."""
    with socket.create_server(("127.0.0.1", harness.options.ports[1])) as listener:
        other = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE, pass_fds=[listener.fileno()])
    await harness.assign("web", SHOP, tasks=["web"])
    assert f"port {harness.options.ports[1]} is used by cat (pid {other.pid})" in harness.ingress.problem
    await other.communicate(b"\n")
    await until(lambda: harness.ingress.is_serving and not harness.ingress.problem)
    await harness.ingress.apply([])
    assert (await harness.ask("shop.test/")).status == 200


@pytest.mark.long
@with_harness(backends=3, queue_timeout_ms=3000)
async def test_backends_are_not_reused_early(harness: Harness) -> None:
    """A request for a removed route never reaches the next route's task, even if the agent restarts."""
    await harness.assign("keep", route("keep.test"))
    await harness.assign("web", SHOP)
    queued = asyncio.create_task(harness.ask("shop.test/"))
    await until(lambda: harness.woken)
    await harness.assign("web")
    await harness.restart_agent()
    await harness.assign("next", route("next.test"), tasks=["next"])
    assert (await queued).status == 503


@with_harness()
async def test_a_new_task_rewrites_only_its_own_backend(harness: Harness) -> None:
    """The cost of a change does not grow with the number of routes."""
    await harness.assign("a", SHOP, tasks=["a"])
    await harness.assign("b", route("next.test"), tasks=["b"])
    before = {path: path.stat().st_ino for path in harness.directory.rglob("*.cfg")}
    await harness.assign("a", SHOP, tasks=["a", "c"])
    (text,) = [path.read_text() for path, inode in before.items() if path.stat().st_ino != inode]
    assert "server a.c." in text
    assert "server b." not in text


@with_harness()
async def test_route_moves_to_another_service(harness: Harness) -> None:
    """The service that gives a route up does not take it from the one that has it now."""
    await harness.assign("a", SHOP, tasks=["a"])
    await harness.assign("b", SHOP, tasks=["b"])
    await harness.assign("a")
    assert (await harness.ask("shop.test/")).seen["task"] == "b"


@pytest.mark.long
@with_harness()
async def test_killed_while_changing(harness: Harness) -> None:
    """No connection is refused, and changes that HAProxy missed are made up for."""
    await harness.assign("web", SHOP, tasks=["t"])
    for number in range(4):
        process = harness.process
        assert process is not None
        os.kill(process.pid if number % 2 else await harness.worker(), signal.SIGKILL)
        await process.wait()
        await asyncio.gather(harness.connect("shop.test", tls=False), harness.assign("web", SHOP, tasks=[f"t{number}"]))
        assert (await harness.ask("shop.test/")).seen["task"] == f"t{number}"
        await until(lambda number=number: harness.targets["web"] == {(f"t{number}", 80)})  # type: ignore[misc]


@pytest.mark.long
@with_harness(start_ms=3000)
async def test_started_afresh(harness: Harness) -> None:
    """An HAProxy that hangs, or cannot start from its files, is replaced."""
    await harness.assign("web", SHOP, tasks=["web"])

    def is_damaged() -> bool:
        return "web.web" not in (harness.directory / "backends/b0.cfg").read_text()

    for number in (signal.SIGSTOP, signal.SIGKILL):
        worker = await harness.worker()
        harness.haproxy.files.write("backends/b0.cfg", "damaged\n")
        os.kill(worker, number)
        await until(lambda: not harness.ingress.is_serving)
        await until(
            lambda: harness.ingress.is_serving and harness.haproxy.files.has("backends/b0.cfg") and not is_damaged()
        )
        assert (await harness.ask("shop.test/")).status == 200


@pytest.mark.long
@with_harness(start_ms=3000)
async def test_unreadable_state(harness: Harness) -> None:
    """An HAProxy whose state the agent cannot read, such as one from another version of orch, is replaced."""
    await harness.assign("web", SHOP, tasks=["old"])
    api = await harness.haproxy.connect()
    assert api is not None
    await api.do("prompt")
    await api.do("add server b9/foreign 127.0.0.1:1", "New server")
    api.close()
    await harness.restart_agent()
    await harness.assign("web", SHOP, tasks=["new"])
    assert (await harness.ask("shop.test/")).seen["task"] == "new"


@pytest.mark.long
@with_harness()
async def test_upgrade_of_the_configuration(harness: Harness) -> None:
    """An agent with another fixed configuration reloads HAProxy once."""
    await harness.assign("web", SHOP, tasks=["web"])
    workers, client = [await harness.worker()], await harness.connect("shop.test")
    await client.ask()
    harness.options = replace(harness.options, queue_timeout_ms=1)
    for _ in range(2):
        await harness.restart_agent()
        workers.append(await harness.worker())
    assert workers[0] != workers[1] == workers[2]
    assert (await client.ask()).status == 200
