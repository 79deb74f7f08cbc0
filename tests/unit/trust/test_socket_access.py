"""No deployer gains rights through the Docker API socket of a task."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest
from orch_manager.authorization.socket_access import check_socket_access

from orch_manager.authorization.scope import StackScope
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, OBJECT_KIND_SERVICE, TASK_STATE_RUNNING
from orch_rpc.errors import PermissionDenied
from unit.trust.limited_user import LIMITED, apply_request, service, state_with


@pytest.mark.parametrize("by_label", [False, True])
@pytest.mark.parametrize(
    ("own_prefix", "role", "prefix", "allowed"),
    [
        ("", "deploy", "", True),
        ("", "admin", "", False),
        ("shop", "read", "", False),
        ("shop", "deploy", "shop", True),
        ("shop", "deploy", "shop-eu", True),
        ("shop", "read", "shopping", False),
        ("shop-eu", "read", "shop", False),
    ],
)
def test_every_way_into_a_container(own_prefix: str, role: str, prefix: str, *, allowed: bool, by_label: bool) -> None:
    """Deploy, create, update, rollback and exec get the same decision."""
    spec, state, caller = service(), state_with(), replace(LIMITED, team=own_prefix)
    container = spec.task.container
    container.mounts.add(type=MOUNT_TYPE_BIND, source="//var/run/./docker.sock", target="/socket")
    if by_label:
        container.labels.update({"orch.docker_api": role, "orch.docker_api_prefix": prefix})
    else:
        container.docker_api, container.docker_api_prefix = role, prefix
    state.put(Service(id="service", spec=service(), previous_spec=spec))
    state.put(Task(id="task", service_id="service", spec=spec.task, desired_state=TASK_STATE_RUNNING))
    for request in (
        apply_request("shop", spec),
        control.CreateRequest(spec={"service": spec}),
        control.UpdateRequest(spec={"service": spec}),
        control.UpdateRequest(kind=OBJECT_KIND_SERVICE, id="service", rollback=True),
        control.ExecRequest(start={"target": "task"}),
    ):
        with nullcontext() if allowed else pytest.raises(PermissionDenied):
            check_socket_access(state, caller, request)
    StackScope(state)(LIMITED, "Control/ApplyStack", apply_request("shop", spec))


@pytest.mark.parametrize("role", ["deploy", "admin"])
@pytest.mark.parametrize(("by_label", "has_socket"), [(False, False), (True, False), (True, True)])
def test_no_role_waits_for_a_socket(role: str, *, by_label: bool, has_socket: bool) -> None:
    """An administrator who adds the socket later would grant the role without knowing."""
    spec = service()
    container = spec.task.container
    container.docker_api_prefix = "shop"
    if has_socket:
        container.mounts.add(type=MOUNT_TYPE_BIND, source="/var/run/docker.sock", target="/socket")
    container.docker_api = "read" if by_label else role
    container.labels["orch.docker_api"] = role if by_label else "read"
    with pytest.raises(PermissionDenied, match=f"the role {role}"):
        check_socket_access(state_with(), LIMITED, control.CreateRequest(spec={"service": spec}))
