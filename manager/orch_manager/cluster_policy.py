"""Reads the cluster-wide node policy from the store."""

from __future__ import annotations

from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Cluster
from orch_proto.specs_pb2 import PolicyRules


def cluster_rules(reader: StoreReader) -> PolicyRules:
    """Returns the rules that apply to all nodes."""
    return next(iter(reader.all(Cluster)), Cluster()).spec.policy
