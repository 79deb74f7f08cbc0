"""Addresses, passwords and public paths, on a real HAProxy."""

import asyncio
import os
import signal
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from orch_agent.ingress import access_checks
from orch_agent.ingress.config import ACCESS_SCRIPT_FILE
from orch_agent.ingress.launcher import CONFIG_FILE
from orch_agent.ingress.maps import ACCESS_RULES_MAP, ROUTES_MAP, Map
from orch_proto.dispatcher_pb2 import AssignedAccessRules
from orch_support.cancellation import TaskGroup
from support.agent.access_harness import ANN, basic, close_shop, http2, passwords
from support.agent.haproxy_harness import SHOP, UPGRADE, Harness, Response, route, with_harness
from support.polling import until

ESCAPES = (
    "/hooks/../admin", "/hooks/..", "/hooks/./x", "/hooks/%2e%2e/admin", "/hooks/..;/admin", "/hooks/..%2fadmin",
    "/hooks/a\\..\\..\\admin", "/hooks//admin", "//hooks", "/hooksx", "/HOOKS", "/hooks;x", "/hooks/%252e", "/%68ooks",
    "/hooks/..+/admin", "/hooks/x#/../../admin", "/admin?/hooks/", "/admin#/hooks/", "/admin/../hooks", "/hooks/é",
    "*", "hooks", "?/hooks", "https://shop.test", "https://shop.test?/hooks", "https://open.test/", "/parts",
    f"/.well-known/acme-challenge/{'a' * 30}/../../../admin", "/" + "a" * 30_000,
)  # fmt: skip


@with_harness()
async def test_passwords(harness: Harness) -> None:
    """Only a present password opens the host, no task sees it, and nothing needs a reload."""
    assert harness.assigned.ingress is not None
    harness.assigned.ingress.acme_thumbprint = "print"
    await harness.assign("web", SHOP, tasks=["web"])
    worker, client = await harness.worker(), await harness.connect("shop.test")
    assert (await client.ask()).status == 200
    await close_shop(harness, passwords("ann:example", public_paths=["/hooks"]))
    assert (await client.ask()).headers["www-authenticate"].startswith('Basic realm="')
    assert (await harness.ask("shop.test/", basic("ann:wrong"))).status == 401
    for path in ("", "hooks"):
        assert "authorization" not in (await harness.ask(f"shop.test/{path}", ANN)).seen["headers"]
    seen = (await harness.ask("shop.test/hooks/.git?x=%20", {"Authorization": "Bearer own"})).seen
    assert (seen["target"], seen["headers"]["authorization"]) == ("/hooks/.git?x=%20", "Bearer own")
    assert (await harness.ask("http://shop.test/")).status == 308
    assert (await harness.ask(f"http://shop.test/.well-known/acme-challenge/{'a' * 30}")).body.endswith(b".print")
    await close_shop(harness, passwords())
    assert (await harness.ask("shop.test/", ANN)).status == 401
    await harness.assign("web", SHOP, tasks=["web"])
    assert (await harness.ask("shop.test/")).status == 200
    assert await harness.worker() == worker


@pytest.mark.slow
@with_harness()
async def test_addresses(harness: Harness) -> None:
    """Ranges match exactly, in their own family. Only a trusted proxy may name the client, and all parts must pass."""
    ranges = ["127.0.8.0/25", "fd00:8::/33", "10.1.2.3/32", "10.1.2.0/31", "11.0.0.0/8", "11.1.0.0/16"]
    await close_shop(harness, AssignedAccessRules(allow_ips=ranges))
    response = await harness.ask("shop.test/", {"X-Forwarded-For": "127.0.8.1"})
    assert (response.status, response.body) == (403, b"this site is closed to your address, 127.0.0.1\n")
    assert harness.assigned.ingress is not None
    harness.assigned.ingress.trusted_proxies.append("127.0.0.1")
    await harness.ingress.apply([])
    admitted = ("127.0.8.0", "127.0.8.127", "fd00:8:7fff::5", "10.1.2.3", "10.1.2.1", "11.2.0.0", "::ffff:11.1.0.1")
    denied = ("127.0.8.128", "fd00:8:8000::", "7f00:800::5", "253.0.0.8", "10.1.2.2", "127.0.8.1, 127.0.7.7", "x")
    for client in admitted + denied:
        response = await harness.ask("shop.test/", {"X-Forwarded-For": client})
        assert response.status == (200 if client in admitted else 403), client
    await close_shop(harness, passwords("ann:example", allow_ips=["0.0.0.0/0"]))
    attempts = ({}, ANN, ANN | {"X-Forwarded-For": "fd00::1"})
    assert [(await harness.ask("shop.test/", each)).status for each in attempts] == [401, 200, 403]


@pytest.mark.guarantee("access rules fail closed")
@pytest.mark.slow
@with_harness()
async def test_attack(harness: Harness) -> None:
    """No path, header, protocol, reused connection or TLS name gets a page."""
    await harness.assign("open", route("open.test"), tasks=["open"])
    await harness.assign("wild", route("*.wild.test"), tasks=["wild"], protected_hosts={"*.wild.test": passwords()})
    await close_shop(harness, passwords("ann:example", public_paths=["/hooks"]))
    for target in ESCAPES:
        assert (await (await harness.connect("shop.test")).ask(target)).status in (400, 401), target
        assert (await http2(harness, "shop.test", "--request-target", target))[0] in (0, 400, 401), target
    for host in ("shop.test", "SHOP.test.:443", "shop.test..", "open.test@shop.test", "open.test, x", "a.wild.test"):
        assert (await harness.ask("open.test/", {"Host": host})).status in (400, 401), host
        assert (await http2(harness, "open.test", "--header", f"Host: {host}"))[0] in (0, 400, 401), host
    for value in ("", "Basic", "Basic  ", "Basic Og==", ANN["Authorization"][:-1], "Basic " + "a" * 30_000):
        assert (await harness.ask("shop.test/", {"Authorization": value})).status == 401
    assert (await harness.ask("shop.test/", UPGRADE)).status == 401
    for target in ("/hooks", "https://shop.test:443/hooks", "shop.test:443"):
        client = await harness.connect("shop.test")
        client.writer.write(f"CONNECT {target} HTTP/1.1\r\nHost: shop.test:443\r\n\r\n".encode())
        assert b" 400 " in await client.reader.readline()
    assert not harness.connections["web"]

    client = await harness.connect("shop.test")
    assert [(await client.ask(*each)).status for each in (("/", ANN), ("/hooks", {}), ("/", {}))] == [200, 200, 401]
    assert (await http2(harness, "shop.test", "--user", "ann:example"))[0] == 200
    assert (await (await harness.connect("shop.test")).ask("https://shop.test/hooks")).seen["target"] == "/hooks"
    names = ("Remote-User", "REMOTE_USER", "remote.user", "X_Auth-Request_Email", "X-authentik-username", "Proxy")
    forged = dict.fromkeys((*names, "X-Original-URL", "X_Rewrite_Url", "X-Forwarded-Uri", "True-Client-IP"), "forged")
    for path in ("", "hooks"):
        assert "forged" not in (await harness.ask(f"shop.test/{path}", ANN | forged)).seen["headers"].values()


@pytest.mark.slow
@with_harness()
async def test_invalid_access_rules_deny(harness: Harness) -> None:
    """Nothing of them reaches a command, and the entries of the previous access rules go."""
    await close_shop(harness, passwords("ann:example"))
    for rules in (
        AssignedAccessRules(),
        AssignedAccessRules(allow_ips=["0.0.0.0/0", "x; clear map routes.map"]),
        AssignedAccessRules(password_salt="a:b"),
        AssignedAccessRules(password_salt="a", password_digests=[b""]),
        AssignedAccessRules(forward_auth="auth.test/\nshow info"),
        passwords(public_paths=[""]),
        passwords(public_paths=["/a b"]),
    ):
        await close_shop(harness, rules)
        response = await harness.ask("shop.test/", ANN)
        assert response.status == 503
        assert b"Temporarily unavailable" in response.body
    await until(lambda: not (harness.directory / ACCESS_RULES_MAP).read_text())


@pytest.mark.slow
@with_harness()
async def test_a_change_denies_no_user(harness: Harness) -> None:
    """Neither the switch between large access rules nor the removal of the previous ones is noticed."""

    async def change() -> None:
        await close_shop(harness, passwords("ann:example", *map(str, range(1000)), allow_ips=ranges))
        await until(lambda: (harness.directory / ACCESS_RULES_MAP).read_text().count("/parts") == 1)

    ranges = ["127.0.0.0/9", *(f"10.0.{number}.0/25" for number in range(255))]
    await close_shop(harness, passwords("ann:example", allow_ips=ranges))
    client, changing = await harness.connect("shop.test"), asyncio.create_task(change())
    while not changing.done():
        assert (await client.ask("/", ANN)).status == 200
    await changing
    assert [(await client.ask("/", each)).status for each in (ANN, {})] == [200, 401]


@pytest.mark.slow
@with_harness()
async def test_strangers_do_not_count(harness: Harness) -> None:
    """They appear only in the access log."""
    assert harness.assigned.ingress is not None
    harness.assigned.ingress.access_log = True
    await close_shop(harness, passwords(), tasks=())
    assert [(await harness.ask(url)).status for url in ("shop.test/", "http://shop.test/")] == [401, 308]
    await until(lambda: {each.fields["status"] for each in harness.accesses} == {"401", "308"})
    assert not harness.woken
    assert [sample.increase for sample in await harness.ingress.samples()] == [{}]


@pytest.mark.slow
@with_harness(backends=1)
async def test_queued_requests(harness: Harness) -> None:
    """They must pass access rules that came while they waited, and keep their password through a reload."""

    async def queue(*headers: dict[str, str]) -> list[asyncio.Task[Response]]:
        queued = [asyncio.create_task(harness.ask("shop.test/", each)) for each in headers]
        while sum(sample.in_flight for sample in await harness.ingress.samples()) < len(queued):  # noqa: ASYNC110 -- polls
            await asyncio.sleep(0.01)
        return queued

    await harness.assign("web", SHOP)
    queued = await queue({}, ANN)
    await close_shop(harness, passwords("ann:example"))
    for response in await asyncio.gather(*queued):
        assert (response.status, response.headers["location"]) == (307, "https://shop.test/")
    await close_shop(harness, passwords("ann:example"), tasks=())
    queued = await queue(ANN)
    await harness.assign("more", route("more.test"))
    await close_shop(harness, passwords("ann:example"))
    assert "authorization" not in (await queued[0]).seen["headers"]


@pytest.mark.slow
@with_harness(backends=2)
async def test_no_gap(harness: Harness) -> None:
    """A stranger gets no page during a first deploy, changes, a reload, a new agent, a killed proxy and the removal."""
    statuses: Counter[int] = Counter()

    async def stranger() -> None:
        while True:
            with suppress(OSError, EOFError):
                statuses[(await harness.ask("open.test/", {"Host": "shop.test"})).status] += 1

    await harness.assign("open", route("open.test"), tasks=["open"])
    async with TaskGroup() as group:
        strangers = [group.create_task(stranger()) for _ in range(3)]
        for number in range(4):
            await close_shop(harness, AssignedAccessRules(allow_ips=[f"10.0.0.{number}"]))
            await close_shop(harness, passwords("ann:example", f"bob:{number}"))
        await harness.assign("more", route("more.test"))
        await harness.stop_agent()
        killed = harness.process
        assert killed is not None
        os.killpg(killed.pid, signal.SIGKILL)
        await until(lambda: harness.process not in (None, killed))
        assert [(await harness.ask("shop.test/", each)).status for each in ({}, ANN)] == [401, 200]
        await harness.restart_agent()
        await harness.assign("web")
        for each in strangers:
            each.cancel()
    assert statuses[401]
    assert not statuses[200]


@pytest.mark.slow
@with_harness()
async def test_access_rules_do_not_wait_for_the_network(harness: Harness) -> None:
    """It is in force, and in the files, while the network process hangs."""
    await harness.assign("web", SHOP, tasks=["web"])
    async with harness.network_lock:
        change = asyncio.create_task(close_shop(harness, passwords()))
        await until(lambda: bool((harness.directory / ACCESS_RULES_MAP).read_text()))
        assert (await harness.ask("shop.test/")).status == 401
    await change


async def _leave_a_proxy_without_access_rules(harness: Harness) -> None:
    """Stops the agent, and closes the shop while a proxy serves it whose configuration knows no access rules."""
    await harness.assign("open", route("open.test"), tasks=["open"])
    await harness.assign("web", SHOP, tasks=["web"])
    await harness.stop_agent()
    files = harness.haproxy.files
    text = (harness.directory / CONFIG_FILE).read_text().replace("  description ", "  description old")
    for rules in (access_checks.ROUTE_QUESTION, access_checks.CHECK, access_checks.AFTER_QUEUE, access_checks.TO_TASK):
        text = text.replace(rules.replace("\\\n", ""), "")
    files.write(CONFIG_FILE, text)
    files.write(ACCESS_SCRIPT_FILE, "")
    entries = (harness.directory / ROUTES_MAP).read_text().splitlines()
    files.write(ROUTES_MAP, "".join(":".join(line.split(":")[:5]) + "\n" for line in entries))
    (harness.directory / ACCESS_RULES_MAP).unlink()
    killed = harness.process
    assert killed is not None
    os.killpg(killed.pid, signal.SIGKILL)
    await until(lambda: harness.process not in (None, killed))
    assert (await harness.ask("shop.test/")).status == 200
    harness.assigned.services["web"].protected_hosts["shop.test"].CopyFrom(passwords("ann:example"))


@pytest.mark.slow
@with_harness()
async def test_upgrade(harness: Harness) -> None:
    """The proxy reloads without losing a request, and the connections to the old process are protected."""
    await _leave_a_proxy_without_access_rules(harness)
    client = await harness.connect("shop.test")
    await client.ask()
    upgrade = asyncio.create_task(harness.restart_agent())
    while not upgrade.done():
        for url in ("open.test/", "shop.test/"):
            assert (await harness.ask(url, ANN)).status == 200
    await upgrade
    assert (await client.ask()).status == 401
    assert (await harness.ask("shop.test/", ANN)).status == 200


@pytest.mark.slow
@with_harness(queue_timeout_ms=100)
async def test_upgrade_whose_reload_fails(harness: Harness) -> None:
    """The old process continues with the open hosts only."""
    await _leave_a_proxy_without_access_rules(harness)
    harness.haproxy.files.write("backends/broken.cfg", "nonsense\n")
    harness.options = replace(harness.options, start_ms=500)
    await harness.restart_agent()
    await harness.assign("open", route("open.test"), tasks=["new"])
    await until(lambda: harness.targets["open"] == {("new", 80)})
    assert (await harness.ask("open.test/")).seen["task"] == "new"
    assert (await harness.ask("shop.test/")).status == 503


@pytest.mark.slow
@with_harness()
async def test_a_wildcard_never_answers_for_a_protected_host(harness: Harness) -> None:
    """Not between the commands that add both, or that replace the host's routes."""
    await harness.assign("shop", SHOP, tasks=["web"])
    statuses: set[int] = set()
    send = Map.set

    async def send_and_knock(*arguments: Any) -> None:
        await send(*arguments)
        with suppress(OSError):  # there is no certificate
            statuses.add((await harness.ask("a.x.test/")).status)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Map, "set", send_and_knock)
        for name in ("a.x.test/api", "a.x.test", "a.x.test/docs"):
            await harness.assign(
                "web", route("*.x.test"), route(name), tasks=["web"], protected_hosts={"a.x.test": passwords()}
            )
    assert statuses - {404} == {401}
    await harness.assign("web", route("*.x.test"), tasks=["web"])
    assert (await harness.ask("a.x.test/")).status == 200
