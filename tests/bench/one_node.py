"""Measures what a large cluster costs one node, with the agent's real network part and a network process. Needs root.

The node follows one network with ten tasks per node, in services of 100 and one of 1,000. It runs in namespaces of its
own, where all addresses of other nodes are local, so they answer its pings. Times are CPU times, except for the
longest wait of the agent's event loop and of a DNS query.
"""

import argparse
import asyncio
import itertools
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from orch_agent.assignments import AssignedObjects, AssignmentDelta, EndpointRow
from orch_agent.network.data_path import DataPath
from orch_agent.network.desired_state import LocalNode
from orch_agent.network.peer_health import PeerMonitor
from orch_agent.network.sync import NetworkSync
from orch_agent.packet_client import PacketLink
from orch_network import limits, protocol
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support.cancellation import TaskGroup

_LARGE = 1000
_REPEATS = 20
_PROBE_S = 0.002


def _host(number: int) -> str:
    return f"198.18.{number // 250}.{number % 250 + 1}"


class Cluster:
    """The assignments of the first node."""

    def __init__(self, nodes: int, published: int, *, encrypted: bool) -> None:
        self._nodes = nodes
        self._tasks = itertools.count()
        network = objects.Network(id="net", vni=4711)
        network.spec.annotations.name, network.spec.encrypted = "shop_net", encrypted
        network.ipam.pools.add(subnet="10.64.0.0/14", gateway="10.64.0.1")
        self.assigned = AssignedObjects(networks={"net": network})
        for _ in range(nodes):
            self.join()
        sizes = [100] * max(nodes // 10 - _LARGE // 100, published + 1) + [_LARGE]
        self.services = [self._service(number, size, number < published) for number, size in enumerate(sizes)]
        self.assigned.services = {service.service_id: service for service in self.services}

    def _service(self, number: int, size: int, is_published: bool) -> dispatcher.ServiceEndpoints:  # noqa: FBT001
        service = dispatcher.ServiceEndpoints(service_id=f"service{number}", name=f"shop_web{number}")
        on = service.networks.add(network_id="net", virtual_ip=f"10.64.{number // 250}.{number % 250 + 2}")
        on.endpoints.extend(self._task(service, slot + 1) for slot in range(size))
        if is_published:
            port = service.ports.add(target_port=80, published_port=8000 + number)
            port.protocol, port.mode = types.PORT_PROTOCOL_TCP, types.PUBLISH_MODE_INGRESS
            service.ingress_network_id = "net"
        return service

    def _task(self, service: dispatcher.ServiceEndpoints, slot: int) -> dispatcher.TaskEndpoint:
        number = next(self._tasks)
        node = 1 + number % (self._nodes - 1)  # without a local task, a published port has most to do
        task_id = f"{number:025}"[::-1]  # its beginning is the task's hostname
        return dispatcher.TaskEndpoint(
            task_id=task_id,
            slot=slot,
            address=f"10.{65 + (number >> 16)}.{number >> 8 & 255}.{number & 255}",
            node_id=f"node{node}",
            hostname=f"{service.name}.{slot}.{task_id}",
            data_path_address=_host(node),
        )

    def replace_task(self, position: int) -> AssignmentDelta:
        """Replaces the first task of a service."""
        service = self.services[position]
        old, new = service.networks[0].endpoints[0], self._task(service, 1)
        rows = {("net", old.task_id): None, ("net", new.task_id): EndpointRow(new, is_serving=True)}
        old.CopyFrom(new)
        return AssignmentDelta(endpoints={service.service_id: rows})

    def join(self) -> AssignmentDelta:
        """Adds a node."""
        address = _host(len(self.assigned.peers))
        self.assigned.peers[address] = address.encode().ljust(32)
        return AssignmentDelta(peers={address})

    def everything(self) -> AssignmentDelta:
        """Returns the changes of a COMPLETE set."""
        return AssignmentDelta(complete=True, networks={"net"}, services=set(self.assigned.services))


class Meter:
    """Measures steps in this process and in the network process."""

    def __init__(self, netd_pid: int, link: PacketLink) -> None:
        self._clock = (~netd_pid << 3) | 2  # the CPU clock of a process, as clock_getcpuclockid(3) returns it
        self._link = link
        self.results: dict[str, object] = {}

    async def cpu(self, name: str, work: Callable[[], Awaitable[object]], times: int = 1) -> None:
        """Records the CPU time of a step."""
        before = time.process_time(), time.clock_gettime(self._clock)
        for _ in range(times):
            await work()
        after = time.process_time(), time.clock_gettime(self._clock)
        agent_ms, netd_ms = (round(1000 * (end - start) / times, 1) for start, end in zip(before, after, strict=True))
        self.results[name] = [agent_ms, netd_ms]
        print(f"{name:32} agent {agent_ms:7.1f} ms, network process {netd_ms:7.1f} ms", flush=True)

    async def stalls(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        """Records the most CPU time that either process spends before it answers. DNS queries wait as long as pings."""
        longest = [0.0, 0.0]

        async def watch(index: int, clock: Callable[[], float], wait: Callable[[], Awaitable[object]]) -> None:
            while True:
                started = clock()
                await wait()
                longest[index] = max(longest[index], clock() - started)

        async with TaskGroup() as group:
            ping = partial(self._link.call, protocol.OP_PING)
            watchers = [
                group.create_task(watch(0, time.thread_time, partial(asyncio.sleep, _PROBE_S))),
                group.create_task(watch(1, partial(time.clock_gettime, self._clock), ping)),
            ]
            await work()
            for watcher in watchers:
                watcher.cancel()
        agent_ms, netd_ms = self.results[f"{name}, longest wait"] = [round(1000 * each, 1) for each in longest]
        print(f"{name + ', longest wait':32} agent {agent_ms:7.1f} ms, network process {netd_ms:7.1f} ms", flush=True)


async def _measure(root: Path, netd_pid: int, options: argparse.Namespace) -> None:
    cluster = Cluster(options.nodes, options.published, encrypted=options.encrypted)
    link = PacketLink("network", root / "network.sock", max_request_bytes=limits.MAX_MESSAGE_BYTES)
    node = LocalNode("node0", _host(0), 1450, b"key")
    sync, meter = NetworkSync(link, node, set), Meter(netd_pid, link)

    async def apply(change: Callable[[], AssignmentDelta]) -> None:
        await asyncio.gather(*sync.apply(cluster.assigned, change(), confirm="set"))
        await sync.confirmations.applied()

    async def compare_after_a_change() -> None:
        await apply(partial(cluster.replace_task, 0))
        await asyncio.sleep(limits.RECONCILE_EVERY_S + 3)

    async with TaskGroup() as group:
        loops = [group.create_task(link.run()), group.create_task(sync.run())]
        await link.call(protocol.OP_PING)
        if options.stalls:
            await meter.stalls("first set", partial(apply, cluster.everything))
            await meter.stalls("periodic check", compare_after_a_change)
        else:
            await meter.cpu("first set", partial(apply, cluster.everything))
            for name, position in (("task", -2), ("published task", 0), (f"one of {_LARGE} tasks", -1)):
                await meter.cpu(f"{name} replaced", partial(apply, partial(cluster.replace_task, position)), _REPEATS)
            await meter.cpu("node joins", partial(apply, cluster.join), _REPEATS)
            await meter.cpu("unchanged COMPLETE set", partial(apply, cluster.everything), 3)
            for name in ("kernel check after changes", "kernel check"):
                await meter.cpu(name, partial(link.call, protocol.OP_RECONCILE))
        if options.idle:
            data_path = DataPath(node, sync.mtu_peers, lambda _node: None)
            monitor = PeerMonitor(sync.peers, sync.down_peers, sync.set_unresponsive_peers)
            loops += map(group.create_task, (sync.reconcile(), monitor.watch(), data_path.watch(lambda: None)))
            await asyncio.sleep(limits.RECONCILE_EVERY_S + 10)  # the first probes of all paths
            await meter.cpu("idle, per second", partial(asyncio.sleep, 1), options.idle)
        for loop in loops:
            loop.cancel()
    sizes = _sizes(root, netd_pid)
    print(json.dumps({"nodes": options.nodes, "published": options.published, **meter.results, **sizes}))


def _sizes(root: Path, netd_pid: int) -> dict[str, int]:
    def read(command: str) -> bytes:
        return subprocess.check_output(["nsenter", f"--net={root}/netns/net-net", *command.split()])

    tables = {"routes": "ip route show table all", "fdb": "bridge fdb", "neighbours": "ip neigh"}
    ruleset = json.loads(read("nft -j list ruleset"))["nftables"]
    peak_kib = Path(f"/proc/{netd_pid}/status").read_text().partition("VmHWM:")[2].split()[0]
    return {name: len(read(command).splitlines()) for name, command in tables.items()} | {
        "nft_elements": sum(len(body.get("elem", ())) for item in ruleset for body in item.values()),
        "network_process_mib": int(peak_kib) // 1024,
    }


def _run_inside(root: Path, options: argparse.Namespace) -> None:
    for command in (
        "link set lo up",
        "link add out0 up type veth peer name out1",
        f"address add {_host(0)}/15 dev out0",
        "route add local 198.18.0.0/16 dev lo",
    ):
        subprocess.run(["ip", *command.split()], check=True)
    (root / "resolv.conf").touch()
    arguments = ["--root", str(root), "--node", "bench", "--resolv-conf", str(root / "resolv.conf")]
    with subprocess.Popen([sys.executable, "-m", "orch_network.netd", *arguments], stderr=subprocess.DEVNULL) as netd:
        try:
            asyncio.run(_measure(root, netd.pid, options))
        finally:
            netd.kill()


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description="Measure what a large cluster costs one node.")
    parser.add_argument("nodes", type=int)
    parser.add_argument("published", type=int, nargs="?", default=1, help="how many services publish a port")
    parser.add_argument("--idle", type=int, default=60, metavar="SECONDS", help="0 skips it (default: 60)")
    parser.add_argument("--stalls", action="store_true", help="measure the longest waits instead of the changes")
    parser.add_argument("--encrypted", action="store_true")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        _run_inside(options.inside, options)
        return
    with tempfile.TemporaryDirectory() as root:
        sys.exit(subprocess.call(["unshare", "--net", "--mount", sys.executable, *sys.argv, "--inside", root]))


if __name__ == "__main__":
    main()
