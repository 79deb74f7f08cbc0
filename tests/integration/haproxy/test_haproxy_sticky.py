"""Sticky routes in the real HAProxy."""

import asyncio
import os
import signal

import pytest

from orch_agent.network.route_endpoints import RouteEndpoint
from support.agent.haproxy_harness import SHOP, UPGRADE, Harness, Response, route, with_harness
from support.free_ports import free_ports
from support.polling import until

STICKY = route("shop.test", sticky=True)


def cookie_of(response: Response) -> str:
    assert response.headers["set-cookie"].count("__Host-") == 1
    return response.headers["set-cookie"].partition(";")[0]


async def cookies(harness: Harness, url: str = "shop.test/") -> dict[str, str]:
    """Returns the cookies that new clients get, by task."""
    responses = [await harness.ask(url) for _ in range(6)]
    return {each.seen["task"]: cookie_of(each) for each in responses}


async def reached(harness: Harness, cookie: str, url: str = "shop.test/") -> set[str]:
    return {(await harness.ask(url, {"Cookie": cookie})).seen["task"] for _ in range(6)}


@pytest.mark.slow
@with_harness()
async def test_a_client_stays_with_its_task(harness: Harness) -> None:
    """The routes of a service share a cookie, and another service on the host has its own."""
    await harness.assign("web", STICKY, route("shop.test/chat", sticky=True), tasks=["one", "two"])
    await harness.assign("api", route("shop.test/api", sticky=True), tasks=["three", "four"])
    web, api = await cookies(harness), await cookies(harness, "shop.test/api")
    assert web["one"].partition("=")[0] != api["four"].partition("=")[0]
    assert not any(word in web["one"] for word in ("web", "one"))
    jar = f'a=1.2; empty=; flag; json={{"a":1,"b":"x y"}}; {web["two"]}; {api["three"]}; z=1'
    assert await reached(harness, jar) == await reached(harness, jar, "shop.test/chat") == {"two"}
    assert await reached(harness, jar, "shop.test/api") == {"three"}
    for others in ('screen=15"; mail=a@b; ', "a=1\r\nCookie: ", "a=1;" * 7000):
        assert await reached(harness, others + web["one"]) == {"one"}
    assert (await harness.ask("shop.test/")).headers["cache-control"] == "private"
    assert not (await harness.ask("shop.test/", {"Cookie": jar})).headers.keys() & {"set-cookie", "cache-control"}
    assert cookie_of(await harness.ask("shop.test/", UPGRADE)) in web.values()


@pytest.mark.slow
@with_harness()
async def test_a_cookie_reaches_only_tasks_that_take_requests(harness: Harness) -> None:
    """Any other value counts as no cookie, and is replaced."""
    await harness.assign("web", STICKY, tasks=["good", "draining", "suspect", "canary", "refusing"])
    await harness.assign("api", route("api.test", sticky=True), tasks=["other"])
    known = await cookies(harness) | await cookies(harness, "api.test/")
    slow = asyncio.create_task(harness.ask("shop.test/slow", {"Cookie": known["draining"]}))
    await until(lambda: harness.waiting)
    await until(lambda: not harness.connections["refusing"])
    harness.ports["refusing"] = free_ports(1)
    others = [RouteEndpoint("suspect", 1, is_silent=True), RouteEndpoint("canary", 2)]
    await harness.assign(
        "web", STICKY, tasks=["good", "refusing", *others], canary={"stable_revision": 1, "traffic": 0}
    )
    good = known.pop("good")
    values = ("successor", "b0", "web.draining.1.80", "web.good.1.80/b0", "", "x" * 20_000)
    forged = [f"{good.partition('=')[0]}={value}" for value in values]
    for cookie in (*known.values(), *forged, f"{known['other']}@b1"):
        response = await harness.ask("shop.test/", {"Cookie": cookie})
        assert (response.seen["task"], cookie_of(response)) == ("good", good)
    harness.release.set()
    assert "set-cookie" not in (await slow).headers


@pytest.mark.slow
@with_harness(backends=1)
async def test_cookies_outlast_the_processes(harness: Harness) -> None:
    """They work after a reload and a crash. A new agent removes what the previous one has added."""
    await harness.assign("web", STICKY, tasks=["one", "two"])
    known = await cookies(harness)
    idle = await harness.connect("shop.test")
    await idle.ask()
    await harness.assign("more", route("a.test"), tasks=["more"])
    passed_on = await idle.ask()
    assert cookie_of(passed_on) == known[passed_on.seen["task"]]
    assert await reached(harness, known["one"]) == {"one"}
    await harness.stop_agent()
    killed = harness.process
    os.kill(await harness.worker(), signal.SIGKILL)
    await until(lambda: harness.process not in (killed, None))
    assert await reached(harness, known["two"]) == {"two"}
    harness.assigned.services["web"].routes[0].CopyFrom(SHOP)
    await harness.restart_agent()
    await until(lambda: not (harness.directory / "sticky.map").read_text())
    assert await reached(harness, known["two"]) == {"one", "two"}
    assert "set-cookie" not in (await harness.ask("shop.test/")).headers
