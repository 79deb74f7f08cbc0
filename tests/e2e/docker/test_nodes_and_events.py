"""The docker command's views of the daemon, its nodes and their events."""

import json
import time

import pytest

from orch_proto.specs_pb2 import IngressConfig
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, DockerCli

pytestmark = pytest.mark.slow


def test_docker_describes_the_node(each_docker: DockerCli) -> None:
    """The version, the host and the node are shown, and the node's root CA equals the cluster's."""
    assert "1.45 (minimum version 1.24)" in each_docker("version").stdout
    assert "Is Manager: true" in each_docker("info").stdout
    columns = "{{.Self}} {{.Hostname}} {{.Status}} {{.ManagerStatus}} {{.TLSStatus}}"
    assert each_docker("node", "ls", "--format", columns).stdout == "true node-1 Ready Leader Ready\n"
    assert "from daemon: cannot leave" in each_docker("swarm", "leave", ok=False).stderr


def test_invalid_changes_are_refused(api: ApiClient) -> None:
    """Stale versions, unsupported settings and the loss of the last manager get Docker's status codes."""
    node, swarm = api.get("/nodes/node-1"), api.get("/swarm")
    stale = api.request("POST", "/nodes/node-1/update", node["Spec"], version=0)
    assert (stale.status, b"update out of sequence" in stale.body) == (500, True)
    for spec in (
        {"Raft": {"ElectionTick": 3}},
        {"CAConfig": {"ExternalCAs": [{}]}},
        {"Dispatcher": {"HeartbeatPeriod": 1}},
    ):
        assert api.request("POST", "/swarm/update", spec, version=swarm["Version"]["Index"]).status == 400
    assert api.request("DELETE", "/nodes/node-1").status == 400
    assert [api.request("POST", f"/swarm/{verb}").status for verb in ("init", "join", "leave")] == [503] * 3
    assert api.get("/swarm") == swarm


def test_past_events_outlive_the_gateway(playground: Playground, docker: DockerCli) -> None:
    """Events of services and containers are replayed in order and can be filtered."""
    since = str(time.time())
    docker("run", "--rm", "--name", "lone", "test:1", "true")
    playground.deploy("history", "services: {web: {image: 'test:1', command: sleep 99, stop_grace_period: 0s}}")
    playground.orch("service", "scale", "history_web=0")
    playground.orch("stack", "rm", "history")
    playground.kill("gateway")

    def past(condition: str, template: str = "{{.Action}}") -> list[str]:
        window = ("--since", since, "--until", str(time.time()))
        return docker("events", *window, "--filter", condition, "--format", template).stdout.splitlines()

    events = [json.loads(line) for line in past("type=service", "json") if "history_web" in line]
    assert (events[0]["Action"], events[-1]["Action"]) == ("create", "remove")
    scaled = {"name": "history_web", "replicas.old": "1", "replicas.new": "0"}
    assert scaled in [event["Actor"]["Attributes"] for event in events]
    actions = past("label=com.docker.swarm.service.name=history_web")
    assert list(dict.fromkeys(actions))[:5] == ["create", "start", "kill", "die", "stop"]
    standalone = past("container=lone", "{{.Type}} {{.Actor.Attributes.name}} {{.Action}}")
    assert standalone == [f"container lone {action}" for action in ("create", "attach", "start", "die", "destroy")]


@pytest.mark.long
def test_past_events_outlive_orchd_and_their_tasks(playground: Playground, docker: DockerCli) -> None:
    """After a restart, both commands tell of a crash once, and `orch events` has its output."""
    since = str(time.time())
    service = "{image: 'test:1', command: [sh, -c, 'seq 60; exit 3'], deploy: {restart_policy: {condition: none}}}"
    playground.deploy("crashed", f"services: {{web: {service}}}", "--detach")
    story = ("events", "--since", "10m", "--no-follow", "--filter", "stack=crashed")
    wait_for(lambda: "exit code 3" in playground.orch(*story).stdout, "the failure")
    playground.orch("stack", "rm", "crashed")
    playground.kill("orchd")
    playground.playground("start", "node-1", ok=False)
    told = wait_for(lambda: playground.orch(*story, ok=False).stdout, "the manager")
    assert told.count("release 1 deployed") == 1
    assert "failed on node-1: exit code 3\n" + "".join(f"    {number}\n" for number in range(11, 61)) in told
    window = ("events", "--since", since, "--until", str(time.time()), "--format", "{{.Type}} {{.Action}}")
    lines = wait_for(lambda: docker(*window, ok=False).stdout, "the gateway").splitlines()
    wanted = ["service create", "container start", "container die", "service remove"]
    assert [line for line in lines if line in wanted] == wanted


@pytest.mark.long
def test_docker_keeps_the_settings_for_routes(playground: Playground, docker: DockerCli) -> None:
    """Each setting is shown, survives ``docker swarm update`` and can be undone."""
    before, root = playground.info().cluster.spec, playground.file(docker("swarm", "ca").stdout, "root.pem")
    assert before.ingress == IngressConfig(acme_directory="off")
    settings = {
        "--acme-directory": "https://127.0.0.1:1/dir",
        "--acme-ca-file": root,
        "--acme-email": "admin@example.com",
        "--trusted-proxies": "10.0.0.0/8, 2001:db8::/32",
        "--ingress-constraint": "node.role==manager",
    }
    try:
        playground.orch("cluster", "update", "--access-log", *(f"{flag}={value}" for flag, value in settings.items()))
        docker("swarm", "update", "--task-history-limit", str(before.orchestration.task_history_limit))
        assert len(playground.info().cluster.spec.ingress.ListFields()) == 6
        shown = playground.orch("cluster", "info").stdout
        assert all(value in shown for value in settings.values() if value != root)
        assert "trusted proxy" in playground.orch("cluster", "update", "--trusted-proxies", "all", ok=False).stderr
    finally:
        playground.orch(
            "cluster", "update", "--no-access-log", *(f"{flag}=" for flag in settings), "--acme-directory=off"
        )
    assert playground.info().cluster.spec.ingress == before.ingress
