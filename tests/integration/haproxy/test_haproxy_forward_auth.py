"""Forward authentication, on a real HAProxy."""

import asyncio
import json
from collections.abc import Collection
from contextlib import closing, suppress
from functools import partial

import pytest

from orch_proto.dispatcher_pb2 import AssignedAccessRules
from support.agent.access_harness import ANN, close_shop, http2, passwords
from support.agent.haproxy_harness import UPGRADE, Harness, read_head, route, with_harness
from support.polling import until

ACCESS_RULES = AssignedAccessRules(
    forward_auth="auth.internal/verify", forward_auth_owner="sso", public_paths=["/hooks"]
)
SESSION = {"Cookie": "session=ann"}
ADMITTED = "202 OK\r\nRemote-User: ann\r\nX-Auth-Request-Groups: a\r\nX-Auth-Request-Groups: b\r\nOther: x"
REDIRECT = "302 Found\r\nLocation: https://auth.test/\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2"


class ForwardAuthService:
    """The task "login", which admits `SESSION`."""

    def __init__(self, harness: Harness) -> None:
        self._harness = harness
        harness.programs["login"] = self._serve
        self.questions: list[dict[str, str]] = []
        self.admission = ADMITTED
        self.body = "page"
        self.busy = asyncio.Lock()

    async def assign(self, owner: str = "sso", tasks: Collection[str] = ("login",)) -> None:
        await self._harness.assign("auth", route("auth.internal"), tasks=tasks, route_owner=owner)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError):
            words, headers = await read_head(reader)
            self.questions.append(headers | {"target": words[1]})
            head = self.admission if SESSION["Cookie"] in headers.get("cookie", "") else REDIRECT
            head += f"\r\nConnection: close\r\nContent-Length: {len(self.body)}"
            async with self.busy:
                writer.write(f"HTTP/1.1 {head}\r\n\r\n{self.body}".encode())


async def _start(harness: Harness) -> ForwardAuthService:
    auth = ForwardAuthService(harness)
    await auth.assign()
    await close_shop(harness, ACCESS_RULES)
    return auth


@with_harness()
async def test_forward_auth(harness: Harness) -> None:
    """The service learns the true request, its refusal goes to the client, and only it names the user."""
    auth = await _start(harness)
    forged = {"Remote_User": "root", "X-Forwarded-Uri": "/", "X-Original-URL": "/", "Connection": "remote-user"}
    response = await harness.ask("shop.test/a?b=%20", forged | {"Host": "SHOP.test.:1"})
    assert (response.status, response.body, response.headers["set-cookie"]) == (302, b"page", "a=1, b=2")
    assert response.headers["location"] == "https://auth.test/"
    auth.questions[0].pop("connection", None)
    assert auth.questions[0] == {
        "target": "/verify",
        "host": "auth.internal",
        "x-forwarded-proto": "https",
        "x-forwarded-host": "shop.test",
        "x-forwarded-method": "POST",
        "x-forwarded-uri": "/a?b=%20",
        "x-forwarded-for": "127.0.0.1",
        "x-real-ip": "127.0.0.1",
    }
    auth.admission += "\r\nSet-Cookie: session=new\r\nSet-Cookie: more=1"
    response = await harness.ask("shop.test/", SESSION | forged, b"x" * 3_000_000)
    seen = response.seen["headers"]
    assert (seen["remote-user"], seen["x-auth-request-groups"], response.seen["size"]) == ("ann", "a,b", 3_000_000)
    assert not {"remote_user", "connection", "other"} & seen.keys()
    assert response.headers["set-cookie"] == "session=new, more=1"
    assert (await harness.ask("shop.test/hooks")).status == 200
    assert len(auth.questions) == 2
    assert [(await harness.ask("shop.test/", UPGRADE | each)).status for each in ({}, SESSION)] == [302, 101]
    assert (await harness.ask("shop.test/", UPGRADE | SESSION)).headers["set-cookie"] == "session=new, more=1"


@with_harness()
async def test_a_refreshed_session_survives_an_error(harness: Harness) -> None:
    """The old cookie may no longer be valid, so the proxy's own response carries the new one."""

    async def crash(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await read_head(reader)

    harness.programs["web"] = crash
    auth = await _start(harness)
    auth.admission += "\r\nSet-Cookie: session=new\r\nSet-Cookie: more=1"
    response = await harness.ask("shop.test/", SESSION)
    assert (response.status, response.headers.get("set-cookie")) == (502, "session=new, more=1")
    assert "private" in response.headers["cache-control"]


@pytest.mark.slow
@with_harness()
async def test_large_messages(harness: Harness) -> None:
    """All cookies arrive, a page that is too large is left out, and no request loses a part of its identity."""
    auth = await _start(harness)
    cookies = ["big=" + "x" * 20_000, SESSION["Cookie"], "last=1"]
    _, body = await http2(harness, "shop.test", *(f"-HCookie: {each}" for each in cookies))
    assert json.loads(body)["headers"]["remote-user"] == "ann"
    assert auth.questions[-1]["cookie"] == "; ".join(cookies)
    auth.body = "x" * 27_000
    assert await http2(harness, "shop.test") == (302, auth.body.encode())
    auth.body = "x" * 1_000_000
    assert await http2(harness, "shop.test") == (302, b"sign in to use this site\n")
    auth.admission += "\r\nRemote-Limits: " + "x" * 8000
    assert len((await harness.ask("shop.test/", SESSION)).seen["headers"]["remote-limits"]) == 8000
    assert (await harness.ask("shop.test/", SESSION | {"Padding": "x" * 30_000})).status == 503


@pytest.mark.guarantee("access rules fail closed")
@pytest.mark.slow
@with_harness(queue_timeout_ms=100)
async def test_failures_deny(harness: Harness) -> None:
    """A service that fails, hangs, has no task, is gone or has another owner admits nobody. None is asked twice."""
    auth = await _start(harness)
    async with auth.busy:
        assert (await harness.ask("shop.test/", SESSION)).status == 503
    for auth.admission in ("500 Broken", "nonsense"):
        assert (await harness.ask("shop.test/", SESSION)).status == 503
    auth.admission = ADMITTED
    for change in (auth.assign(owner="other"), auth.assign(tasks=()), harness.assign("auth")):
        await change
        assert (await harness.ask("shop.test/", SESSION)).status == 503
    assert len(auth.questions) == 3
    assert not any(each.increase for each in await harness.ingress.samples() if each.route.service_id == "web")


@pytest.mark.slow
@with_harness()
async def test_a_service_behind_access_rules(harness: Harness) -> None:
    """It may be on the protected host itself. Neither a client nor another owner gets past access rules that way."""
    auth = ForwardAuthService(harness)
    rules = passwords("ann:example", forward_auth="shop.test/sso/verify", forward_auth_owner="shop")
    path = route("shop.test/sso", strip_path=True)
    await harness.assign("auth", path, tasks=["login"], protected_hosts={"shop.test": rules}, route_owner="shop")
    await close_shop(harness, rules)
    assert (await harness.ask("shop.test/", ANN | SESSION)).seen["headers"]["remote-user"] == "ann"
    (question,) = auth.questions
    assert (question["target"], question.get("authorization")) == ("/verify", None)
    assert (await harness.ask("shop.test/sso/verify", question)).status == 401
    client = await harness.connect("shop.test", tls=False)
    client.writer.write(b"PROXY UNKNOWN\r\n")
    assert (await client.ask("/sso/verify")).status == 400

    foreign = {"other.test": AssignedAccessRules(forward_auth=rules.forward_auth, forward_auth_owner="shop")}
    await harness.assign("other", route("other.test"), tasks=["other"], protected_hosts=foreign, route_owner="other")
    assert (await harness.ask("other.test/", SESSION)).status == 503
    assert len(auth.questions) == 1
    rules.public_paths.append("/sso/verify")
    await harness.assign("auth", path, tasks=["login"], protected_hosts={"shop.test": rules}, route_owner="shop")
    assert (await harness.ask("other.test/", SESSION)).status == 200


@pytest.mark.slow
@with_harness(backends=2)
async def test_changes_during_a_question(harness: Harness) -> None:
    """A question wakes an idle service and survives a reload. Access rules that came meanwhile apply."""
    auth = await _start(harness)
    await auth.assign(tasks=())
    waiting = [asyncio.create_task(harness.ask("shop.test/", each)) for each in ({}, SESSION)]
    await until(lambda: "auth" in harness.woken)
    await harness.assign("more", route("more.test"))
    await auth.assign()
    assert (await waiting[0]).status == 302
    assert (await waiting[1]).seen["headers"]["remote-user"] == "ann"
    auth.questions.clear()
    async with auth.busy:
        request = asyncio.create_task(harness.ask("shop.test/", SESSION))
        await until(lambda: bool(auth.questions))
        await close_shop(harness, passwords())
    assert (await request).status == 401


@pytest.mark.slow
@with_harness()
async def test_clients_that_leave(harness: Harness) -> None:
    """HAProxy interrupts the action of a client that has left. That admits no request, and harms no other."""
    auth = await _start(harness)
    worker = await harness.worker()
    async with auth.busy:
        clients = [await harness.connect("shop.test") for _ in range(50)]
        for client in clients:
            client.writer.write(b"GET / HTTP/1.1\r\nHost: shop.test\r\n\r\n")
        await until(lambda: len(auth.questions) == len(clients))
        for client in clients:
            client.writer.transport.abort()
        await harness.ask("http://shop.test/")
    responses = await asyncio.gather(*(harness.ask("shop.test/", each) for each in ({}, SESSION) * 25))
    assert [each.status for each in responses] == [302, 200] * 25
    samples = await harness.ingress.samples()
    assert {each.increase["stot"] for each in samples if each.route.service_id == "web"} == {25}
    assert await harness.worker() == worker


@pytest.mark.slow
@with_harness()
async def test_no_other_route_answers_for_a_missing_forward_auth(harness: Harness) -> None:
    """The protected program, a wildcard or a shorter path would admit everybody: it answers any path with 200."""
    await harness.assign("site", route("*.x.test"), route("site.test"), tasks=["site"], route_owner="shop")
    for host, path in (("shop.test", ""), ("auth.x.test", ""), ("site.test", "/sso")):
        rules = AssignedAccessRules(
            forward_auth=f"{host}/sso/verify", forward_auth_owner="shop", forward_auth_route_path=path
        )
        await close_shop(harness, rules)
        assert (await harness.ask("shop.test/")).status == 503, host
        await harness.assign(
            "auth", route(f"{host}/sso"), tasks=["auth"], protected_hosts={"shop.test": rules}, route_owner="shop"
        )
        assert (await harness.ask("shop.test/")).status == 200, host
        await harness.assign("auth")
    # A program can decide about its own clients.
    rules_by_host = {
        "shop.test": AssignedAccessRules(
            forward_auth="shop.test/sso", forward_auth_owner="shop", forward_auth_route_path="/sso"
        )
    }
    await harness.assign(
        "web",
        route("shop.test"),
        route("shop.test/sso"),
        tasks=["web"],
        protected_hosts=rules_by_host,
        route_owner="shop",
    )
    assert (await harness.ask("shop.test/")).status == 200


async def _refuse_in_chunks(task: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        await read_head(reader)
        head = "HTTP/1.1 401 No\r\nConnection: close\r\nTransfer-Encoding: chunked"
        writer.write(f"{head}\r\n\r\nb\r\nsign in\r\n0 \r\n3\r\n{task}\r\n0\r\n\r\n".encode())


@pytest.mark.slow
@with_harness()
async def test_a_sticky_forward_auth_service_whose_page_has_no_length(harness: Harness) -> None:
    """A client's questions stay with one task. The page may come in chunks, as it does with `protocol: h2c`."""
    for task in ("one", "two"):
        harness.programs[task] = partial(_refuse_in_chunks, task)
    await harness.assign("auth", route("auth.internal", sticky=True), tasks=["one", "two"], route_owner="sso")
    await close_shop(harness, ACCESS_RULES)
    first = await harness.ask("shop.test/")
    assert first.body in (b"sign in\r\n0 one", b"sign in\r\n0 two")
    cookie = {"Cookie": first.headers["set-cookie"].partition(";")[0]}
    assert {(await harness.ask("shop.test/", cookie)).body for _ in range(6)} == {first.body}
