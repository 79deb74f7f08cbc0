"""Routers block the cluster's subnets with a few merged routes, and never unblock an address while these change."""

import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Network

from orch_network.kernel import rtnetlink as rt
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import FRONT, tool
from support.process_state import in_network_namespace

SUBNETS = [f"10.0.{number}.0/24" for number in range(60)]
MERGED = {"10.0.0.0/19", "10.0.32.0/20", "10.0.48.0/21", "10.0.56.0/22"}
#: From linux/rtnetlink.h and linux/netlink.h.
RTMGRP_IPV4_ROUTE = 0x40
HEADER = struct.Struct("=IH10x")


def blocked(router: str) -> set[str]:
    return {line.split()[1] for line in tool(router, "ip", "route", "show", "type", "unreachable").splitlines()}


@contextmanager
def always_blocked(router: str, subnets: list[str]) -> Iterator[None]:
    """Replays each change that is made to a router's routes within the block, and checks the subnets after each."""
    routes = set(map(IPv4Network, blocked(router)))
    changes = 0
    with in_network_namespace(router, socket.socket, socket.AF_NETLINK, socket.SOCK_RAW) as monitor:
        monitor.bind((0, RTMGRP_IPV4_ROUTE))
        yield
        with suppress(BlockingIOError):
            while message := monitor.recv(65536, socket.MSG_DONTWAIT):
                route = rt.read_route(message[HEADER.size :])
                if route is None or route.kind != rt.RTN_UNREACHABLE:
                    continue
                change = routes.add if HEADER.unpack_from(message)[1] == rt.RTM_NEWROUTE else routes.remove
                change(IPv4Network(route.describe()))
                changes += 1
                assert all(any(IPv4Network(each).subnet_of(route) for route in routes) for each in subnets)
    assert changes


def test_routes_split_and_merge_without_a_gap(lab: Lab, net: NetworkClient) -> None:
    """Removing a network unblocks exactly its subnet, and the others stay blocked meanwhile."""
    net.network_set(FRONT)
    net.subnets_set(SUBNETS)
    router = lab.router_path(FRONT.id)
    assert blocked(router) == {*MERGED, FRONT.subnet}
    others = [each for each in SUBNETS if each != "10.0.57.0/24"]
    with always_blocked(router, others):
        net.subnets_set(others)
        assert blocked(router) == {*MERGED, FRONT.subnet, "10.0.56.0/24", "10.0.58.0/23"} - {"10.0.56.0/22"}
        net.subnets_set(SUBNETS)
    assert blocked(router) == {*MERGED, FRONT.subnet}
    assert net.reconcile() == []


def test_a_router_with_a_route_for_each_subnet_is_adopted_without_a_gap(lab: Lab, net: NetworkClient) -> None:
    """The routes that a restarted network process finds are deleted only after the merged routes are in place."""
    net.network_set(FRONT)
    net.subnets_set(SUBNETS)
    lab.kill()
    router = lab.router_path(FRONT.id)
    tool(router, "ip", "route", "flush", "type", "unreachable")
    for subnet in SUBNETS:
        tool(router, "ip", "route", "add", "unreachable", subnet, "proto", str(rt.RTPROT_ORCH))
    with always_blocked(router, SUBNETS):
        lab.start()
        with lab.connect() as restarted:
            assert restarted.reconcile() == []
    assert blocked(router) == {*MERGED, FRONT.subnet}
