"""Checks the privileges that a service requests against the node policies."""

from __future__ import annotations

from collections.abc import Mapping

from orch_manager.state.objects import cluster_rules
from orch_manager.store.tables import StoreReader
from orch_model.access import privileges
from orch_model.access.node_policy import Policy, how_to_allow
from orch_model.network.features import required_features
from orch_model.volumes.drivers import file_system_of
from orch_proto.objects_pb2 import Network, Node
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec
from orch_rpc.authorization import current_call
from orch_rpc.errors import PolicyRefusal


def check_policies(
    reader: StoreReader, spec: ServiceSpec, what: str, new_networks: Mapping[str, NetworkSpec] | None = None
) -> None:
    """Rejects a service that no node's policy allows, because its tasks would stay pending forever.

    Args:
        reader: the cluster state.
        spec: the service.
        what: the first part of the error message.
        new_networks: the networks that the same request creates, by ID.

    Raises:
        PolicyRefusal: no node grants all the required privileges.
    """
    networks = (
        network.spec
        if (network := reader.get(Network, item.target))
        else (new_networks or {}).get(item.target, NetworkSpec())
        for item in spec.task.networks
    )
    requested = privileges.required_by_container(
        spec.task.container, (need for network in networks for need in required_features(network))
    )
    if not requested:
        return
    rules = cluster_rules(reader)
    policies = [Policy.of_node(node, rules) for node in reader.all(Node)]
    refused = [policy.first_refused(requested) for policy in policies]
    if refused and all(refused):
        denied = [privilege for privilege in requested if not any(policy.allows(privilege) for policy in policies)]
        names = denied or [refused[0]]
        causes = "".join(
            f" (to mount volume {mount.source} of type {file_system.type})"
            for mount in spec.task.container.mounts
            if (file_system := file_system_of(mount)) and set(privileges.required_to_mount(file_system)) & set(names)
        )
        current_call().privileges = tuple(map(str, names))
        raise PolicyRefusal(
            what,
            f"service {spec.annotations.name} asks for {', '.join(names)}{causes}, which no node's policy allows",
            how_to_allow(names),
        )
