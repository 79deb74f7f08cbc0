"""A real server without a health check is ready when it listens."""

import pytest

from support.cluster.playground_driver import Playground, wait_for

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

    clean.deploy("ready", STACK % "/missing", "--detach")
    wait_for(lambda: "listen on port 80" in clean.orch("ps", "--no-trunc", "ready_web").stdout, "the wait to show")
