"""Compilation of a container's settings into plans, including error messages."""

import json
from dataclasses import replace
from typing import Any

import pytest

from orch_runtime.capabilities import NUMBERS
from orch_runtime.config import DEFAULT_CAPABILITIES, ContainerConfig, Mount, compile_config
from orch_runtime.config.devices import DeviceNode
from orch_runtime.config.seccomp import Filter
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import BindRootfs, OverlayRootfs, Plan

ROOTFS = OverlayRootfs(("/l/a", "/l/b"), "/u", "/w")


def _compile(config: ContainerConfig, **options: Any) -> Plan:
    return compile_config(config, **{"rootfs": ROOTFS, "container_id": "c", **options})


def _config() -> ContainerConfig:
    return ContainerConfig(args=["true"])


def test_default_config_compiles() -> None:
    """The default config compiles to a plain JSON plan that stages the kernel file systems."""
    plan = _compile(_config())
    assert json.loads(json.dumps(plan)) == plan
    assert [stage["target"] for stage in plan["stage"]] == ["/proc", "/dev", "/sys/fs/cgroup"]
    assert [mount["target"] for mount in plan["mounts"]] == ["/sys"]
    assert plan["limits"]["pids_max"] == 4096
    assert plan["process"]["no_new_privileges"]


def test_default_capabilities() -> None:
    """The default set is Docker's, whose containers show this mask in /proc/self/status."""
    assert sum(1 << NUMBERS[name] for name in DEFAULT_CAPABILITIES) == 0xA80425FB
    assert set(DEFAULT_CAPABILITIES) <= set(NUMBERS)


def test_same_stages_same_key() -> None:
    """Plans that differ only in what is not staged share pooled children."""
    one = _config()
    other = _config()
    other.args = ["other"]
    other.mounts.append(Mount("/data", "bind", "/data", ("rbind",)))
    assert _compile(one)["stage_key"] == _compile(other)["stage_key"]
    other.masked_paths = [path for path in other.masked_paths if path != "/proc/keys"]
    assert _compile(one)["stage_key"] != _compile(other)["stage_key"]


def test_bind_below_a_stage_keeps_its_place() -> None:
    """A bind below /dev or /proc is mounted on top of the staged tree, and is not masked away."""
    config = _config()
    config.mounts.append(Mount("/dev/thing", "bind", "/dev/null", ("bind",)))
    config.mounts.append(Mount("/proc/keys", "bind", "/etc/hosts", ("bind",)))
    plan = _compile(config)
    assert [mount["target"] for mount in plan["mounts"]] == ["/sys", "/dev/thing", "/proc/keys"]
    assert "/proc/keys" not in plan["stage"][0]["masked"]


@pytest.mark.parametrize(
    ("change", "where", "what"),
    [
        ({"start_hooks": [{"path": "x", "args": [], "env": [], "timeout_s": 1}]}, "hook x", "absolute"),
        ({"seccomp": Filter("x", None, (), (), ())}, "seccomp", "not supported"),
        ({"args": []}, "command", "must name a program"),
        ({"args": ["a\0"]}, "command", "NUL"),
        ({"env": ["NOVALUE"]}, "environment[0]", "NAME=value"),
        ({"cwd": "rel"}, "working_dir", "absolute"),
        ({"additional_gids": [-1]}, "group_add", "between"),
        ({"capabilities": ["CAP_X"]}, "capabilities", "not a cap"),
        ({"rlimits": {"core": (-1, 5)}}, "ulimits.core", "above the hard limit"),
        ({"hostname": "x", "shared_namespaces": ["uts"]}, "hostname", "would change the host"),
        ({"hostname": "h" * 65}, "hostname", "64"),
        ({"sysctls": {"vm.swappiness": "1"}}, "vm.swappiness", "not namespaced"),
        ({"sysctls": {"kernel.sem": "1"}, "shared_namespaces": ["ipc"]}, "kernel.sem", "would change the host"),
        ({"sysctls": {"kernel.hostname": "a"}, "shared_namespaces": ["uts"]}, "sysctl", "would change the host"),
        ({"mounts": [Mount("/", "tmpfs")]}, "mount at /", "rootfs"),
        ({"mounts": [Mount("/a/../b", "tmpfs")]}, "mount at /a", "'..'"),
        ({"mounts": [Mount("/a", "nfs")]}, "mount at /a", "not supported"),
        ({"mounts": [Mount("/a", "bind", "/b", ("rshared",))]}, "mount at /a", "not supported"),
        ({"mounts": [Mount("/a", "bind", "/b", ("ridmap",))]}, "mounts", "needs a user namespace"),
        ({"devices": [DeviceNode("/dev/../a", "c", 1, 3)]}, "device /dev", "'..'"),
        ({"device_rules": ["allow c 1:3 r\na"]}, "device rules", "must have the form"),
        ({"limits": {"memory_bytes": 1000}}, "memory limit", "at least"),
        ({"limits": {"memory_swap_bytes": 1 << 30}}, "memswap_limit", "needs"),
    ],
)
def test_errors_name_the_field(change: Any, where: str, what: str) -> None:
    """An invalid or unsupported field is rejected with its name and a reason."""
    config = replace(_config(), **change)
    with pytest.raises(InvalidConfig) as caught:
        _compile(config)
    assert where in caught.value.path
    assert what in str(caught.value)


@pytest.mark.parametrize("container_id", ["", ".", "../x", "a/b", "a b", "-a", "x" * 129])
def test_bad_ids(container_id: str) -> None:
    """An ID that could not be a file name is refused."""
    with pytest.raises(InvalidConfig):
        _compile(_config(), container_id=container_id)


def test_bad_rootfs() -> None:
    """Relative layer paths, and paths that overlayfs options cannot express, are rejected."""
    for rootfs in (
        OverlayRootfs((), "/u", "/w"),
        OverlayRootfs(("/a:b",), "/u", "/w"),
        OverlayRootfs(("/a",), "u", "/w"),
        BindRootfs("rel"),
    ):
        with pytest.raises(InvalidConfig):
            _compile(_config(), rootfs=rootfs)


def test_host_network_sysctl_is_refused() -> None:
    """A network sysctl for a container on the host's network would change the host, so it is an error."""
    config = ContainerConfig(args=["true"], host_network=True)
    assert _compile(config)["network"] == "host"
    config.sysctls = {"net.ipv4.ip_forward": "1"}
    with pytest.raises(InvalidConfig):
        _compile(config)


def test_a_negative_rlimit_means_unlimited() -> None:
    """The plan has the limit's number, and -1 for unlimited."""
    plan = _compile(replace(_config(), rlimits={"nofile": (99, -5)}))
    assert plan["process"]["rlimits"] == [[7, 99, -1]]


def test_netns_path() -> None:
    """A network namespace given by path is joined."""
    plan = _compile(_config(), netns_path="/run/netns/x")
    assert (plan["network"], plan["netns_path"]) == ("path", "/run/netns/x")
