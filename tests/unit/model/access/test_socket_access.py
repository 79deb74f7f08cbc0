"""No team member gains rights through the Docker API socket of a task."""

from contextlib import nullcontext

import pytest

from orch_model.access.task_access import task_access
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND
from orch_rpc.errors import PermissionDenied
from support.rpc.team_samples import admit, service, state_with


def with_socket(role: str, team: str, *, by_label: bool) -> ServiceSpec:
    spec = service()
    container = spec.task.container
    container.mounts.add(type=MOUNT_TYPE_BIND, source="//var/run/./docker.sock", target="/socket")
    if by_label:
        container.labels.update({"orch.docker_api": role, "orch.docker_api_team": team})
    else:
        container.docker_api, container.docker_api_team = role, team
    return spec


@pytest.mark.parametrize("by_label", [False, True])
@pytest.mark.parametrize(
    ("privileges", "role", "team", "is_allowed"),
    [
        ([], "read", "", True),
        ([], "read", "blog", False),
        ([], "read", "shopping", False),
        ([], "deploy", "shop", False),
        (["docker-api:deploy"], "deploy", "shop", True),
        (["docker-api:deploy", "privileged", "bind:/"], "admin", "", False),
    ],
)
def test_which_sockets_a_team_may_request(
    privileges: list[str], role: str, team: str, *, is_allowed: bool, by_label: bool
) -> None:
    """It may always read its own objects. Labels get the same decision as fields."""
    with nullcontext() if is_allowed else pytest.raises(PermissionDenied):
        admit(state_with(privileges=privileges), with_socket(role, team, by_label=by_label))


@pytest.mark.parametrize("by_label", [False, True])
@pytest.mark.parametrize(
    ("owner", "requested", "given"),
    [
        ("shop", ("read", ""), ("read", "shop")),
        ("shop", ("deploy", "blog"), ("deploy", "shop")),
        ("", ("deploy", "blog"), ("deploy", "blog")),
        ("", ("deploy", ""), ("read", "")),
        ("", ("admin", ""), ("admin", "")),
    ],
)
def test_a_socket_acts_as_the_owner_of_its_task(
    owner: str, requested: tuple[str, str], given: tuple[str, str], *, by_label: bool
) -> None:
    """Only an administrator's task chooses a team, and none deploys without one."""
    task = Task(team=owner, spec=with_socket(*requested, by_label=by_label).task)
    assert task_access(task) == given
    task.spec.container.ClearField("mounts")
    assert task_access(task) is None
