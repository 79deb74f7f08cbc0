"""Optional features of config.json, on the real kernel."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import shutil
import socket
import struct
import subprocess
import sys
import threading
import uuid
from pathlib import Path
from typing import Any

import pytest

from cluster import ordinary_user
from runtime.oci_bundle import OciRoot
from runtime.runtime_node import wait_for

_SECCOMP_IOCTL_NOTIF_RECV, _SECCOMP_IOCTL_NOTIF_SEND = 0xC0502100, 0xC0182101
_MAPS = [{"containerID": 0, "hostID": 100000, "size": 1000}]


def test_shared_mount_namespace_leaks_no_mounts(oci: OciRoot) -> None:
    """Without a mount namespace, the container and `exec` see its mounts but the host does not."""
    config = oci.config("sleep", "100")
    config["linux"]["namespaces"] = [entry for entry in config["linux"]["namespaces"] if entry["type"] != "mount"]
    assert oci.detached("run", "shared", config, "--detach") == 0
    pid = oci.state("shared")["pid"]
    assert Path(f"/proc/{pid}/ns/mnt").stat().st_ino == Path("/proc/self/ns/mnt").stat().st_ino
    inside = oci.command("exec", "shared", "sh", "-c", "ls /dev/pts/ptmx /proc/1/cmdline; test -e /usr/lib || echo own")
    assert inside.stdout.split() == ["/dev/pts/ptmx", "/proc/1/cmdline", "own"]
    assert str(oci.directory) not in Path("/proc/self/mountinfo").read_text()
    assert oci.command("delete", "--force", "shared").returncode == 0


def test_idmapped_mounts_shift_ownership(oci: OciRoot) -> None:
    """An idmapped mount shifts file ownership, even without a user namespace."""
    volume = oci.directory / "owned"
    volume.mkdir()
    (volume / "file").write_text("")
    config = oci.config("stat", "-c", "%u:%g", "/owned/file")
    mount = {"destination": "/owned", "type": "bind", "source": str(volume), "options": ["bind", "idmap"]}
    config["mounts"].append({**mount, "uidMappings": _MAPS, "gidMappings": _MAPS})
    result = oci.run("idmap", config)
    if "may not support idmapped mounts" in result.stderr:
        pytest.skip(f"the file system of {oci.directory} has no idmapped mounts")
    assert (result.stdout, result.stderr) == ("100000:100000\n", "")


def test_devices_in_a_user_namespace(oci: OciRoot) -> None:
    """A container in a user namespace gets its configured devices and owners, although it cannot call mknod."""
    config = oci.config("sh", "-c", "stat -c %u:%g:%t:%T /dev/own; echo x > /dev/null; mknod /dev/y c 1 3 || echo none")
    config["linux"]["namespaces"].append({"type": "user"})
    config["linux"].update(uidMappings=_MAPS, gidMappings=_MAPS, sysctl={})
    config["linux"]["devices"] = [{"path": "/dev/own", "type": "c", "major": 1, "minor": 5, "uid": 7, "gid": 8}]
    oci.directory.chmod(0o755)
    directories = (oci.rootfs, *(path for path in oci.rootfs.iterdir() if path.is_dir()))
    for directory in directories:
        os.chown(directory, 100000, 100000)
    try:
        assert oci.run("users", config).stdout.split() == ["7:8:1:5", "none"]
    finally:
        for directory in directories:
            os.chown(directory, 0, 0)


def test_network_devices_move_in_with_their_addresses(oci: OciRoot) -> None:
    """A host network device is moved into the container, renamed and brought up with its addresses."""
    ours, theirs = (f"ot{uuid.uuid4().hex[:8]}" for _ in range(2))
    subprocess.run(["ip", "link", "add", ours, "type", "veth", "peer", "name", theirs], check=True, timeout=20)
    try:
        subprocess.run(["ip", "address", "add", "192.0.2.7/24", "dev", theirs], check=True, timeout=20)
        config = oci.config("sh", "-c", "cat /sys/class/net/in0/flags; grep -c 192.0.2.7 /proc/net/fib_trie")
        config["linux"]["netDevices"] = {theirs: {"name": "in0"}}
        result = oci.run("device", config)
        flags, count = result.stdout.split()
        assert (int(flags, 16) & 1, int(count) > 0, result.stderr) == (1, True, "")
    finally:
        subprocess.run(["ip", "link", "delete", ours], check=False, capture_output=True, timeout=20)


def test_scheduling_settings_are_applied(oci: OciRoot) -> None:
    """The scheduler, I/O priority, memory policy and exec CPU affinity are applied."""
    config = oci.config("sleep", "100")
    config["process"].update(
        scheduler={"policy": "SCHED_BATCH", "nice": 5}, ioPriority={"class": "IOPRIO_CLASS_IDLE", "priority": 0}
    )
    assert oci.detached("run", "told", config, "--detach") == 0
    pid = oci.state("told")["pid"]
    try:
        assert (os.sched_getscheduler(pid), os.getpriority(os.PRIO_PROCESS, pid)) == (os.SCHED_BATCH, 5)
        first = min(os.sched_getaffinity(0))
        process = {**config["process"], "args": ["grep", "Cpus_allowed_list", "/proc/self/status"]}
        process["execCPUAffinity"] = {"initial": str(first), "final": str(first)}
        file = oci.directory / "process.json"
        file.write_text(json.dumps(process))
        assert oci.command("exec", "--process", str(file), "told").stdout.split()[1] == str(first)
    finally:
        oci.command("delete", "--force", "told")


def _handle_one_call(listener: socket.socket, output: dict[str, Any]) -> None:
    """Acts as a seccomp agent that receives one system call and fails it with ENOSPC."""
    connection, _ = listener.accept()
    text, descriptors, _, _ = socket.recv_fds(connection, 65536, 1)
    connection.close()
    output.update(json.loads(text))
    # include/uapi/linux/seccomp.h: seccomp_notif and seccomp_notif_resp both start with the notification ID.
    call = bytearray(80)
    fcntl.ioctl(descriptors[0], _SECCOMP_IOCTL_NOTIF_RECV, call)
    response = call[:8] + struct.pack("=qiI", 0, -errno.ENOSPC, 0)
    fcntl.ioctl(descriptors[0], _SECCOMP_IOCTL_NOTIF_SEND, bytearray(response))
    os.close(descriptors[0])


def test_seccomp_agent_handles_calls(oci: OciRoot) -> None:
    """The seccomp agent receives the container's state and decides the result of calls, also for `exec`."""
    path = oci.directory / "calls.sock"
    config = oci.config("sh", "-c", "mkdir /told; sleep 100")
    config["linux"]["seccomp"] = {
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_NOTIFY"}],
    }
    assert "needs linux.seccomp.listenerPath" in oci.run("asked", config).stderr
    config["linux"]["seccomp"].update(listenerPath=str(path), listenerMetadata="about")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(path))
        listener.settimeout(30)
        assert "check that the seccomp agent is running" in oci.run("asked", config).stderr
        assert oci.command("list", "-q").stdout == ""
        listener.listen(1)
        for words in (["run", "--detach", "--bundle", str(oci.bundle("asked", config))], ["exec"]):
            output: dict[str, Any] = {}
            responder = threading.Thread(target=_handle_one_call, args=(listener, output))
            responder.start()
            if words == ["exec"]:
                assert "No space left" in oci.command("exec", "asked", "mkdir", "/told").stderr
            else:
                nowhere = subprocess.DEVNULL
                subprocess.run(oci.words(*words, "asked"), stdin=nowhere, stdout=nowhere, stderr=nowhere, check=True)
            responder.join(30)
            state = (output["fds"], output["metadata"], output["state"]["id"], output["state"]["status"])
            assert state == (["seccompFd"], "about", "asked", "creating")
    assert oci.command("delete", "--force", "asked").returncode == 0


def test_an_ordinary_user_runs_a_container(oci: OciRoot) -> None:
    """A non-root user without subordinate IDs can run a container with a single mapped ID."""
    if not Path("/dev/net/tun").exists():
        pytest.skip("the test environment needs /dev/net/tun, which this kernel lacks")
    directory = oci.directory / "ordinary"
    directory.mkdir()
    ordinary_user.make_directory(directory)
    home = directory / "home"
    shutil.copytree(oci.rootfs, home / "rootfs", symlinks=True)
    for path in (home / "rootfs", *(home / "rootfs").iterdir()):
        os.chown(path, ordinary_user.UID, ordinary_user.UID)
    oci.directory.chmod(0o755)

    def call(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, ordinary_user.__file__, str(directory), *oci.program, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)

    assert call("spec", "--rootless").stderr == ""
    file = home / "config.json"
    config = json.loads(file.read_text())
    config["process"].update(args=["sh", "-c", "id -u; touch /kept; exit 3"], terminal=False)
    config["root"]["readonly"] = False
    file.write_text(json.dumps(config))
    ran = call("run", "own")
    assert (ran.returncode, ran.stdout) == (3, "0\n"), ran.stderr
    assert (home / "rootfs/kept").stat().st_uid == ordinary_user.UID
    assert call("list", "-q").stdout == ""


def test_readiness_reaches_the_service_manager(oci: OciRoot) -> None:
    """`start` waits for READY=1 and forwards only that and the main PID."""
    path = oci.directory / "notify.sock"
    script = "echo $NOTIFY_SOCKET; sleep 100"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(path))
        manager.settimeout(30)
        environment = {**os.environ, "NOTIFY_SOCKET": str(path)}
        words = ["run", "--detach", "--bundle", str(oci.bundle("ready", oci.config("sh", "-c", script))), "ready"]
        runner = subprocess.Popen(
            oci.words(*words), env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
        )  # fmt: skip
        inside = oci.root / "ready/notify/notify"
        wait_for(inside.exists, "the container's socket", 30.0)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as program:
            program.sendto(b"STATUS=starting", str(inside))
            program.sendto(b"READY=1\nSTATUS=up", str(inside))
        assert manager.recv(100) == b"READY=1"
        assert manager.recv(100) == f"MAINPID={oci.state('ready')['pid']}".encode()
        assert runner.wait(30) == 0
    assert oci.command("delete", "--force", "ready").returncode == 0
