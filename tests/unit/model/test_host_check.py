"""The check of a host that the installer, `orch node add`, `init`, `join` and `orch status` share."""

import ast
import sys
from pathlib import Path

import pytest

from orch_model import host_check
from orch_model.host_check import check_address, check_system

KERNEL, SYSTEM = "/proc/sys/kernel/osrelease", "/etc/os-release"
V2, OWN, SELINUX = "/sys/fs/cgroup/cgroup.controllers", "/proc/self/cgroup", "/sys/fs/selinux/enforce"
FIT = {KERNEL: "6.1.0-18-amd64\n", SYSTEM: 'ID=debian\nVERSION_ID="12"\n', V2: "cpu io memory pids\n", OWN: "0::/\n"}


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {KERNEL: "5.14.0-427.el9.x86_64"},
        {KERNEL: "10.0"},
        {SYSTEM: 'ID=ubuntu\nID_LIKE=debian\nVERSION_ID="24.04"'},
        {SYSTEM: "ID=debian\nVERSION_CODENAME=sid"},
        {SYSTEM: 'ID="rocky"\nVERSION_ID="9.4"'},
        {V2: "", OWN: "4:memory:/system.slice\n0::/"},
        {V2: "", OWN: "2:cpu,memory:/"},
        {SELINUX: "0"},
    ],
)
def test_a_fit_host_has_no_findings(changes: dict[str, str]) -> None:
    """That includes cgroup v1, and distributions that an administrator installs orch on by hand."""
    assert list(check_system(FIT | changes)) == []


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({KERNEL: "5.10.0-28-amd64"}, "Linux 5.10.0-28-amd64, but orch needs 5.14"),
        ({KERNEL: "5.4.200"}, "needs 5.14"),
        ({SYSTEM: 'ID=ubuntu\nVERSION_ID="22.04"'}, "too old: upgrade the host to Ubuntu 24.04"),
        ({SYSTEM: 'VERSION_ID="11"\nID=debian'}, "Debian 11 is not supported"),
        ({V2: "cpu io pids", OWN: "0::/memory"}, "cgroup_enable=memory to the end of the line in /boot/firmware"),
    ],
)
def test_an_unfit_host_is_told_what_to_do(changes: dict[str, str], words: str) -> None:
    """Each check has its own reason and advice."""
    (finding,) = check_system(FIT | changes)
    assert words in str(finding)
    assert not finding.is_note


def test_selinux_is_only_a_note() -> None:
    """An administrator cannot be asked to turn it off."""
    (finding,) = check_system(FIT | {SELINUX: "1"})
    assert finding.is_note
    assert "untested" in finding.why


def test_a_rootless_node_needs_no_memory_controller() -> None:
    """It runs without any cgroups too."""
    assert list(check_system(FIT | {V2: ""}, is_rootless=True)) == []


@pytest.mark.parametrize(("address", "is_own"), [("FD00:0::1", True), ("127.0.0.2", True), ("203.0.113.1", False)])
def test_the_data_path_address_must_be_the_hosts_own(address: str, *, is_own: bool) -> None:
    """Its spelling does not matter."""
    assert (list(check_address(address, ["10.0.0.1", "fd00::1"], "")) == []) == is_own


def test_the_check_runs_before_orch_is_installed() -> None:
    """The installer runs the file with the Python of a host that may be too old for orch."""
    tree = ast.parse(Path(host_check.__file__).read_text(), feature_version=(3, 8))
    imported = {node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    imported |= {node.names[0].name for node in ast.walk(tree) if isinstance(node, ast.Import)}
    assert {str(name).partition(".")[0] for name in imported} <= sys.stdlib_module_names
