"""Adds to assignments what an agent of 0.1.0 needs: grants and quotas by prefix instead of teams, and ports."""

from __future__ import annotations

from orch_manager.state.owners import team_of
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.access.privileges import required_by_task
from orch_model.access.risks import rule_for
from orch_model.access.teams import has_quota
from orch_model.compatibility import is_converted
from orch_model.ingress.syntax import route_name
from orch_proto.dispatcher_pb2 import AssignedPolicy, ServiceEndpoints
from orch_proto.objects_pb2 import Stack, Task


def complete_task(reader: StoreReader, task: Task) -> None:
    """Grants a task what it needs, since it has been admitted, and gives it the name that selects its quota."""
    task.spec.grants[:] = sorted(set(map(rule_for, required_by_task(task))))
    if is_converted(cluster_of(reader)):
        task.owner_name = team_of(reader, task.team).former_prefix or task.team
    else:
        stack = reader.get(Stack, task.stack_id)
        task.owner_name = name_of(stack) if stack else task.service_name


def complete_header(header: ServiceEndpoints, previous_version: int) -> None:
    """Repeats the ports at which the previous version answers routes."""
    if header.routes and previous_version in header.targets:
        ports = header.targets[previous_version].ports
        header.previous_spec_version = previous_version
        header.previous_ports.update({name: ports[name] for name in map(route_name, header.routes) if ports.get(name)})


def complete_policy(policy: AssignedPolicy) -> None:
    """Repeats the quotas of the teams."""
    for name in sorted(policy.teams):
        team = policy.teams[name]
        if has_quota(team):
            memory_bytes = team.memory_bytes if team.HasField("memory_bytes") else None
            policy.quotas.add(prefix=team.former_prefix or name, memory_bytes=memory_bytes)
