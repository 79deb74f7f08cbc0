"""The data path's MTU, address and port."""

import asyncio
import contextlib
import socket

import pytest

from orch_agent.network import data_path
from orch_agent.network.data_path import DataPath, check_data_path_port, resolve_data_path_address, route_mtu
from orch_agent.network.desired_state import LocalNode
from orch_rpc.errors import InvalidArgument


def test_mtu_follows_interface_routes_and_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The smallest of the three applies, a single lost probe is ignored, and the MTU can grow again."""
    interface, routes, lost = {"mtu": 9000}, {"192.0.2.2": 9000}, [1500]
    monkeypatch.setattr(data_path, "interface_with", lambda _address: ("eth0", interface["mtu"]))
    monkeypatch.setattr(data_path, "route_mtu", routes.get)
    monkeypatch.setattr(
        data_path.probe_packets, "path_mtu", lambda _addresses, largest: {"192.0.2.2": lost.pop() if lost else largest}
    )
    reported: list[int] = []
    path = DataPath(
        LocalNode("a", "192.0.2.1", 8950), lambda: ["192.0.2.2"], lambda local_node: reported.append(local_node.mtu)
    )

    async def story() -> None:
        await path.check()
        assert reported == []
        routes["192.0.2.2"] = 1400
        await path.check()
        interface["mtu"] = 1300
        await path.check()
        interface["mtu"], routes["192.0.2.2"] = 1500, 1500
        await path.check()
        assert reported == [1350, 1250, 1450]

    asyncio.run(story())


def test_key_is_reported_only_when_it_changes() -> None:
    """The key is fetched on every check, and an unchanged key is not reported."""
    keys, reported = [b"new", b"old", b"old"], list[bytes]()

    async def fetch_key() -> bytes:
        return keys.pop()

    path = DataPath(LocalNode("a", "192.0.2.1"), list, lambda local_node: reported.append(local_node.key), fetch_key)

    async def story() -> None:
        for _ in range(3):
            await path.refresh_key()

    asyncio.run(story())
    assert reported == [b"old", b"new"]


def test_path_mtu_below_the_interface_mtu(monkeypatch: pytest.MonkeyPatch) -> None:
    """A size measured twice is trusted. For a peer that ignores pings, the interface's MTU applies."""
    monkeypatch.setattr(data_path, "interface_with", lambda _address: ("eth0", 1500))
    monkeypatch.setattr(data_path, "route_mtu", lambda _address: 0)
    monkeypatch.setattr(data_path.probe_packets, "path_mtu", lambda _addresses, _largest: {"192.0.2.2": 1420})
    path = DataPath(LocalNode("a", "192.0.2.1", 1450), lambda: ["192.0.2.2", "192.0.2.3"], lambda _local_node: None)
    asyncio.run(path.check())
    assert path.local_node.mtu == 1370
    # On a slow link, the replies to the next probe come too late.
    monkeypatch.setattr(data_path, "interface_with", lambda _address: ("eth0", 9000))
    monkeypatch.setattr(data_path.probe_packets, "path_mtu", lambda _addresses, _largest: {})
    asyncio.run(path.check())
    assert path.local_node.mtu == 1370


def test_foreign_address_is_refused() -> None:
    """An address that the host does not have is refused, and the error lists the valid ones."""
    with pytest.raises(InvalidArgument, match="not assigned to any interface"):
        resolve_data_path_address("192.0.2.77")


def free(holder: socket.socket, port: int) -> bool:
    """Binds a port if it is free."""
    with contextlib.suppress(OSError):
        holder.bind(("", port))
        return True
    return False


def test_port_in_use_is_refused() -> None:
    """The VXLAN port and the next port must be free and outside the range for services."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as holder:
        port = next(port for port in range(20_002, 30_000, 3) if free(holder, port))
        for requested in (port, port - 1):
            with pytest.raises(InvalidArgument, match=f"{port}/udp is in use on this host"):
                check_data_path_port(requested)
    with pytest.raises(InvalidArgument, match="are reserved for dynamic"):
        check_data_path_port(30_000)
    with pytest.raises(InvalidArgument, match="in the range 1024 to 49151"):
        check_data_path_port(53)


def test_route_mtu() -> None:
    """A route's MTU is read without sending packets, and is unknown if there is no route."""
    assert route_mtu("127.0.0.1") >= 1280
    assert route_mtu("not an address") == 0
