"""Serves `Control.ClusterStatus`: finds the problems that `orch status` and the web UI show."""

from dataclasses import replace

from orch_manager.authorization.ownership import is_visible
from orch_manager.events.reader import EventReader
from orch_manager.state import queries
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_model.services.canary import awaits_promotion, promotion_refusal
from orch_model.status.host_problems import host_notes
from orch_model.status.problem import with_causes
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.control_pb2 import (
    EVENT_LEVEL_WARNING,
    ClusterEvent,
    ClusterInfoResponse,
    ClusterStatusResponse,
    EventsRequest,
)
from orch_proto.objects_pb2 import Node, Stack, Task
from orch_rpc.errors import NotFound


async def cluster_status(
    store: Store, events: EventReader, info: ClusterInfoResponse, stack: str
) -> ClusterStatusResponse:
    """Returns the status of the cluster, or of one stack, from the objects and events that the caller may read.

    Raises:
        NotFound: there is no such stack.
    """
    if not info.raft_index:  # this manager has no state to examine
        return _response(Snapshot(store.clock_unix_ms(), info), stack)
    # Limit the events by number rather than by age: the output of a permanently failed task is needed however long ago
    # it failed.
    request = EventsRequest(last=defaults.STATUS_EVENTS, min_level=EVENT_LEVEL_WARNING)
    warnings = [event async for event in events.events(request)]
    return await in_thread(store, lambda: _response(_snapshot(store, info, warnings), stack))


def _snapshot(store: Store, info: ClusterInfoResponse, events: list[ClusterEvent]) -> Snapshot:
    return Snapshot(
        store.clock_unix_ms(),
        info,
        # A node names the tasks and ports of all teams. No problem quotes what is redacted in the other objects.
        nodes={node.id: queries.redacted(node).node for node in store.all(Node)},
        stacks={each.id: each for each in store.all(Stack) if is_visible(store, each)},
        services={each.id: each for each in queries.services(store) if is_visible(store, each)},
        tasks={each.id: each for each in store.all(Task) if is_visible(store, each)},
        events=events,
    )


def _response(snapshot: Snapshot, stack: str) -> ClusterStatusResponse:
    snapshot = replace(snapshot, focus=stack)
    problems = find_problems(snapshot)
    services = list(snapshot.services.values())
    if stack:
        services = list(snapshot.services_by_stack.get(stack, ()))
        exists = services or any(each.annotations.name == stack for each in snapshot.stacks.values())
        if not exists and snapshot.info.raft_index:
            raise NotFound(f"cannot show the status of the stack {stack}", "it was not found", "see `orch stack ls`")
        problems = with_causes(problems, lambda each: bool(each.affected({stack})))
    canaries = [each for each in services if awaits_promotion(each) and not each.rollout.rolls_with_pod]
    return ClusterStatusResponse(
        problems=[each.to_message() for each in problems],
        notes=[] if stack else host_notes(snapshot),
        awaiting_promotion=sorted(queries.name_of(each) for each in canaries if not promotion_refusal(each)),
    )
