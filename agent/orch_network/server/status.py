"""The ``status`` and ``stats`` reports of the network process."""

# pathlib is avoided to save memory.
# ruff: noqa: PTH208

from __future__ import annotations

import os
from dataclasses import asdict

from orch_network import limits
from orch_network.server.controller import NetworkController


def status(controller: NetworkController) -> dict[str, object]:
    """Builds the response to the ``status`` operation, without changing anything.

    It has the desired and the actual numbers of objects, a summary of each network, the attached tasks and the
    counters. ``notes`` maps a subject to warnings for users, as (summary, detail) pairs.
    """
    notes = {"firewall": controller.node.firewall_warnings(), "network": _warnings(controller)}
    networks = {
        network_id: {
            "name": router.network.name,
            "subnet": router.network.subnet,
            "subnet6": router.network.subnet6,
            "tasks": len(router.tasks),
            "services": len(router.services),
            "ports": len(router.ports),
            "present": controller.namespaces.is_namespace(router.path),
        }
        for network_id, router in controller.routers.items()
    }
    mounted = sum(controller.namespaces.is_namespace(controller.paths.task(task_id)) for task_id in controller.tasks)
    return {
        "desired": {
            "networks": len(controller.routers),
            "tasks": len(controller.tasks),
            "services": sum(len(router.services) for router in controller.routers.values()),
            "ports": len(controller.publisher.ports),
        },
        "kernel": {
            "networks": sum(entry["present"] is True for entry in networks.values()),
            "tasks": mounted,
            "namespaces": len(os.listdir(controller.paths.namespaces)),
        },
        "networks": networks,
        "tasks": sorted(controller.tasks),
        "notes": notes,
        "counters": stats(controller),
    }


def _warnings(controller: NetworkController) -> list[tuple[str, str]]:
    warnings = [
        (f"port {number}/{protocol} is not published on this node", f"{used_by} is using it")
        for (_, protocol, number), used_by in controller.node.reservations.conflicts.items()
    ]
    for router in controller.routers.values():
        warnings += [
            (
                f"VIP {vip} of network {router.network.name} has more than {limits.SLOTS} endpoints",
                f"only {limits.SLOTS} of them receive traffic from this node (tasks.NAME resolves to all of them)",
            )
            for vip in router.oversubscribed_vips()
        ]
    return warnings


def stats(controller: NetworkController) -> dict[str, object]:
    """Builds the response to the ``stats`` operation: the counters since startup, and the open DNS TCP connections."""
    values: dict[str, object] = asdict(controller.counters)
    values["dns_tcp_connections"] = controller.resolver.tcp_connections.used
    return values
