"""All memory that a team fills on a node counts against its quota."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.long
MIB = 1 << 20
STACK = """
services:
  web:
    image: IMAGE
    stop_signal: KILL
    shm_size: 1g
    volumes: ["scratch:/scratch"]
    deploy: {resources: {limits: {memory: 16M}}}
volumes:
  scratch: {driver_opts: {type: tmpfs, device: tmpfs}}
"""


@pytest.fixture
def quota(clean: Playground) -> Iterator[None]:
    with clean.team("cart", memory_bytes=32 * MIB):
        yield


@pytest.mark.parametrize("directory", ["/dev/shm", "/scratch"])
def test_copy_is_charged_to_the_task(clean: Playground, tmp_path: Path, directory: str) -> None:
    """Without a quota too, a file above the memory limit fails and leaves nothing behind. It fits on the disk."""
    (tmp_path / "large").write_bytes(bytes(48 * MIB))
    clean.deploy("plain", STACK.replace("IMAGE", "test:1"))
    (task,) = clean.wait_running("plain_web", 1)
    assert "memory limit" in clean.orch("cp", str(tmp_path / "large"), f"plain_web:{directory}", ok=False).stderr
    assert clean.orch("exec", "plain_web", "ls", directory).stdout == ""
    clean.orch("cp", str(tmp_path / "large"), "plain_web:/")
    assert [each.id for each in clean.running("plain_web")] == [task.id]
    clean.orch("stack", "rm", "plain")


@pytest.mark.usefixtures("quota")
def test_volume_filled_by_jobs(clean: Playground) -> None:
    """Jobs cannot fill a tmpfs volume beyond the quota, even after the agent has restarted."""
    clean.deploy("cart", STACK.replace("IMAGE", "test:1"))
    clean.kill("orchd")
    clean.restart_daemon()
    clean.recover()
    job = """
  fill:
    image: test:1
    command: [sh, -c, 'echo 1000 >/proc/self/oom_score_adj; exec dd if=/dev/zero of=/scratch/$$HOSTNAME bs=1M count=9']
    volumes: ["scratch:/scratch"]
    x-orch: {max_concurrent: 1}
    deploy: {mode: replicated-job, replicas: 5, resources: {limits: {memory: 16M}}}
volumes:"""
    clean.orch("deploy", "-d", "-c", clean.file(STACK.replace("IMAGE", "test:1").replace("\nvolumes:", job)), "cart")
    wait_for(lambda: any("quota" in task.status.error for task in clean.tasks("cart_fill")), "a job to be killed", 60)


@pytest.mark.usefixtures("quota")
def test_builds_and_files_from_images(clean: Playground, tmp_path: Path) -> None:
    """The quota covers a member's build steps, and the files that an image puts into a tmpfs volume."""
    env = clean.user("carter", "--team=cart")
    build = ("image", "build", "-t", "cart_web:1", str(tmp_path))
    (tmp_path / "Dockerfile").write_text("FROM test:1\nRUN dd if=/dev/zero of=/dev/shm/a bs=1M count=60\n")
    assert "quota" in clean.orch(*build, env=env, ok=False).stderr
    clean.orch(*build)
    (tmp_path / "Dockerfile").write_text("FROM test:1\nRUN mkdir /scratch && yes | head -c 70000000 >/scratch/a\n")
    clean.orch(*build)
    clean.orch("deploy", "-d", "-c", clean.file(STACK.replace("IMAGE", "cart_web:1")), "cart")
    wait_for(lambda: any("volume.nocopy" in task.status.error for task in clean.tasks("cart_web")), "the rejection")
