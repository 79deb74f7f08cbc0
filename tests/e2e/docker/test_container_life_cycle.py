"""Names, ports, state, health and restart policies of standalone containers behave as in Docker."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, DockerCli

pytestmark = pytest.mark.long
SLEEPER = ("--init", "test:1", "sleep", "600")
SERVER = ("--init", "test:1", "httpd", "-f", "-h", "/etc")


@pytest.fixture(autouse=True)
def remove_containers(docker: DockerCli) -> Iterator[None]:
    yield
    if left := docker("ps", "-aq", "--filter=is-task=false").stdout.split():
        docker("rm", "-fv", *left)
    docker("network", "rm", "standalone", "life", ok=False)


def inspect(docker: DockerCli, name: str) -> Any:
    return json.loads(docker("container", "inspect", name).stdout)[0]


def state(docker: DockerCli, name: str) -> Any:
    return inspect(docker, name)["State"]


def test_rename(docker: DockerCli, playground: Playground) -> None:
    """A container keeps running under its new name, which resolves. The old name is free, and a taken one refused."""
    docker("network", "create", "life")
    docker("run", "-d", "--name=old", "--network=life", *SERVER)
    docker("create", "--name=" + "x" * 100, "--network=life", *SLEEPER)
    before = inspect(docker, "old")
    docker("rename", "old", "www.example.test")
    after = inspect(docker, before["Id"])
    assert (after["Name"], after["State"]) == ("/www.example.test", before["State"])
    fetch = ("run", "--rm", "--network=life", "test:1", "wget", "-qO-", "www.example.test/hostname")
    assert docker(*fetch).stdout.strip() == before["Id"][:12]
    assert "is already in use by container" in docker("rename", "x" * 100, "www.example.test", ok=False).stderr
    assert "not a valid container name" in docker("rename", "x" * 100, "a/b", ok=False).stderr
    docker("start", "x" * 100)
    docker("stop", "x" * 100)
    playground.orch("rename", "x" * 100, "old")
    assert state(docker, "old")["Status"] == "exited"
    names = "--format={{.Action}} {{.Actor.Attributes.oldName}} {{.Actor.Attributes.name}}"
    events = ("events", "--since=1", "--until=0s", "--filter=event=rename", names)
    wait_for(lambda: "rename /old www.example.test" in docker(*events).stdout, "the event")


def test_ports_and_addresses_are_taken_at_the_start(docker: DockerCli, api: ApiClient, playground: Playground) -> None:
    """Containers can be created with the same port or address. One at a time runs, and services are kept out too."""
    docker("network", "create", "--subnet=10.213.0.0/24", "life")
    for name in ("one", "two"):
        docker("create", f"--name={name}", "--network=life", "--ip=10.213.0.9", "-p", "18451:80", *SERVER)
    docker("start", "two")
    assert "port is already allocated" in docker("start", "one", ok=False).stderr
    assert [api.request("POST", f"/containers/one/{verb}").status for verb in ("start", "restart")] == [500, 500]
    assert state(docker, "one")["Status"] == "created"
    refused = docker("run", "--rm", "--name=three", "--network=life", "--ip=10.213.0.9", *SLEEPER, ok=False)
    assert (refused.status, "10.213.0.9" in refused.stderr) == (125, True), refused
    assert "three" not in docker("ps", "-a").stdout
    service = ("service", "create", "-d", "--name=rival", "-p", "18451:80", *SERVER)
    assert "is published by" in docker(*service, ok=False).stderr
    docker("stop", "two")
    docker("start", "one")
    assert f"10.213.0.9\t{inspect(docker, 'one')['Id'][:12]}" in playground.get(18451, "/hosts")
    docker("stop", "one")
    docker(*service)
    playground.wait_running("rival", 1)
    assert "port is already allocated" in docker("start", "one", ok=False).stderr
    playground.orch("service", "rm", "rival")
    docker("start", "one")


def test_state_spans_runs(docker: DockerCli, playground: Playground) -> None:
    """A crash loop is listed as restarting with its exit code, and a stop leaves the last exit."""
    docker("run", "-d", "--name=loop", "--restart=always", "test:1", "sh", "-c", "exit 3")
    created = inspect(docker, "loop")["Created"]
    wait_for(lambda: inspect(docker, "loop")["RestartCount"] >= 4, "four restarts", 40)
    listing = ("ps", "--filter=status=restarting", "--format={{.Names}} {{.Status}}")
    wait_for(lambda: docker(*listing).stdout.startswith("loop Restarting (3)"), "the state")
    wait_for(lambda: "Restarting" in playground.orch("ps", "loop").stdout, "the state in orch ps")
    assert "loop" in docker("ps").stdout
    assert "is running" in docker("rm", "loop", ok=False).stderr
    docker("stop", "loop")
    found = inspect(docker, "loop")
    assert (found["Created"], found["HostConfig"]["RestartPolicy"]["Name"]) == (created, "always")
    assert (found["State"]["Status"], found["State"]["ExitCode"]) == ("exited", 3)
    assert created < found["State"]["StartedAt"] <= found["State"]["FinishedAt"]


def test_drain_spares_containers(docker: DockerCli, playground: Playground) -> None:
    """A drain neither stops nor waits for a container with a volume, and the node still starts containers."""
    node = playground.node.hostname
    docker("run", "-d", "--name=stays", "-v", "stays:/data", *SLEEPER)
    before = state(docker, "stays")
    try:
        playground.orch("node", "drain", "--move-volumes", node)
        assert docker("run", "--rm", "-v", "stays:/data", "test:1", "echo", "ok").stdout == "ok\n"
        assert "drained" in playground.orch("run", "--rm", "test:1", "true", ok=False).stderr
        assert state(docker, "stays") == before
        docker("restart", "stays")
    finally:
        playground.orch("node", "activate", node)
        docker("rm", "-f", "stays")
        docker("volume", "rm", "stays")


def test_health_is_only_reported(docker: DockerCli, playground: Playground) -> None:
    """An unhealthy container keeps running and serving, and can recover."""
    check = ("--health-cmd=ls /ready", "--health-interval=200ms", "--health-retries=2")
    docker("run", "-d", "--name=sick", "-p", "18452:80", *check, *SERVER)
    wait_for(lambda: state(docker, "sick")["Health"]["Status"] == "unhealthy", "the failure")
    assert playground.get(18452, "/hostname")
    docker("exec", "sick", "touch", "/ready")
    wait_for(lambda: state(docker, "sick")["Health"]["Status"] == "healthy", "the recovery")
    events = ("events", "--since=1", "--until=0s", "--filter=container=sick", "--format={{.Action}}")
    wait_for(
        lambda: "health_status: unhealthy\n" in (actions := docker(*events).stdout) and "status: healthy" in actions,
        "the events",
    )


def test_stop_signal_suspends_the_restart_policy(docker: DockerCli) -> None:
    """After ``kill`` with the stop signal, a container stays stopped. The next start restores the policy."""
    docker("run", "-d", "--name=signalled", "--restart=unless-stopped", *SLEEPER)
    docker("kill", "-s", "TERM", "signalled")
    assert docker("wait", "signalled").stdout == "143\n"
    assert state(docker, "signalled")["Status"] == "exited"
    docker("start", "signalled")
    docker("kill", "-s", "USR1", "signalled")
    wait_for(lambda: inspect(docker, "signalled")["RestartCount"] == 1, "the restart")


def test_update(docker: DockerCli) -> None:
    """Limits and the restart policy change before the start, without a restart, and after the exit."""
    docker("create", "--name=tuned", "-m", "32m", *SLEEPER)
    for memory_mib, before, after in ((48, "ps", "start"), (64, "ps", "top"), (80, "stop", "start")):
        docker(before, *(["tuned"] if before == "stop" else []))
        docker("update", "-m", f"{memory_mib}m", "--pids-limit=50", "tuned")
        docker(after, "tuned")
        assert inspect(docker, "tuned")["HostConfig"]["Memory"] == memory_mib << 20
        assert f"/ {memory_mib}MiB" in docker("stats", "--no-stream", "--format={{.MemUsage}}", "tuned").stdout
    docker("update", "--restart=on-failure:1", "tuned")
    docker("kill", "-s", "USR1", "tuned")
    wait_for(lambda: (each := inspect(docker, "tuned"))["RestartCount"] and each["State"]["Pid"], "the restart")


def test_port_of_another_program(docker: DockerCli, playground: Playground) -> None:
    """A port that a program on the node uses fails the start, and not the creation."""
    docker("run", "-d", "--name=program", "--network=host", *SERVER, "-p", "18453")
    playground.get(18453, "/hostname")
    docker("create", "--name=late", "--restart=always", "-p", "18453:80", *SERVER)
    assert "is in use by" in docker("start", "late", ok=False).stderr
    assert state(docker, "late")["Status"] == "created"
    docker("stop", "program")
    docker("start", "late")


def test_the_network_none_can_be_reconnected(docker: DockerCli) -> None:
    """Tools that recreate a container disconnect and connect each network that inspect lists."""
    docker("create", "--name=one", "--network=none", *SLEEPER)
    docker("network", "disconnect", "-f", "none", "one")
    docker("network", "connect", "none", "one")
    docker("start", "one")
    assert list(inspect(docker, "one")["NetworkSettings"]["Networks"]) == ["none"]
    docker("create", "--name=two", *SLEEPER)
    assert docker("network", "connect", "none", "two", ok=False).status


def test_events_of_restart_kill_and_stop(docker: DockerCli) -> None:
    """Each command has Docker's events, and a later start is not a restart."""
    container = docker("run", "-d", *SLEEPER).stdout.strip()
    for command in ("restart", "kill", "restart", "stop", "start", "rm -f"):
        docker(*command.split(), container)
    events = ("events", "--since=1", "--until=0s", "--filter=type=container", f"--filter=container={container}")
    wait_for(lambda: "destroy" in docker(*events).stdout, "the last event")
    assert docker(*events, "--format={{.Action}}").stdout.split() == [
        *("create", "start"),
        *("kill", "die", "stop", "start", "restart"),
        *("kill", "die"),
        *("start", "restart"),
        *("kill", "die", "stop"),
        "start",
        *("kill", "die", "destroy"),
    ]


def test_status_lists_an_unhealthy_container(docker: DockerCli, playground: Playground) -> None:
    """It is a problem until it recovers."""
    docker("run", "-d", "--name=sick", "--health-cmd=cat /well", "--health-interval=200ms", *SLEEPER)
    wait_for(lambda: "sick fails its health check" in playground.orch("status", ok=False).stdout, "the problem")
    docker("exec", "sick", "touch", "/well")
    wait_for(lambda: "sick" not in playground.orch("status", ok=False).stdout, "the recovery")


def test_runc_names_the_default_runtime(docker: DockerCli, api: ApiClient) -> None:
    """Clients and Compose files ask for Docker's default runtime by name."""
    docker("run", "--name=named", "--runtime=runc", "test:1", "true")
    api.request("POST", "/containers/create?name=from-python", {"Image": "test:1", "Cmd": ["true"], "Runtime": "runc"})
    assert [inspect(docker, name)["HostConfig"]["Runtime"] for name in ("named", "from-python")] == ["runc", "runc"]
