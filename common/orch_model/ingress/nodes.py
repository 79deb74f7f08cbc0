"""Decides which nodes serve routes."""

from __future__ import annotations

from orch_model.services.constraints import first_violated
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import IngressConfig


def is_ingress_node(node: Node, config: IngressConfig) -> bool:
    """Returns whether a node gets the routes and their keys, whether or not it is up and has HAProxy."""
    return not first_violated(tuple(config.constraints), node)
