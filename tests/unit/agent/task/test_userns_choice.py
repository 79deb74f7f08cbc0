"""Which tasks get a user namespace, and what a team's members can do about it."""

from typing import Any

import pytest

from orch_agent.task.setup.userns import Userns, choose
from orch_kernel.user_namespace import in_user_namespace
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND

pytestmark = pytest.mark.skipif(in_user_namespace(), reason="the tasks of a rootless node share its user namespace")


def task(**container: Any) -> Task:
    return Task(team="shop", spec={"container": ContainerSpec(**container)})


@pytest.mark.parametrize(
    "container",
    [
        {},
        {"user": "70000"},
        {"cap_add": ["CHOWN", "cap_net_bind_service", "MKNOD"]},
        {"devices": [{"host_path": "/dev/kvm"}]},
        {"mounts": [{"type": MOUNT_TYPE_BIND, "source": "/srv/shop", "target": "/data"}]},
        {"mounts": [{"type": MOUNT_TYPE_BIND, "source": "/var/run/docker.sock", "target": "/docker.sock"}]},
    ],
)
def test_the_default_of_a_team_applies_to_what_works_in_a_namespace(container: dict[str, Any]) -> None:
    """Only a team that has the default is affected."""
    assert choose(task(**container), is_node_default=False, is_team_default=True) is Userns.IF_POSSIBLE
    assert choose(task(**container), is_node_default=False, is_team_default=False) is Userns.OFF


@pytest.mark.parametrize(
    "container",
    [
        {"privileges": {"privileged": True}},
        {"cap_add": ["NET_ADMIN"]},
        {"cap_add": ["net_raw"]},
        {"cap_add": ["ALL"]},
        {"device_cgroup_rules": ["c 1:3 rwm"]},
        {"device_requests": [{"kind": "nvidia.com/gpu"}]},
        {"device_requests": [{"kind": "example.com/tpu"}]},
        *({"namespaces": {name: "host"}} for name in ("network", "pid", "ipc", "user")),
    ],
)
def test_a_granted_privilege_keeps_working(container: dict[str, Any]) -> None:
    """The team's default gives way to a privilege that a user namespace would take away."""
    assert choose(task(**container), is_node_default=False, is_team_default=True) is Userns.OFF


def test_only_the_default_of_a_team_falls_back() -> None:
    """`userns: true` and `orchd --userns` stay strict in a team."""
    assert choose(task(namespaces={"user": "private"}), is_node_default=False, is_team_default=True) is Userns.REQUIRED
    assert choose(task(), is_node_default=True, is_team_default=True) is Userns.REQUIRED
