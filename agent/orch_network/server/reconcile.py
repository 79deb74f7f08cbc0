"""Reconciles the kernel with the desired state at startup, every 30 s and on request."""

# pathlib is avoided to save memory.
# ruff: noqa: PTH106, PTH208

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from orch_kernel import KernelError
from orch_network import limits
from orch_network.datapath.mtu import repair_mtus
from orch_network.datapath.router import Router
from orch_network.datapath.tables import repair_ruleset
from orch_network.datapath.task_link import TaskLinkEnd
from orch_network.datapath.task_namespace import (
    InterfacePlan,
    TaskNamespaceHandle,
    configure_requests,
    create_namespace,
    links_down_or_missing,
    missing_configuration,
    open_resolver_sockets,
)
from orch_network.datapath.uplink import Uplink
from orch_network.dns.zone import Zone
from orch_network.errors import NetworkError
from orch_network.fields import read
from orch_network.kernel import netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import Network, Task
from orch_network.server.controller import KIND_NETWORK, KIND_TASK, NetworkController, StoredNetwork, adopt_sockets
from orch_network.validation import check_network, read_task

#: A list of repairs, each a pair of its kind and a description.
type Repairs = list[tuple[str, str]]
#: One step of a reconciliation pass. The router or task that it concerns may have been removed by the time it runs.
type Step = Callable[[], Repairs]


@dataclass(frozen=True, slots=True)
class Repair:
    """One difference between the kernel and the desired state that reconciliation has corrected.

    ``kind`` is a label for the counters, and ``detail`` a description for the log. The kind "failed" reports a step
    that raised an error instead.
    """

    kind: str
    detail: str


def restore(controller: NetworkController, inherited_fds: dict[str, int]) -> None:
    """Loads the stored desired state at startup, and adopts the namespaces and DNS sockets of the previous process.

    Call ``reconcile`` afterwards to bring the kernel up to date.
    """
    controller.peers.restore()
    created = _restore_networks(controller)
    if controller.encryption.open():
        for router in controller.routers.values():
            if router.network.encrypted:
                router.delete_vxlan()  # its socket was in the previous encryption namespace
    _restore_services(controller)
    for task in controller.store.load(KIND_TASK, read_task):
        if all(attachment.network_id in controller.routers for attachment in task.networks):
            _restore_task(controller, task, inherited_fds)
    for router in created:
        controller.node.connect(router)
    controller.flows.schedule()


def _read_stored_network(value: object) -> tuple[Network, Uplink]:
    stored = read(value, StoredNetwork, "stored network")
    check_network(stored.network, "stored network")
    return stored.network, Uplink(stored.uplink)


def _restore_networks(controller: NetworkController) -> list[Router]:
    created = []
    for network, uplink in controller.store.load(KIND_NETWORK, _read_stored_network):
        router = controller.create_router(network, uplink)
        if router.open(controller.namespaces):
            controller.counters.repaired("router-namespace")
            created.append(router)
        controller.routers[network.id] = router
        controller.node.overlay_filter.put_network(router)
        controller.zones[network.id] = Zone(network.name)
    return created


def _restore_services(controller: NetworkController) -> None:
    services = controller.services.load()
    controller.publisher.load()
    for network_id, router in controller.routers.items():
        router.restore(services.get(network_id, ()), controller.publisher.for_network(network_id))
    controller.publisher.restore()
    controller.route_targets.restore()


def _restore_task(controller: NetworkController, task: Task, inherited_fds: dict[str, int]) -> None:
    controller.tasks[task.task_id] = task
    for plan, attachment in zip(controller.plan(task), task.networks, strict=True):
        controller.routers[attachment.network_id].adopt(task.task_id, plan.addresses)
    sockets = adopt_sockets(inherited_fds, task.task_id)
    if sockets is not None:
        controller.serve_dns(task, sockets)


def reconcile(controller: NetworkController) -> list[Repair]:
    """Compares the kernel's whole network configuration with the desired state, corrects it, and returns the repairs.

    A step that fails is counted, returned as a repair of the kind "failed", and retried in the next pass.
    """
    started = time.monotonic()
    repairs = [repair for step in _steps(controller) for repair in _run(controller, step)]
    controller.counters.reconcile.add(time.monotonic() - started)
    return repairs


def repair_node_tables(controller: NetworkController) -> list[Repair]:
    """Repairs only the host's nftables tables, for example after a firewall reload, and returns the repairs.

    If only orch has changed the ruleset, this costs a single netlink request.
    """
    return _run(controller, controller.node.repair_table)


class PeriodicReconciler:
    """Reconciles the kernel with the desired state every 30 s, and passes each repair to ``report``.

    It runs one step per iteration of the event loop, so that DNS and control requests stay responsive.
    """

    def __init__(self, controller: NetworkController, report: Callable[[Repair], None]) -> None:
        self._controller = controller
        self._report = report
        self._remaining: Iterator[Step] = iter(())
        self._spent_s = 0.0

    def start(self) -> None:
        """Schedules the next reconciliation pass in 30 s. Each pass schedules its successor when it ends."""
        self._controller.loop.after(limits.RECONCILE_EVERY_S, self._start_pass)

    def _start_pass(self) -> None:
        self._remaining = _steps(self._controller)
        self._spent_s = 0.0
        self._controller.loop.soon(self._run_next_step)

    def _run_next_step(self) -> None:
        started = time.monotonic()
        step = next(self._remaining, None)
        if step is None:
            self._controller.counters.reconcile.add(self._spent_s)
            self.start()
            return
        # Schedule the next step first, so that an exception does not stop the pass.
        self._controller.loop.soon(self._run_next_step)
        for repair in _run(self._controller, step):
            self._report(repair)
        self._spent_s += time.monotonic() - started


def _steps(controller: NetworkController) -> Iterator[Step]:
    steps: list[Step] = [
        partial(_compact, controller),
        partial(_repair_mounts, controller),
        controller.node.repair_table,
        controller.node.refresh_host_ports,
        lambda: controller.node.repair_uplinks(controller.routers.values()),
        controller.publisher.retry_reservations,
        controller.parents.remove_stale,
        controller.encryption.repair,
    ]
    yield from steps
    for router in list(controller.routers.values()):
        yield from _router_steps(controller, router)
    yield from [partial(_repair_task, controller, task) for task in controller.tasks.values()]


def _router_steps(controller: NetworkController, router: Router) -> Iterator[Step]:
    """Yields the reconciliation steps for one router: many short comparisons, and then one repair.

    The short steps compare the router's routes, neighbours and forwarding entries. The final step repairs the router,
    and does the slow repair of these large tables only if they differed.
    """
    check = router.check_tables()
    is_intact: bool | None = None  # unknown until the comparison has ended

    def advance() -> Repairs:
        nonlocal is_intact
        try:
            next(check)
        except StopIteration as end:
            is_intact = bool(end.value)  # the value is None if the previous step raised an error
        return []

    # Each step runs right after it is yielded, so this check is enough to skip a router that has been removed.
    while controller.routers.get(router.network.id) is router:
        if is_intact is not None:
            yield partial(controller.repair_router, router, tables=not is_intact)
            return
        yield advance


def _run(controller: NetworkController, step: Step) -> list[Repair]:
    try:
        repairs = [Repair(kind, detail) for kind, detail in step()]
    except (NetworkError, KernelError, OSError) as failure:
        controller.counters.failed("reconcile")
        repairs = [Repair("failed", str(failure))]
    for repair in repairs:
        controller.counters.repaired(repair.kind)
        controller.flows.schedule()
    return repairs


def _compact(controller: NetworkController) -> Repairs:
    """Compacts the journal of desired state as a step of reconciliation.

    Always returns an empty list, because compaction is routine maintenance rather than a repair.
    """
    controller.store.compact()
    return []


def _repair_mounts(controller: NetworkController) -> Repairs:
    """Unmounts the namespaces that belong to no network or task, and returns a repair for each.

    The network process leaves such namespaces behind if it is killed during an operation.
    """
    known = {controller.paths.router(network_id) for network_id in controller.routers}
    known |= {controller.paths.task(task_id) for task_id in controller.tasks}
    known.add(controller.paths.encryption)
    repairs: Repairs = []
    for name in os.listdir(controller.paths.namespaces):
        path = f"{controller.paths.namespaces}/{name}"
        if path not in known:
            netns.release(path)
            repairs.append(("stale-namespace", f"{name} belongs to no network or task"))
    return repairs


def _repair_task(controller: NetworkController, task: Task) -> Repairs:
    repairs: Repairs = []
    if controller.tasks.get(task.task_id) is not task:
        return repairs  # the task was detached or changed during the pass
    fd = _namespace_of(controller, task, repairs)
    _repair_sockets(controller, task, fd, repairs)
    entered = TaskNamespaceHandle(controller.namespaces, fd)
    try:
        plan = controller.plan(task)
        links = rt.links_by_name(entered.link)
        broken = {interface.position for interface in links_down_or_missing(links, plan)}
        for interface, attachment in zip(plan, task.networks, strict=True):
            router = controller.routers[attachment.network_id]
            if interface.position in broken or not router.has_link(task.task_id):
                _relink(router, task, interface, fd)
                repairs.append(("task-link", f"link {interface.name} of task {task.task_id} was missing"))
                links = rt.links_by_name(entered.link)
        missing = missing_configuration(entered.link, plan)
        if missing:
            controller.enable_ipv6(plan, fd)
            entered.link.execute(configure_requests(plan))
            # A new link always lacks its routes, which is not worth a second report.
            if not any(kind == "task-link" for kind, _ in repairs):
                repairs += [("task-route", f"task {task.task_id}: {text}") for text in missing]
        repairs += [("task-mtu", text) for text in repair_mtus(entered.link, links, controller.desired_mtus(task))]
        sockets = controller.resolver.sockets_of(task.task_id)
        if sockets is not None:
            repairs += [("task-resolver", f"task {task.task_id}: {text}") for text in entered.repair_resolver(sockets)]
    finally:
        entered.close()
    return repairs


def _relink(router: Router, task: Task, plan: InterfacePlan, fd: int) -> None:
    router.delete_link(task.task_id)
    router.attach(task.task_id, plan.addresses, TaskLinkEnd(plan.name, plan.index, fd, task.confined))


def _namespace_of(controller: NetworkController, task: Task, repairs: Repairs) -> int:
    """Returns a descriptor for a task's network namespace, which the caller must close.

    If the mount is missing, the namespace is recovered through the task's DNS sockets and mounted again. If those are
    missing too, a new namespace is created. Either repair is appended to ``repairs``.
    """
    path = controller.paths.task(task.task_id)
    if controller.namespaces.is_namespace(path):
        return netns.open_namespace(path)
    netns.release(path)
    sockets = controller.resolver.sockets_of(task.task_id)
    if sockets is not None:
        fd = netns.namespace_of_socket(sockets.udp)
        netns.pin(fd, path)
        repairs.append(("task-mount", f"the namespace of task {task.task_id} was not mounted"))
        return fd
    fresh = create_namespace(controller.namespaces)
    netns.pin(fresh.fd, path)
    fresh.link.close()
    controller.serve_dns(task, fresh.sockets)
    repairs.append(("task-namespace", f"task {task.task_id} had no namespace"))
    return fresh.fd


def _repair_sockets(controller: NetworkController, task: Task, fd: int, repairs: Repairs) -> None:
    """Recreates a task's DNS sockets and their redirect if they are missing, and appends the repair to ``repairs``.

    This is necessary after a restart in which no container shim (keeper) kept the sockets open, for example.
    """
    if controller.resolver.sockets_of(task.task_id) is not None:
        return
    with controller.namespaces.inside(fd):
        sockets = open_resolver_sockets()
        nftables = Nftables()
    try:
        repair_ruleset(nftables, sockets.ruleset())
    finally:
        nftables.close()
    controller.serve_dns(task, sockets)
    repairs.append(("task-sockets", f"task {task.task_id} had no resolver sockets"))


def remove_everything(controller: NetworkController) -> None:
    """Tears down all of orch's networking on this node: tasks, routers, uplinks, firewall tables and the journal.

    If detaching a task fails, the teardown continues, and the first error is raised at the end.
    """
    first: KernelError | None = None
    for task_id in list(controller.tasks):
        try:
            controller.detach(task_id)
        except KernelError as failure:
            first = first or failure
    controller.pool.close()
    controller.publisher.remove_all()
    for router in list(controller.routers.values()):
        controller.node.disconnect(router.link_name)
        router.release_host_resources()
        router.close()
        netns.release(router.path)
    controller.routers.clear()
    for name in os.listdir(controller.paths.namespaces):
        netns.release(f"{controller.paths.namespaces}/{name}")
    controller.node.remove_uplinks()
    controller.node.remove_table()
    controller.store.clear()
    with contextlib.suppress(OSError):
        os.rmdir(controller.paths.namespaces)
    if first is not None:
        raise first
