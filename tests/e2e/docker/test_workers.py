"""The Docker API on a worker, and across changes of a node's role and membership."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from orch_model.templates.placeholders import container_id, docker_id
from orch_proto import control_pb2 as control
from orch_proto import node_pb2 as calls
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.daemon_pb2 import LeaveClusterRequest
from orch_proto.daemon_pb2_grpc import DaemonStub
from orch_proto.types_pb2 import OBJECT_KIND_TASK
from orch_rpc.callers import UserRole, act_as
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import ApiClient, DockerCli, task_socket

pytestmark = pytest.mark.long

STACK = """
services:
  web: &web
    image: test:1
    command: sh -c 'echo hello; exec sleep 999'
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname == node-2]}}
"""
ALLOWED = """
  tool: {<<: *web, cap_add: [CHOWN]}
  proxy: {<<: *web, volumes: ["/var/run/docker.sock:/docker.sock"]}
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager, and a worker that runs the stacks shop and blog."""
    playground = Playground(f"pair-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("pair"), workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("team", "create", "shop", "--allow=cap:CHOWN", "--force")
        playground.deploy("shop", STACK + ALLOWED)
        playground.deploy("blog", STACK)
        yield playground


def test_worker_builds(pair: Playground) -> None:
    """The worker's daemon serves the build."""
    worker = DockerCli(pair, node=2)
    worker("build", "-t", "there:1", "-", stdin="FROM test:1\nRUN touch /built\n", env={"DOCKER_BUILDKIT": "0"})
    worker("rmi", "there:1")


def test_worker_answers_buildx(pair: Playground) -> None:
    """Its daemon builds for buildx too, and keeps a build for a registry instead of looking for another node."""
    worker = DockerCli(pair, node=2, plugins=("buildx",))
    dockerfile = "FROM test:1\nRUN grep node /etc/hosts\n"
    worker("build", "--add-host", "node:host-gateway", "-t", "there:1", "-", stdin=dockerfile)
    worker("rmi", "there:1")
    push = ("--push", "--platform", "linux/amd64,linux/arm64", "-t", "localhost:1/there")
    assert "exporting to image" in worker("build", *push, "-", stdin="FROM scratch\nLABEL a=b\n", ok=False).stderr


def test_worker_enforces_roles_and_teams(pair: Playground) -> None:
    """A member enters only the team's tasks, readers enter none, and denials are logged."""
    ids = {task.service_name: task.id for task in pair.running()}
    owner, reader = act_as("dave", UserRole.DEPLOY, "shop"), act_as("rita", UserRole.READ)
    with grpc.insecure_channel(f"unix:{pair.node_layout(2).daemon_socket}") as channel:
        stub, daemon = ControlStub(channel), DaemonStub(channel)

        def enter(service: str, user: tuple[tuple[str, bytes], ...]) -> calls.RelayOutput:
            start = control.ExecStart(target=ids[service], call=calls.ExecCall(command=["sh", "-c", "exit 3"]))
            return list(stub.Exec(iter([control.ExecRequest(start=start)]), metadata=user))[-1]

        own = {ids["shop_web"], ids["shop_tool"], ids["shop_proxy"]}
        assert {
            item.task.id for item in stub.List(control.ListRequest(kind=OBJECT_KIND_TASK), metadata=owner).objects
        } == own
        events = list(daemon.ContainerEvents(control.ObjectEventsRequest(), metadata=owner))
        assert {event.id for event in events if event.kind == OBJECT_KIND_TASK} == own
        assert "blog" not in str(events)
        stats = stub.CallNodes(
            control.CallNodesRequest(call=calls.NodeCall(task_stats=calls.TaskStatsCall())), metadata=owner
        )
        assert {item.task_id for item in stats.answers[0].result.task_stats.stats} == own
        watch = stub.Watch(control.WatchRequest(kinds=[OBJECT_KIND_TASK]), metadata=owner, timeout=60)
        assert {next(watch).object.task.id for _ in range(4)} == {*own, ""}
        DockerCli(pair, node=2)("pause", docker_id(ids["shop_tool"]))
        assert any(event.object.task.status.paused for event in watch)
        DockerCli(pair, node=2)("unpause", docker_id(ids["shop_tool"]))
        for service in ("shop_web", "shop_tool", "shop_proxy"):
            assert enter(service, owner).result.exit_code == 3
        load = control.SendToNodeStart(call=calls.RelayCall(image_load=calls.ImageLoadCall()))
        for hidden in (
            lambda: enter("blog_web", owner),
            lambda: list(stub.Logs(control.LogsRequest(targets=[ids["blog_web"]]), metadata=owner)),
        ):
            with pytest.raises(grpc.RpcError, match=r"(?s)NOT_FOUND.*does not belong to your team"):
                hidden()
        for attempt in (
            lambda: enter("shop_web", act_as("dora", UserRole.DEPLOY)),
            lambda: enter("shop_web", reader),
            lambda: list(stub.SendToNode(iter([control.SendToNodeRequest(start=load)]), metadata=owner)),
            lambda: daemon.LeaveCluster(LeaveClusterRequest(), metadata=owner),
        ):
            with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
                attempt()
    assert "user rita (read)" in pair.node_layout(2).log_file.read_text()
    wait_for(lambda: "user rita (read)" in _audit_log(pair, "Node/Request"), "the worker's report")


def _audit_log(pair: Playground, method: str) -> str:
    return pair.orch("events", "--audit", "--no-follow", "--format=json", f"--filter=method={method}").stdout


def test_denial_on_a_task_socket_is_audited(pair: Playground) -> None:
    """A request that a worker's gateway denies appears in the cluster's audit log."""
    (task,) = pair.running("shop_proxy")
    client = ApiClient(task_socket(task.id))
    assert client.request("DELETE", "/volumes/precious").status == 403
    wait_for(lambda: "DELETE /volumes/precious" in _audit_log(pair, "Node/Request"), "the worker's report")


def test_worker_may_log_in_for_a_base_image(pair: Playground, tmp_path: Path) -> None:
    """A relayed build grants the registry in its Dockerfile. A local build on the worker does not."""

    def was_denied() -> bool:
        return any(
            "127.0.0.1:1/base" in line and "denied" in line for line in _audit_log(pair, "BuildLogin").splitlines()
        )

    (tmp_path / "Dockerfile").write_text("FROM 127.0.0.1:1/base\n")
    assert "127.0.0.1:1" in pair.orch("build", "--node", "node-2", str(tmp_path), ok=False).stderr
    assert not was_denied()
    pair.orch("build", str(tmp_path), node=2, ok=False)
    assert was_denied()


def test_worker_says_how_to_run_a_container(pair: Playground) -> None:
    """Refusals name the command that does the job, and `orch info` tells scripts that the node is a worker."""
    docker = DockerCli(pair, node=2)
    assert "orch run --node node-2" in docker("run", "test:1", ok=False).stderr
    host = f"unix://{pair.node_layout(2).daemon_socket.with_name('manager.sock')}"
    template = "{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}"
    assert pair.orch("--host", host, "info", "-f", template).stdout == "active false\n"


def test_templates_have_the_name_that_the_cluster_uses(tmp_path: Path, busybox: str) -> None:
    """A renamed node expands its new name, although its host keeps the old one, and remembers it without a manager."""
    own = Playground(f"named-{os.getpid()}", unique_subnet(4), tmp_path, workers=1)
    with running_playground(own):
        build_test_image(own, Path(busybox))
        own.orch("node", "update", "--hostname", "renamed", "node-2")
        own.deploy("shop", STACK.replace("node-2", "renamed") + "    environment: {NAME: '{{.Node.Hostname}}'}")
        docker, task = DockerCli(own, node=2), container_id(own.running("shop_web")[0])[:12]
        assert docker("exec", task, "sh", "-c", "echo $NAME").stdout == "renamed\n"
        own.power_off(1)
        own.kill("orchd", 2)
        own.playground("start", "node-2", ok=False)
        wait_for(lambda: task in docker("ps", ok=False).stdout, "the adopted container")
        docker("kill", task)
        (new,) = wait_for(lambda: set(docker("ps", "-q").stdout.split()) - {task}, "the replacement")
        assert docker("exec", new, "sh", "-c", "echo $NAME").stdout == "renamed\n"


def test_worker_serves_its_containers_without_a_manager(pair: Playground) -> None:
    """Lists, logs, exec, stats, images and events need no manager, even after orchd has restarted."""
    docker, task = DockerCli(pair, node=2), container_id(pair.running("shop_web")[0])[:12]
    past = ("events", "--since=1", "--until=0s", f"--filter=container={task}", "--format={{.Action}}")
    pair.freeze(1, "manager")
    try:
        pair.kill("orchd", 2)
        pair.playground("start", "node-2", ok=False)
        wait_for(lambda: task in docker("ps", ok=False).stdout, "the adopted container")
        assert docker(*past).stdout.split()[:2] == ["create", "start"]
        since = str(time.time())
        assert "not a swarm manager" in docker("node", "ls", ok=False).stderr
        assert docker("logs", task).stdout == "hello\n"
        assert docker("exec", "-i", task, "cat", stdin="x" * 10**6).stdout == "x" * 10**6
        assert "shop_web" in docker("stats", "--no-stream").stdout
        assert "test:1" in docker("images").stdout
        docker("volume", "create", "maybe-diverged")
        assert "this node has no leader" in docker("volume", "rm", "maybe-diverged", ok=False).stderr
        docker("save", "-o", str(pair.folder / "test.tar"), "test:1")
        docker("load", "-i", str(pair.folder / "test.tar"))
        command = [str(docker.program), "events", "--since", since, "--until", "-1m", "--format", "{{.Action}}"]
        command += ["--filter", "type=container"]
        with subprocess.Popen(command, env=docker.env, stdout=subprocess.PIPE, text=True) as events:
            assert events.stdout is not None
            docker("kill", task)
            actions = [events.stdout.readline().strip() for _ in range(7)]
            events.kill()
        assert actions == ["exec_create: cat", "exec_start: cat", "exec_die", "kill", "die", "create", "start"]
    finally:
        pair.thaw(1, "manager")
        pair.recover()
    wait_for(lambda: not docker("volume", "rm", "maybe-diverged", ok=False).status, "the removal with a leader")


def test_docker_administers_the_cluster(pair: Playground) -> None:
    """Settings, rotations, roles, leaving, locking and joining work, and the API follows the node's role."""
    first, second = DockerCli(pair, 28), DockerCli(pair, node=2)
    api = ApiClient(pair.node_layout(2).docker_socket)

    def wait_for_state(state: str) -> None:
        wait_for(lambda: api.request("GET", "/_ping").headers["Swarm"] == state, state, 60)

    first("swarm", "update", "--task-history-limit", "3", "--cert-expiry", "48h")
    assert pair.info().cluster.spec.orchestration.task_history_limit == 3
    root = first("swarm", "ca").stdout
    first("swarm", "ca", "--rotate", "-q")
    assert first("swarm", "ca").stdout != root
    first("node", "update", "--label-add", "zone=a", "--role", "manager", "node-2")
    wait_for_state("active/manager")
    wait_for(lambda: "Reachable" in second("node", "ls", "-f", "node.label=zone=a", ok=False).stdout, "the new manager")
    first("node", "demote", "node-2")
    wait_for_state("active/worker")
    second("swarm", "leave")
    wait_for_state("inactive")
    assert second("ps", "-q").stdout == ""
    first("node", "rm", "--force", "node-2")

    assert "ORCHKEY" in second("swarm", "init", "--autolock").stdout
    key = second("swarm", "unlock-key", "-q").stdout
    pair.kill("manager", 2)
    wait_for_state("locked")
    assert "it is locked" in second("stack", "deploy", "-c", str(pair.file(STACK)), "shop", ok=False).stderr
    second("swarm", "unlock", stdin=key)
    assert second("swarm", "unlock-key", "--rotate", "-q").stdout != key
    second("swarm", "update", "--autolock=false")
    second("swarm", "init", "--force-new-cluster")
    second("swarm", "leave", "--force")

    old, new = (first("swarm", "join-token", "-q", *flags, "worker").stdout.strip() for flags in ([], ["--rotate"]))
    address = pair.info().members[0].address
    assert second("swarm", "join", "--token", old, address, ok=False).status == 1
    assert "as a worker" in second("swarm", "join", "--token", new, address).stdout
