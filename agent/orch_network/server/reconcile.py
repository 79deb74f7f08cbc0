"""Reconciles the kernel with the desired state at startup, every 30 s and on request."""

# pathlib is not loaded in this small process
# ruff: noqa: PTH106, PTH208

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from orch_kernel import KernelError
from orch_network import limits
from orch_network.datapath.address_family import Uplink
from orch_network.datapath.mtu import repair_mtus
from orch_network.datapath.router import Router
from orch_network.datapath.rules import task_ruleset
from orch_network.datapath.tables import repair_ruleset
from orch_network.datapath.task_link import LinkPlace, link_mac
from orch_network.datapath.task_namespace import (
    EnteredTask,
    InterfacePlan,
    configure_requests,
    links_down_or_missing,
    make_namespace,
    missing_inside,
    open_resolver_sockets,
)
from orch_network.dns.zone import Zone
from orch_network.errors import NetworkFailure
from orch_network.fields import Fields
from orch_network.kernel import netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NetlinkSocket
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import Network, Task, read_network, read_task
from orch_network.server import engine as wanted
from orch_network.server.engine import NetworkController, adopt_sockets

#: Repairs as (kind, detail).
Found = list[tuple[str, str]]
#: One step of a pass. Its object may have been removed by the time it runs.
Step = Callable[[], Found]


@dataclass(frozen=True, slots=True)
class Repair:
    """A difference that was found and repaired."""

    kind: str
    detail: str


def restore(engine: NetworkController, kept: dict[str, int]) -> None:
    """Loads the desired state at startup and adopts namespaces and sockets. Call ``reconcile`` afterwards."""
    made = _restore_networks(engine)
    if engine.encryption.open():
        for router in engine.routers.values():
            if router.network.encrypted:
                router.leave_overlay()  # its socket was in the previous encryption namespace
    _restore_services(engine)
    for task in engine.store.load(wanted.KIND_TASK, read_task):
        if all(each.network_id in engine.routers for each in task.networks):
            _restore_task(engine, task, kept)
    for router in made:
        engine.node.connect(router)
    engine.forget_flows_soon()


def _read_wanted_network(value: object) -> tuple[Network, Uplink]:
    fields = Fields(value, "stored network")
    return fields.value("network", read_network), Uplink(fields.integer("uplink", 0, limits.MAX_NETWORKS - 1))


def _restore_networks(engine: NetworkController) -> list[Router]:
    made = []
    for network, uplink in engine.store.load(wanted.KIND_NETWORK, _read_wanted_network):
        router = engine.make_router(network, uplink)
        if router.open(engine.namespaces):
            engine.counters.repaired("router-namespace")
            made.append(router)
        engine.routers[network.id] = router
        engine.zones[network.id] = Zone(network.name)
    return made


def _restore_services(engine: NetworkController) -> None:
    services = engine.services.load()
    engine.publishing.load()
    for network_id, router in engine.routers.items():
        router.restore(services.get(network_id, ()), engine.publishing.of_network(network_id))
    engine.publishing.restore()


def _restore_task(engine: NetworkController, task: Task, kept: dict[str, int]) -> None:
    engine.tasks[task.task_id] = task
    for plan, each in zip(engine.plan(task), task.networks, strict=True):
        engine.routers[each.network_id].adopt(task.task_id, plan.addresses)
    sockets = adopt_sockets(kept, task.task_id)
    if sockets is not None:
        engine.serve_names(task, sockets)


def reconcile(engine: NetworkController) -> list[Repair]:
    """Runs a complete pass. Failed repairs are counted and retried in the next pass."""
    began = time.monotonic()
    repairs = [repair for step in _steps(engine) for repair in _run(engine, step)]
    engine.counters.reconcile.add(time.monotonic() - began)
    return repairs


def repair_node_tables(engine: NetworkController) -> list[Repair]:
    """Repairs only the node's nftables tables. This costs one request if only orch has changed the ruleset."""
    return _run(engine, engine.node.repair_table)


class Patrol:
    """A reconciliation pass every 30 s. It runs one step per loop iteration to keep DNS and requests responsive."""

    def __init__(self, engine: NetworkController, report: Callable[[Repair], None]) -> None:
        self._engine = engine
        self._report = report
        self._left: Iterator[Step] = iter(())
        self._spent_s = 0.0

    def start(self) -> None:
        """Schedules the next pass."""
        self._engine.loop.after(limits.RECONCILE_EVERY_S, self._begin)

    def _begin(self) -> None:
        self._left, self._spent_s = iter(_steps(self._engine)), 0.0
        self._engine.loop.soon(self._continue)

    def _continue(self) -> None:
        began = time.monotonic()
        step = next(self._left, None)
        if step is None:
            self._engine.counters.reconcile.add(self._spent_s)
            self.start()
            return
        # Schedule the next step first, so that an exception does not stop the pass.
        self._engine.loop.soon(self._continue)
        for repair in _run(self._engine, step):
            self._report(repair)
        self._spent_s += time.monotonic() - began


def _steps(engine: NetworkController) -> list[Step]:
    steps: list[Step] = [partial(_compact, engine), partial(_repair_mounts, engine), engine.node.repair_table]
    steps.append(lambda: engine.node.repair_uplinks(engine.routers.values()))
    steps += [engine.publishing.claim_again, engine.wires.remove_stale, engine.encryption.repair]
    steps += [partial(_repair_router, engine, router) for router in engine.routers.values()]
    steps += [partial(_repair_task, engine, task) for task in engine.tasks.values()]
    return steps


def _run(engine: NetworkController, step: Step) -> list[Repair]:
    try:
        repairs = [Repair(kind, detail) for kind, detail in step()]
    except (NetworkFailure, KernelError, OSError) as failure:
        engine.counters.failed("reconcile")
        repairs = [Repair("failed", str(failure))]
    for repair in repairs:
        engine.counters.repaired(repair.kind)
    return repairs


def _compact(engine: NetworkController) -> Found:
    """Compacts the journal, which is periodic maintenance rather than a repair."""
    engine.store.compact()
    return []


def _repair_mounts(engine: NetworkController) -> Found:
    """Releases orphaned namespaces, which a process leaves behind if it is killed during an operation."""
    known = {engine.places.router(network_id) for network_id in engine.routers}
    known |= {engine.places.task(task_id) for task_id in engine.tasks}
    known.add(engine.places.encryption)
    found: Found = []
    for name in os.listdir(engine.places.namespaces):
        path = f"{engine.places.namespaces}/{name}"
        if path not in known:
            netns.release(path)
            found.append(("stale-namespace", f"{name} belongs to no network or task"))
    return found


def _repair_router(engine: NetworkController, router: Router) -> Found:
    if engine.routers.get(router.network.id) is not router:
        return []
    return engine.complete_router(router)


def _repair_task(engine: NetworkController, task: Task) -> Found:
    found: Found = []
    if engine.tasks.get(task.task_id) is not task:
        return found
    fd = _namespace_of(engine, task, found)
    _repair_sockets(engine, task, fd, found)
    entered = EnteredTask(engine.namespaces, fd)
    try:
        plan = engine.plan(task)
        links = rt.links_by_name(entered.link)
        broken = {each.position for each in links_down_or_missing(links, plan)}
        for each, where in zip(plan, task.networks, strict=True):
            router = engine.routers[where.network_id]
            if each.position in broken or not router.has_link(task.task_id):
                _relink(router, task.task_id, each, fd)
                found.append(("task-link", f"link {each.name} of task {task.task_id} was missing"))
        found += _repair_macs(engine, task, entered.link, links)
        lacking = missing_inside(entered.link, plan)
        if lacking:
            engine.enable_ipv6(plan, fd)
            entered.link.execute(configure_requests(plan))
            if not any(kind == "task-link" for kind, _ in found):
                found += [("task-route", f"task {task.task_id}: {text}") for text in lacking]
        found += [("task-mtu", text) for text in repair_mtus(entered.link, engine.wanted_mtus(task))]
        sockets = engine.resolver.sockets_of(task.task_id)
        if sockets is not None:
            found += [("task-resolver", f"task {task.task_id}: {text}") for text in entered.repair_resolver(sockets)]
    finally:
        entered.close()
    return found


def _repair_macs(engine: NetworkController, task: Task, link: NetlinkSocket, links: Mapping[str, rt.Link]) -> Found:
    """Updates MACs that earlier versions derived from the address. Routers now derive them from the link index."""
    found: Found = []
    for each, where in zip(engine.plan(task), task.networks, strict=True):
        router, present = engine.routers[where.network_id], links.get(each.name)
        if router.network.wire is not None or present is None or task.task_id not in router.tasks:
            continue
        mac = link_mac(router.tasks[task.task_id].index)
        if present.mac != mac:
            link.execute([rt.set_link_mac(each.index, each.name, mac)])
            found.append(("task-mac", f"link {each.name} of task {task.task_id} had the wrong MAC"))
    return found


def _relink(router: Router, task_id: str, plan: InterfacePlan, fd: int) -> None:
    router.cut_off(task_id)
    router.attach(task_id, plan.addresses, LinkPlace(plan.name, plan.index, fd))


def _namespace_of(engine: NetworkController, task: Task, found: Found) -> int:
    """Opens a task's namespace through its mount or its sockets, or creates one. The caller owns the descriptor."""
    path = engine.places.task(task.task_id)
    if engine.namespaces.is_namespace(path):
        return netns.open_namespace(path)
    netns.release(path)
    sockets = engine.resolver.sockets_of(task.task_id)
    if sockets is not None:
        fd = netns.namespace_of_socket(sockets.udp)
        netns.keep(fd, path)
        found.append(("task-mount", f"the namespace of task {task.task_id} was not mounted"))
        return fd
    fresh = make_namespace(engine.namespaces)
    netns.keep(fresh.fd, path)
    fresh.link.close()
    engine.serve_names(task, fresh.sockets)
    found.append(("task-namespace", f"task {task.task_id} had no namespace"))
    return fresh.fd


def _repair_sockets(engine: NetworkController, task: Task, fd: int, found: Found) -> None:
    """Creates missing DNS sockets, for example after a restart without a keeper."""
    if engine.resolver.sockets_of(task.task_id) is not None:
        return
    with engine.namespaces.inside(fd):
        sockets = open_resolver_sockets()
        nftables = Nftables()
    try:
        repair_ruleset(nftables, task_ruleset(*sockets.ports()))
    finally:
        nftables.close()
    engine.serve_names(task, sockets)
    found.append(("task-sockets", f"task {task.task_id} had no resolver sockets"))


def remove_everything(engine: NetworkController) -> None:
    """Removes everything that the process created. An error in detaching a task is raised only at the end."""
    first: KernelError | None = None
    for task_id in list(engine.tasks):
        try:
            engine.detach(task_id)
        except KernelError as failure:
            first = first or failure
    engine.pool.close()
    engine.publishing.remove_all()
    for router in list(engine.routers.values()):
        engine.node.disconnect(router.link_name)
        router.leave_node()
        router.close()
        netns.release(router.path)
    engine.routers.clear()
    for name in os.listdir(engine.places.namespaces):
        netns.release(f"{engine.places.namespaces}/{name}")
    engine.node.remove_uplinks()
    engine.node.remove_table()
    engine.store.clear()
    with contextlib.suppress(OSError):
        os.rmdir(engine.places.namespaces)
    if first is not None:
        raise first
