"""Measures initial setup, backend changes and restart recovery on a node with many services. Needs root.

The tasks share one network and run on 100 other nodes, so each needs a route. The cost of a change should not depend on
the number of services, so it is timed with ten services and with all of them.
"""

import argparse
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from orch_network.protocol import Endpoint, Network, Remote, Service
from support.network.client import NetworkClient
from support.network.lab import Lab

_NETWORK = Network("net1", "front", "10.0.0.0/14", "10.0.0.1", mtu=1450, vni=4711, underlay=Lab.NODE_ADDRESS)
_NODES = 100
_FEW = 10
_SWAPS = 300


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description="Time a node's network with many services.")
    parser.add_argument("--services", type=int, default=1000)
    parser.add_argument("--replicas", type=int, default=10)
    options = parser.parse_args()
    lab = Lab()
    try:
        lab.start()
        with lab.connect() as net:
            net.network_set(_NETWORK)
            services = [_service(number, options.replicas) for number in range(options.services)]
            for service in services[:_FEW]:
                net.service_patch(_NETWORK.id, service)
            _swap(net, services[0], f"one of {options.replicas} backends swapped, {_FEW} services")
            _program(net, lab, services[_FEW:])
            _swap(net, services[0], f"one of {options.replicas} backends swapped, {len(services)} services")
            first, second = _ms(net.reconcile), _ms(net.reconcile)
            print(f"full reconciliation: {first:.0f} ms, again {second:.0f} ms")
        _take_over(lab)
    finally:
        lab.close()


def _program(net: NetworkClient, lab: Lab, services: list[Service]) -> None:
    """Sends the services to a node one by one, as the agent does."""
    started, cpu = time.perf_counter(), _cpu_s(lab)
    for service in services:
        net.service_patch(_NETWORK.id, service)
    elapsed, cpu = time.perf_counter() - started, _cpu_s(lab) - cpu
    print(f"{len(services)} services programmed in {elapsed:.2f} s, {cpu:.2f} s of CPU time in the network process")


def _take_over(lab: Lab) -> None:
    """Kills the network process and times its successor's first response and first reconciliation."""
    lab.kill()
    started = time.perf_counter()
    lab.start()
    with lab.connect() as net:
        response_s = time.perf_counter() - started
        repairs = net.reconcile()
        print(f"after kill -9 the next process answers in {response_s:.2f} s; {len(repairs)} repairs left")
        net.shutdown(remove=True)
    assert lab.netd is not None
    lab.netd.wait()


def _address(number: int) -> str:
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"


def _service(number: int, replicas: int, *, shift: int = 0) -> Service:
    """Returns a numbered service. ``shift`` selects a different last backend."""
    first = 0x10000 + number * (replicas + 2)
    places = [first + slot for slot in range(replicas - 1)] + [first + replicas - 1 + shift]
    endpoints = tuple(Endpoint(f"t{position}", slot, _address(position)) for slot, position in enumerate(places, 1))
    remotes = tuple(Remote(_address(position), f"192.0.2.{100 + position % _NODES}") for position in places)
    return Service(f"id{number}", f"service-{number}", (), _address(256 + number), endpoints, remotes)


def _swap(net: NetworkClient, service: Service, label: str) -> None:
    """Swaps the last backend repeatedly, with and without route changes."""
    number, replicas = int(service.id.removeprefix("id")), len(service.endpoints)
    states = [_service(number, replicas, shift=shift) for shift in (1, 0)]
    everywhere = tuple({remote.address: remote for state in states for remote in state.remotes}.values())
    for extra, versions in (("", states), (", ways stay", [replace(item, remotes=everywhere) for item in states])):
        net.service_patch(_NETWORK.id, versions[1])
        times = sorted(_ms(partial(net.service_patch, _NETWORK.id, versions[turn % 2])) for turn in range(_SWAPS))
        median, tail = times[len(times) // 2], times[int(0.95 * len(times))]
        print(f"{label}{extra}: min {times[0]:.2f}  p50 {median:.2f}  p95 {tail:.2f} ms")
    net.service_patch(_NETWORK.id, service)


def _ms(action: Callable[[], object]) -> float:
    started = time.perf_counter()
    action()
    return 1e3 * (time.perf_counter() - started)


def _cpu_s(lab: Lab) -> float:
    assert lab.netd is not None
    return int(Path(f"/proc/{lab.netd.pid}/schedstat").read_text().split()[0]) / 1e9


if __name__ == "__main__":
    main()
