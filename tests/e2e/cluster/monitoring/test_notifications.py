"""Notifications reach a real webhook and a real mail server."""

import time
from pathlib import Path

import pytest

from orch_proto import defaults
from support.cluster.playground_driver import Playground, wait_for
from support.receivers import Http, Smtp, receiving

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
STACK = """
services:
  web:
    image: test:1
    command: sleep 10000
    init: true
    deploy: {replicas: 5}
  agent:
    image: test:1
    command: sleep 10000
    init: true
    deploy: {mode: global}
  db:
    image: test:1
    command: sleep 10000
    init: true
    volumes: ["data:/data"]
    deploy: {replicas: 5}
volumes:
  data:
"""


@pytest.mark.guarantee("problems are reported")
@pytest.mark.parametrize("role", ["worker", pytest.param("leader", marks=pytest.mark.slow)])
def test_a_power_cut_and_the_return_are_exactly_two_messages(healthy_cluster: Playground, role: str) -> None:
    """The node runs replicated and global tasks, and one with a volume. A receiver that is down changes nothing."""
    cluster, leader = healthy_cluster, healthy_cluster.leader()
    victim, follower = leader if role == "leader" else 5, leader % 3 + 1
    name, host = cluster.node_layout(victim).hostname, str(cluster.layout.gateway)
    cluster.deploy(role, STACK)

    def notify(*words: str) -> str:
        return cluster.orch("notify", *words, node=follower).stdout

    with receiving(Http, host) as hook, receiving(Smtp, host) as mail:
        notify("add", "--name", "broken", f"json://{hook.address}/500/t0ps3cret")
        notify("add", f"http://{hook.address}/t0ps3cret")
        notify("add", f"mailto://{mail.address}?from=orch@example.com&to=t0ps3cret@example.com")
        notify("add", "--heartbeat", f"http://{hook.address}/ping/t0ps3cret")

        def messages() -> list[dict[str, str]]:
            return [request.body for request in hook.requests if request.path == "/t0ps3cret"]

        try:
            cluster.power_off(victim)
            (first,) = wait_for(messages, "the first message", 200)
            assert name in first["title"]
            assert f"{role}_db" in first["message"]
            time.sleep(defaults.NOTIFY_ANNOUNCE_MS / 1000 + 5)  # nothing may follow
            wait_for(lambda: "HTTP 500 (1 queued)" in notify("ls"), "the failure to be listed", 100)
            cluster.start(victim)
            wait_for(lambda: messages()[1:], "the second message", 200)
            time.sleep(defaults.NOTIFY_CLEAR_MS / 1000 + 5)
            assert [each["type"] for each in messages()] == ["failure", "success"], messages()
            assert name in messages()[1]["title"]
            assert [each["Subject"] for each in mail.mails] == [each["title"] for each in messages()]
            assert sum(request.method == "GET" for request in hook.requests) >= 2
            assert (
                "t0ps3cret"
                not in notify("ls", "--format", "json")
                + cluster.orch("events", "--audit", "--since", "1h", "--no-follow").stdout
            )
            for node in cluster.nodes:
                files = [path for path in node.state_dir.rglob("*") if _is_plain_file(path)]
                assert not [path for path in files if b"t0ps3cret" in path.read_bytes()]
        finally:
            print(notify("ls"), messages())
            notify("rm", *notify("ls", "-q").split())


def _is_plain_file(path: Path) -> bool:
    return path.is_file() and not path.is_symlink()
