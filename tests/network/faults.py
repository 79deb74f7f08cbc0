"""Injects an error or a crash at each kernel and disk call of the network process in turn.

This runs as a separate program because it switches namespaces and forks for each fault. It prints the failures as one
JSON object.
"""

from __future__ import annotations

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
from orch_network.dns.resolver import Resolver
from orch_network.dns.upstream import Upstream
from orch_network.errors import NetworkFailure
from orch_network.kernel import netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket, Request
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import Endpoint, Network, PublishedPort, Remote, Service, Task, TaskAddress
from orch_network.server.engine import NetworkController, NetworkPaths
from orch_network.server.reconcile import reconcile, remove_everything, restore

_CLONE_NEWNS, _MS_PRIVATE_REC = 0x20000, 0x44000
_CUT = 137
_FADING_S = 20.0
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
            if self.mode == "cut after":
                real(*arguments, **named)
            os._exit(_CUT)

        setattr(owner, name, call)

    def install(self) -> None:
        """Wraps all functions that access the kernel or the journal."""

        def refused() -> Exception:
            return KernelError("injected", errno.ENOBUFS)

        def full() -> Exception:
            return OSError(errno.ENOSPC, "injected")

        self.wrap(NetlinkSocket, "send", refused)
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


def make_engine(root: str) -> NetworkController:
    """Creates a controller and runs the startup recovery, as the real process does."""
    failures: list[Exception] = []
    loop = Loop(failures.append)
    counters = Counters()
    engine = NetworkController(
        places=NetworkPaths(root),
        loop=loop,
        store=store.WantedStore(f"{root}/wanted", lambda _path, failure: failures.append(failure)),
        keeper=FdStore(None, failures.append),
        resolver=Resolver(loop, Upstream(loop, "/dev/null"), counters),
        counters=counters,
    )
    restore(engine, {})
    reconcile(engine)
    return engine


def story(root: str) -> list[Callable[[NetworkController], object]]:
    """Returns steps that create, change and remove objects, and that damage the kernel state once."""

    def break_things(_engine: NetworkController) -> None:
        for words in (
            "ip route flush 10.0.1.11/32",
            "ip neigh flush nud permanent",
            "nft flush map ip orch backends",
            "ip rule del priority 100",
            "ip link del vx0",
        ):
            command = ["nsenter", f"--net={root}/netns/net-net1", "--", *words.split()]
            subprocess.run(command, check=False, stderr=subprocess.DEVNULL)

    def fill_pool(engine: NetworkController) -> None:
        engine.pool.expect(engine.routers["net2"])
        for _ in range(limits.POOL_SIZE + 2):
            engine.pool.refill_one()

    def task(task_id: str, *addresses: tuple[str, str]) -> Task:
        return Task(task_id, tuple(TaskAddress(*each) for each in addresses), addresses[0][0])

    def attach(engine: NetworkController, task: Task) -> None:
        engine.attach(task)
        engine.settle_attached()

    port = PublishedPort("tcp", 8080, "net1", "web", 80, endpoints=("10.0.1.10",))
    return [
        lambda engine: engine.network_set(FRONT),
        lambda engine: attach(engine, task("a", ("net1", "10.0.1.10"))),
        lambda engine: engine.services.put("net1", WEB),
        lambda engine: engine.publishing.put(port),
        lambda engine: engine.network_set(BACK),
        lambda engine: attach(engine, task("b", ("net1", "10.0.1.11"), ("net2", "10.0.2.11"))),
        lambda engine: engine.services.put("net1", MOVED),
        break_things,
        reconcile,
        lambda engine: engine.publishing.remove("", "tcp", 8080),
        lambda engine: engine.detach("a"),
        fill_pool,
        lambda engine: attach(engine, task("c", ("net2", "10.0.2.12"))),
        lambda engine: engine.detach("c"),
    ]


def play(engine: NetworkController, root: str, begin: int) -> None:
    """Runs the remaining steps, retrying failed ones as the agent does."""
    for number, act in list(enumerate(story(root)))[begin:]:
        Path(root, "progress").write_text(str(number), encoding="ascii")
        for _ in range(3):
            try:
                act(engine)
                break
            except (NetworkFailure, KernelError, OSError):
                continue
        else:
            raise AssertionError(f"act {number} fails again and again")


def _dumped(link: NetlinkSocket, request: Callable[[Family], Request]) -> list[bytes]:
    return [body for family in (IPV4, IPV6) for body in link.dump(request(family))]


def seen(root: str) -> dict[str, Any]:
    """Returns the stored state and the kernel state, without kernel-assigned numbers."""
    found: dict[str, Any] = {"wanted": store.WantedStore(f"{root}/wanted", lambda _line, _failure: None).names()}
    namespaces = netns.Namespaces()
    for name in ("", *sorted(path.name for path in Path(root, "netns").iterdir())):
        fd = netns.open_namespace(f"{root}/netns/{name}") if name else os.dup(namespaces.home_fd)
        with namespaces.inside(fd):
            link, nftables = NetlinkSocket(NETLINK_ROUTE), Nftables()
        links = {each.index: each for each in map(rt.read_link, link.dump(rt.list_links()))}
        names = {0: "", **{index: each.alias or each.name for index, each in links.items()}}
        routes = [route for route in map(rt.read_route, _dumped(link, rt.list_routes)) if route is not None]
        neighbours = [each for each in map(rt.read_neighbour, _dumped(link, rt.list_neighbours)) if each is not None]
        found[name] = {
            "links": sorted((each.alias or each.name, each.mtu, each.is_up) for each in links.values()),
            "addresses": sorted(
                (names[index], format_address(address), length)
                for index, address, length in map(rt.read_address, _dumped(link, rt.list_addresses))
            ),
            "routes": sorted((route.describe(), route.table, names[route.link]) for route in routes),
            "neighbours": sorted((names[each.link], format_address(each.address)) for each in neighbours),
            "rules": sorted(map(rt.read_rule_priority, _dumped(link, rt.list_rules))),
            "rule counts": {
                f"{table.family.name} {chain}": len(tags)
                for table in (nftables, nftables.of(IPV6))
                for chain, tags in table.rule_tags(limits.TABLE).items()
            },
            "elements": {
                f"{table.family.name} {each}": sorted(key.hex() for key in table.elements(limits.TABLE, each))
                for table in (nftables, nftables.of(IPV6))
                for each in sorted(table.sets(limits.TABLE))
            },
        }
        link.close()
        nftables.close()
        os.close(fd)
    return found


def _task_links(found: dict[str, Any]) -> set[str]:
    return {
        name
        for key, each in found.items()
        if key.startswith("net-")
        for name, *_ in each["links"]
        if name not in ("lo", limits.ROUTER_UPLINK, limits.OVERLAY_LINK)
    }


def finish(engine: NetworkController, root: str) -> dict[str, object]:
    """Checks that one pass repairs everything, takes a snapshot and cleans up."""
    engine.pool.close()
    reconcile(engine)
    left = reconcile(engine)
    assert not left, f"the second pass still found {left}"
    # The kernel removes the links of a released namespace asynchronously.
    wanted = set(engine.tasks)
    deadline = time.monotonic() + _FADING_S
    while not _task_links(result := seen(root)) <= wanted:
        assert time.monotonic() < deadline, f"links are left: {_task_links(result) - wanted}"
        time.sleep(0.01)
    remove_everything(engine)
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


def trial(folder: Path, faults: Faults) -> tuple[object, int]:
    """Runs the scenario on a new node with one fault. Returns the final snapshot and the number of calls."""
    unshare(CLONE_NEWNET)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # Link names are derived from the root, so it must be the same in every trial.
    root = f"{folder}/node"
    for mounted in Path(root).glob("netns/*"):
        netns.release(str(mounted))
    shutil.rmtree(root, ignore_errors=True)
    Path(root).mkdir()
    report = folder / "report"

    def first() -> object:
        faults.install()
        try:
            engine = make_engine(root)
        except (NetworkFailure, KernelError, OSError):
            # The real process would exit here, and the keeper would restart it.
            os._exit(_CUT)
        play(engine, root, 0)
        calls, faults.at = faults.count, -1
        return [finish(engine, root), calls]

    def second() -> object:
        progress = Path(root, "progress")
        engine = make_engine(root)
        play(engine, root, int(progress.read_text(encoding="ascii")) if progress.exists() else 0)
        return [finish(engine, root), 0]

    status = forked(first, report)
    if status in (_CUT, 70):
        forked(second, report)
    outcome = json.loads(report.read_text(encoding="utf-8"))
    if "error" in outcome:
        raise AssertionError(outcome["error"])
    return outcome["value"][0], outcome["value"][1]


def difference(wanted: Any, found: Any, where: str = "") -> str:
    """Describes the first difference between two snapshots."""
    if isinstance(wanted, dict) and isinstance(found, dict) and wanted.keys() == found.keys():
        return next(
            difference(wanted[key], found[key], f"{where}/{key}") for key in wanted if wanted[key] != found[key]
        )
    return f"{where}: wanted {json.dumps(wanted)[:300]}, found {json.dumps(found)[:300]}"


def main() -> None:
    """Injects a fault in each mode at calls ``first``, ``first + step`` and so on."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--step", type=int, default=1)
    options = parser.parse_args()
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.unshare(_CLONE_NEWNS) == 0
    assert libc.mount(b"none", b"/", None, _MS_PRIVATE_REC, None) == 0
    folder = Path(tempfile.mkdtemp(prefix="orch-net-test-faults-", dir="/run"))
    wrong: dict[str, str] = {}
    tried = 0
    try:
        wanted, calls = trial(folder, Faults(-1, "none"))
        for number in range(options.first, calls, options.step):
            for mode in ("refuse", "cut before", "cut after"):
                tried += 1
                try:
                    outcome, _ = trial(folder, Faults(number, mode))
                    if outcome != wanted:
                        wrong[f"{mode} {number}"] = difference(wanted, outcome)
                except AssertionError as failure:
                    wrong[f"{mode} {number}"] = str(failure)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    json.dump({"calls": calls, "tried": tried, "wrong": wrong}, sys.stdout)


if __name__ == "__main__":
    main()
