"""What a service asks of its nodes beyond its containers' walls, against the nodes' policies."""

from __future__ import annotations

from orch_manager.store.tables import Reader
from orch_proto import privileges
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.volume_drivers import file_system_of
from orch_rpc.errors import PolicyRefusal


def check_policies(reader: Reader, spec: ServiceSpec, what: str) -> None:
    """Refuses what no node's policy allows: it could only wait for ever.

    Args:
        reader: has the nodes.
        spec: the service.
        what: what cannot be done, for the message.

    Raises:
        PolicyRefusal: naming the word that the policies lack.
    """
    asked = privileges.wanted(spec.task.container)
    policies = [node.description.policies for node in reader.all(Node)]
    refused = [privileges.first_refused(asked, policy) for policy in policies]
    if asked and refused and all(refused):
        nowhere = [word for word in asked if all(privileges.first_refused([word], policy) for policy in policies)]
        words = nowhere or [refused[0]]
        causes = "".join(
            f" (to mount volume {mount.source} of type {file_system.type})"
            for mount in spec.task.container.mounts
            if (file_system := file_system_of(mount)) and set(privileges.needed_to_mount(file_system)) & set(words)
        )
        raise PolicyRefusal(
            what,
            f"service {spec.annotations.name} asks for {', '.join(words)}{causes}, which the policy of no node allows",
            f"start orchd with {' '.join(f'--allow {word}' for word in words)} on nodes that shall run it, "
            "or do without",
        )
