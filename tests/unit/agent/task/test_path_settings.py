"""Settings that become paths or mount options are refused by the manager, and again by the node."""

import asyncio
from typing import Any

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.preparation import TaskPreparer
from orch_manager.admission import validation
from orch_model.services.container_settings import TMPFS_FLAGS
from orch_model.templates.placeholders import NodeFacts
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_IMAGE, MOUNT_TYPE_TMPFS, MOUNT_TYPE_VOLUME
from orch_runtime.config.mounts import Mount, mount_plan
from orch_runtime.errors import InvalidConfig

LABELS = {"up": "../x", "lines": "a\nb", "option": "bind", "nothing": ""}
BIND_OPTIONS = ("bind", "rbind", "x-orch.copy", "x-orch.link")


def label(name: str) -> str:
    return f'{{{{index .Service.Labels "{name}"}}}}'


def mount(kind: int, **fields: Any) -> dict[str, Any]:
    return {"mounts": [{"type": kind, "target": "/m", **fields}]}


def tmpfs(*options: str) -> dict[str, Any]:
    return mount(MOUNT_TYPE_TMPFS, tmpfs={"options": options})


def tmpfs_volume(options: str) -> dict[str, Any]:
    driver = {"options": {"type": "tmpfs", "device": "/etc", "o": options}}
    return mount(MOUNT_TYPE_VOLUME, source="v", volume={"driver": driver})


def service(settings: dict[str, Any]) -> ServiceSpec:
    container = {"image": "box:1", **settings}
    limits = {"blkio_devices": [{"path": path, "weight": 10} for path in container.pop("blkio", ())]}
    task = {"container": container, "resources": {"limits": limits}}
    return ServiceSpec(annotations={"name": "web", "labels": LABELS}, task=task)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        *((tmpfs(option), "a tmpfs takes") for option in (*BIND_OPTIONS, "remount", "uid=0,bind", "x-orch.subpath=a")),
        (tmpfs_volume("size=1m,bind"), "needs a bind mount"),
        (tmpfs_volume(label("option")), "needs a bind mount"),
        (mount(MOUNT_TYPE_VOLUME, source="a/../../b"), "not a valid volume name"),
        (mount(MOUNT_TYPE_VOLUME, source=f"a/{label('up')}"), "not a valid volume name"),
        (mount(MOUNT_TYPE_VOLUME, source="v", volume={"subpath": "a/../.."}), "subpath"),
        (mount(MOUNT_TYPE_VOLUME, source="v", volume={"subpath": "/etc"}), "subpath"),
        (mount(MOUNT_TYPE_IMAGE, source="box:1", image={"subpath": ".."}), "subpath"),
        (mount(MOUNT_TYPE_TMPFS, target="//"), "over /"),
        (mount(MOUNT_TYPE_TMPFS, target=f"/{label('nothing')}"), "over /"),
        ({"secrets": [{"secret_name": "s", "file": {"uid": "/../../x"}}]}, "uid"),
        ({"configs": [{"config_name": "c", "file": {"gid": str(2**32)}}]}, "gid"),
        ({"secrets": [{"secret_name": "s", "file": {"mode": 0o10000}}]}, "mode"),
        ({"secrets": [{"secret_name": "s", "file": {"path": "../x"}}]}, "target"),
        ({"secrets": [{"secret_name": "../x", "secret_id": "id"}]}, "target"),
        ({"configs": [{"config_name": "c", "file": {"path": "/"}}]}, "target"),
        ({"devices": [{"host_path": "dev/null"}]}, "device"),
        ({"devices": [{"host_path": "/dev/null", "container_path": "/dev/../x"}]}, "device"),
        *(({"blkio": [path]}, "block device") for path in ("/etc/shadow", "/dev/../etc", "/dev//fd/3/x", "sda")),
        *(({"sysctls": {name: "1"}}, "sysctl") for name in ("net./../kernel/core_pattern", "net..a", "kernel.shm_x")),
        ({"privileges": {"apparmor": "a\nb"}}, "AppArmor"),
        ({"hostname": label("lines")}, "hostname"),
        ({"dns": {"options": ["a\nnameserver b"]}}, "DNS option"),
    ],
)
def test_unsafe_setting_is_refused_twice(settings: dict[str, Any], problem: str) -> None:
    """The manager stores no such service, and a node that gets its task anyway refuses it before any other step."""
    spec = service(settings)
    [found] = validation.service(spec)
    assert problem in found
    preparer = object.__new__(TaskPreparer)  # it has nothing with which it could write or mount
    preparer.node = lambda: NodeFacts("id", "node-1")
    with pytest.raises(TaskFailure, match=problem):
        asyncio.run(preparer.prepare(Task(spec=spec.task, service_labels=LABELS), None))  # type: ignore[arg-type]


def test_usual_settings_are_accepted() -> None:
    """The rules leave room for what stack files use."""
    for settings in (
        tmpfs(*TMPFS_FLAGS, "size=1.5g", "size=50%", "mode=01777", "uid=1000", "nr_inodes=400k"),
        mount(MOUNT_TYPE_VOLUME, source="data-{{.Node.Hostname}}-{{.Task.Slot}}", volume={"subpath": "a..b/c"}),
        {"secrets": [{"secret_name": "s", "file": {"path": "/etc/key", "uid": "1000", "mode": 0o400}}]},
        {"sysctls": {"net.ipv4.conf.eth0.rp_filter": "1", "kernel.shmmax": "1", "fs.mqueue.msg_max": "1"}},
        {"blkio": ["/dev/disk/by-id/nvme-1"], "devices": [{"host_path": "/dev/dri"}]},
    ):
        assert list(validation.service(service(settings))) == []


@pytest.mark.parametrize("fields", [{"options": ("bind",)}, {"options": ("rbind",)}, {"copy": True}, {"link": True}])
def test_runtime_never_binds_for_a_tmpfs(fields: dict[str, object]) -> None:
    """No option makes the runtime treat the source of a tmpfs as a path."""
    with pytest.raises(InvalidConfig, match="into a bind mount"):
        mount_plan(Mount("/m", "tmpfs", "/etc", **fields))
