"""Handlers that translate control socket requests into controller calls."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from orch_network import limits, protocol
from orch_network.fields import Fields, read_identifier
from orch_network.host.forwarding import read_mode
from orch_network.host.port_reservations import lacks_address
from orch_network.server.control import Operation, OperationResult
from orch_network.server.controller import NetworkController
from orch_network.server.reattach import reattach
from orch_network.server.reconcile import reconcile
from orch_network.server.status import stats, status
from orch_network.validation import (
    read_address,
    read_network,
    read_peer,
    read_port,
    read_port_key,
    read_route_target,
    read_service,
    read_task,
)
from orch_network.version import installed_version

_DONE = OperationResult({})


def make_operations(controller: NetworkController, shutdown: Callable[[bool], None]) -> dict[str, Operation]:
    """Returns all operations by name. ``shutdown(remove)`` stops the process after the response is sent."""
    version = OperationResult(dict(installed_version()))  # read now: the files may be replaced while this process runs
    operations = _network_operations(controller) | _service_operations(controller) | _port_operations(controller)
    return operations | _node_operations(controller, shutdown) | {protocol.OP_VERSION: lambda _message: version}


def _network_operations(controller: NetworkController) -> dict[str, Operation]:
    def network_set(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "network_set")
        network = fields.value("network", read_network)
        fields.done()
        controller.network_set(network)
        return _DONE

    def network_remove(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "network_remove")
        network_id = fields.identifier("id")
        fields.done()
        controller.network_remove(network_id)
        return _DONE

    def subnets_set(message: dict[str, Any]) -> OperationResult:
        controller.cluster_subnets.replace(message)
        return _DONE

    def forwarding_set(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, protocol.OP_FORWARDING_SET)
        mode = fields.value("mode", read_mode)
        fields.done()
        controller.node.set_forwarding(mode)
        return _DONE

    def attach(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "attach")
        task = fields.value("task", read_task)
        fields.done()
        return OperationResult({"netns": controller.attach(task)}, after_send=controller.finish_attaches)

    def change_networks(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "reattach")
        task = fields.value("task", read_task)
        fields.done()
        reattach(controller, task)
        return OperationResult({"netns": controller.paths.task(task.task_id)})

    def detach(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "detach")
        task_id = fields.identifier("task_id")
        fields.done()
        controller.detach(task_id)
        return _DONE

    return {
        protocol.OP_NETWORK_SET: network_set,
        protocol.OP_NETWORK_REMOVE: network_remove,
        protocol.OP_SUBNETS_SET: subnets_set,
        protocol.OP_FORWARDING_SET: forwarding_set,
        protocol.OP_ATTACH: attach,
        protocol.OP_REATTACH: change_networks,
        protocol.OP_DETACH: detach,
    }


def _service_operations(controller: NetworkController) -> dict[str, Operation]:
    def digest(message: dict[str, Any]) -> OperationResult:
        Fields(message, protocol.OP_DIGEST).done()
        services = {
            network_id: {service.id: service.version for service in router.services.values()}
            for network_id, router in controller.routers.items()
        }
        peers = protocol.checksum(controller.peers.keys.items())
        ports = protocol.checksum(controller.publisher.ports.values())
        return OperationResult({"networks": services, "peers": peers, "ports": ports, "tasks": list(controller.tasks)})

    def services_keep(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "services_keep")
        network_id = fields.identifier("network_id")
        ids = fields.objects("ids", limits.MAX_SERVICES_PER_NETWORK, read_identifier)
        fields.done()
        controller.services.retain(network_id, ids)
        return _DONE

    def service_patch(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "service_patch")
        network_id, service = fields.identifier("network_id"), fields.value("service", read_service)
        removed = fields.optional_objects("removed", limits.MAX_ENDPOINTS, read_identifier)
        kept = fields.objects("kept", limits.MAX_ENDPOINTS, read_identifier, ())
        base = fields.integer("base", 0, limits.MAX_VERSION, 0)
        fields.done()
        controller.services.put(network_id, service, removed=removed, kept=kept, base=base)
        return _DONE

    def service_remove(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "service_remove")
        network_id, service_id = fields.identifier("network_id"), fields.identifier("service_id")
        fields.done()
        controller.services.remove(network_id, service_id)
        return _DONE

    def targets_set(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, protocol.OP_TARGETS_SET)
        service_id, user_id = fields.identifier("service_id"), fields.integer("user_id", 0, limits.MAX_USER_ID)
        targets = fields.objects("targets", limits.MAX_ROUTE_TARGETS, read_route_target)
        removed = fields.optional_objects("removed", limits.MAX_ROUTE_TARGETS, read_route_target)
        fields.done()
        return OperationResult({"addresses": controller.route_targets.change(service_id, targets, removed, user_id)})

    def targets_keep(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, protocol.OP_TARGETS_KEEP)
        ids = fields.objects("ids", limits.MAX_ROUTE_TARGETS, read_identifier)
        fields.done()
        controller.route_targets.retain(ids)
        return _DONE

    def flows_settle(message: dict[str, Any]) -> OperationResult:
        Fields(message, "flows_settle").done()
        return OperationResult({"settled": controller.flows.flush_now()})

    return {
        protocol.OP_DIGEST: digest,
        protocol.OP_SERVICES_KEEP: services_keep,
        protocol.OP_SERVICE_PATCH: service_patch,
        protocol.OP_SERVICE_REMOVE: service_remove,
        protocol.OP_TARGETS_SET: targets_set,
        protocol.OP_TARGETS_KEEP: targets_keep,
        protocol.OP_FLOWS_SETTLE: flows_settle,
    }


def _port_operations(controller: NetworkController) -> dict[str, Operation]:
    def ports_set(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "ports_set")
        ports = fields.objects("ports", limits.MAX_PORTS, read_port)
        fields.done()
        controller.publisher.set_all(ports)
        return _DONE

    def ports_keep(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "ports_keep")
        keys = fields.objects("ports", limits.MAX_PORTS, read_port_key)
        fields.done()
        controller.publisher.retain(keys)
        return _DONE

    def port_patch(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "port_patch")
        port = fields.value("port", read_port)
        fields.done()
        controller.publisher.put(port)
        return _DONE

    def port_remove(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "port_remove")
        host_ip, proto = fields.text("host_ip", ""), fields.text("protocol")
        published = fields.integer("published", 1, 65535)
        fields.done()
        controller.publisher.remove(host_ip, proto, published)
        return _DONE

    return {
        protocol.OP_PORTS_SET: ports_set,
        protocol.OP_PORTS_KEEP: ports_keep,
        protocol.OP_PORT_PATCH: port_patch,
        protocol.OP_PORT_REMOVE: port_remove,
    }


def _node_operations(controller: NetworkController, shutdown: Callable[[bool], None]) -> dict[str, Operation]:
    def get_status(message: dict[str, Any]) -> OperationResult:
        Fields(message, "status").done()
        return OperationResult(status(controller))

    def ports_try(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "ports_try")
        keys = fields.objects("ports", limits.MAX_PORTS, read_port_key)
        fields.done()
        holders = [controller.node.reservations.probe(key) for key in keys]
        return OperationResult({"holders": holders, "lacks_address": [lacks_address(key[0]) for key in keys]})

    def haproxy(message: dict[str, Any]) -> OperationResult:
        # The agent has no channel to the keeper.
        fields = Fields(message, "haproxy")
        run = fields.boolean("run")
        fields.done()
        (controller.keeper.enable_process if run else controller.keeper.close_process)(limits.HAPROXY_PROCESS)
        return _DONE

    def ping(message: dict[str, Any]) -> OperationResult:
        Fields(message, "ping").done()
        return _DONE

    def get_stats(message: dict[str, Any]) -> OperationResult:
        Fields(message, "stats").done()
        return OperationResult(stats(controller))

    def run_reconcile(message: dict[str, Any]) -> OperationResult:
        Fields(message, "reconcile").done()
        return OperationResult({"repairs": [asdict(repair) for repair in reconcile(controller)]})

    def run_shutdown(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, "shutdown")
        remove = fields.boolean("remove", default=False)
        fields.done()
        shutdown(remove)
        return _DONE

    def get_key(message: dict[str, Any]) -> OperationResult:
        Fields(message, "encryption_key").done()
        return OperationResult({"key": controller.encryption.key.hex()})

    def peers_set(message: dict[str, Any]) -> OperationResult:
        fields = Fields(message, protocol.OP_PEERS_SET)
        peers = fields.objects("peers", limits.MAX_PEERS, read_peer)
        removed = fields.optional_objects("removed", limits.MAX_PEERS, read_address)
        fields.done()
        controller.peers.change(peers, removed)
        controller.flows.schedule()  # which deletes the entries of removed peers
        return _DONE

    return {
        protocol.OP_PORTS_TRY: ports_try,
        protocol.OP_KEY: get_key,
        protocol.OP_PEERS_SET: peers_set,
        protocol.OP_STATUS: get_status,
        protocol.OP_HAPROXY: haproxy,
        protocol.OP_PING: ping,
        protocol.OP_STATS: get_stats,
        protocol.OP_RECONCILE: run_reconcile,
        protocol.OP_SHUTDOWN: run_shutdown,
    }
