"""The privileges that a container requests, the node's policy, and the resulting configuration."""

from pathlib import Path
from typing import Any

import pytest

from orch_agent.daemon.options import read_options
from orch_agent.errors import TaskFailure
from orch_agent.task.setup.binds import NodePolicy
from orch_agent.task.setup.container_config import container_config
from orch_agent.task.setup.privileges import apply_privileges, check_policy
from orch_images.model import ImageConfig
from orch_model.access import privileges
from orch_model.access.permissions import allows_privilege
from orch_model.templates.placeholders import NodeFacts
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ContainerSpec, Team
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, DeviceMapping, Mount
from orch_runtime.capabilities import NUMBERS
from orch_runtime.config import ContainerConfig
from orch_runtime.config.unconfined import own_capabilities

NODE = NodeFacts("n1", "one", "linux", "amd64")


def binding(source: str, *, read_only: bool = False) -> ContainerSpec:
    return ContainerSpec(mounts=[Mount(type=MOUNT_TYPE_BIND, source=source, target="/x", read_only=read_only)])


@pytest.mark.parametrize(
    "source", ["/", "/etc/passwd", "/run/orch/orchd.sock", "/srv/../proc", "/srv/{{.Service.Name}}"]
)
def test_the_node_checks_a_teams_binds(source: str) -> None:
    """It does so after it has expanded the placeholders."""
    policy = NodePolicy(teams={"shop": Team(name="shop", privileges=["bind:/srv"])})
    task = Task(team="shop", service_name="../opt", spec={"container": binding(source)})
    with pytest.raises(TaskFailure, match=r"bind:/\S* for team shop"):
        check_policy(task, policy, NODE)


def test_what_a_team_is_allowed() -> None:
    """A rule allows its privilege and any path below it, and nothing else."""
    team = Team(privileges=["privileged", "device:/dev/snd", "bind:/etc", "bind:/dev", "bind-ro:/srv", "cap:ALL"])
    allowed = ["privileged", "device:/dev/snd/timer", "bind-ro:/etc/ssl", "cap:SYS_ADMIN", "docker-api:read"]
    refused = ["host-network", "seccomp", "bind:/etcetera", "device:/dev/a", "bind:/srv", "bind-ro:/"]
    assert [privilege for privilege in allowed + refused if allows_privilege(team, privilege)] == allowed


@pytest.mark.parametrize(
    ("rule", "container"),
    [
        ("privileged", {"privileges": {"privileged": True}}),
        ("host-network", {"namespaces": {"network": "host"}}),
        ("cap:SYS_ADMIN", {"cap_add": ["cap_sys_admin"]}),
        ("cap:NET_ADMIN", {"cap_add": ["NET_ADMIN"]}),
        ("cap:ALL", {"cap_add": ["SYS_PTRACE"]}),
        ("device:/dev/snd", {"devices": [{"host_path": "/dev/snd/timer"}]}),
    ],
)
def test_a_task_needs_the_consent_of_its_team_and_its_node(rule: str, container: dict[str, Any]) -> None:
    """`orchd --deny` holds for the administrators too."""
    teams = {"shop": Team(name="shop", privileges=[rule]), "blog": Team(name="blog")}
    for owner in ("", "shop"):
        task = Task(team=owner, spec={"container": container})
        check_policy(task, NodePolicy(teams=teams), NODE)
        with pytest.raises(TaskFailure, match="ORCHD_DENY"):
            check_policy(task, NodePolicy([rule], teams), NODE)
    for owner in ("blog", "unknown"):
        with pytest.raises(TaskFailure, match=f"for team {owner}"):
            check_policy(Task(team=owner, spec={"container": container}), NodePolicy(teams=teams), NODE)


def test_a_wider_request_does_not_evade_a_denial() -> None:
    """It would include what is denied."""
    for rule, wider in (("cap:SYS_ADMIN", "cap:ALL"), ("device:/dev/sda", "device:/dev"), ("bind-ro:/a/b", "bind:/a")):
        assert privileges.first_denied([rule], ["gpus", wider]) == wider
    for rule in ("cap:SYS_ADMIN", "device:/dev/sda", "seccomp", "gpus", "bind:/srv", "host-pid"):
        assert privileges.first_denied([rule], ["privileged"])
        assert bool(privileges.first_denied([rule], ["device-rules"])) == (rule in ("device:/dev/sda", "gpus"))
        assert not privileges.first_denied(["privileged"], [rule])


def test_denials_come_from_options_and_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """A mistyped rule stops the daemon."""
    monkeypatch.setenv("ORCHD_DENY", "privileged bind:/srv/keys/")
    options = read_options(["--deny", "bind://mnt"])
    assert list(options.deny) == ["privileged", "bind:/srv/keys", "bind:/mnt"]
    with pytest.raises(SystemExit):
        read_options(["--deny", "everything"])
    monkeypatch.setenv("ORCHD_DENY", "everything")
    with pytest.raises(SystemExit, match="not a valid privilege"):
        read_options([])


def test_invalid_policy_rules_are_rejected() -> None:
    """The error for an invalid rule lists the valid forms."""
    assert all(
        not privileges.privilege_problem(word) for word in ("privileged", "host-network", "device:/dev/fuse", "bind:/")
    )
    for word in ("all", "device:fuse", "bind", "bind:"):
        assert "known: privileged, " in privileges.privilege_problem(word)


def make_config(task: Task) -> ContainerConfig:
    config = container_config(task, ImageConfig(), ["sh"], [], NODE)
    apply_privileges(config, task)
    return config


def test_device_is_created_and_allowed() -> None:
    """A device gets the host's numbers, the requested path and a cgroup rule with the requested permissions."""
    task = Task()
    task.spec.container.devices.append(
        DeviceMapping(host_path="/dev/full", container_path="/dev/mine", permissions="r")
    )
    config = make_config(task)
    assert config.devices[0].path == "/dev/mine"
    assert config.device_rules[-1] == "allow c 1:7 r"
    task.spec.container.devices[0].host_path = "/etc/hosts"
    with pytest.raises(TaskFailure, match="not a device"):
        make_config(task)


def test_only_privileged_tasks_are_unconfined() -> None:
    """Only a privileged task has all capabilities, all devices and no masked paths."""
    task = Task()
    plain = make_config(task)
    assert not plain.devices
    task.spec.container.privileges.privileged = True
    config = make_config(task)
    assert not config.masked_paths
    assert config.device_rules == ["allow a *:* rwm"]
    assert set(config.capabilities) == set(NUMBERS) & own_capabilities(), "no more than the node has itself"
    assert config.no_new_privileges is False


@pytest.mark.parametrize("asked", ["privileged", "seccomp"])
def test_seccomp_can_be_disabled(asked: str) -> None:
    """Privileged tasks and those with seccomp=unconfined have no filter. Other tasks get the default."""
    task = Task()
    config = container_config(task, ImageConfig(), ["sh"], [], NODE)
    apply_privileges(config, task)
    assert config.seccomp.default_action == "SCMP_ACT_ERRNO"
    if asked == "privileged":
        task.spec.container.privileges.privileged = True
    else:
        task.spec.container.privileges.seccomp = "unconfined"
    config = container_config(task, ImageConfig(), ["sh"], [], NODE)
    apply_privileges(config, task)
    assert config.seccomp is None


def test_custom_seccomp_profile() -> None:
    """A custom profile replaces the default, even in a privileged container. An error names the invalid field."""
    task = Task()
    task.spec.container.privileges.seccomp = '{"defaultAction": "SCMP_ACT_ALLOW"}'
    task.spec.container.privileges.privileged = True
    config = container_config(task, ImageConfig(), ["sh"], [], NODE)
    apply_privileges(config, task)
    assert config.seccomp.default_action == "SCMP_ACT_ALLOW"
    for text, where in (("[]", "seccomp: must be"), ("{", "JSON"), ('{"defaultAction": "a", "rules": [1]}', "rules")):
        task.spec.container.privileges.seccomp = text
        with pytest.raises(TaskFailure, match=where):
            container_config(task, ImageConfig(), ["sh"], [], NODE)


def test_non_default_seccomp_is_a_privilege() -> None:
    """Disabling or replacing the default filter requires the seccomp privilege."""
    container = ContainerSpec()
    assert privileges.required_by_container(container) == ()
    container.privileges.seccomp = "unconfined"
    assert privileges.required_by_container(container) == ("seccomp",)
    assert privileges.privilege_problem("seccomp") == ""


def test_namespaces_capabilities_and_device_rules_are_privileges() -> None:
    """Host namespaces, dangerous capabilities and device rules each need a privilege."""
    spec = ContainerSpec(cap_add=["CAP_SYS_ADMIN", "net_admin", "KILL"], device_cgroup_rules=["c 189:* rwm"])
    spec.namespaces.pid = spec.namespaces.uts = "host"
    assert privileges.required_by_container(spec) == ("host-pid", "host-uts", "cap:SYS_ADMIN", "device-rules")
    assert not any(privileges.privilege_problem(word) for word in ("host-ipc", "cap:SYS_PTRACE", "device-rules"))


def test_daemon_directories_are_sensitive(tmp_path: Path) -> None:
    """Containers cannot mount the daemon's state, keys or sockets, wherever they are stored."""
    spec = binding(str(tmp_path / "state/identity"))
    task = Task(id="t")
    task.spec.container.CopyFrom(spec)
    check_policy(task, NodePolicy(), NODE)
    with pytest.raises(TaskFailure, match="bind:"):
        check_policy(task, NodePolicy(daemon_dirs=[str(tmp_path / "state")]), NODE)


def test_host_namespaces() -> None:
    """A task in the host's UTS namespace sets no hostname, and one in its IPC namespace shares its /dev/shm."""
    task = Task(id="t" * 25)
    task.spec.container.namespaces.uts = task.spec.container.namespaces.ipc = "host"
    task.spec.container.device_cgroup_rules.append("c 189:* rw")
    config = container_config(task, ImageConfig(), ["true"], [], NODE)
    apply_privileges(config, task)
    assert config.shared_namespaces == ["ipc", "uts"]
    assert not config.host_network
    assert not config.hostname
    assert [mount.kind for mount in config.mounts if mount.target == "/dev/shm"] == ["bind"]
    assert config.device_rules[-1] == "allow c 189:* rw"


def test_settings_of_a_newer_version_are_rejected() -> None:
    """An agent does not start a container with a field that it would ignore."""
    task = Task()
    task.spec.container.mounts.add().MergeFromString(b"\xc0\x3e\x01")  # field 1000
    with pytest.raises(TaskFailure, match="upgrade the node"):
        check_policy(task, NodePolicy(), NODE)
