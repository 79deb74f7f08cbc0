"""Prevents users with the `deploy` role from escalating privileges through a task's Docker API socket."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from orch_manager.authorization.lookup import find_target, resolve
from orch_manager.authorization.protection import NodePolicies, mate_templates
from orch_manager.state import task_states
from orch_manager.state.pods import pod_tasks
from orch_manager.state.queries import kind_of, name_of
from orch_manager.store.tables import StoreReader
from orch_model.access.task_access import ROLE_LABEL, socket_access
from orch_model.services.modes import is_standalone, mention
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.access import require_socket_access
from orch_rpc.callers import Caller, UserRole
from orch_rpc.errors import Denial, PermissionDenied


def check_socket_access(reader: StoreReader, caller: Caller, request: Any) -> None:
    """Checks the containers that a request defines, restores or enters.

    Raises:
        PermissionDenied: one of them has a higher role or a wider prefix than the caller.
    """
    policies = NodePolicies(reader)
    for spec in _deployed_services(reader, request) if caller.user_role is UserRole.DEPLOY else ():
        container, name = spec.task.container, spec.annotations.name
        for other, template in mate_templates(reader, spec):
            if not policies.missing_grants(caller, name_of(other)):  # `Protection` answers for those
                what = f"cannot deploy {mention(spec)}, which is in a pod with {mention(other.spec)}"
                require_socket_access(caller, template.container, what)
        access = socket_access(container)
        # An administrator who adds the socket later would grant such a role without knowing.
        unused = {container.docker_api, container.labels.get(ROLE_LABEL, "")} - {"", "read", access and access.role}
        if not access and not unused:
            continue
        # A deploy can only leave a protected service as it is.
        if isinstance(request, control.ApplyStackRequest) and policies.missing_grants(caller, name):
            continue
        require_socket_access(caller, container, what := f"cannot deploy {mention(spec)}")
        if unused:
            why = f"it asks for the role {min(unused)}, but has no Docker socket with that role"
            advice = f"remove x-orch.docker_api or the container label {ROLE_LABEL}"
            raise PermissionDenied(what, why, advice, denial=Denial.PRIVILEGES)
    if isinstance(request, control.ExecRequest) and request.HasField("start"):
        for task in find_target(reader, request.start.target)[1]:
            if task.status.state <= task_states.RUNNING or task_states.should_run(task) or is_standalone(task):
                require_socket_access(caller, task.spec.container, what := f"cannot access task {name_of(task)}")
                for mate in pod_tasks(reader, task):
                    require_socket_access(
                        caller, mate.spec.container, f"{what}, which is in a pod with {name_of(mate)}"
                    )


def _deployed_services(reader: StoreReader, request: Any) -> Iterator[ServiceSpec]:
    if isinstance(request, control.ApplyStackRequest):
        yield from request.spec.services
    if isinstance(request, control.CreateRequest | control.UpdateRequest):
        yield request.spec.service
    if isinstance(request, control.UpdateRequest) and request.rollback:
        current = resolve(reader, kind_of(request.kind), request.id)
        if isinstance(current, Service):
            yield current.previous_spec
