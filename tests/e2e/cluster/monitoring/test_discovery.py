"""Names and networks across nodes, while tasks start and stacks come and go."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from support.cluster.playground_driver import Playground

pytestmark = pytest.mark.long

QUORUM = """
services:
  member:
    image: test:1
    hostname: "m-{{.Task.Slot}}"
    domainname: quorum.test
    command: [sh, -c, "mkdir /w; hostname -f >/w/index.html; exec httpd -f -h /w"]
    stop_signal: KILL
    deploy: {replicas: 3}
    healthcheck:
      test: "for n in 1 2 3; do for h in $$n.member m-$$n m-$$n.quorum.test; do
        wget -qO- http://$$h/ | grep -x m-$$n.quorum.test || exit 1; done; done"
      interval: 1s
      start_period: 5m
"""
BRIEF = """
services:
  web:
    image: test:1
    command: [httpd, -f]
    stop_signal: KILL
    ports: ["%d:80"]
    networks: [front, back]
    deploy: {replicas: 2, restart_policy: {condition: none}, update_config: {monitor: 1ms}}
networks: {front: {}, back: {}}
"""


def test_members_of_a_quorum_find_each_other(trio: Playground) -> None:
    """Each member is healthy only once it has reached all of them, by slot name, host name and full name."""
    try:
        trio.deploy("quorum", QUORUM)
    finally:
        trio.orch("stack", "rm", "quorum")


def test_stacks_come_and_go_at_once(trio: Playground) -> None:
    """New networks get the VNIs of removed ones, and no node refuses them or their tasks."""
    offsets = {node.log_file: node.log_file.stat().st_size for node in trio.nodes}

    def cycle(number: int, file: str) -> None:
        for _ in range(10):
            try:
                trio.orch("deploy", "--stack", f"brief{number}", file)
            finally:
                trio.orch("stack", "rm", "--detach", f"brief{number}")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(cycle, range(4), [trio.file(BRIEF % (8120 + number)) for number in range(4)]))
    lines = (line for path, offset in offsets.items() for line in path.read_bytes()[offset:].splitlines())
    assert not b"\n".join(line for line in lines if b"is not on this node" in line).decode()
