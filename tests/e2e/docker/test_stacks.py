"""``docker stack`` and ``orch deploy`` manage the same stacks, networks, secrets and configs."""

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import Playground, on_node, wait_for
from support.docker.clients import ApiClient, DockerCli
from support.docker.sample_stack import STACK


@pytest.fixture
def file(playground: Playground) -> Iterator[Path]:
    path = Path(playground.file(STACK))
    path.with_name("content").write_text("one")
    yield path
    playground.orch("stack", "rm", "both")
    playground.orch("volume", "rm", "both_data", ok=False)


def releases(playground: Playground) -> list[str]:
    return playground.orch("stack", "history", "-q", "both").stdout.split()


@pytest.mark.guarantee("Compose files and Docker tools work")
def test_orch_takes_over_from_docker(playground: Playground, docker: DockerCli, file: Path) -> None:
    """Redeploying with either tool changes nothing, and a deploy can directly follow ``docker stack rm``."""
    deploy = ("stack", "deploy", "--prune", "-c", str(file), "both")
    docker(*deploy)
    (task,) = playground.wait_running("both_web", 1)
    before = playground.services()["both_web"].spec
    docker(*deploy)
    assert releases(playground) == ["1"]
    output = playground.orch("deploy", "--stack", "both", str(file)).stdout
    assert str(playground.services()["both_web"].spec) == str(before)
    assert "Updating" not in output
    assert [each.id for each in playground.tasks("both_web")] == [task.id]
    (network,) = json.loads(docker("network", "inspect", "-v", "both_front").stdout)
    assert len(network["Containers"]) == len(network["Services"]["both_web"]["Tasks"]) == 1

    docker("stack", "rm", "both")
    assert "both" not in docker("stack", "ls").stdout + docker("network", "ls").stdout + docker("secret", "ls").stdout
    file.with_name("content").write_text("two")
    docker(*deploy)
    playground.wait_running("both_web", 1)
    assert playground.orch("exec", "both_web", "cat", "/run/secrets/key", "/page").stdout == "twotwo"
    assert releases(playground) == ["1"]


@pytest.mark.long
def test_docker_takes_over_from_orch(playground: Playground, each_docker: DockerCli, file: Path) -> None:
    """Docker's client redeploys, prunes and removes a stack whose secrets orch has rotated."""
    docker, deploy = each_docker, ("stack", "deploy", "--prune", "-c", str(file), "both")
    playground.orch("deploy", "--stack", "both", str(file))
    file.with_name("content").write_text("two")
    assert "cannot change" in docker(*deploy, ok=False).stderr
    playground.orch("deploy", "--stack", "both", str(file))
    before = playground.services()["both_web"].spec
    docker(*deploy)
    assert str(playground.services()["both_web"].spec) == str(before)
    assert releases(playground) == ["2", "1"]
    file.write_text(STACK.replace("idle:", "spare:"))
    docker(*deploy)
    assert releases(playground) == ["3", "2", "1"]
    wait_for(lambda: "both_idle" not in playground.services(), "the pruned service to go")

    docker("stack", "rm", "both")
    playground.orch("deploy", "--stack", "both", str(file))
    docker("stack", "rm", "--detach=false", "both")
    kinds = ("stack", "network", "secret", "config")
    wait_for(lambda: all("both" not in playground.orch(kind, "ls").stdout for kind in kinds), "the stack to go")


@pytest.mark.long
@pytest.mark.needs("docker-registry")
def test_both_tools_pin_a_registry_image_alike(
    playground: Playground, docker: DockerCli, file: Path, busybox: str
) -> None:
    """The tag, digest and platforms that Docker's client adds to an image are not a change."""
    with registry_on_first_node(playground, requires_login=False) as registry:
        on_node(playground.node, lambda: registry.push("both", "latest", busybox_image(busybox, "both")))
        file.write_text(STACK.replace("test:1", f"{registry.host}/both"))
        tools = (
            partial(docker, "stack", "deploy", "-c", str(file), "both"),
            partial(playground.orch, "deploy", "--detach", "--stack", "both", str(file)),
        )
        for first, second in (tools, tools[::-1]):
            first()
            playground.wait_running("both_web", 1)
            before = playground.services()["both_web"].spec
            for deploy in (second, first):
                deploy()
                assert str(playground.services()["both_web"].spec) == str(before)
            docker("stack", "rm", "both")


def test_networks_are_pruned_by_filter(playground: Playground, docker: DockerCli, api: ApiClient) -> None:
    """Both tools prune only the selected networks, and the predefined ones stay."""
    for name in ("pruned1", "pruned2"):
        docker("network", "create", "-d", "overlay", "--label", f"pruned={name}", name)
    assert api.request("POST", "/networks/create", {"Name": "pruned1"}).status == 409
    assert api.request("DELETE", "/networks/ingress").status == 403
    prune = ("network", "prune", "-f", "--filter", "label=pruned")
    assert not docker(*prune, "--filter", "until=1h").stdout + playground.orch(*prune, "--filter", "until=1h").stdout
    assert docker(*prune, "--filter", "label!=pruned=pruned2").stdout.split()[2:] == ["pruned1"]
    assert playground.orch(*prune).stdout == "pruned2\n"
    assert {item["Name"] for item in api.get("/networks", filters={"type": ["builtin"]})} == {"bridge", "host", "none"}


def test_a_predefined_network_does_not_stop_other_removals(playground: Playground, docker: DockerCli) -> None:
    """Both tools refuse to remove a predefined network, and still remove the other networks."""
    for tool in (docker, playground.orch):
        tool("network", "create", "-d", "overlay", "spare")
        result = tool("network", "rm", "host", "spare", ok=False)
        assert result.stdout == "spare\n"
        assert "predefined" in result.stderr.replace("-", "")


@pytest.mark.long
def test_a_limited_client_manages_only_its_own_stack(playground: Playground, docker: DockerCli, file: Path) -> None:
    """Docker's client works through an administrator's socket that is limited to a team."""
    service = {
        "image": "test:1",
        "stop_grace_period": "0s",
        "volumes": ["/var/run/docker.sock:/docker.sock"],
        "x-orch": {"docker_api": "deploy", "docker_api_team": "both"},
    }
    try:
        with playground.team("both"):
            playground.deploy("pipeline", json.dumps({"services": {"runner": service}}))
            (task,) = playground.wait_running("pipeline_runner", 1)
            root = Path(f"/proc/{task.status.container.pid}/root")
            stack = partial(docker, "-H", f"unix://{root}{(root / 'docker.sock').readlink()}", "stack")
            assert "does not belong to team" in stack("deploy", "-c", str(file), "other", ok=False).stderr
            for _ in range(2):
                stack("deploy", "-c", str(file), "both")
                playground.wait_running("both_web", 1)
                stack("deploy", "--prune", "-c", str(file), "both")
                assert releases(playground) == ["1"]
                assert stack("ls", "--format", "{{.Name}}").stdout == "both\n"
                stack("rm", "both")
    finally:
        playground.orch("stack", "rm", "pipeline")


def test_a_changed_network_is_reported(playground: Playground, api: ApiClient, docker: DockerCli) -> None:
    """Docker's client is made to send a network that exists. Its labels are applied, and other changes are named."""

    def deploy(network: str, service: str = "idle", *, ok: bool = True) -> str:
        services = f"services: {{{service}: {{image: 'test:1', deploy: {{replicas: 0}}}}}}"
        path = playground.file(f"{services}\nnetworks: {{default: {network}}}")
        return docker("stack", "deploy", "--resolve-image=never", "-c", path, "renet", ok=ok).stderr

    try:
        deploy("{}")
        assert "network" not in deploy("{labels: {team: red}}")
        assert api.get("/networks/renet_default")["Labels"]["team"] == "red"
        changed = deploy("{internal: true, ipam: {config: [{subnet: 10.77.0.0/24}]}}")
        assert "network renet_default is unchanged: internal, ipam of a network cannot change" in changed
        # The client prints no warning for a new service, which would be exposed without anybody knowing.
        refused = deploy("{internal: true}", "new", ok=False)
        assert "network renet_default is unchanged: internal of a network cannot change" in refused
        assert docker("stack", "services", "--format={{.Name}}", "renet").stdout.split() == ["renet_idle"]
        deploy("{}", "new")
    finally:
        assert "Removing network renet_default\n" in docker("stack", "rm", "renet").stdout


@pytest.mark.slow
def test_docker_keeps_a_schedule_that_is_a_label(playground: Playground, docker: DockerCli, file: Path) -> None:
    """The job waits for its time through deploys and updates. Without the label, it is an ordinary job and runs."""
    text = """
services:
  job: {image: "test:1", command: sleep 0, deploy: {mode: replicated-job, labels: {%s}}}
secrets: {key: {file: ./content}}
"""
    variable = "orch.secret_environment: KEY=both_key"
    deploy = ("stack", "deploy", "-c", str(file), "both")
    file.write_text(text % f"{variable}, orch.schedule: '0 25 * * *'")
    assert "bad hour" in docker(*deploy, ok=False).stderr
    file.write_text(text % f"{variable}, orch.schedule: '0 3,15 29 2 *,time_zone=Asia/Tokyo'")
    for command in (deploy, ("service", "update", "--env-add", "A=1", "both_job"), deploy):
        docker(*command)
        spec = playground.services()["both_job"].spec
        assert (spec.schedule.cron, spec.schedule.time_zone) == ("0 3,15 29 2 *", "Asia/Tokyo")
        assert spec.task.container.secret_env[0].secret_id
        assert not playground.tasks("both_job")
    file.write_text(text % variable)
    docker(*deploy)
    assert not playground.services()["both_job"].spec.HasField("schedule")
    wait_for(lambda: playground.tasks("both_job"), "the job to run")
