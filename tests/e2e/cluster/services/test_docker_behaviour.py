"""Output, out-of-memory kills, health checks and files behave as they do under Docker."""

import os
import subprocess
from pathlib import Path

import pytest

from orch_proto import types_pb2 as types
from support.cluster.playground_driver import ORCH, Playground, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("Docker images run")]

STACK = r"""
services:
  output:
    image: test:1
    command:
      - sh
      - -c
      - |
        printf 'caf\351\0\r\n\n'
        yes € | head -n 10000 | tr -d '\n'; echo
        head -c 5000000 /dev/zero | tr '\0' x; echo
        printf '\377' >&2
        printf 'no newline'
    deploy: {restart_policy: {condition: none}}
  survivor:
    image: test:1
    command: sh -c 'tail -c 256m /dev/zero; exit 0'
    deploy: {restart_policy: {condition: on-failure}, resources: {limits: {memory: 16m}}}
  checked:
    image: test:1
    stop_signal: KILL
    healthcheck: {test: "sleep 1000 & echo check > /proc/1/fd/1", interval: 50ms, start_interval: 50ms}
    deploy: {resources: {limits: {pids: 6}}}
"""


def logs(playground: Playground, *args: str) -> tuple[bytes, bytes]:
    """Returns the standard output and standard error of `orch logs`."""
    environment = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}"}
    result = subprocess.run([ORCH, "logs", *args], env=environment, capture_output=True, check=True, timeout=60)
    return result.stdout, result.stderr


def wait_complete(playground: Playground, service: str) -> None:
    """Waits until the service's only task has completed."""
    wait_for(
        lambda: [task.status.state for task in playground.tasks(service)] == [types.TASK_STATE_COMPLETE],
        f"the completion of {service}",
    )


def test_output_exit_codes_and_health_checks(clean: Playground) -> None:
    """Logs keep every byte, exit code 0 counts despite a memory kill, and checks do not use up the process limit."""
    clean.deploy("same", STACK, "--detach")

    wait_complete(clean, "same_output")
    lines = [b"caf\xe9\0\r", b"", "€".encode() * 10_000, b"x" * 5_000_000, b"no newline"]
    assert logs(clean, "--raw", "same_output") == (b"\n".join(lines), b"\xff")
    prefixed, _ = logs(clean, "same_output")
    assert [line.partition(b" | ")[2] for line in prefixed.split(b"\n")] == [*lines, b""]

    wait_complete(clean, "same_survivor")
    assert "out of memory: a process" in clean.orch("ps", "--all", "--no-trunc").stdout

    wait_for(lambda: logs(clean, "--raw", "same_checked")[0].count(b"check") > 12, "more checks than processes")
    assert len(clean.tasks("same_checked")) == 1


FILES_STACK = """
services:
  app:
    image: files:1
    stop_signal: KILL
    user: "7:8"
    read_only: true
    tmpfs: [/run]
    secrets: [token]
    configs: [{source: settings, target: /data/settings}]
secrets:
  token: {file: CONTENT}
configs:
  settings: {file: CONTENT}
"""


def test_the_file_system_looks_as_under_docker(clean: Playground, tmp_path: Path) -> None:
    """No mount hides a secret or config, a VOLUME may be relative, and /.dockerenv and /etc/mtab exist."""
    (tmp_path / "Dockerfile").write_text("FROM test:1\nVOLUME /data relative\n")
    (tmp_path / "content").write_text("visible\n")
    clean.orch("image", "build", "--tag", "files:1", str(tmp_path))
    clean.deploy("files", FILES_STACK.replace("CONTENT", str(tmp_path / "content")), "--detach")
    clean.wait_running("files_app", 1)
    script = "cat /run/secrets/token /data/settings /.dockerenv; grep -c ' /relative ' /etc/mtab"
    assert clean.orch("exec", "files_app", "sh", "-ec", script).stdout.split() == ["visible", "visible", "1"]


SETUID_STACK = """
services:
  default: &service {image: "setuid:1", user: "7", stop_signal: KILL}
  hardened: {<<: *service, security_opt: ["no-new-privileges:true"]}
"""


def test_setuid_programs_work_unless_the_service_forbids_them(clean: Playground, tmp_path: Path) -> None:
    """An image that relies on sudo or another setuid program needs no extra option."""
    source = b"#include <unistd.h>\nint main(void) { return geteuid(); }"
    subprocess.run(["cc", "-static", "-xc", "-", "-o", tmp_path / "euid"], input=source, check=True)
    (tmp_path / "Dockerfile").write_text("FROM test:1\nCOPY --chmod=4755 euid /bin/euid\n")
    clean.orch("image", "build", "--tag", "setuid:1", str(tmp_path))
    clean.deploy("setuid", SETUID_STACK)
    assert clean.orch("exec", "setuid_hardened", "euid", ok=False).status == 7
    assert clean.orch("exec", "setuid_default", "euid", ok=False).status == 0
