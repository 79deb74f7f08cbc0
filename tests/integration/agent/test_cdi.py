"""How a node reads CDI specifications, and which devices tasks get from them."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
import yaml

from orch_agent.errors import TaskFailure
from orch_agent.host.cdi import CdiSpecifications, identify
from orch_agent.task.setup.binds import NodePolicy
from orch_agent.task.setup.devices import apply_devices
from orch_agent.task.setup.privileges import check_policy
from orch_model.devices import claim
from orch_model.templates.placeholders import NodeFacts
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import Device, DeviceRequest
from support.cdi_fixture import gpu_specification

ONE = DeviceRequest(count=1)


def offers(**nodes: str) -> list[Device]:
    return identify({f"a.com/gpu={name}": frozenset(each.split()) for name, each in nodes.items()})


def write(path: Path, kind: str = "a.com/gpu", **edits: Any) -> Path:
    path.parent.mkdir(mode=0o755, exist_ok=True)
    devices = [{"name": "0", "containerEdits": edits}]
    path.write_text(json.dumps({"cdiVersion": "0.5.0", "kind": kind, "devices": devices}))
    path.chmod(0o644)
    return path


@pytest.mark.parametrize(
    ("offered", "count"),
    [
        (offers(all="x y", a="x", b="y", uuid_a="x", uuid_b="y"), 2),
        (offers(all="x", a="x", uuid="x"), 1),
        (offers(all="x"), 1),
        (offers(a="kfd x", b="kfd y", pair="kfd x y"), 2),
        (offers(slice1="gpu cap1", slice2="gpu cap2", uuid1="gpu cap1", all="gpu cap1 cap2"), 2),
        (offers(a="", b="", c="", all=""), 3),
    ],
)
def test_hardware_is_counted_once(offered: list[Device], count: int) -> None:
    """Aliases and groups add nothing, and once all devices are taken, no name gives access to one."""
    taken: list[Device] = []
    while devices := claim([ONE], offered, taken)[0]:
        taken += devices
    assert len(taken) == count
    for name in (device.name.partition("=")[2] for device in offered):
        assert claim([DeviceRequest(names=[name])], offered, taken)[1] == f"a.com/gpu={name} in use"
    everything = claim([DeviceRequest(names=["all"])], offered)[0]
    assert claim([ONE], offered, everything)[1] == f"insufficient a.com/gpu (0 of {count} free)"


def test_two_kinds_cannot_hand_out_one_device() -> None:
    """A request without a kind prefers NVIDIA, and a count leaves a named device to its request."""
    offered = identify({name: frozenset(name[-1]) for name in ("a.com/gpu=0", "nvidia.com/gpu=0", "nvidia.com/gpu=1")})
    taken = claim([ONE, DeviceRequest(names=["0"])], offered)[0]
    assert [device.name for device in taken] == ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]
    assert claim([DeviceRequest(kind="a.com/gpu", count=1)], offered, taken)[1]


@pytest.mark.needs("root")
def test_later_directories_win_and_bad_files_hide_nothing(tmp_path: Path) -> None:
    """Each bad file is reported with its reason."""
    write(tmp_path / "etc/a.json", env=["FROM=etc"])
    write(tmp_path / "run/a.json", env=["FROM=run"])
    (tmp_path / "run/broken.yaml").write_text("[")
    write(tmp_path / "run/hook.json", "b.com/x", hooks=[{"hookName": "prestart", "path": "/bin/true"}])
    write(tmp_path / "run/mount.json", "c.com/x", mounts=[{"hostPath": "relative", "containerPath": "/a"}])
    write(tmp_path / "run/stale.json", "d.com/x", deviceNodes=[{"path": "/dev/gone"}])
    catalogue = CdiSpecifications([f"{tmp_path}/{name}" for name in ("etc", "missing", "run")]).catalogue
    assert [device.name for device in catalogue.devices] == ["a.com/gpu=0"]
    assert catalogue.edits["a.com/gpu=0"].own.env == ("FROM=run",)
    reasons = (
        "broken.yaml: not a valid",
        "is prestart, but orch runs only",
        "source of the mount at /a",
        "/dev/gone is not a device",
    )
    assert all(reason in problem for reason, problem in zip(reasons, catalogue.problems, strict=True))


@pytest.mark.needs("root")
@pytest.mark.parametrize("stale", [{"major": 8}, {"minor": 1}, {"type": "b"}])
def test_numbers_that_the_device_no_longer_has_are_refused(tmp_path: Path, stale: dict[str, Any]) -> None:
    """A driver may get other numbers when it is loaded again, and the old ones then belong to another device."""
    node = {"path": "/dev/gpu", "hostPath": "/dev/zero", "type": "c", "major": 1, "minor": 5}
    write(tmp_path / "a.json", deviceNodes=[node])
    write(tmp_path / "b.json", "b.com/gpu", deviceNodes=[node | stale])
    catalogue = CdiSpecifications([str(tmp_path)]).catalogue
    assert [device.name for device in catalogue.devices] == ["a.com/gpu=0"]
    assert catalogue.problems == ["b.com/gpu: /dev/zero now has other device numbers; generate the specification again"]


@pytest.mark.needs("root")
@pytest.mark.parametrize("name", ["libcuda.so.570.1", "nvidia-cdi-hook"])
def test_devices_whose_files_are_gone_are_not_offered(tmp_path: Path, name: str) -> None:
    """An upgrade of the driver renames its libraries, and no task could start."""
    (tmp_path / "nvidia.yaml").write_text(yaml.safe_dump(gpu_specification(tmp_path)))
    specifications = CdiSpecifications([str(tmp_path)])
    assert specifications.read().devices
    (tmp_path / name).unlink()
    assert not specifications.read().devices
    assert specifications.read().problems == [
        f"nvidia.com/gpu: {tmp_path / name} does not exist; generate the specification again"
    ]


@pytest.mark.needs("root")
@pytest.mark.parametrize("target", ["top/cdi/a.json", "top/cdi", "top", "elsewhere/a.json", "elsewhere"])
@pytest.mark.parametrize(("owner", "mode"), [(1000, 0o755), (0, 0o775), (0, 0o757)])
def test_only_what_root_controls_is_read(tmp_path: Path, target: str, owner: int, mode: int) -> None:
    """That covers the file, the directories above it, and where a link leads."""
    (tmp_path / "top/cdi").mkdir(parents=True)
    (tmp_path / "top/cdi/a.json").symlink_to(write(tmp_path / "elsewhere/a.json"))
    specifications = CdiSpecifications([f"{tmp_path}/top/cdi"])
    assert specifications.read().devices
    os.chown(tmp_path / target, owner, 0)
    (tmp_path / target).chmod(mode)
    assert not specifications.read().devices
    assert "only root may own and write" in specifications.read().problems[0]


@pytest.mark.needs("root")
@pytest.mark.parametrize(("owner", "mode"), [(1000, 0o755), (0, 0o1777)])
def test_a_link_that_a_user_can_change_is_not_followed(tmp_path: Path, owner: int, mode: int) -> None:
    """The user could point it at a file of root for the check, and at their own for the read."""
    for name in ("cdi", "home"):
        (tmp_path / name).mkdir()
    (hop := tmp_path / "home/a.json").symlink_to(write(tmp_path / "elsewhere/a.json"))
    (tmp_path / "cdi/a.json").symlink_to("../home/a.json")
    specifications = CdiSpecifications([f"{tmp_path}/cdi"])
    assert specifications.read().devices
    os.lchown(hop, 1000, 0)
    os.chown(hop.parent, owner, 0)
    hop.parent.chmod(mode)
    assert not specifications.read().devices


@pytest.mark.needs("root")
def test_the_node_checks_a_task_again(tmp_path: Path) -> None:
    """It refuses devices that the policy denies, that were not asked for, or that now mean other hardware."""
    (tmp_path / "nvidia.yaml").write_text(yaml.safe_dump(gpu_specification(tmp_path)))
    catalogue = CdiSpecifications([str(tmp_path)]).catalogue
    task, node = Task(), NodeFacts("id", "host", "linux", "amd64")
    task.spec.container.device_requests.append(ONE)
    with pytest.raises(TaskFailure, match="does not allow gpus"):
        check_policy(task, NodePolicy(denied=["gpus"]), node)
    check_policy(task, NodePolicy(), node)
    for assigned in ([], catalogue.devices[:2], [Device(name="nvidia.com/gpu=0", hardware=["c 10:200"])]):
        with pytest.raises(TaskFailure, match="the task cannot have"):
            apply_devices({}, Task(spec=task.spec, assigned_devices=assigned), catalogue)
