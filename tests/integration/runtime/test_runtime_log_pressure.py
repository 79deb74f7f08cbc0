"""Logging under pressure: a full disk drops lines, and a stopped supervisor delays them."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_runtime.plan import LogOptions
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, wait_for


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 256 KiB."""
    directory = tmp_path / "disk"
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256k", "small", str(directory)], check=True)
    yield directory
    # After a test failure, a container may still have its log open here.
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


def test_a_full_disk_stops_no_container(node: RuntimeNode, client: RuntimeClient, small_disk: Path) -> None:
    """A container that logs to a full disk exits normally, and the dropped lines are counted."""
    path = small_disk / "log"
    plan = node.plan(["seq", "1", "60000"], log=LogOptions(str(path), max_bytes=10 << 20, max_files=2))
    client.run(plan)
    assert node.wait_exit(client, plan["id"]).exit_code == 0
    assert client.state(plan["id"]).logs_dropped > 0
    assert '"1\\n"' in path.read_text().splitlines()[0]
    client.delete(plan["id"])


def test_logging_resumes_when_space_is_freed(node: RuntimeNode, client: RuntimeClient, small_disk: Path) -> None:
    """Logging resumes once the disk has free space again, and the log says what is missing."""
    filler = small_disk / "filler"
    filler.write_bytes(bytes(256 * 1024))
    path = small_disk / "log"
    script = "echo early; while ! test -e /go; do sleep 0.02; done; echo late"
    plan = node.plan(["sh", "-c", script], log=LogOptions(str(path), max_bytes=1 << 20, max_files=2))
    client.run(plan)
    wait_for(lambda: client.state(plan["id"]).logs_dropped > 0, "the early line is dropped")
    filler.unlink()
    client.exec(plan["id"], ["touch", "/go"])
    node.wait_exit(client, plan["id"])
    assert [json.loads(line)["log"] for line in path.read_text().splitlines() if line] == [
        "orch: 1 lines were dropped because the log could not be written; check the disk space of the node\n",
        "late\n",
    ]
    client.delete(plan["id"])


def test_truncated_line_does_not_corrupt_the_next(node: RuntimeNode, client: RuntimeClient, small_disk: Path) -> None:
    """A line that was truncated by a full disk does not corrupt the next one."""
    path = small_disk / "log"
    filler = small_disk / "filler"
    filler.write_bytes(bytes(200 * 1024))
    script = "seq 1 2000; while ! test -e /go; do sleep 0.02; done; echo late"
    plan = node.plan(["sh", "-c", script], log=LogOptions(str(path), max_bytes=10 << 20, max_files=2))
    client.run(plan)

    def all_reported() -> bool:
        if not path.exists():
            return False
        written = sum(line.endswith("}") for line in path.read_text().splitlines())
        return written + client.state(plan["id"]).logs_dropped == 2000

    wait_for(all_reported, "each line is written or dropped")
    filler.unlink()
    client.exec(plan["id"], ["touch", "/go"])
    node.wait_exit(client, plan["id"])
    lines = path.read_text().splitlines()
    assert not lines[-3].endswith("}")
    assert json.loads(lines[-1])["log"] == "late\n"
    assert client.state(plan["id"]).logs_dropped == 2001 - (len(lines) - 2)
    client.delete(plan["id"])


def test_stopped_supervisor_loses_no_output(node: RuntimeNode, client: RuntimeClient) -> None:
    """A program blocks on a full pipe while the supervisor is stopped, and no line is lost."""
    script = "trap 'go=1' USR1; echo 0; while [ -z \"$go\" ]; do sleep 0.02; done; seq 1 30000"
    plan = node.plan(["sh", "-c", script])
    pid = client.run(plan).pid
    wait_for(lambda: node.output(plan["id"]), "start")
    supervisor = int(client.version()["pid"])
    os.kill(supervisor, signal.SIGSTOP)
    try:
        os.kill(pid, signal.SIGUSR1)
        wait_for(lambda: "pipe" in Path(f"/proc/{_writer(pid)}/wchan").read_text(), "the writer to block")
    finally:
        os.kill(supervisor, signal.SIGCONT)
    assert node.wait_exit(client, plan["id"]).exit_code == 0
    lines = [json.loads(line)["log"] for line in node.log_path(plan["id"]).read_text().splitlines()]
    assert lines == [f"{number}\n" for number in range(30001)]
    client.delete(plan["id"])


def _writer(pid: int) -> int:
    """Returns the newest child of a process, or the process itself."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return int(children[-1]) if children else pid
