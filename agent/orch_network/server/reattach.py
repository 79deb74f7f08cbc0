"""Changes the networks of a running task, for ``network connect`` and ``disconnect``."""

from __future__ import annotations

import contextlib

from msgspec.structs import replace

from orch_network.datapath.task_link import TaskLinkEnd
from orch_network.datapath.task_namespace import (
    ResolverSockets,
    TaskNamespaceHandle,
    configure_requests,
    rule_removal_requests,
)
from orch_network.errors import InvalidRequest
from orch_network.kernel import netns
from orch_network.protocol import Task
from orch_network.server.controller import KIND_TASK, NetworkController


def reattach(controller: NetworkController, task: Task) -> None:
    """Connects an already attached task to new networks, and disconnects it from the networks that it no longer lists.

    If a network's position in the list changes, its link is recreated with the same address. If the operation is
    interrupted, reconciliation restores the links from the last saved state.
    """
    old = controller.tasks.get(task.task_id)
    if old is None:
        raise InvalidRequest(f"task {task.task_id} is not attached")
    added = tuple(attachment for attachment in task.networks if attachment not in old.networks)
    controller.check_task(replace(task, networks=added))
    kept = [before for before, after in zip(old.networks, task.networks, strict=False) if before == after]
    plan = controller.plan(task)
    fd = netns.open_namespace(controller.paths.task(task.task_id))
    with contextlib.closing(TaskNamespaceHandle(controller.namespaces, fd)) as namespace:
        namespace.link.execute(rule_removal_requests(controller.plan(old)))
        for attachment in old.networks:
            if attachment not in kept:
                controller.routers[attachment.network_id].delete_link(task.task_id)
        controller.store.save(KIND_TASK, task.task_id, task)
        controller.tasks[task.task_id] = task
        for interface, attachment in zip(plan, task.networks, strict=True):
            if attachment not in kept:
                end = TaskLinkEnd(interface.name, interface.index, fd, task.confined)
                controller.routers[attachment.network_id].attach(task.task_id, interface.addresses, end)
        controller.enable_ipv6(plan, fd)
        namespace.link.execute(configure_requests(plan))
    for attachment in task.networks:
        router = controller.routers[attachment.network_id]
        if attachment not in kept and router.supports_prelinking:
            router.activate_link(router.tasks[task.task_id].index)
    if sockets := controller.resolver.sockets_of(task.task_id):
        # Restart the task's DNS service, because it now sees other zones. `stop` closes the sockets, so duplicate them
        # first.
        copies = ResolverSockets(sockets.udp.dup(), sockets.tcp.dup())
        controller.resolver.stop(task.task_id)
        controller.serve_dns(task, copies)
    controller.flows.schedule()
