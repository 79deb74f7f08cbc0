"""`orch status` alone tells why a service has two of three replicas, and the commands that it names work."""

import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from support.cluster.playground_driver import Playground, wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.guarantee("problems are reported"),
    pytest.mark.guarantee("the status is true"),
]

STACK = """\
services:
  web:
    image: %s
    environment: {SLOT: "{{.Task.Slot}}"}
    command: [sh, -c, 'if [ $$SLOT = 2 ]; then %s; fi; exec sleep 9999']
    stop_signal: KILL
    %s
volumes: {data: {}}
"""


def deploy(cluster: Playground, *, second: str = "true", more: str = "deploy: {replicas: 3}") -> None:
    """Deploys three replicas, of which the second runs a command first."""
    cluster.deploy("shop", STACK % ("test:1", second, more), "--detach")


def problem(cluster: Playground, cause: str, text: str = "") -> dict[str, Any]:
    """Waits for a problem that leaves two replicas."""

    def find() -> dict[str, Any] | None:
        found = json.loads(cluster.orch("status", "shop", "--format=json", ok=False).stdout)["problems"]
        matches = (each for each in found if each["key"] == f"service/shop_web/{cause}" and text in str(each))
        return next((each for each in matches if "2 of 3 replicas" in each["summary"]), None)

    return wait_for(find, f"the problem {cause}", 60, pause_s=0.5)


def follow(cluster: Playground, found: dict[str, Any], *, ok: bool = True) -> str:
    """Runs the command that a problem names."""
    result = cluster.orch(*shlex.split(found["command"])[1:], ok=ok)
    return result.stdout + result.stderr


def wait_until_well(cluster: Playground, *stack: str) -> None:
    """Waits until the status shows no problem. A failure says which problem remains."""
    try:
        wait_for(lambda: cluster.orch("status", *stack, ok=False).status == 0, "all to be well", 60, pause_s=0.5)
    except AssertionError as error:
        error.add_note(cluster.orch("status", *stack, ok=False).stdout)
        raise


def test_a_crash(healthy_cluster: Playground) -> None:
    """The exit code and the last output are shown, without control characters, and outlive the service."""
    wait_until_well(healthy_cluster)
    assert healthy_cluster.orch("status").stdout == "All is well.\n"
    deploy(healthy_cluster, second='printf "no config \\033]0;title\\007\\n"; exit 3')
    found = problem(healthy_cluster, "crash", "no config")
    result = healthy_cluster.orch("status", ok=False)
    assert result.status == 1
    assert "exit code 3" in result.stdout
    assert "| no config \\u001b]0;title\\u0007" in result.stdout
    assert "no config" in follow(healthy_cluster, found)
    assert "shop release 1 deployed by" in healthy_cluster.orch("explain", "web").stdout
    healthy_cluster.orch("stack", "rm", "shop")
    for reference in ("shop_web", found["task_id"][:12]):
        gone = healthy_cluster.orch("explain", reference).stdout
        assert "no longer exists" in gone
        assert "no config" in gone


def test_a_memory_kill(healthy_cluster: Playground) -> None:
    """The command that doubles the limit cures it."""
    limit = "deploy: {replicas: 3, resources: {limits: {memory: 32M}}}"
    deploy(
        healthy_cluster,
        second='exec sh -c "dd if=/dev/zero bs=40M count=1 of=/dev/null && exec sleep 9999"',
        more=limit,
    )
    found = problem(healthy_cluster, "memory")
    assert "32 MiB" in found["cause"]
    follow(healthy_cluster, found)
    wait_until_well(healthy_cluster)


def test_a_missing_image(healthy_cluster: Playground) -> None:
    """The image of an update disappears before a node has started it. The update pauses after the first replica."""
    image, on_workers = "127.0.0.1:1/web:2", "deploy: {replicas: 3, placement: {constraints: [node.role==worker]}}"
    context = Path(healthy_cluster.file("FROM test:1\nRUN touch /new\n", "Dockerfile")).parent
    healthy_cluster.orch("build", "-q", "-t", image, str(context))
    healthy_cluster.deploy("shop", STACK % ("test:1", "true", on_workers))
    for node in ("node-4", "node-5"):
        healthy_cluster.orch("node", "update", "--availability", "pause", node)
    healthy_cluster.deploy("shop", STACK % (image, "true", on_workers), "--detach")
    healthy_cluster.orch("rmi", image)
    healthy_cluster.orch("node", "activate", "node-4", "node-5")
    found = problem(healthy_cluster, "image")
    assert image in found["summary"]
    assert "127.0.0.1:1" not in follow(healthy_cluster, found)  # it lists the images; a built one is never pulled
    follow(healthy_cluster, problem(healthy_cluster, "update"))
    wait_until_well(healthy_cluster)


def test_no_room(healthy_cluster: Playground) -> None:
    """The nodes that lack memory are named, and so are those that a constraint excludes."""
    memory_kib = int(Path("/proc/meminfo").read_text().split()[1])
    resources = f"resources: {{reservations: {{memory: {memory_kib * 6 // 10240}M}}}}"
    deploy(
        healthy_cluster, more=f"deploy: {{replicas: 3, {resources}, placement: {{constraints: [node.role==worker]}}}}"
    )
    found = problem(healthy_cluster, "placement")
    assert "node-4, node-5: insufficient memory" in found["cause"]
    assert "node-1, node-2, node-3: constraint node.role==worker not met" in follow(healthy_cluster, found)


def test_a_limited_user_sees_only_the_own_stacks(healthy_cluster: Playground) -> None:
    """This also holds for the events that explain other stacks."""
    results = {}
    with healthy_cluster.team("shop"), healthy_cluster.team("blog"):
        deploy(healthy_cluster, second="echo private; exit 3")
        task_id = problem(healthy_cluster, "crash")["task_id"]
        commands = (["status"], ["status", "shop"], ["explain", "shop_web"], ["explain", task_id])
        for team in ("shop", "blog"):
            env = healthy_cluster.user(team, f"--team={team}")
            results[team] = [healthy_cluster.orch(*each, env=env, ok=False) for each in commands]
    assert [(each.status, "private" in each.stdout) for each in results["shop"]] == [(1, True)] * 2 + [(0, True)] * 2
    assert [each.status for each in results["blog"]] == [0, 3, 1, 1]


@pytest.mark.guarantee("no task gets stale data")
def test_a_volume_on_a_dead_node(healthy_cluster: Playground) -> None:
    """The service follows from the node. A forced drain starts the replica, and leaves the volume behind."""
    placement = "placement: {constraints: [node.hostname!=node-1, node.hostname!=node-2]}"
    deploy(healthy_cluster, more=f"deploy: {{replicas: 3, {placement}}}\n    volumes: [data:/data]")
    healthy_cluster.wait_running("shop_web", 3)
    with healthy_cluster.heartbeats(2):
        healthy_cluster.power_off(5)
        found = problem(healthy_cluster, "volume")
        result = healthy_cluster.orch("status", ok=False)
        assert result.status == 2
        assert result.stdout.index("node node-5 has been down") < result.stdout.index("└ service shop_web")
        assert "its volume shop_data is on node-5, which is down" in result.stdout
        assert "is on node-5" in follow(healthy_cluster, found)
        assert "orphaned copy" not in healthy_cluster.orch("status", ok=False).stdout
        restore, from_file, drain = found["advice"].split("`")[1::2]
        assert restore == "orch volume restore shop_data"
        assert from_file.startswith("orch volume import --force --replaces node-5 ")
        healthy_cluster.orch(*shlex.split(drain)[1:], ok=False)
        assert re.search(r"volume shop_data .*orphaned.* node-5", healthy_cluster.orch("status", ok=False).stdout)
        healthy_cluster.start(5)
        healthy_cluster.recover()
        healthy_cluster.orch("node", "activate", "node-5")
        healthy_cluster.orch("volume", "rm", "--node", "node-5", "shop_data")
        wait_until_well(healthy_cluster)


def test_without_a_leader_and_without_a_manager(healthy_cluster: Playground) -> None:
    """The first is critical, and the second is unknown."""
    healthy_cluster.power_off(2)
    healthy_cluster.power_off(3)
    if healthy_cluster.on_etcd:  # where one manager can lead for as long as etcd has a quorum
        healthy_cluster.power_off("etcd2")
        healthy_cluster.power_off("etcd3")
    wait_for(
        lambda: "has no leader" in healthy_cluster.orch("status", ok=False).stdout,
        "the loss of the leader",
        60,
        pause_s=0.5,
    )
    result = healthy_cluster.orch("status", ok=False)
    assert result.status == 2
    assert "node node-3 is unreachable as a manager" in result.stdout
    assert "Node node-3" in healthy_cluster.orch("explain", "node-3").stdout
    assert healthy_cluster.orch("status", node=2, ok=False).status == 3
