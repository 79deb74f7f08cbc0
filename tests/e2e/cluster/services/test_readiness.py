"""A real server without a health check is ready when it listens."""

from __future__ import annotations

import pytest

from orch_proto import types_pb2
from support.cluster.playground_driver import Playground
from support.polling import wait_for

pytestmark = pytest.mark.slow

#: The server waits for a file before it listens. As PID 1, it ignores its stop signal.
STACK = """
services:
  web:
    image: test:1
    command: [sh, -c, 'httpd -p 127.0.0.1:81; until [ -e %s ]; do sleep 0.05; done; exec httpd -f -p 80']
    stop_grace_period: 100ms
    deploy: {update_config: {monitor: 1ms}}
"""


def test_an_update_waits_for_the_port_of_the_old_task(clean: Playground) -> None:
    """The file names no port. `orch ps` says which one is awaited, and a deploy reports a task that it had to kill."""
    clean.deploy("ready", STACK % "/bin")
    wait_for(lambda: clean.running("ready_web")[0].status.listening_ports == [80], "the node to report the port")
    assert clean.deploy("ready", STACK % "/etc").stderr.count("had to be killed") == 1

    clean.deploy("ready", STACK % "/go", "--detach")
    wait_for(lambda: "listen on port 80" in clean.orch("ps", "--no-trunc", "ready_web").stdout, "the wait to show")
    [new] = [task for task in clean.tasks("ready_web") if task.status.state == types_pb2.TASK_STATE_STARTING]
    clean.orch("exec", new.id, "touch", "/go")
    wait_for(lambda: new.id in {task.id for task in clean.running("ready_web")}, "the new task to be ready")
