"""Which changes of a node make the orchestrator reconcile all services."""

from orch_manager.control_loops.orchestrator.loop import Orchestrator
from orch_manager.store.schema import copy_of
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN


def test_a_volume_claim_alone_reconciles_nothing() -> None:
    """Starting a task with a volume does not cost a pass over all services. A drain does."""
    orchestrator, old = Orchestrator(), Node(id="a")
    new = copy_of(old)
    new.meta.updated_at_unix_ms = 1
    new.volume_claims.add(volume="data", service_name="db", slot=1)
    orchestrator.observe(Node, "a", old, new)
    assert not orchestrator.has_work()
    new.spec.availability = NODE_AVAILABILITY_DRAIN
    orchestrator.observe(Node, "a", old, new)
    assert orchestrator.has_work()
