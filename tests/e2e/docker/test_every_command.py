"""The commands of docker 28 and 29 against a manager and a worker. The tasks of ``web`` run on the worker."""

import json
import os
import pty
import select
import signal
import subprocess
import termios
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from orch_model.templates.placeholders import container_id
from support.cluster.node_registry import registry_on_first_node
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import DockerCli
from support.images.registries import USER

pytestmark = pytest.mark.long

QUICK = "--stop-grace-period 0s --update-monitor 1ms --rollback-monitor 1ms"
STACK = """
services:
  app:
    image: test:1
    environment: [RELEASE]
    stop_grace_period: 0s
    secrets: [key]
    configs: [page]
    deploy: {update_config: {monitor: 1ms}}
secrets: {key: {file: stack.yml}}
configs: {page: {file: stack.yml}}
"""


def check(docker: DockerCli, script: str) -> None:
    """Runs lines of the form ``[!]COMMAND [=> TEXT IN THE OUTPUT]``. A command with ``!`` must fail."""
    failures = []
    for line in script.strip().splitlines():
        command, _, text = line.strip().partition(" => ")
        result = docker(*command.removeprefix("!").split(), ok=False, stdin="input")
        if bool(result.status) != command.startswith("!") or text not in result.stdout + result.stderr:
            failures.append(f"{line}: {result}")
    assert not failures, "\n".join(failures)


@dataclass
class LiveCommand:
    """A docker command that is running on a terminal."""

    process: subprocess.Popen[bytes]
    terminal: int
    unread: bytes = b""

    def expect(self, *texts: str) -> None:
        """Waits for each text in turn."""
        deadline_s = time.monotonic() + 20
        for text in map(str.encode, texts):
            while text not in self.unread:
                assert time.monotonic() < deadline_s, (text, self.unread)
                if select.select([self.terminal], [], [], 0.1)[0]:
                    self.unread += os.read(self.terminal, 65536)
            self.unread = self.unread.partition(text)[2]


@contextmanager
def live(docker: DockerCli, *words: str) -> Iterator[LiveCommand]:
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(ours, (31, 101))
    process = subprocess.Popen([docker.program, *words], stdin=theirs, stdout=theirs, stderr=theirs, env=docker.env)
    try:
        yield LiveCommand(process, ours)
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(theirs)


@pytest.fixture(scope="module", params=[28, 29], ids="docker-{}".format)
def version(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture(scope="module")
def manager(version: int, tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[DockerCli]:
    playground = Playground(f"verbs-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("verbs"), workers=1)
    docker = DockerCli(playground, version)
    with running_playground(playground, "--own-images"):
        build_test_image(playground, Path(busybox))
        uses = "--network net --secret key --config page --constraint node.role==worker"
        uses += " --label orch.listen_timeout=0"  # nothing listens on its published port
        script = f"""
            network create -d overlay --attachable net
            secret create key -
            config create page -
            service create --name web {QUICK} {uses} -p 8080:80 test:1 => converged
        """
        check(docker, script)
        yield docker


@pytest.fixture
def worker(manager: DockerCli, version: int) -> DockerCli:
    return DockerCli(manager.playground, version, node=2)


@pytest.fixture
def container(manager: DockerCli) -> str:
    return container_id(manager.playground.wait_running("web", 1)[0])


def test_cluster_objects(manager: DockerCli) -> None:
    """Lists and descriptions show the objects, and objects in use stay."""
    script = """
        version => 1.45
        info => Nodes: 2
        config ls => page
        config inspect page => aW5wdXQ=
        config inspect --pretty page => input
        secret ls => key
        secret inspect key => "Name": "key"
        !secret rm key => web
        network ls => ingress
        network ls --filter driver=overlay => net
        network inspect net => "Attachable": true
        network inspect -v net => "web"
        !network rm net => web
        node ls => Leader
        node ls --filter role=worker => node-2
        node inspect self => "Role": "manager"
        node inspect --pretty self => node-1
        node ps
        node ps self node-2 => web.1
        inspect web => TaskTemplate
        service inspect web => VirtualIPs
        service inspect --pretty web => PublishedPort = 8080
        !service inspect absent => no such service
        service ls => *:8080->80/tcp
        service ls --format json --filter name=web => "Replicas":"1/1"
        service ps web => node-2
        service ps --no-trunc --filter desired-state=running web => Running
    """
    check(manager, script)


def test_containers_from_both_nodes(manager: DockerCli, worker: DockerCli, container: str, tmp_path: Path) -> None:
    """A container is reachable through its own node and through a manager."""
    (tmp_path / "data").write_bytes(b"x" * 10**6)
    script = f"""
        container inspect {container} => "Running": true
        exec {container} cat /run/secrets/key => input
        exec -i {container} cat => input
        cp {tmp_path}/data {container}:/data
        cp {container}:/page - => input
        diff {container} => A /data
        top {container} => sleep
        stats --no-stream {container} => web.1
    """
    for docker in (manager, worker):
        check(docker, script)
        [details] = json.loads(docker("inspect", "--size", container).stdout)
        assert 10**6 <= details["SizeRw"] < details["SizeRootFs"]
    script = """
        ps => web.1
        ps -a --filter label=com.docker.swarm.service.name=web => web.1
        container ls --size => MB (virtual
        stats --no-stream => web.1
        system df => Containers
        system df -v => web.1
    """
    check(worker, script)


def test_live_streams(manager: DockerCli, worker: DockerCli, container: str) -> None:
    """Logs, statistics and terminal sizes arrive while the command runs."""
    for node, docker in enumerate((manager, worker)):
        with (
            live(docker, "logs", "-f", "--since", "1m", container) as logs,
            live(manager, "service", "logs", "--follow", "--tail", "5", "web") as service_logs,
            live(docker, "stats", "--format", "pids={{.PIDs}}.", container) as stats,
        ):
            for line in (f"first-{node}", f"second-{node}"):
                docker("exec", container, "sh", "-c", f"echo {line} > /proc/1/fd/1")
                logs.expect(line)
                service_logs.expect("@node-2", line)
            stats.expect(f"pids={1 + node}.")
            docker("exec", "-d", container, "sleep", "999")
            stats.expect(f"pids={2 + node}.")
        script = 'stty size; until [ "$(stty size)" = "40 120" ]; do sleep 0.1; done; exit 7'
        with live(docker, "exec", "-it", container, "sh", "-c", script) as shell:
            shell.expect("31 101")
            termios.tcsetwinsize(shell.terminal, (40, 120))
            wait_for(lambda: shell.process.send_signal(signal.SIGWINCH) or shell.process.poll(), "the new size")
            assert shell.process.returncode == 7
    check(manager, f"logs {container} => first-0 \n service logs web => second-1")


def test_live_events(manager: DockerCli, worker: DockerCli, container: str) -> None:
    """Commands, signals and cluster changes appear as they happen. The arguments of commands stay private."""
    since = ("events", "--since", str(time.time()))
    with live(worker, *since) as local, live(manager, *since) as cluster:
        manager("exec", container, "sh", "-c", "exit 3", ok=False)
        local.expect(f"exec_create: sh {container}", f"exec_start: sh {container}", "exec_die", "execID=", "exitCode=3")
        manager("kill", "-s", "CONT", container)
        local.expect("container kill", "signal=18")
        manager("node", "update", "--label-add", "zone=a", "node-2")
        cluster.expect("node update")
    assert "exec_die" in worker(*since, "--until", str(time.time())).stdout


def test_services(manager: DockerCli) -> None:
    """Changes converge, and a second rollback does not undo the first."""
    image = "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} api"
    script = f"""
        tag test:1 test:2
        !service create --name web test:1 => has this name
        service create --name api {QUICK} test:1 => converged
        service create --name all {QUICK} --mode global test:1 => converged
        service create --name job --mode global-job test:1 true => complete
        service ls => 2/2 completed
        service scale api=2 => converged
        service update --image test:2 api
        service inspect --pretty api => completed
        service rollback api
        {image} => test:1
        !service rollback api => rolled back already
        service update --force -d api
        service rm api all job
    """
    check(manager, script)


def test_stacks(manager: DockerCli) -> None:
    """A stack is deployed, changed, listed and removed."""
    path = manager.playground.file(STACK)
    for release in "12":
        manager("stack", "deploy", "--detach=false", "--prune", "-c", path, "shop", env={"RELEASE": release})
    script = """
        stack ls => shop
        stack services shop => 1/1
        stack ps shop => Shutdown
        stack rm --detach=false shop => Removing network shop_default
    """
    check(manager, script)


def test_standalone_containers_and_prune(manager: DockerCli, worker: DockerCli) -> None:
    """A container goes through its life cycle, and a prune removes only what is unused."""
    with live(manager, "run", "--rm", "-it", "test:1", "stty", "size") as command:
        command.expect("31 101")
    manager("run", "-dit", "--name", "solo", "test:1", "sh")
    with live(manager, "attach", "solo") as command:
        os.write(command.terminal, b"echo $((6 * 7))th\n")
        command.expect("42th")
    script = """
        run --rm test:1 echo hello => hello
        run --rm -i test:1 cat => input
        network create spare
        network connect spare solo
        network inspect spare => solo
        network disconnect spare solo
        stop -t 0 solo
        start solo
        restart -t 0 solo
        kill solo
        wait solo => 137
        update --restart always solo => solo
        rename solo other
        rm other
        run --name exited test:1 true
        system prune -f --volumes => spare
        !container inspect exited => No such container
        network inspect net
    """
    check(manager, script)
    check(worker, "system prune -af => Total reclaimed \n ps => web.1")


@pytest.mark.needs("docker-registry")
def test_images_and_volumes(manager: DockerCli, worker: DockerCli, tmp_path: Path) -> None:
    """Images move between nodes and a registry, and a service's creator learns of a doubtful image."""
    with registry_on_first_node(manager.playground, requires_login=True) as registry:
        name = f"{registry.host}/app"
        script = f"""
            !login -u {USER[0]} --password-stdin {registry.host}
            login -u {USER[0]} -p {USER[1]} {registry.host} => Succeeded
            tag test:1 {name}
            push {name} => digest: sha256:
            image rm {name} => Untagged
            pull {name} => Digest: sha256:
            !pull {name}:absent => absent
            image ls --digests --filter reference={name} => sha256:
            save -o {tmp_path}/saved.tar test:1
        """
        check(manager, script)
    script = f"""
        load -i {tmp_path}/saved.tar => test:1
        image ls => test
        image inspect test:1 => RootFS
        image history test:1 => COPY
        volume create data
        volume ls => data
        volume inspect data => Mountpoint
        volume rm data
    """
    for docker in (manager, worker):
        check(docker, script)
    worker("import", f"{tmp_path}/saved.tar", "127.0.0.1:1/doubtful:1")
    check(manager, "service create -d --replicas 0 127.0.0.1:1/doubtful:1 true => from worker node-2")


@pytest.mark.embedded
def test_node_commands_need_no_quorum(manager: DockerCli) -> None:
    """A manager that has lost its quorum still serves its own containers."""
    playground = manager.playground
    manager("run", "-d", "--name", "survivor", "test:1", "sh", "-c", "echo alive; sleep 999")
    manager("node", "promote", "node-2")
    wait_for(lambda: "Reachable" in manager("node", "ls").stdout, "the second manager", 60)
    playground.freeze(2, "manager")
    try:
        wait_for(lambda: manager("node", "ls", ok=False).status, "the loss of the quorum", 60)
        script = """
            ps => survivor
            logs survivor => alive
            exec -i survivor cat => input
            images => test
            volume ls
            !rm -f survivor => no leader
        """
        check(manager, script)
    finally:
        playground.thaw(2, "manager")
        wait_for(lambda: manager("rm", "-f", "survivor", ok=False).status == 0, "the quorum", 60)
        manager("node", "demote", "node-2")
        wait_for(lambda: len(playground.info().members) == 1, "the demotion", 60)


def test_membership(manager: DockerCli, worker: DockerCli) -> None:
    """Settings change, and the worker leaves, founds its own cluster and joins again."""
    address = manager.playground.info().members[0].address
    old_token = manager("swarm", "join-token", "-q", "worker").stdout.strip()
    script = f"""
        swarm join-token worker => docker swarm join --token
        swarm join-token --rotate worker => rotated
        !swarm join --token {old_token} {address} => already
        swarm update --task-history-limit 3
        !swarm unlock => not locked
        !swarm unlock-key => no unlock key
        swarm update --autolock=true => ORCHKEY
        swarm unlock-key => ORCHKEY
        swarm update --autolock=false
        swarm ca => BEGIN CERTIFICATE
        swarm ca --rotate => BEGIN CERTIFICATE
        node update --availability drain node-2
        node update --availability active node-2
        !swarm leave => --force
        !node rm node-1 => manager
    """
    check(manager, script)
    script = f"""
        swarm leave => left
        info => Swarm: inactive
        !node ls => not a swarm manager
        !service ls => not a swarm manager
        !stack deploy -c {manager.playground.file(STACK)} shop => not a swarm manager
        !swarm join --token {old_token} {address} => token
        swarm init => is now a manager
        swarm leave --force => left
    """
    check(worker, script)
    manager("node", "rm", "--force", "node-2")
    worker("swarm", "join", "--token", manager("swarm", "join-token", "-q", "worker").stdout.strip(), address)
