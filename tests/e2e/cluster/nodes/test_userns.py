"""Tasks with a user namespace are unprivileged on the node, and work like any other task."""

import os
import struct
from pathlib import Path

import pytest

from orch_agent.id_ranges import IdShift
from support.cluster.playground_driver import Playground, wait_for

STACK = """
services:
  web:
    image: test:1
    userns: true
    stop_signal: KILL
    command: sh -ec 'echo started > /dev/stdout; echo hello > /data/page; exec httpd -f -p 80 -h /data'
    working_dir: /made/here
    volumes: ["data:/data", {type: image, source: "test:1", target: /image}]
    tmpfs: [/run, "/scratch:uid=7,gid=8"]
    sysctls: {net.core.somaxconn: 777, kernel.msgmax: 7777}
    secrets: [{source: token, uid: "7", gid: "8", mode: 0400}]
    healthcheck: {test: "wget -qO /proc/1/fd/1 http://127.0.0.1/page", start_interval: 50ms, start_period: 30s}
    post_start: [{command: touch /hooked}]
  client: {image: "test:1", userns: true, user: "7:8", init: true, tty: true, read_only: true, stop_signal: KILL}
  plain: {image: "test:1", stop_signal: KILL, volumes: ["data:/data"]}
volumes: {data: {}}
secrets:
  token: {file: TOKEN}
"""


def shell(playground: Playground, service: str, script: str) -> list[str]:
    """Runs a script in a task and returns its output, split into words."""
    return playground.orch("exec", f"ns_{service}", "sh", "-ec", script).stdout.split()


def deploy(playground: Playground, directory: Path) -> None:
    """Deploys the stack and waits until it is healthy."""
    (directory / "token").write_text("secret\n")
    playground.deploy("ns", STACK.replace("TOKEN", str(directory / "token")))


def restart_with_default(playground: Playground, *, userns: bool) -> None:
    """Restarts the daemon with another default."""
    playground.kill("orchd")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ORCHD_USERNS", str(userns).lower())
        playground.restart_daemon()
    playground.recover()


@pytest.mark.long
def test_root_is_unprivileged_on_the_node_and_everything_works(clean: Playground, tmp_path: Path) -> None:
    """Files keep their owners; hooks, checks, secrets, logs, low ports, sysctls, exec and cp work."""
    deploy(clean, tmp_path)
    (task,) = clean.running("ns_web")
    root = IdShift.for_name(task.id).root
    status = Path(f"/proc/{task.status.container.pid}/status").read_text()
    assert status.count(f"\t{root}" * 4) == 2
    assert shell(clean, "web", "id -u; cat /proc/self/uid_map") == ["0", "0", str(root), "65536"]

    owned = "/ /bin/busybox /hooked /made/here /data/page /dev /dev/null /dev/shm /etc/hosts /run"
    script = f"""
        echo >> /etc/hosts; touch /bin/busybox; /image/bin/busybox true; stat -c %u:%g {owned} | uniq
        stat -c %u:%g /scratch /run/secrets/token; exec 3<>/dev/ptmx; stat -c %u:%g /dev/pts/0
        cat /run/secrets/token /proc/sys/net/core/somaxconn /proc/sys/kernel/msgmax > /dev/stdout
        mknod /tmp/disk b 8 0 || echo denied
    """
    assert shell(clean, "web", script) == ["0:0", "7:8", "7:8", "0:5", "secret", "777", "7777", "denied"]
    assert shell(clean, "client", "stat -c %u /dev/console; wget -qO- http://web/page") == ["7", "hello"]
    assert clean.output("ns_web").split()[:2] == ["started", "hello"]
    assert str(root) not in clean.orch("top", "ns_web").stdout

    source = tmp_path / "token"
    os.chown(source, 7, 8)
    capability = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
    os.setxattr(source, "security.capability", capability)
    clean.orch("cp", str(source), "ns_web:/data/copy")
    clean.orch("cp", "--archive", str(source), "ns_web:/copy")
    clean.orch("cp", "--archive", "ns_web:/copy", str(tmp_path / "back"))
    assert ((tmp_path / "back").stat().st_uid, (tmp_path / "back").stat().st_gid) == (7, 8)
    assert os.getxattr(tmp_path / "back", "security.capability") == capability
    assert shell(clean, "plain", "stat -c %u:%g /data/page /data/copy") == ["0:0", "0:0"]


@pytest.mark.long
def test_commands_stay_in_the_namespace_after_restarts(clean: Playground, tmp_path: Path) -> None:
    """A new supervisor and a new daemon run commands in the same user namespace."""
    deploy(clean, tmp_path)
    before = shell(clean, "web", "readlink /proc/1/ns/user")
    clean.kill("supervisor")
    clean.kill("orchd")
    clean.restart_daemon()
    command = ("exec", "ns_web", "readlink", "/proc/self/ns/user")
    assert wait_for(lambda: clean.orch(*command, ok=False).stdout, "a command").split() == before


@pytest.mark.long
def test_opting_out_of_the_node_default_is_a_privilege(clean: Playground) -> None:
    """`userns: false` is free for the administrators, and refused to a team."""
    stack = "services:\n  web:\n    image: test:1\n    stop_signal: KILL\n"
    clean.deploy("ns", stack + "    userns: false\n")
    assert shell(clean, "web", "cat /proc/self/uid_map")[1] == "0"
    try:
        restart_with_default(clean, userns=True)
        clean.deploy("ns", stack)
        assert shell(clean, "web", "cat /proc/self/uid_map")[2] == "65536"
        with clean.team("mapped"):
            assert "host-userns" in clean.deploy("mapped", stack + "    userns: false\n", ok=False).stderr
    finally:
        restart_with_default(clean, userns=False)
