"""The process of the real HAProxy: reloads, crashes, upgrades and its saved state."""

from __future__ import annotations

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
from support.agent.haproxy_rig import SHOP, UPGRADE, Rig, installed, read_head, route, with_rig
from support.polling import until

pytestmark = pytest.mark.slow


@with_rig(backends=1)
async def test_reload(rig: Rig) -> None:
    """After a reload for more backends, a WebSocket stays open and an idle client reaches the current tasks."""
    await rig.assign("web", SHOP, tasks=["old"])
    worker = await rig.worker()
    idle, tunnel, stream = [await rig.connect("shop.test") for _ in range(3)]
    assert (await idle.ask()).seen["task"] == "old"
    assert (await tunnel.ask("/", UPGRADE)).status == 101
    stream.writer.write(b"GET /stream HTTP/1.1\r\nHost: shop.test\r\n\r\n")
    await read_head(stream.reader)
    assert await stream.reader.readexactly(1) == b"{"
    await rig.assign("more", route("a.test"), route("b.test"), tasks=["more"])
    assert await rig.worker() != worker
    await rig.assign("web", SHOP, tasks=["new"])
    assert (await rig.ask("b.test/")).seen["task"] == "more"
    seen = (await idle.ask()).seen
    assert (seen["task"], seen["headers"]["x-real-ip"]) == ("new", "127.0.0.1")
    tunnel.writer.write(b"x")
    assert await tunnel.reader.readexactly(1) == b"x"


@with_rig(backends=1)
async def test_the_first_clients_wait_for_the_routes(rig: Rig) -> None:
    """A new HAProxy fails no handshake and answers no 404, even if it needs more backends or its agent restarts."""
    assigning = asyncio.create_task(rig.assign("web", SHOP, route("a.test"), tasks=["web"]))
    await until(lambda: rig.managed.enabled)
    await rig.stop_agent()
    assigning.cancel()
    await until(lambda: "HTTPS_SOCKETS" in rig.managed.stored and rig.haproxy.files.has("runtime.sock"))
    early = asyncio.gather(rig.ask("shop.test/"), rig.ask("http://shop.test/"))
    await rig.worker()
    await rig.restart_agent()
    assert [each.status for each in await early] == [200, 308]


@pytest.mark.long
@with_rig(start_ms=3000)
async def test_a_failed_first_reload_starts_afresh(rig: Rig) -> None:
    """The first process takes no clients, so it must not stay, and no deploy may hear that it serves."""
    question = RoutesServedCall(digest=routes_digest([], lambda _host: 0, []))
    answers = []

    def damage_once() -> None:
        answers.append(rig.ingress.serves(question))
        del rig.haproxy.write_config
        rig.haproxy.files.write("backends/b0.cfg", "global\n  damaged\n")

    rig.haproxy.write_config = damage_once
    await rig.assign("web", SHOP, tasks=["web"])
    await until(lambda: rig.ingress.is_serving)
    assert (await rig.ask("shop.test/")).status == 200
    assert answers == [False]
    assert rig.ingress.serves(question)


@with_rig()
async def test_a_slow_start_is_no_problem(rig: Rig) -> None:
    """On a busy host, it takes longer than a proxy that serves may be silent. A problem would fail the deploy."""
    problems = set()
    connect = rig.haproxy.connect

    async def record_problem() -> RuntimeApi | None:
        problems.add(rig.ingress.problem)
        return await connect()

    with patch.object(defaults, "PROXY_SILENCE_MS", 0), patch.object(rig.haproxy, "connect", record_problem):
        await rig.assign("web", SHOP, tasks=["web"])
        await rig.assign("web")
        await until(lambda: rig.process is None and not rig.directory.exists())
        await rig.assign("web", SHOP, tasks=["web"])
        assert problems == {""}
        os.kill(await rig.worker(), signal.SIGKILL)
        await until(lambda: any("does not answer" in each for each in problems))


@pytest.mark.long
@with_rig(start_ms=3000)
async def test_starts_that_never_serve_are_a_problem(rig: Rig) -> None:
    """Each attempt answers the agent and then fails to reload. The time of all attempts counts."""
    rig.haproxy.write_config = lambda: rig.haproxy.files.write("backends/b0.cfg", "global\n  damaged\n")
    with patch.multiple(defaults, PROXY_START_MS=4000, PROXY_SILENCE_MS=2000):
        await rig.assign("web", SHOP, tasks=["web"])
        await until(lambda: rig.ingress.problem)
        del rig.haproxy.write_config
        await until(lambda: rig.ingress.is_serving and not rig.ingress.problem)
    assert (await rig.ask("shop.test/")).status == 200


@with_rig()
async def test_life_cycle(rig: Rig) -> None:
    """HAProxy runs without privileges, and only while there is a route. Its last requests finish."""
    await rig.ingress.apply([])
    assert rig.process is None
    for _ in range(2):
        await rig.assign("web", SHOP, tasks=["web"])
        status = await asyncio.to_thread(Path(f"/proc/{await rig.worker()}/status").read_text)
        assert all(line in status for line in ("NoNewPrivs:\t1", f"CapPrm:\t{0:016}", f"Uid:\t{installed().user_id}\t"))
        await rig.haproxy.check()
        assert (rig.ingress.problem, rig.haproxy_user_id) == ("", installed().user_id)
        rig.waiting, rig.release = 0, asyncio.Event()
        slow = asyncio.create_task(rig.ask("shop.test/slow"))
        await until(lambda: rig.waiting)
        await rig.assign("web")
        assert all(map(is_port_free, rig.options.ports))
        rig.release.set()
        assert (await slow).status == 200
        await until(lambda: rig.process is None and not rig.directory.exists())
        assert not rig.targets["web"]


@with_rig()
async def test_a_frozen_process_is_ended(rig: Rig) -> None:
    """It could not be found again once its files are gone, and the keeper would never start another."""
    await rig.assign("web", SHOP, tasks=["web"])
    await rig.stop_agent()
    os.kill(worker := await rig.worker(), signal.SIGSTOP)
    try:
        await rig.haproxy.terminate()
        await until(lambda: rig.process is None)
    finally:
        with suppress(ProcessLookupError):
            os.kill(worker, signal.SIGKILL)


@pytest.mark.long
@with_rig()
async def test_port_in_use(rig: Rig) -> None:
    """The problem names the program, and routes are served once it has gone."""
    with socket.create_server(("127.0.0.1", rig.options.ports[1])) as listener:
        other = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE, pass_fds=[listener.fileno()])
    await rig.assign("web", SHOP, tasks=["web"])
    assert f"port {rig.options.ports[1]} is used by cat (pid {other.pid})" in rig.ingress.problem
    await other.communicate(b"\n")
    await until(lambda: rig.ingress.is_serving and not rig.ingress.problem)
    await rig.ingress.apply([])
    assert (await rig.ask("shop.test/")).status == 200


@pytest.mark.long
@with_rig(backends=3, hold_ms=3000)
async def test_backends_are_not_reused_early(rig: Rig) -> None:
    """A request for a removed route never reaches the next route's task, even if the agent restarts."""
    await rig.assign("keep", route("keep.test"))
    await rig.assign("web", SHOP)
    held = asyncio.create_task(rig.ask("shop.test/"))
    await until(lambda: rig.woken)
    await rig.assign("web")
    await rig.restart_agent()
    await rig.assign("next", route("next.test"), tasks=["next"])
    assert (await held).status == 503


@with_rig()
async def test_a_new_task_rewrites_only_its_own_backend(rig: Rig) -> None:
    """The cost of a change does not grow with the number of routes."""
    await rig.assign("a", SHOP, tasks=["a"])
    await rig.assign("b", route("next.test"), tasks=["b"])
    before = {path: path.stat().st_ino for path in rig.directory.rglob("*.cfg")}
    await rig.assign("a", SHOP, tasks=["a", "c"])
    (text,) = [path.read_text() for path, inode in before.items() if path.stat().st_ino != inode]
    assert "server a.c." in text
    assert "server b." not in text


@with_rig()
async def test_route_moves_to_another_service(rig: Rig) -> None:
    """The service that gives a route up does not take it from the one that has it now."""
    await rig.assign("a", SHOP, tasks=["a"])
    await rig.assign("b", SHOP, tasks=["b"])
    await rig.assign("a")
    assert (await rig.ask("shop.test/")).seen["task"] == "b"


@pytest.mark.long
@with_rig()
async def test_killed_while_changing(rig: Rig) -> None:
    """No connection is refused, and changes that HAProxy missed are made up for."""
    await rig.assign("web", SHOP, tasks=["t"])
    for number in range(4):
        process = rig.process
        assert process is not None
        os.kill(process.pid if number % 2 else await rig.worker(), signal.SIGKILL)
        await process.wait()
        await asyncio.gather(rig.connect("shop.test", tls=False), rig.assign("web", SHOP, tasks=[f"t{number}"]))
        assert (await rig.ask("shop.test/")).seen["task"] == f"t{number}"
        await until(lambda number=number: rig.targets["web"] == {(f"t{number}", 80)})  # type: ignore[misc]


@pytest.mark.long
@with_rig(start_ms=3000)
async def test_started_afresh(rig: Rig) -> None:
    """An HAProxy that hangs, or cannot start from its files, is replaced."""
    await rig.assign("web", SHOP, tasks=["web"])

    def is_damaged() -> bool:
        return "web.web" not in (rig.directory / "backends/b0.cfg").read_text()

    for number in (signal.SIGSTOP, signal.SIGKILL):
        worker = await rig.worker()
        rig.haproxy.files.write("backends/b0.cfg", "damaged\n")
        os.kill(worker, number)
        await until(lambda: not rig.ingress.is_serving)
        await until(lambda: rig.ingress.is_serving and rig.haproxy.files.has("backends/b0.cfg") and not is_damaged())
        assert (await rig.ask("shop.test/")).status == 200


@pytest.mark.long
@with_rig(start_ms=3000)
async def test_unreadable_state(rig: Rig) -> None:
    """An HAProxy whose state the agent cannot read, such as one from another version of orch, is replaced."""
    await rig.assign("web", SHOP, tasks=["old"])
    api = await rig.haproxy.connect()
    assert api is not None
    await api.do("prompt")
    await api.do("add server b9/foreign 127.0.0.1:1", "New server")
    api.close()
    await rig.restart_agent()
    await rig.assign("web", SHOP, tasks=["new"])
    assert (await rig.ask("shop.test/")).seen["task"] == "new"


@pytest.mark.long
@with_rig()
async def test_upgrade_of_the_configuration(rig: Rig) -> None:
    """An agent with another fixed configuration reloads HAProxy once."""
    await rig.assign("web", SHOP, tasks=["web"])
    workers, client = [await rig.worker()], await rig.connect("shop.test")
    await client.ask()
    rig.options = replace(rig.options, hold_ms=1)
    for _ in range(2):
        await rig.restart_agent()
        workers.append(await rig.worker())
    assert workers[0] != workers[1] == workers[2]
    assert (await client.ask()).status == 200
