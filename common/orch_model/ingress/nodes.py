"""Decides which nodes serve routes."""

from orch_model.services.constraints import first_violated
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import IngressConfig


def is_ingress_node(node: Node, config: IngressConfig) -> bool:
    """Returns whether a node meets the cluster's ingress constraints, and so is sent routes and their TLS keys.

    Whether the node is up and has HAProxy is not checked.
    """
    return not first_violated(tuple(config.constraints), node)
