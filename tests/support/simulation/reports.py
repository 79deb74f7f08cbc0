"""Reads the events and the problems of a simulated cluster."""

import asyncio
from collections.abc import Callable
from typing import Any

from orch_model.events import describe_event
from orch_model.status.problems import ClusterProblem, find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.control_pb2 import EVENT_LEVEL_CHANGE, ClusterEvent, EventsRequest
from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from support.simulation.cluster import SimulatedCluster


async def read(cluster: SimulatedCluster, team: str = "", **options: Any) -> list[ClusterEvent]:
    async def call() -> list[ClusterEvent]:
        calling_as(Caller(CallerKind.USER, "bob", user_role=UserRole.READ, team=team))
        return [event async for event in cluster.manager.control.events.events(EventsRequest(**options))]

    return [event for event in await asyncio.create_task(call()) if event.action]


async def story(cluster: SimulatedCluster, team: str = "", **options: Any) -> list[str]:
    events = await read(cluster, team, min_level=EVENT_LEVEL_CHANGE, **options)
    return [f"{event.object_name} {describe_event(event)}" for event in events]


def snapshot(cluster: SimulatedCluster) -> Snapshot:
    store = cluster.store
    return Snapshot(
        cluster.manager.registry.clock.unix_ms(),
        nodes={each.id: each for each in store.all(Node)},
        stacks={each.id: each for each in store.all(Stack)},
        services={each.id: each for each in store.all(Service)},
        tasks={each.id: each for each in store.all(Task)},
    )


def problems(cluster: SimulatedCluster) -> dict[str, ClusterProblem]:
    return {each.key: each for each in find_problems(snapshot(cluster))}


async def keys_during(
    cluster: SimulatedCluster, seconds: int, tick: Callable[[int], object] = id
) -> set[frozenset[str]]:
    """Returns every set of keys that occurs."""
    seen = set()
    for step in range(seconds * 10):
        tick(step)
        await asyncio.sleep(0.1)
        seen.add(frozenset(problems(cluster)))
    return seen
