"""Prevents users with the `deploy` role from escalating privileges through a task's Docker API socket."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from orch_manager.authorization.lookup import find_target, resolve
from orch_manager.authorization.protection import NodePolicies
from orch_manager.state import task_states
from orch_manager.state.queries import kind_of, name_of
from orch_manager.store.tables import StoreReader
from orch_model.access.task_access import socket_access
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.access import require_socket_access
from orch_rpc.callers import Caller


def check_socket_access(reader: StoreReader, caller: Caller, request: Any) -> None:
    """Checks the containers that a request defines, restores or enters.

    Raises:
        PermissionDenied: one of them has a higher role or a wider prefix than the caller.
    """
    if specs := [spec for spec in _deployed_services(reader, request) if socket_access(spec.task.container)]:
        policies = NodePolicies(reader)
        for spec in specs:
            # A deploy can only leave a protected service as it is.
            if not (
                isinstance(request, control.ApplyStackRequest)
                and policies.missing_grants(caller, spec.annotations.name)
            ):
                require_socket_access(caller, spec.task.container, f"cannot deploy service {spec.annotations.name}")
    if isinstance(request, control.ExecRequest) and request.HasField("start"):
        for task in find_target(reader, request.start.target)[1]:
            if task.status.state <= task_states.RUNNING or task_states.should_run(task):
                require_socket_access(caller, task.spec.container, f"cannot access task {name_of(task)}")


def _deployed_services(reader: StoreReader, request: Any) -> Iterator[ServiceSpec]:
    if isinstance(request, control.ApplyStackRequest):
        yield from request.spec.services
    if isinstance(request, control.CreateRequest | control.UpdateRequest):
        yield request.spec.service
    if isinstance(request, control.UpdateRequest) and request.rollback:
        current = resolve(reader, kind_of(request.kind), request.id)
        if isinstance(current, Service):
            yield current.previous_spec
