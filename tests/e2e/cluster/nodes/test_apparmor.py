"""The AppArmor profiles of tasks. `tests/e2e/guest` runs this module on a kernel that enforces them."""

import os
import subprocess
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for

POLICY = Path("/sys/kernel/security/apparmor")
ENFORCED = "orch-default (enforce)"
LIMIT_S = 200

pytestmark = [
    pytest.mark.long,
    # A test unloads the profile, which would free the tasks of a real node.
    pytest.mark.skipif(
        not os.access(POLICY / ".remove", os.W_OK) or ENFORCED in (POLICY / "profiles").read_text(),
        reason="AppArmor is not available, or a node uses it (tests/e2e/guest runs this in a machine of its own)",
    ),
]

ORDINARY = """
x-common: &common
  image: test:1
  command: [sh, -c, 'trap "echo stopped; exit" USR1; echo started >/proc/1/fd/1; sleep infinity & wait']
  stop_signal: USR1
  healthcheck: {test: grep orch-default /proc/self/attr/current, interval: 1h, start_interval: 1s, start_period: 5m}
  post_start: [{command: "sh -c 'cat /proc/self/attr/current >/tmp/hook'"}]
  tmpfs: [/tmp]
services:
  plain: {<<: *common}
  init: {<<: *common, init: true, security_opt: [no-new-privileges]}
  userns: {<<: *common, userns: true, init: true, tty: true, user: "7:8"}
"""
EVERYDAY = """
cd /tmp; program=$(pidof sleep)
cat /proc/$program/attr/current /proc/self/attr/current hook
readlink /proc/$program/exe
kill -CONT 1 $program
echo deleted >a; ln a b; exec 3<b; rm a b; cat <&3
echo served >page; httpd -p 127.0.0.1:8000; wget -qO- http://127.0.0.1:8000/page; killall httpd
"""
POWERFUL = """
x-common: &common {image: "test:1", pid: host, stop_signal: KILL}
services:
  confined: {<<: *common, privileged: true, security_opt: [apparmor=orch-default]}
  privileged: {<<: *common, privileged: true}
  capable: {<<: *common, cap_add: [SYS_ADMIN, SYS_PTRACE]}
  unconfined: {<<: *common, cap_add: [SYS_ADMIN, SYS_PTRACE], security_opt: [apparmor=unconfined]}
"""
ATTEMPTS = """
cat /proc/self/attr/current
mount -t tmpfs none /dev/mqueue && echo mount
umount /dev/shm && echo umount
readlink /proc/1/exe >/dev/null && echo trace
true >>/proc/sys/kernel/panic && echo sysctl
true >>/sys/class/net/lo/mtu && echo sysfs
echo changeprofile unconfined >/proc/self/attr/current && echo leave
true
"""


def shell(playground: Playground, service: str, script: str, *options: str) -> list[str]:
    """Runs a script in a task and returns the lines of its output."""
    return playground.orch("exec", *options, service, "sh", "-c", script).stdout.splitlines()


def new_label(playground: Playground) -> str:
    """Returns the profile that a new container gets."""
    return playground.orch("run", "--rm", "test:1", "cat", "/proc/self/attr/current").stdout.strip()


def test_ordinary_tasks_work_under_the_profile(clean: Playground, tmp_path: Path) -> None:
    """Programs, checks, hooks and commands are confined, also after restarts, and the kernel denies them nothing."""
    clean.deploy("aa", ORDINARY, limit_s=LIMIT_S)
    for service in ("aa_plain", "aa_init", "aa_userns"):
        assert shell(clean, service, f"set -e; {EVERYDAY}") == [*[ENFORCED] * 3, "/bin/busybox", "deleted", "served"]
    assert shell(clean, "aa_plain", "syslogd -O /tmp/log; until grep -o sent /tmp/log; do logger sent; done")
    assert shell(clean, "aa_plain", "tty", "--tty") == ["/dev/pts/0"]
    assert "sleep infinity" in clean.orch("top", "aa_init").stdout
    clean.orch("cp", "aa_userns:/tmp/page", str(tmp_path / "page"))
    clean.orch("cp", str(tmp_path / "page"), "aa_init:/copy")

    clean.kill("supervisor")
    clean.kill("orchd")
    clean.restart_daemon()
    command = ("exec", "aa_init", "cat", "/proc/self/attr/current", "/copy")
    output = wait_for(lambda: clean.orch(*command, ok=False).stdout, "a command", LIMIT_S)
    assert output.splitlines() == [ENFORCED, "served"]

    for service in ("aa_plain", "aa_init", "aa_userns"):
        clean.orch("service", "restart", service, limit_s=LIMIT_S)
        assert sorted(clean.orch("logs", "--raw", service).stdout.split()) == ["started", "started", "stopped"]
    assert "DENIED" not in subprocess.check_output(["dmesg"], text=True)


def test_the_profile_denies_what_capabilities_allow(clean: Playground) -> None:
    """Only a privileged or unconfined task can mount, trace the node's processes, or change the kernel's settings."""
    clean.deploy("aa", POWERFUL, "--grant", limit_s=LIMIT_S)
    assert shell(clean, "aa_confined", ATTEMPTS) == shell(clean, "aa_capable", ATTEMPTS) == [ENFORCED]
    allowed = ["unconfined", "mount", "umount", "trace"]
    assert shell(clean, "aa_unconfined", ATTEMPTS) == [*allowed, "leave"]
    assert shell(clean, "aa_privileged", ATTEMPTS) == [*allowed, "sysctl", "sysfs", "leave"]


def test_a_task_can_name_a_profile(clean: Playground) -> None:
    """The task fails until the administrator has loaded the profile."""
    stack = "services: {web: {image: 'test:1', stop_signal: KILL, security_opt: [apparmor=mine]}}"
    assert "cannot apply the AppArmor profile mine" in clean.deploy("aa", stack, "--grant", ok=False).stderr
    profile = b"profile mine flags=(attach_disconnected) { file, signal, }"
    subprocess.run(["apparmor_parser", "--replace", "--skip-cache"], input=profile, check=True)
    clean.deploy("aa", stack, "--grant", limit_s=LIMIT_S)
    assert shell(clean, "aa_web", "cat /proc/1/attr/current") == ["mine (enforce)"]
    (POLICY / ".remove").write_text("mine")


def test_an_unloaded_profile_is_loaded_again(clean: Playground) -> None:
    """New tasks start, and are confined, after `aa-remove-unknown` or `aa-teardown`."""
    assert new_label(clean) == ENFORCED
    (POLICY / ".remove").write_text("orch-default")
    assert new_label(clean) == ENFORCED
