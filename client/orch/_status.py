"""Implements explanations, by reading the state that they describe."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, get_args

from orch._connection.connection import Connection
from orch._objects import ClusterObject, Objects
from orch_model.enums import enum_word
from orch_model.ids import SHORTEST_PREFIX
from orch_model.name_resolution import Names, best_matches, current_tasks, task_names
from orch_model.status.explanation import Explanation, Kind, explain, related_ids
from orch_model.status.problem import ClusterProblem
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.control_pb2 import (
    EVENT_LEVEL_CHANGE,
    EVENT_LEVEL_WARNING,
    ClusterEvent,
    ClusterInfoResponse,
    ListTrafficRequest,
)
from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.errors import InvalidArgument, NotFound, OrchError, rpc_errors
from orch_support.clock import now_unix_ms

#: A function that returns past events, given the options of `ClusterHandle.events`.
type _EventReader = Callable[..., Awaitable[list[ClusterEvent]]]
_EXPLAINED_EVENTS: Final = 200
#: The timeout for reading the autoscaler's measurements from the leader.
_USAGE_S: Final = 2.0


async def _by_id[T: ClusterObject](connection: Connection, kind: type[T]) -> dict[str, T]:
    return {each.id: each for each in await Objects(connection, kind).list(brief=True)}


async def read_snapshot(connection: Connection, info: ClusterInfoResponse, read_events: _EventReader) -> Snapshot:
    """Reads the cluster's stacks, services, tasks, nodes and recent warning events into a `Snapshot`."""
    if not info.raft_index:  # this manager has no state to list
        return Snapshot(now_unix_ms(), info)
    stacks = await _by_id(connection, Stack)
    services = await _by_id(connection, Service)
    tasks = await _by_id(connection, Task)
    # Read the nodes after the tasks. If a node fails in between, the snapshot must not show its failed tasks without
    # the failed node that explains them.
    nodes = await _by_id(connection, Node)
    events = await read_events(last=defaults.STATUS_EVENTS, min_level=EVENT_LEVEL_WARNING)
    return Snapshot(now_unix_ms(), info, nodes, stacks, services, tasks, events)


async def with_autoscaling(connection: Connection, snapshot: Snapshot, service_id: str) -> Snapshot:
    """Returns the snapshot with the leader's autoscaling measurements for a service added.

    The snapshot is returned unchanged if the service is not autoscaled, or if the leader does not answer.
    """
    if snapshot.services.get(service_id, Service()).spec.HasField("autoscale") and not snapshot.info.no_leader_for_ms:
        # Ignore errors, because an explanation is needed most when the leader has failed.
        with suppress(OrchError), rpc_errors("read the usage"):
            response = await connection.control.ListTraffic(ListTrafficRequest(service=service_id), timeout=_USAGE_S)
            return replace(snapshot, autoscaling=response.autoscaling)
    return snapshot


async def explain_reference(
    connection: Connection,
    read_events: _EventReader,
    snapshot: Snapshot,
    reference: str,
    kind: str,
    *,
    problems: list[ClusterProblem],
) -> Explanation:
    """Finds the service, task, node or stack that `reference` names, reads its events and explains its state.

    This implements `ClusterHandle.explain`.
    """
    kinds = [each for each in get_args(Kind) if kind in ("", each)]
    found = _resolve(snapshot, reference, kinds) or await _resolve_gone(read_events, reference, kinds)
    if found is None:
        why = f"no {kind or 'service, task, node or stack'} has this name or ID, and no stored event either"
        raise NotFound(f"cannot explain {reference}", why, "see `orch ps` and `orch node ls`")
    found_kind, object_id, name = found
    snapshot = await with_autoscaling(connection, snapshot, object_id)
    notable = {"min_level": EVENT_LEVEL_CHANGE}
    queries: list[dict[str, Any]] = [{"id": object_id}]
    if found_kind != "task":
        queries[0] |= notable
    if found_kind in ("service", "stack"):
        queries.append({found_kind: name, **notable})
    if related := sorted(related_ids(snapshot, found_kind, object_id))[: defaults.FILTER_VALUES]:
        queries.append({"id": related, **notable})
    events = {each.position: each for query in queries for each in await read_events(last=_EXPLAINED_EVENTS, **query)}
    events |= {each.position: each for each in snapshot.events}
    return explain(replace(snapshot, events=[events[key] for key in sorted(events)]), found_kind, object_id, problems)


def _resolve(snapshot: Snapshot, reference: str, kinds: list[Kind]) -> tuple[Kind, str, str] | None:
    """Returns the kind, ID and name of the existing object that `reference` names, or None if nothing matches.

    Raises:
        InvalidArgument: several objects match.
    """
    known: dict[tuple[Kind, str], Names] = {}
    for key, service in snapshot.services.items():
        name = service.spec.annotations.name
        known["service", key] = Names((key,), (name,), (name.removeprefix(f"{snapshot.stack_name(service)}_"),))
    known |= {("node", key): Names((key,), (snapshot.node_name(key),)) for key in snapshot.nodes}
    known |= {("stack", key): Names((key,), (each.annotations.name,)) for key, each in snapshot.stacks.items()}
    if "task" in kinds:
        tasks = best_matches(reference, snapshot.tasks.values(), task_names)
        known |= {("task", task.id): task_names(task) for task in current_tasks(reference, tasks)}
    candidates = ((kind, key) for kind, key in known if kind in kinds)
    matches = best_matches(reference, candidates, known.__getitem__, shortest_prefix=SHORTEST_PREFIX)
    if len(matches) > 1:
        names = ", ".join(f"{kind} {known[kind, key].full[0]} ({key[:12]})" for kind, key in matches[:5])
        raise InvalidArgument(f"cannot explain {reference}", f"it is ambiguous: {names}", "use the full name or the ID")
    if not matches:
        return None
    kind, key = matches[0]
    return kind, key, known[kind, key].full[0]


async def _resolve_gone(read_events: _EventReader, reference: str, kinds: list[Kind]) -> tuple[Kind, str, str] | None:
    """Looks up an object that no longer exists in the stored events, and returns its kind, ID and name.

    If several objects match `reference`, the object with the most recent event is chosen. Returns None if nothing
    matches.
    """
    if not reference:
        return None
    keys = ("id", "service", "name") if len(reference) >= SHORTEST_PREFIX else ("service", "name")
    for key in keys:
        for event in reversed(await read_events(last=_EXPLAINED_EVENTS, **{key: reference})):
            kind: Any = enum_word(ObjectKind, event.kind)
            is_meant = key == "id" or reference in (event.object_name, _short_name(event))
            if kind in kinds and is_meant:
                return kind, event.object_id, event.object_name
    return None


def _short_name(event: ClusterEvent) -> str:
    return event.object_name.removeprefix(f"{event.attributes.get('stack')}_")
