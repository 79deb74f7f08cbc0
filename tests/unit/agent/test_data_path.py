"""How large packets between nodes may be, and what address they go to."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest

from orch_agent.network import data_path
from orch_agent.network.data_path import DataPath, own_address_of, refuse_port, route_mtu
from orch_agent.network.desired_state import Here
from orch_rpc.errors import InvalidArgument


def test_the_mtu_follows_the_interface_the_routes_and_what_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    """The smallest of the three counts; a size that was lost once does not; a way that widens is used."""
    interface, routes, lost = {"mtu": 9000}, {"192.0.2.2": 9000}, [1500]
    monkeypatch.setattr(data_path, "interface_with", lambda _address: ("eth0", interface["mtu"]))
    monkeypatch.setattr(data_path, "route_mtu", routes.get)
    monkeypatch.setattr(
        data_path.packets, "path_mtu", lambda _addresses, largest: {"192.0.2.2": lost.pop() if lost else largest}
    )
    told: list[int] = []
    path = DataPath(Here("a", "192.0.2.1", 8950), lambda: ["192.0.2.2"], lambda here: told.append(here.mtu))

    async def story() -> None:
        await path.look()
        assert told == []
        routes["192.0.2.2"] = 1400
        await path.look()
        interface["mtu"] = 1300
        await path.look()
        interface["mtu"], routes["192.0.2.2"] = 1500, 1500
        await path.look()
        assert told == [1350, 1250, 1450]

    asyncio.run(story())


def test_a_node_tells_its_key_when_it_is_another_one() -> None:
    """The key that others encrypt for is asked for at each look; the same one again is no news."""
    keys, told = [b"new", b"old", b"old"], list[bytes]()

    async def find_key() -> bytes:
        return keys.pop()

    path = DataPath(Here("a", "192.0.2.1"), list, lambda here: told.append(here.key), find_key)

    async def story() -> None:
        for _ in range(3):
            await path.learn_key()

    asyncio.run(story())
    assert told == [b"old", b"new"]


def test_a_way_that_takes_less_than_the_interfaces_say(monkeypatch: pytest.MonkeyPatch) -> None:
    """What arrives twice alike is believed; who answers no ping is taken at the interface's word."""
    monkeypatch.setattr(data_path, "interface_with", lambda _address: ("eth0", 1500))
    monkeypatch.setattr(data_path, "route_mtu", lambda _address: 0)
    monkeypatch.setattr(data_path.packets, "path_mtu", lambda _addresses, _largest: {"192.0.2.2": 1420})
    path = DataPath(Here("a", "192.0.2.1", 1450), lambda: ["192.0.2.2", "192.0.2.3"], lambda _here: None)
    asyncio.run(path.look())
    assert path.here.mtu == 1370


def test_an_address_that_is_not_the_hosts() -> None:
    """It is refused, with those that there are."""
    with pytest.raises(InvalidArgument, match="no interface of this host has it"):
        own_address_of("192.0.2.77")


def free(holder: socket.socket, port: int) -> bool:
    """Takes a port if nobody has it."""
    with contextlib.suppress(OSError):
        holder.bind(("", port))
        return True
    return False


def test_a_port_that_another_program_has() -> None:
    """The VXLAN port and the one after it must be free; ports of services are not to be had."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as holder:
        port = next(port for port in range(20_002, 30_000, 3) if free(holder, port))
        for asked in (port, port - 1):
            with pytest.raises(InvalidArgument, match=f"{port}/udp is taken on this host"):
                refuse_port(asked)
    with pytest.raises(InvalidArgument, match="are reserved for dynamic"):
        refuse_port(30_000)
    with pytest.raises(InvalidArgument, match="in the range 1024 to 49151"):
        refuse_port(53)


def test_the_kernel_knows_the_way() -> None:
    """A route's MTU is read without sending anything; where there is no way, nothing is known."""
    assert route_mtu("127.0.0.1") >= 1280
    assert route_mtu("not an address") == 0
