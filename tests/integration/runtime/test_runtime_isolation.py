"""What a container sees, and what it cannot reach."""

import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from orch_kernel import KernelError
from orch_runtime.cgroups.v1 import CgroupV1
from orch_runtime.config import DEFAULT_CAPABILITIES, ContainerConfig, Mount
from orch_runtime.config.default_seccomp import default_profile
from orch_runtime.config.seccomp_profile import Host, resolve_profile
from orch_runtime.errors import StartFailed
from orch_runtime.supervisor.launch import restrict_mknod
from support.paths import ROOT
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, setting, wait_for


def _shell(node: RuntimeNode, client: RuntimeClient, script: str, **options: Any) -> str:
    state, output = node.run_to_completion(client, node.plan(["sh", "-c", script], **options))
    assert state.exit_code == 0, output
    return output


def test_namespaces(node: RuntimeNode, client: RuntimeClient) -> None:
    """A container has its own pid, mount, uts, ipc, cgroup and network namespaces."""
    kinds = ("pid", "mnt", "uts", "ipc", "cgroup", "net")
    output = _shell(node, client, "; ".join(f"readlink /proc/self/ns/{kind}" for kind in kinds))
    own = [str(Path(f"/proc/self/ns/{kind}").readlink()) for kind in kinds]
    inside = output.split()
    assert len(inside) == len(kinds)
    assert not set(inside) & set(own)


def test_processes_and_name(node: RuntimeNode, client: RuntimeClient) -> None:
    """The program is PID 1, sees no process of the host, and has the host name it was given."""
    output = _shell(node, client, "hostname; echo $$; ls -d /proc/[0-9]*")
    assert output.split()[:3] == ["box", "1", "/proc/1"]
    assert len(output.split()) <= 4


def test_loopback_only(node: RuntimeNode, client: RuntimeClient) -> None:
    """A new network namespace has loopback, up, and nothing else."""
    lines = _shell(node, client, "ip -o link; ls /sys/class/net").splitlines()
    assert "lo" in lines[0]
    assert "UP" in lines[0]
    assert lines[1:] == ["lo"]


def test_host_files_are_out_of_reach(node: RuntimeNode, client: RuntimeClient) -> None:
    """After pivot_root, no host mount remains and `..` stops at the container's root."""
    output = _shell(node, client, "ls /../../; cat /proc/self/mountinfo")
    assert "home" in output.split()
    # Mount targets are to the left of " - ". None may be under a host directory.
    targets = {line.split()[4] for line in output.splitlines() if " - " in line}
    assert "/" in targets
    assert not [target for target in targets if target.startswith((str(node.directory), str(ROOT), "/mnt"))]


def test_capabilities_and_no_new_privileges(node: RuntimeNode, client: RuntimeClient) -> None:
    """Root has only the default capabilities, none inheritable or ambient, and cannot gain more."""
    output = _shell(node, client, "grep -E 'Cap|NoNew' /proc/self/status")
    status = dict(line.split(":\t") for line in output.splitlines())
    # CHOWN DAC_OVERRIDE FOWNER FSETID KILL SETGID SETUID SETPCAP NET_BIND_SERVICE SYS_CHROOT AUDIT_WRITE SETFCAP
    assert int(status["CapBnd"], 16) == int(status["CapPrm"], 16) == int(status["CapEff"], 16) == 0xA80425FB
    assert int(status["CapInh"], 16) == int(status["CapAmb"], 16) == 0
    assert status["NoNewPrivs"] == "1"


def test_masked_and_readonly_paths(node: RuntimeNode, client: RuntimeClient) -> None:
    """Masked files and directories are empty, and /proc/sys, /sys and the cgroup tree are read-only."""
    script = """
    cat /proc/keys /proc/timer_list /proc/interrupts; ls /sys/firmware /proc/acpi 2>/dev/null | grep -v :
    for f in /proc/sys/kernel/hostname /proc/sysrq-trigger /sys/kernel/uevent_seqnum /sys/fs/cgroup/pids/pids.max; do
        (echo x > $f) 2>/dev/null && echo wrote $f
    done
    mount -o remount,rw /proc/sys 2>/dev/null && echo remounted
    true
    """
    assert _shell(node, client, script).strip() == ""


def test_devices(node: RuntimeNode, client: RuntimeClient) -> None:
    """The default devices work. Others can be created but not opened."""
    script = """
    echo x > /dev/null && head -c 4 /dev/zero | wc -c && head -c 4 /dev/urandom | wc -c
    ls -l /dev/fd /dev/stdout /dev/ptmx | wc -l
    mknod /dev/kmsg c 1 11 2>/dev/null && echo made
    (: < /dev/kmsg) 2>/dev/null && echo opened
    true
    """
    assert _shell(node, client, script).split() == ["4", "4", "3", "made"]


def test_mknod_needs_device_rules(node: RuntimeNode) -> None:
    """On a host without a devices controller, containers lose CAP_MKNOD and nothing else."""
    masks = restrict_mknod(node.plan(["true"])["process"], CgroupV1({}, "/orch"))["capabilities"]
    assert masks["bounding"] == masks["permitted"] == masks["effective"] == 0xA00425FB


def test_readonly_rootfs(node: RuntimeNode, client: RuntimeClient) -> None:
    """With a read-only root, only writable mounts accept writes."""
    output = _shell(
        node,
        client,
        "touch /x 2>/dev/null && echo root; touch /dev/shm/x && echo shm; pwd",
        change=setting(readonly_rootfs=True, cwd="/made/here"),
    )
    assert output.split() == ["shm", "/made/here"]


def test_binds(node: RuntimeNode, client: RuntimeClient) -> None:
    """Directories and files can be bind-mounted, read-only is enforced, and missing targets are created."""
    source = node.directory / "data"
    (source / "sub").mkdir(parents=True)
    (source / "file").write_text("content\n")

    def change(config: ContainerConfig) -> None:
        config.mounts += [
            Mount("/data/deep", "bind", str(source), ("rbind", "rw")),
            Mount("/etc/conf", "bind", str(source / "file"), ("bind", "ro")),
            Mount("/scratch", "tmpfs", "tmpfs", ("size=64k", "mode=700")),
        ]

    script = """
    cat /etc/conf; echo new > /data/deep/sub/out; (echo x > /etc/conf) 2>/dev/null && echo wrote
    stat -c %a /scratch; dd if=/dev/zero of=/scratch/f bs=1k count=128 2>/dev/null || echo full
    """
    assert _shell(node, client, script, change=change).split() == ["content", "700", "full"]
    assert (source / "sub/out").read_text() == "new\n"


def test_symlinked_target_cannot_escape(node: RuntimeNode, client: RuntimeClient) -> None:
    """A mount target that is a symlink to a host path resolves inside the container's root."""
    layer = node.directory / "evil"
    outside = node.directory / "outside"
    outside.mkdir()
    (layer / "inner").mkdir(parents=True)
    (layer / "data").symlink_to(str(outside))
    (layer / "up").symlink_to("../../../../../../../../inner")
    source = node.directory / "source"
    source.mkdir()
    (source / "mark").write_text("")

    def change(config: ContainerConfig) -> None:
        config.mounts += [
            Mount("/up", "bind", str(source), ("bind",)),
        ]

    assert "mark" in _shell(node, client, "ls /inner", change=change, lower=[str(layer)])

    def escape(config: ContainerConfig) -> None:
        config.mounts += [
            Mount("/data/x", "bind", str(source), ("bind",)),
        ]

    # The link's target does not exist in the container, so it is created there.
    assert "mark" in _shell(node, client, f"ls {outside}/x", change=escape, lower=[str(layer)])
    assert list(outside.iterdir()) == []


def test_bind_subpath(node: RuntimeNode, client: RuntimeClient) -> None:
    """Symlinks in a subpath resolve as if the source were `/`, so they cannot reach other host files."""
    source = node.directory / "shared"
    (source / "deep").mkdir(parents=True)
    (source / "deep/file").write_text("inside")
    (source / "in").symlink_to("/deep")
    (source / "out").symlink_to("/etc")
    (source / "up").symlink_to("../../../../etc")

    def change(part: str) -> Callable[[ContainerConfig], None]:
        mount = Mount("/d", "bind", str(source), subpath=part)
        return lambda config: config.mounts.append(mount)

    _, output = node.run_to_completion(client, node.plan(["cat", "/d/file"], change=change("in")))
    assert output == "inside"
    for part in ("out", "up", "deep/none"):
        with pytest.raises(StartFailed, match="No such file"):
            client.run(node.plan(["true"], change=change(part)))


def test_missing_bind_source_is_named(node: RuntimeNode, client: RuntimeClient) -> None:
    """A missing bind source is named in the error, and the container is cleaned up."""

    def change(config: ContainerConfig) -> None:
        config.mounts.append(Mount("/x", "bind", "/nowhere", ("bind",)))

    plan = node.plan(["true"], change=change)
    with pytest.raises(StartFailed, match="/nowhere"):
        client.run(plan)
    assert plan["id"] not in [state.id for state in client.list()]


def test_missing_network_namespace_is_named(node: RuntimeNode, client: RuntimeClient) -> None:
    """A missing network namespace fails the start before anything is created."""
    with pytest.raises(KernelError, match="/run/no-such-netns"):
        client.run(node.plan(["true"], netns_path="/run/no-such-netns"))


def test_sysctls(node: RuntimeNode, client: RuntimeClient) -> None:
    """Unprivileged programs may listen on low ports and ping inside the container: the default sysctls are set."""
    output = _shell(
        node, client, "cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range"
    )
    assert output.split() == ["0", "0", "2147483647"]


def test_many_layers(node: RuntimeNode, client: RuntimeClient) -> None:
    """A root file system of 60 layers with long names starts."""
    layers = []
    for number in range(60):
        layer = node.directory / "many" / f"layer-{number:03d}-{'x' * 100}"
        layer.mkdir(parents=True)
        (layer / f"f{number}").write_text("")
        layers.append(str(layer))
    assert _shell(node, client, "ls -d /f* | wc -l", lower=layers).strip() == "60"


@pytest.mark.parametrize(
    ("name", "gains", "options"),
    [("plain", False, {}), ("init", False, {"init": True}), ("user", False, {"user": "web"}), ("gains", True, {})],
)
def test_default_seccomp_filter(
    node: RuntimeNode, client: RuntimeClient, name: str, *, gains: bool, options: dict[str, Any]
) -> None:
    """The filter applies to the program and to exec, for any user, with or without no_new_privs."""

    def filtered(config: ContainerConfig) -> None:
        config.seccomp = resolve_profile(default_profile(), DEFAULT_CAPABILITIES, Host.local())
        config.no_new_privileges = not gains

    script = "grep -E '^Seccomp|NoNew' /proc/self/status; unshare -m true; mount -t tmpfs t /tmp; sleep 100"
    client.run(node.plan(["sh", "-c", script], container_id=name, change=filtered, **options))
    # The two streams have separate pipes, so either may reach the log first.
    wait_for(lambda: "mount:" in node.output(name, "stderr"), "the program's errors")
    wait_for(lambda: "Seccomp:" in node.output(name, "stdout"), "the program's output")
    output = node.output(name)
    assert f"NoNewPrivs:\t{int(not gains)}" in output
    assert "Seccomp:\t2" in output
    assert "Seccomp_filters:\t1" in output or "Seccomp_filters" not in output
    assert output.count("Operation not permitted") + output.count("permission denied") >= 2, output
    entered = client.exec(name, ["sh", "-c", "grep ^Seccomp: /proc/self/status; unshare -m true"])
    assert "Seccomp:\t2" in entered.output
    assert "Operation not permitted" in entered.output
    client.delete(name, force=True)


def test_seccomp_filters_by_call_and_argument(node: RuntimeNode, client: RuntimeClient) -> None:
    """A filter denies only the listed calls and arguments, with the configured errno."""
    seccomp = {
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [
            {"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28},
            {"names": ["kill"], "action": "SCMP_ACT_ERRNO", "args": [{"index": 1, "value": 9, "op": "SCMP_CMP_EQ"}]},
        ],
    }
    script = "mkdir /tmp/d; kill -0 $$ && echo allowed; kill -9 $$ || echo denied"
    plan = node.plan(["sh", "-c", script], change=setting(seccomp=resolve_profile(seccomp, (), Host.local())))
    node.run_to_completion(client, plan)
    assert "No space left" in node.output(plan["id"], "stderr")
    assert node.output(plan["id"], "stdout") == "allowed\ndenied\n"


def test_shared_host_namespaces(node: RuntimeNode, client: RuntimeClient) -> None:
    """A container can share the host's PID, UTS, IPC and cgroup namespaces. Its leftover processes are killed."""

    def share(config: ContainerConfig) -> None:
        config.shared_namespaces = ("pid", "ipc", "uts", "cgroup")
        config.hostname = ""

    script = "sleep 4321 & echo $$; hostname; while [ ! -e /tmp/go ]; do sleep 0.01; done"
    plan = node.plan(["sh", "-c", script], change=share)
    pid = client.run(plan).pid
    for kind in ("pid", "ipc", "uts", "cgroup"):
        assert Path(f"/proc/{pid}/ns/{kind}").readlink() == Path(f"/proc/self/ns/{kind}").readlink()
    client.exec(plan["id"], ["touch", "/tmp/go"])  # the container may exit, and kill it, before it has returned
    node.wait_exit(client, plan["id"])
    assert node.output(plan["id"]).split() == [str(pid), os.uname().nodename]
    wait_for(lambda: not _runs(b"sleep\x004321\x00"), "leftover processes to exit")
    client.delete(plan["id"])


def _runs(command: bytes) -> bool:
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if path.read_bytes() == command:
                return True
    return False


def test_groups_by_name(node: RuntimeNode, client: RuntimeClient) -> None:
    """Supplementary groups are resolved in the container's /etc/group. An unknown group fails the start."""
    assert (
        node.run_to_completion(client, node.plan(["id", "-G"], user="web", groups=["other"]))[1] == "1001 2000 3000\n"
    )
    with pytest.raises(StartFailed, match="'nope' is not in the container's /etc/group"):
        client.run(node.plan(["id", "-G"], groups=["nope"]))


def test_the_working_directory_cannot_be_a_descriptor(node: RuntimeNode, client: RuntimeClient) -> None:
    """The directories that the runtime holds open during setup do not lead out of the container."""

    def starts_outside(fd: int) -> bool:
        is_below_root = ["sh", "-c", f"test {'../' * 20} -ef / && test ! -w kernel/hostname"]
        plan = node.plan(is_below_root, change=setting(cwd=f"/proc/self/fd/{fd}"))
        try:
            return node.run_to_completion(client, plan)[0].exit_code != 0
        except StartFailed:
            return False

    assert list(filter(starts_outside, range(3, 16))) == []


def test_links_to_descriptors_reach_no_host_file(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """Neither the program nor /etc/passwd can be a file of the host."""
    shutil.copy(node.rootfs / "bin/busybox", tmp_path / "true")
    (tmp_path / "passwd").write_text("decoy:x:5:5::/:\n")
    for fd in range(3, 10):
        outside = f"/proc/self/fd/{fd}{'/..' * 20}{tmp_path}"
        with pytest.raises(StartFailed):
            node.run_to_completion(client, node.plan([f"{outside}/true"]))
        layer = tmp_path / str(fd)
        (layer / "etc").mkdir(parents=True)
        (layer / "etc/passwd").symlink_to(f"{outside}/passwd")
        with pytest.raises(StartFailed, match="decoy"):
            node.run_to_completion(client, node.plan(["true"], lower=[str(layer)], user="decoy"))
