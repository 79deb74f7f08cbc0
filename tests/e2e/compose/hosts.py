"""Runs a project under Docker Compose on a dockerd, or under orch on a playground. Both have the same methods."""

import os
import signal
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from orch_playground import power
from orch_playground.cleanup import remove_cgroups
from orch_playground.layout import NodeLayout
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_ASSIGNED, TASK_STATE_RUNNING
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.docker.clients import CACHE, installed_client

LIMIT_S = 180
_PLAN_HAS_CHANGES = 1

# The unpacked packages supply runc and iptables. dockerd may change only the settings of its own network namespace.
_DOCKERD = f"""
mount --bind -o ro /proc/sys/kernel /proc/sys/kernel
for hidden in /run /opt /sys/kernel/security; do [ ! -d $hidden ] || mount -t tmpfs hidden $hidden; done
mount -t overlay -o lowerdir={CACHE}/firewalls/usr:/usr usr /usr
ip link set lo up
PATH={CACHE}/dockerd-26/bin:/usr/sbin:/usr/bin exec dockerd "$@"
"""
# The client finds the project in a directory that is empty for everyone else, including the nodes.
_LAPTOP = 'mount --bind "$1" "$2" && cd "$2" && shift 2 && exec "$@"'


class Server(NamedTuple):
    """A machine on which ports are published."""

    address: str
    network_namespace: Path


def run(
    *command: str | Path,
    env: dict[str, str],
    cwd: Path | None = None,
    stdin: bytes = b"",
    statuses: tuple[int, ...] = (0,),
) -> str:
    """Runs a command that must exit with one of `statuses`, and returns all its output."""
    result = subprocess.run(
        command,
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=env,
        cwd=cwd,
        timeout=LIMIT_S,
        check=False,
    )
    output = result.stdout.decode()
    assert result.returncode in statuses, f"{' '.join(map(str, command))[-300:]}:\n{output}"
    return output


class Compose:
    """Docker Compose, and a dockerd with its own network, mount and PID namespaces."""

    def __init__(self, folder: Path) -> None:
        if not (CACHE / "firewalls").exists():
            pytest.skip("runc and iptables are missing: run tests/scripts/install-firewalls.sh")
        installed_client("dockerd-26")
        self._client = installed_client("docker-28")
        self._folder = folder
        self._name = f"compose-{os.getpid()}"
        self._subnet = unique_subnet(5).removesuffix(".0/24")
        self._env = {"PATH": os.environ["PATH"], "HOME": str(folder), "DOCKER_HOST": f"unix://{folder}/socket"}
        plugins = folder / ".docker/cli-plugins"
        plugins.mkdir(parents=True)
        for plugin in ("docker-compose", "docker-buildx"):
            (plugins / plugin).symlink_to(installed_client("compose", plugin))

    def boot(self) -> None:
        namespaces = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
        options = f"--data-root {self._folder}/data --host {self._env['DOCKER_HOST']} --cgroup-parent /{self._name}"
        options += " --exec-opt native.cgroupdriver=cgroupfs"
        with (self._folder / "dockerd.log").open("a") as log:
            command = [*namespaces, "sh", "-ec", _DOCKERD, "dockerd", *options.split()]
            self._daemon = subprocess.Popen(command, stdout=log, stderr=log)
        wait_for(self._answers, f"dockerd, whose log is in {self._folder}", LIMIT_S, pause_s=0.2)
        cable = f"""
            ip link add {self._name} up type veth peer name eth0 netns {self._daemon.pid}
            ip address add {self._subnet}.1/24 dev {self._name}
            nsenter --target {self._daemon.pid} --net ip address add {self._subnet}.2/24 dev eth0
            nsenter --target {self._daemon.pid} --net ip link set eth0 up
        """
        run("sh", "-ec", cable, env=self._env)

    def _answers(self) -> bool:
        assert self._daemon.poll() is None, (self._folder / "dockerd.log").read_text()[-2000:]
        return (
            subprocess.run([self._client, "version"], env=self._env, capture_output=True, check=False).returncode == 0
        )

    def shut_down(self) -> None:
        """Stops dockerd as systemd would. The containers cannot outlive its PID namespace."""
        pid = self._daemon.pid
        try:
            run("ip", "link", "delete", self._name, env=self._env)
            os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGTERM)
            self._daemon.wait(LIMIT_S)
        finally:
            self._daemon.kill()
            self._daemon.wait()
            remove_cgroups(f"/{self._name}")

    def _docker(self, *words: str, cwd: Path | None = None, stdin: bytes = b"") -> str:
        return run(self._client, *words, env=self._env, cwd=cwd, stdin=stdin)

    def servers(self) -> list[Server]:
        return [Server(f"{self._subnet}.2", Path(f"/proc/{self._daemon.pid}/ns/net"))]

    def load(self, images: bytes) -> None:
        self._docker("load", stdin=images)

    def plan(self, _project: Path) -> str:
        return ""

    def up(self, project: Path) -> None:
        self._docker("compose", "up", "--detach", "--build", "--remove-orphans", cwd=project)

    def restart(self, project: Path, services: list[str]) -> None:
        self._docker("compose", "restart", *services, cwd=project)

    def reboot(self) -> None:
        """Reboots the server, and starts what ran before. That is the self-healing that orch adds to Compose."""
        running = self._docker("ps", "--quiet").split()
        self.shut_down()
        self.boot()
        self._docker("start", *running)

    def down(self, project: Path) -> None:
        self._docker("compose", "down", "--volumes", "--remove-orphans", "--timeout", "0", cwd=project)

    def containers(self, project: Path) -> dict[str, str]:
        """Returns the IDs of the running containers, by names such as ``web.1``."""
        label = "com.docker.compose"
        columns = f'{{{{.Label "{label}.service"}}}}.{{{{.Label "{label}.container-number"}}}} {{{{.ID}}}}'
        listing = self._docker("ps", "--filter", f"label={label}.project={project.name}", "--format", columns)
        return dict(line.split() for line in listing.splitlines())

    def shell(self, container: str, script: str) -> str:
        return self._docker("exec", container, "sh", "-ec", script)


class Orch:
    """A playground, and a user who deploys to it from a laptop."""

    def __init__(self, playground: Playground) -> None:
        self._playground = playground
        # The tests' own variables, such as ORCH_MONITOR, would change the defaults.
        self._env = {"PATH": os.environ["PATH"], "HOME": str(playground.folder)}
        self._env |= playground.user("laptop", "--role", "admin")

    def _on_laptop(self, project: Path, *words: str, statuses: tuple[int, ...] = (0,)) -> str:
        place = self._playground.folder / "laptop" / project.name
        place.mkdir(parents=True, exist_ok=True)
        laptop = ("unshare", "--mount", "sh", "-c", _LAPTOP, "laptop", project, place)
        output = run(*laptop, ORCH, *words, env=self._env, statuses=statuses)
        assert not list(place.iterdir()), "a node has used a path of the laptop"
        return output

    def servers(self) -> list[Server]:
        return [Server(str(node.address), node.namespace_path) for node in self._playground.nodes]

    def load(self, images: bytes) -> None:
        run(ORCH, "image", "load", env=self._env, stdin=images)

    def plan(self, project: Path) -> str:
        return self._on_laptop(project, "plan", "--prune", statuses=(0, _PLAN_HAS_CHANGES))

    def up(self, project: Path) -> None:
        self._on_laptop(project, "deploy", "--prune", "--yes", "--timeout", f"{LIMIT_S - 30}s")

    def restart(self, project: Path, services: list[str]) -> None:
        self._on_laptop(project, "service", "restart", *(f"{project.name}_{service}" for service in services))

    def reboot(self) -> None:
        """Shuts the worker down, lets the manager take over what it can, shuts that down too, and starts both."""
        playground = self._playground
        manager, worker = playground.nodes
        self._shut_down(worker)
        wait_for(lambda: not any(map(_is_starting, playground.tasks())), "the worker's tasks to move", LIMIT_S)
        self._shut_down(manager)
        playground.recover(LIMIT_S)

    def _shut_down(self, node: NodeLayout) -> None:
        self._playground.playground("kill", node.hostname, "--signal", "TERM")
        wait_for(lambda: not power.processes_of([node]), f"{node.hostname} to shut down", LIMIT_S)

    def down(self, project: Path) -> None:
        if self._playground.services():
            self._on_laptop(project, "stack", "rm", project.name)

    def containers(self, project: Path) -> dict[str, str]:
        """Returns the IDs of the running tasks, by names such as ``web.1``."""
        prefix = f"{project.name}_"
        tasks = (task for task in self._playground.running() if task.service_name.startswith(prefix))
        return {f"{task.service_name.removeprefix(prefix)}.{task.slot}": task.id for task in tasks}

    def shell(self, container: str, script: str) -> str:
        return run(ORCH, "exec", container, "sh", "-ec", script, env=self._env)


def _is_starting(task: Task) -> bool:
    return task.desired_state == TASK_STATE_RUNNING and TASK_STATE_ASSIGNED <= task.status.state < TASK_STATE_RUNNING
