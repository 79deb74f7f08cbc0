"""The daemonless OCI command line on the real kernel."""

from __future__ import annotations

import json
import os
import socket
from pathlib import Path

from runtime.oci_bundle import OciRoot
from runtime.runtime_node import wait_for


def test_foreground_run(oci: OciRoot) -> None:
    """A foreground `run` uses the caller's streams, returns the program's exit code and cleans up."""
    result = oci.run("fg", oci.config("sh", "-c", "read x; echo got$x; echo oops >&2; exit 7"))
    assert (result.returncode, result.stdout, result.stderr) == (7, "got\n", "oops\n")
    assert oci.groups() == []
    assert oci.command("list", "-q").stdout == ""


def test_life_cycle(oci: OciRoot) -> None:
    """create, start, exec, ps, update, pause, resume, kill and delete follow the OCI specification's states."""
    pid_file = oci.directory / "pid"
    assert oci.detached("create", "life", oci.config("sleep", "100"), "--pid-file", str(pid_file)) == 0
    state = oci.state("life")
    assert (state["status"], state["pid"]) == ("created", int(pid_file.read_text()))
    assert oci.command("start", "life").returncode == 0
    assert oci.state("life")["status"] == "running"
    assert oci.command("start", "life").returncode == 1
    result = oci.command("exec", "--user", "1000:1000", "--env", "A=b", "life", "sh", "-c", "id -u; echo $A; exit 3")
    assert (result.returncode, result.stdout) == (3, "1000\nb\n")
    assert json.loads(oci.command("ps", "--format", "json", "life").stdout) == [state["pid"]]
    assert oci.command("update", "--resources", "-", "life", stdin='{"pids": {"limit": 77}}').returncode == 0
    assert json.loads(oci.command("events", "--stats", "life").stdout)["data"]["pids"]["limit"] == 77
    assert oci.command("pause", "life").returncode == 0
    assert oci.state("life")["status"] == "paused"
    assert oci.command("resume", "life").returncode == 0
    assert "not stopped" in oci.command("delete", "life").stderr
    assert oci.command("kill", "life", "KILL").returncode == 0
    wait_for(lambda: oci.state("life")["status"] == "stopped", "end")
    assert "not running" in oci.command("kill", "life", "TERM").stderr
    assert oci.command("delete", "life").returncode == 0
    assert oci.groups() == []


def test_failed_start_cleans_up(oci: OciRoot) -> None:
    """A missing program exits with 127, other failures name the field, and neither leaves a container behind."""
    missing = oci.run("bad", oci.config("nope"))
    assert (missing.returncode, "nope: executable file not found" in missing.stderr) == (127, True)
    config = oci.config("true")
    config["mounts"].append({"destination": "/x", "type": "bind", "source": "/does/not/exist", "options": ["bind"]})
    failed = oci.run("bad", config, "--pid-file", str(oci.directory / "never"))
    assert failed.returncode == 1
    assert "/does/not/exist: No such file" in failed.stderr
    log = oci.directory / "log"
    config = oci.config("true")
    config["process"]["cwd"] = "relative"
    bundle = str(oci.bundle("bad", config))
    assert oci.command("--log", str(log), "--log-format", "json", "create", "-b", bundle, "bad").returncode == 1
    assert json.loads(log.read_text())["msg"] == "process.cwd: must be an absolute path, not 'relative'"
    assert not (oci.directory / "never").exists()
    assert oci.groups() == []


def test_user_namespace(oci: OciRoot) -> None:
    """In a user namespace, root maps to the configured host user and can set the hostname."""
    config = oci.config("sh", "-c", "cat /proc/self/uid_map; id -u; hostname; echo 1 > /dev/null && echo device")
    config["linux"]["namespaces"].append({"type": "user"})
    config["linux"]["uidMappings"] = [{"containerID": 0, "hostID": 100000, "size": 65536}]
    config["linux"]["gidMappings"] = [{"containerID": 0, "hostID": 100000, "size": 65536}]
    config["hostname"] = "inner"
    config["linux"]["sysctl"] = {}  # the default range of groups is wider than what is mapped
    os.chmod(oci.directory, 0o755)  # noqa: PTH101 -- the mapped user has to reach the rootfs
    for directory in (oci.rootfs, oci.rootfs / "dev"):
        directory.mkdir(exist_ok=True)
        os.chown(directory, 100000, 100000)
    try:
        result = oci.run("userns", config)
    finally:
        os.chown(oci.rootfs, 0, 0)
        os.chown(oci.rootfs / "dev", 0, 0)
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.split() == ["0", "100000", "65536", "0", "inner", "device"]


def test_hooks_run_in_order_with_the_state(oci: OciRoot) -> None:
    """Hooks run in the specified order and receive the container's state on standard input."""
    log = oci.directory / "hooks"
    config = oci.config("true")
    stages = ("prestart", "createRuntime", "createContainer", "poststart", "poststop")
    config["hooks"] = {
        stage: [
            {"path": "/bin/sh", "args": ["sh", "-c", f"echo {stage} $(grep -o '\"status\": \"[a-z]*\"') >> {log}"],
             "env": ["PATH=/usr/bin:/bin"]}
        ] for stage in stages
    }  # fmt: skip
    assert oci.run("hooks", config).returncode == 0
    words = [line.split() for line in log.read_text().splitlines()]
    assert [line[0] for line in words] == list(stages)
    assert [line[2] for line in words] == ['"created"', '"created"', '"created"', '"running"', '"stopped"']
    config["hooks"]["createRuntime"] = [{"path": "/bin/false"}]
    assert "createRuntime hook failed with exit code 1: /bin/false" in oci.run("hooks", config).stderr


def test_seccomp_filters_by_call_and_argument(oci: OciRoot) -> None:
    """A filter denies only the listed calls and arguments, with the configured errno."""
    config = oci.config("sh", "-c", "mkdir /tmp/d; sleep 0 && echo slept; kill -9 $$")
    config["linux"]["seccomp"] = {
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [
            {"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28},
            {"names": ["kill"], "action": "SCMP_ACT_ERRNO", "args": [{"index": 1, "value": 9, "op": "SCMP_CMP_EQ"}]},
        ],
    }
    result = oci.run("seccomp", config)
    assert "No space left" in result.stderr
    assert result.stdout == "slept\n"
    assert result.returncode == 1


def test_terminal_is_sent_over_the_console_socket(oci: OciRoot) -> None:
    """The program runs on a terminal from the container's devpts, and the caller receives the master."""
    config = oci.config("sh", "-c", "tty; stty size")
    config["process"].update(terminal=True, consoleSize={"height": 33, "width": 99})
    path = oci.directory / "console"
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(str(path))
        listener.listen(1)
        listener.settimeout(20)
        assert oci.detached("create", "tty", config, "--console-socket", str(path)) == 0
        connection, _ = listener.accept()
        _, descriptors, _, _ = socket.recv_fds(connection, 64, 1)
        connection.close()
    assert oci.command("start", "tty").returncode == 0
    wait_for(lambda: oci.state("tty")["status"] == "stopped", "end")
    output = os.read(descriptors[0], 4096).decode()
    os.close(descriptors[0])
    assert output.split() == ["/dev/pts/0", "33", "99"]
    assert oci.command("delete", "tty").returncode == 0


def test_host_descriptors_do_not_leak(oci: OciRoot) -> None:
    """The container inherits the caller's descriptors only if they are explicitly preserved."""
    script = "ls /proc/self/fd | wc -l; cat <&3 2>/dev/null"
    with (oci.directory / "secret").open("w+") as file:
        file.write("preserved\n")
        file.flush()
        os.lseek(file.fileno(), 0, os.SEEK_SET)
        target = 3
        saved = os.dup(target) if Path(f"/proc/self/fd/{target}").exists() else -1
        os.dup2(file.fileno(), target, inheritable=True)
        try:
            bundle = str(oci.bundle("leak", oci.config("sh", "-c", script)))
            closed = oci.command("run", "-b", bundle, "leak", pass_fds=(target,))
            kept = oci.command("run", "-b", bundle, "--preserve-fds", "1", "leak", pass_fds=(target,))
        finally:
            os.close(target)
            if saved >= 0:
                os.dup2(saved, target, inheritable=False)
                os.close(saved)
    assert closed.stdout.split() == ["4"]
    assert kept.stdout.split() == ["5", "preserved"]
