"""Ways around a guard that lead through a trusted proxy, an open host or a public path, on a real HAProxy."""

from __future__ import annotations

import pytest

from orch_proto.dispatcher_pb2 import AssignedGuard, AssignedIngress
from unit.agent.guard_rig import close_shop, http2, passwords
from unit.agent.haproxy_rig import SHOP, UPGRADE, Rig, route, with_rig

OPEN = route("open.test")


@pytest.mark.promise
@with_rig()
async def test_addresses_through_a_trusted_proxy(rig: Rig) -> None:
    """Whatever it appends to a client's header, the client gets neither an address of its choice nor the proxy's."""
    rig.assigned.ingress = AssignedIngress(trusted_proxies=["127.0.0.1"])
    await close_shop(rig, AssignedGuard(allow=["10.0.0.0/8", "127.0.0.0/8", "fd00::/8"]))
    for appended in ('", 192.0.2.1', "unknown", "[2001:db8::1]:55", "2001:db8::1:55555", "2002:7f00:1::5"):
        for value in (appended, f"10.0.0.1, {appended}", f"10.0.0.1, {appended}, 127.0.0.1"):
            assert (await rig.ask("shop.test/", {"X-Forwarded-For": value})).status in (400, 403), value
    for value, client in {"x, 10.0.0.1:55": "10.0.0.1", "x, [fd00::1]:55": "fd00::1", "127.0.0.1": "127.0.0.1"}.items():
        assert (await rig.ask("shop.test/", {"X-Forwarded-For": value})).seen["headers"]["x-real-ip"] == client


@pytest.mark.promise
@with_rig()
async def test_an_open_host_of_the_same_service(rig: Rig) -> None:
    """It gives no tunnel to the task, and passes no target in which a server could find the guarded host."""
    await rig.assign("web", SHOP, OPEN, tasks=["web"], guards={SHOP.host: passwords()})
    targets = ("https://shop.test?@open.test/", "https://shop.test\\@open.test/", "https:///shop.test/", "*@shop.test/")
    for target in targets:
        assert (await (await rig.connect("open.test")).ask(target)).status == 400, target
    client = await rig.connect("open.test")
    client.writer.write(b"CONNECT open.test:443 HTTP/1.1\r\nHost: open.test:443\r\n\r\n")
    assert b" 400 " in await client.reader.readline()
    for protocol in ('",h2c,"', "HTTP/2.0", "TLS/1.2"):
        assert (await rig.ask("open.test/", UPGRADE | {"Upgrade": protocol})).status == 200, protocol
    assert "connection" not in (await rig.ask("open.test/", {"Connection": '",x-real-ip,"'})).seen["headers"]
    for target in ("https://open.test", "https://open.test/@a?b@c"):
        assert (await (await rig.connect("open.test")).ask(target)).status == 200, target
    assert (await http2(rig, "open.test"))[0] == 200
