"""Driver options of volumes: the policies that they need, and the passwords in them."""

import pytest

from orch_manager.admission import validation
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.scheduling.placement import place
from orch_manager.stacks.changes import field_changes
from orch_manager.state.queries import redacted
from orch_manager.state.volumes.options import restore_passwords
from orch_model.access import privileges
from orch_model.access.confinement import escalations
from orch_proto.objects_pb2 import (
    NODE_STATE_READY,
    Node,
    NodeStatus,
    Revision,
    Service,
    Stack,
    StackRelease,
    Task,
    Volume,
)
from orch_proto.specs_pb2 import ServiceSpec, StackSpec, VolumeSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from orch_rpc.errors import InvalidArgument


def mounting(driver: str = "local", **options: str) -> ServiceSpec:
    spec = ServiceSpec()
    mount = spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
    mount.volume.driver.name = driver
    mount.volume.driver.options.update(options)
    return spec


@pytest.mark.parametrize(
    ("kind", "device", "options", "needed"),
    [
        ("nfs", ":/export", "addr=files", "network-volumes"),
        ("tmpfs", "tmpfs", "size=1m", ""),
        ("ext4", "/dev/vg/../sda1", "", "device:/dev/sda1"),
        ("ext4", "/srv/link", "", "privileged"),
        ("xfs", "/dev/sdb", "rw,,logdev=/dev/sda", "privileged"),
        ("overlay", "overlay", "lowerdir=/etc:/root", "privileged"),
        ("proc", "/dev/sdb", "", "privileged"),
        ("{{.Service.Name}}", "x", "", "privileged"),
    ],
)
def test_file_systems_need_policies(kind: str, device: str, options: str, needed: str) -> None:
    """A volume gives no access that its node or its team's permissions withhold."""
    container = mounting(type=kind, device=device, o=options).task.container
    assert ",".join(privileges.required_by_container(container)) == needed
    assert bool(list(escalations(container))) == (kind != "tmpfs")


def test_a_bind_mount_cannot_be_disguised() -> None:
    """An API client cannot pass one off as a volume."""
    assert "needs a bind mount" in str(list(validation.service(mounting(type="cifs", device="/etc", o="bind"))))


def test_a_hidden_password_is_restored_or_refused() -> None:
    """A client can send back what it has read, but can neither store the placeholder nor redirect the password."""
    stored = mounting(type="cifs", device="//files/x", o="pass=sesame").task.container
    same, moved = (mounting(type="cifs", device=device, o="pass=(hidden)") for device in ("//files/x", "//mine/x"))
    assert "password" not in str(list(validation.service(same)))
    restore_passwords(same.task.container, stored)
    assert same.task.container == stored
    with pytest.raises(InvalidArgument, match="password is hidden"):
        restore_passwords(moved.task.container, stored)


@pytest.mark.parametrize("secret", ["password=s3cret", "pass=a,,s3cret", "user=me%s3cret", "x=1,,secret=s3cret"])
def test_passwords_are_never_shown(secret: str) -> None:
    """Objects and plans show the other options, and the stored object keeps its password."""
    options = {"type": "cifs", "device": "//files/share", "o": f"{secret},vers=3"}
    spec, volume = mounting(**options), VolumeSpec(driver_options=options)
    release = StackRelease(spec=StackSpec(services=[spec], volumes=[volume]))
    stack = Stack(current=release, history=[release])
    for item in (Service(spec=spec, previous=Revision(spec=spec)), Task(spec=spec.task), Volume(spec=volume), stack):
        assert "s3cret" not in str(redacted(item))
        assert "vers=3" in str(redacted(item))
        assert "s3cret" in str(item)
    assert "s3cret" not in str(field_changes(ServiceSpec(), spec) + field_changes(VolumeSpec(), volume))


def test_a_task_waits_for_a_missing_plugin() -> None:
    """It does not start with a local directory in place of the plugin's volume."""
    nodes = NodeSet()
    nodes.put_node(Node(id="n", status=NodeStatus(state=NODE_STATE_READY)))
    (placement,) = place([Task(slot=1, spec=mounting("cloudplug").task)], nodes, 0).placements
    assert placement.reason == "no suitable node (missing volume plugin cloudplug on 1 node)"
