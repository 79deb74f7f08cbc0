"""Stored objects without a store, for unit tests of the rules that read them."""

from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import State
from orch_proto.objects_pb2 import Cluster


def state_of(*items: StoreObject) -> State:
    """Returns the state of a cluster that has these objects."""
    state = State()
    for item in (Cluster(id="cluster"), *items):
        state.put(item)
    return state
