"""The ``status`` and ``stats`` reports of the network process."""

# pathlib is not loaded in this small process
# ruff: noqa: PTH208

from __future__ import annotations

import os
from dataclasses import asdict

from orch_network import limits
from orch_network.server.engine import NetworkController


def status(engine: NetworkController) -> dict[str, object]:
    """Returns the desired and actual object counts, the networks and any problems, without changing anything.

    ``firewalls`` and ``warnings`` hold messages for users. ``silent_nodes`` lists unresponsive WireGuard peers.
    """
    networks = {
        network_id: {
            "name": router.network.name,
            "subnet": router.network.subnet,
            "subnet6": router.network.subnet6,
            "tasks": len(router.tasks),
            "services": len(router.services),
            "ports": len(router.ports),
            "present": engine.namespaces.is_namespace(router.path),
        }
        for network_id, router in engine.routers.items()
    }
    mounted = sum(engine.namespaces.is_namespace(engine.places.task(task_id)) for task_id in engine.tasks)
    return {
        "wanted": {
            "networks": len(engine.routers),
            "tasks": len(engine.tasks),
            "services": sum(len(router.services) for router in engine.routers.values()),
            "ports": len(engine.publishing.ports),
        },
        "kernel": {
            "networks": sum(each["present"] is True for each in networks.values()),
            "tasks": mounted,
            "namespaces": len(os.listdir(engine.places.namespaces)),
        },
        "networks": networks,
        "tasks": sorted(engine.tasks),
        "firewalls": engine.node.forward_warnings(),
        "silent_nodes": engine.encryption.silent_nodes(),
        "warnings": _warnings(engine),
        "counters": stats(engine),
    }


def _warnings(engine: NetworkController) -> list[str]:
    warnings = [
        f"port {number}/{protocol} is not published on this node: {holder} is using it"
        for (_, protocol, number), holder in engine.node.claims.refused.items()
    ]
    for router in engine.routers.values():
        warnings += [
            (
                f"VIP {vip} of network {router.network.name} has more than {limits.SLOTS} endpoints: only "
                f"{limits.SLOTS} of them receive traffic from this node (tasks.NAME resolves to all of them)"
            )
            for vip in router.overfull()
        ]
    return warnings


def stats(engine: NetworkController) -> dict[str, object]:
    """Returns the counters since startup and the number of open DNS connections."""
    values: dict[str, object] = asdict(engine.counters)
    values["dns_tcp_connections"] = engine.resolver.tcp_connections
    return values
