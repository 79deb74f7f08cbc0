"""A task cannot fill its node, and leaves no secret on it."""

import os
import shutil

import pytest

from orch_proto import defaults, types_pb2
from support.cluster.playground_driver import Playground, wait_for

STACK = """\
services:
  app:
    image: test:1
    init: true
    command: ["sh", "-c", "{script}"]
    deploy: {{restart_policy: {{condition: none}}}}
    {more}
"""


def _on_node(playground: Playground, *command: str) -> str:
    """Runs a command in the daemon's mount namespace and returns its output."""
    return playground.run_on(1, *command, ok=False).stdout


@pytest.mark.guarantee("everything has a limit")
@pytest.mark.slow
def test_limits_hold_and_nothing_is_left(clean: Playground) -> None:
    """Writes beyond storage_opt.size and to /etc/hosts fail. The layer and the secrets go when the task ends."""
    secret = os.urandom(12).hex()
    more = "storage_opt: {size: 8m}\n    secrets: [key]\nsecrets: {key: {file: " + clean.file(secret, "key") + "}}"
    script = "for f in /big /etc/hosts; do dd if=/dev/zero of=$$f bs=1M count=16 2>&1; done; echo over; exec sleep 600"
    clean.deploy("full", STACK.format(script=script, more=more))
    log = wait_for(lambda: text if "over" in (text := clean.orch("service", "logs", "full_app").stdout) else "", "dd")
    assert log.count("No space left") == 2
    (task,) = clean.tasks("full_app")
    search = ("grep", "-rlsF", "-D", "skip", secret, str(clean.node.run_dir))
    assert _on_node(clean, *search)
    assert f"layer-{task.id}" in _on_node(clean, "cat", "/proc/mounts")
    os.kill(task.status.container.pid, 9)
    wait_for(lambda: not _on_node(clean, *search), "the removal of the secret")
    wait_for(lambda: f"layer-{task.id}" not in _on_node(clean, "cat", "/proc/mounts"), "the removal of the layer")
    assert [item.id for item in clean.tasks("full_app")] == [task.id]


@pytest.mark.long
def test_a_task_over_the_default_limit_is_killed(clean: Playground) -> None:
    """Without storage_opt, a task that outgrows the default fails with a message that says what to do."""
    if shutil.disk_usage(clean.node.state_dir).free < 3 * defaults.STORAGE_SIZE_BYTES:
        pytest.skip("needs three times the default limit in free disk space")
    script = f"sleep 3; busybox fallocate -l {defaults.STORAGE_SIZE_BYTES} /big && exec sleep 600"
    clean.deploy("big", STACK.format(script=script, more=""), "--detach")
    (task,) = wait_for(lambda: [item for item in clean.tasks("big_app") if item.status.error], "the failure", 90)
    assert task.status.reason == types_pb2.FAILURE_REASON_DISK_LIMIT, task.status.error
    assert "raise storage_opt.size" in task.status.error
    audit = ("events", "--audit", "--no-follow", "--format=json", "--filter=method=Node/DiskLimit")
    wait_for(lambda: task.id in clean.orch(*audit).stdout, "the audit record")
