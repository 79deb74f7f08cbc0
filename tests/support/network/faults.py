"""Injects an error or a crash at each kernel and disk call of the network process in turn.

This runs as a separate program because it switches namespaces and forks for each fault. It prints the failures as one
JSON object.
"""

import argparse
import ctypes
import errno
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from orch_kernel import KernelError, mounts
from orch_kernel.fdstore import FdStore
from orch_kernel.loop import Loop
from orch_kernel.process import CLONE_NEWNET, unshare
from orch_network import limits, store
from orch_network.addresses import IPV4, IPV6, Family, format_address
from orch_network.counters import Counters
from orch_network.dns.server import DnsServer
from orch_network.dns.upstream import Upstream
from orch_network.errors import NetworkError
from orch_network.kernel import libnftables, netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket, Request
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import Endpoint, Network, PublishedPort, Remote, Service, Task, TaskAddress
from orch_network.server.controller import NetworkController, NetworkPaths
from orch_network.server.reconcile import reconcile, remove_everything, restore

_CLONE_NEWNS, _MS_PRIVATE_REC = 0x20000, 0x44000
_CRASH_STATUS = 137
_LINK_REMOVAL_TIMEOUT_S = 20.0
FRONT = Network(
    "net1",
    "front",
    "10.0.1.0/24",
    "10.0.1.1",
    mtu=1450,
    vni=5000,
    underlay="192.0.2.1",
    subnet6="fd00:1::/64",
    gateway6="fd00:1::1",
)
BACK = Network("net2", "back", "10.0.2.0/24", "10.0.2.1", mtu=1450)
WEB = Service(
    "web",
    "web",
    vip="10.0.1.2",
    endpoints=(Endpoint("a", 1, "10.0.1.10"), Endpoint("far", 2, "10.0.1.20")),
    remotes=(Remote("10.0.1.20", "192.0.2.9"),),
)
MOVED = Service(
    "web",
    "web",
    vip="10.0.1.2",
    endpoints=(Endpoint("b", 1, "10.0.1.11"),),
    remotes=(Remote("10.0.1.21", "192.0.2.8"),),
)


class Faults:
    """A counter of kernel and disk calls. Call number ``at`` fails or kills the process."""

    def __init__(self, at: int, mode: str) -> None:
        self.at, self.mode, self.count = at, mode, 0
        self.where = ""

    def wrap(self, owner: object, name: str, failure: Callable[[], Exception]) -> None:
        """Makes a function a fault injection point."""
        real = getattr(owner, name)

        def call(*arguments: Any, **named: Any) -> Any:
            number, self.count = self.count, self.count + 1
            if number != self.at:
                return real(*arguments, **named)
            self.where = name
            if self.mode == "refuse":
                raise failure()
            if self.mode == "crash after":
                real(*arguments, **named)
            os._exit(_CRASH_STATUS)

        setattr(owner, name, call)

    def install(self) -> None:
        """Wraps all functions that access the kernel or the journal."""

        def refused() -> Exception:
            return KernelError("injected", errno.ENOBUFS)

        def full() -> Exception:
            return OSError(errno.ENOSPC, "injected")

        self.wrap(NetlinkSocket, "send", refused)
        self.wrap(libnftables, "run", refused)
        self.wrap(netns, "unshare", refused)
        for name in ("mount", "unmount"):
            self.wrap(mounts, name, refused)
        self.wrap(netns, "write_sysctl", refused)
        disk = _Disk()
        for name in ("open", "write", "ftruncate", "rename", "unlink"):
            self.wrap(disk, name, full)
        store.os = disk  # type: ignore[assignment]


class _Disk:
    """The functions of ``os`` that the store uses."""

    def __init__(self) -> None:
        self.open, self.write, self.ftruncate = os.open, os.write, os.ftruncate
        self.rename, self.unlink = os.rename, os.unlink

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)


def create_controller(root: str) -> NetworkController:
    """Creates a controller and runs the startup recovery, as the real process does."""
    failures: list[Exception] = []
    loop = Loop(failures.append)
    counters = Counters()
    controller = NetworkController(
        paths=NetworkPaths(root),
        loop=loop,
        store=store.DesiredStateStore(f"{root}/desired", lambda _path, failure: failures.append(failure)),
        keeper=FdStore(None, failures.append),
        resolver=DnsServer(loop, Upstream(loop, "/dev/null"), counters),
        counters=counters,
    )
    restore(controller, {})
    reconcile(controller)
    return controller


def scenario(root: str) -> list[Callable[[NetworkController], object]]:
    """Returns steps that create, change and remove objects, and that damage the kernel state once."""

    def break_things(_controller: NetworkController) -> None:
        for words in (
            "ip route flush 10.0.1.11/32",
            "ip neigh flush nud permanent",
            "nft flush map ip orch backends",
            "ip rule del priority 100",
            "ip link del vx0",
        ):
            command = ["nsenter", f"--net={root}/netns/net-net1", "--", *words.split()]
            subprocess.run(command, check=False, stderr=subprocess.DEVNULL)

    def fill_pool(controller: NetworkController) -> None:
        controller.pool.mark_used(controller.routers["net2"])
        for _ in range(limits.POOL_SIZE + 2):
            controller.pool.refill_one()

    def task(task_id: str, *addresses: tuple[str, str]) -> Task:
        return Task(task_id, tuple(TaskAddress(*address) for address in addresses), addresses[0][0])

    def attach(controller: NetworkController, task: Task) -> None:
        controller.attach(task)
        controller.finish_attaches()

    port = PublishedPort("tcp", 8080, "net1", "web", 80, endpoints=("10.0.1.10",))
    return [
        lambda controller: controller.network_set(FRONT),
        lambda controller: attach(controller, task("a", ("net1", "10.0.1.10"))),
        lambda controller: controller.services.put("net1", WEB),
        lambda controller: controller.publisher.put(port),
        lambda controller: controller.network_set(BACK),
        lambda controller: attach(controller, task("b", ("net1", "10.0.1.11"), ("net2", "10.0.2.11"))),
        lambda controller: controller.services.put("net1", MOVED),
        break_things,
        reconcile,
        lambda controller: controller.publisher.remove("", "tcp", 8080),
        lambda controller: controller.detach("a"),
        fill_pool,
        lambda controller: attach(controller, task("c", ("net2", "10.0.2.12"))),
        lambda controller: controller.detach("c"),
    ]


def run_scenario(controller: NetworkController, root: str, start: int) -> None:
    """Runs the remaining steps, retrying failed ones as the agent does."""
    for number, step in list(enumerate(scenario(root)))[start:]:
        Path(root, "progress").write_text(str(number), encoding="ascii")
        for _ in range(3):
            try:
                step(controller)
                break
            except NetworkError, KernelError, OSError:
                continue
        else:
            raise AssertionError(f"step {number} keeps failing")


def _dumped(link: NetlinkSocket, request: Callable[[Family], Request]) -> list[bytes]:
    return [body for family in (IPV4, IPV6) for body in link.dump(request(family))]


def snapshot(root: str) -> dict[str, Any]:
    """Returns the stored state and the kernel state, without kernel-assigned numbers."""
    found: dict[str, Any] = {
        "desired": store.DesiredStateStore(f"{root}/desired", lambda _line, _failure: None).names()
    }
    namespaces = netns.Namespaces()
    for name in ("", *sorted(path.name for path in Path(root, "netns").iterdir())):
        fd = netns.open_namespace(f"{root}/netns/{name}") if name else os.dup(namespaces.home_fd)
        with namespaces.inside(fd):
            link, nftables = NetlinkSocket(NETLINK_ROUTE), Nftables()
        links = {interface.index: interface for interface in map(rt.read_link, link.dump(rt.list_links()))}
        names = {0: "", **{index: interface.alias or interface.name for index, interface in links.items()}}
        routes = [route for route in map(rt.read_route, _dumped(link, rt.list_routes)) if route is not None]
        neighbours = [
            neighbour
            for neighbour in map(rt.read_neighbour, _dumped(link, rt.list_neighbours))
            if neighbour is not None
        ]
        found[name] = {
            "links": sorted(
                (interface.alias or interface.name, interface.mtu, interface.is_up) for interface in links.values()
            ),
            "addresses": sorted(
                (names[index], format_address(address), length)
                for index, address, length in map(rt.read_address, _dumped(link, rt.list_addresses))
            ),
            "routes": sorted((route.describe(), route.table, names[route.link]) for route in routes),
            "neighbours": sorted(
                (names[neighbour.link], format_address(neighbour.address)) for neighbour in neighbours
            ),
            "rules": sorted(map(rt.read_rule_priority, _dumped(link, rt.list_rules))),
            "rule counts": {
                f"{table.family.name} {chain}": len(comments)
                for table in (nftables, nftables.for_family(IPV6))
                for chain, comments in table.rule_comments(limits.TABLE).items()
            },
            "elements": {
                f"{table.family.name} {set_name}": sorted(key.hex() for key in table.elements(limits.TABLE, set_name))
                for table in (nftables, nftables.for_family(IPV6))
                for set_name in sorted(table.sets(limits.TABLE))
            },
        }
        link.close()
        nftables.close()
        os.close(fd)
    return found


def _task_links(found: dict[str, Any]) -> set[str]:
    return {
        name
        for key, value in found.items()
        if key.startswith("net-")
        for name, *_ in value["links"]
        if name not in ("lo", limits.ROUTER_UPLINK, limits.OVERLAY_LINK)
    }


def finish(controller: NetworkController, root: str) -> dict[str, object]:
    """Checks that one pass repairs everything, takes a snapshot and cleans up."""
    controller.pool.close()
    reconcile(controller)
    repairs = reconcile(controller)
    assert not repairs, f"the second pass still found {repairs}"
    # The kernel removes the links of a released namespace asynchronously.
    expected = set(controller.tasks)
    deadline = time.monotonic() + _LINK_REMOVAL_TIMEOUT_S
    while not _task_links(result := snapshot(root)) <= expected:
        assert time.monotonic() < deadline, f"links are left: {_task_links(result) - expected}"
        time.sleep(0.01)
    remove_everything(controller)
    assert not Path(root, "netns").exists()
    return result


def forked(work: Callable[[], object], report: Path) -> int:
    """Runs ``work`` in a child and returns the exit status. The result or error is written to ``report`` as JSON."""
    child = os.fork()
    if child == 0:
        status = 1
        try:
            report.write_text(json.dumps({"value": work()}), encoding="utf-8")
            status = 0
        except BaseException:
            report.write_text(json.dumps({"error": traceback.format_exc()}), encoding="utf-8")
        finally:
            os._exit(status)
    _, status = os.waitpid(child, 0)
    return os.waitstatus_to_exitcode(status)


def trial(directory: Path, faults: Faults) -> tuple[object, int]:
    """Runs the scenario on a new node with one fault. Returns the final snapshot and the number of calls."""
    unshare(CLONE_NEWNET)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # Link names are derived from the root, so it must be the same in every trial.
    root = f"{directory}/node"
    for mounted in Path(root).glob("netns/*"):
        netns.release(str(mounted))
    shutil.rmtree(root, ignore_errors=True)
    Path(root).mkdir()
    report = directory / "report"

    def first() -> object:
        faults.install()
        try:
            controller = create_controller(root)
        except NetworkError, KernelError, OSError:
            # The real process would exit here, and the keeper would restart it.
            os._exit(_CRASH_STATUS)
        run_scenario(controller, root, 0)
        calls, faults.at = faults.count, -1
        return [finish(controller, root), calls]

    def second() -> object:
        progress = Path(root, "progress")
        controller = create_controller(root)
        run_scenario(controller, root, int(progress.read_text(encoding="ascii")) if progress.exists() else 0)
        return [finish(controller, root), 0]

    status = forked(first, report)
    if status in (_CRASH_STATUS, 70):
        forked(second, report)
    outcome = json.loads(report.read_text(encoding="utf-8"))
    if "error" in outcome:
        raise AssertionError(outcome["error"])
    return outcome["value"][0], outcome["value"][1]


def first_difference(expected: Any, found: Any, where: str = "") -> str:
    """Describes the first difference between two snapshots."""
    if isinstance(expected, dict) and isinstance(found, dict) and expected.keys() == found.keys():
        return next(
            first_difference(expected[key], found[key], f"{where}/{key}")
            for key in expected
            if expected[key] != found[key]
        )
    return f"{where}: expected {json.dumps(expected)[:300]}, found {json.dumps(found)[:300]}"


def main() -> None:
    """Injects a fault in each mode at calls ``first``, ``first + step`` and so on."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--step", type=int, default=1)
    options = parser.parse_args()
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.unshare(_CLONE_NEWNS) == 0
    assert libc.mount(b"none", b"/", None, _MS_PRIVATE_REC, None) == 0
    directory = Path(tempfile.mkdtemp(prefix="orch-net-test-faults-", dir="/run"))
    wrong: dict[str, str] = {}
    tried = 0
    try:
        expected, calls = trial(directory, Faults(-1, "none"))
        for number in range(options.first, calls, options.step):
            for mode in ("refuse", "crash before", "crash after"):
                tried += 1
                try:
                    outcome, _ = trial(directory, Faults(number, mode))
                    if outcome != expected:
                        wrong[f"{mode} {number}"] = first_difference(expected, outcome)
                except AssertionError as failure:
                    wrong[f"{mode} {number}"] = str(failure)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    json.dump({"calls": calls, "tried": tried, "wrong": wrong}, sys.stdout)


if __name__ == "__main__":
    main()
