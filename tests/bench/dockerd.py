"""Runs a private Docker Swarm for comparison.

Needs dockerd, containerd and runc (tests/scripts/install-dockerd.sh). The daemon gets temporary directories and its own
mount and network namespaces, because Swarm creates bridges and firewall rules. It pulls no images.
"""

import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from support.docker.clients import installed_client

STACK = """\
version: "3.8"
services:
  sleeper:
    image: bench:1
    command: ["sh", "-c", 'trap "exit 0" TERM; sleep infinity & wait']
    networks: [host_bridge]
    deploy:
      replicas: {replicas}
      restart_policy: {{delay: {delay}}}
networks:
  host_bridge: {{external: true, name: bridge}}
"""
START_LIMIT_S = 60.0
STEP_LIMIT_S = 120.0
# dockerd would raise the machine's limit of keys and load an AppArmor profile, and containerd would create a directory.
_START = """
mount --bind -o ro /proc/sys/kernel /proc/sys/kernel
for hidden in /run /opt /sys/kernel/security; do [ ! -d $hidden ] || mount -t tmpfs hidden $hidden; done
ip link set lo up
exec dockerd "$@"
"""
_MANAGER_ADDRESS, _WORKER_ADDRESS = "192.0.2.1", "192.0.2.2"


class Docker:
    """A running dockerd."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.socket = directory / "docker.sock"
        #: The running daemon's network namespace, which starts with only loopback.
        self.network = Path()
        #: The running daemon's process, as this machine numbers it, and its version.
        self.pid, self.version = 0, ""

    def run(self, *args: str, stdin: bytes | None = None, check: bool = True) -> str:
        result = subprocess.run(
            [docker_client(), "--host", f"unix://{self.socket}", *args], input=stdin, capture_output=True, check=False
        )
        if check and result.returncode != 0:
            raise RuntimeError(f"docker {' '.join(args)}: {result.stderr.decode()}")
        return result.stdout.decode().strip()

    def run_with_plugins(self, *args: str, cwd: Path) -> str:
        """Runs a recent client that has Compose and buildx, and returns all its output."""
        plugins = self.directory / "client/cli-plugins"
        if not plugins.exists():
            plugins.mkdir(parents=True)
            for plugin in ("docker-compose", "docker-buildx"):
                (plugins / plugin).symlink_to(installed_client("compose", plugin))
        env = os.environ | {"DOCKER_CONFIG": str(plugins.parent), "DOCKER_HOST": f"unix://{self.socket}"}
        command = [str(installed_client("docker-28")), *args]
        result = subprocess.run(command, env=env, cwd=cwd, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise RuntimeError(f"docker {' '.join(args)}: {result.stderr}")
        return (result.stdout + result.stderr).strip()

    def ip(self, command: str) -> None:
        """Runs `ip` in the daemon's network namespace."""
        subprocess.run(["nsenter", f"--net={self.network}", "ip", *command.split()], check=True)

    def post(self, path: str, body: dict[str, Any], timeout_s: float) -> None:
        """Makes one call without Docker's client. Raises `RuntimeError` or `OSError` if it fails."""
        with closing(_Connection(self.socket, timeout_s)) as connection:
            connection.post(path, body)

    def running(self, service: str) -> int:
        states = self.run(
            "service", "ps", "--format", "{{.CurrentState}}", "--filter", "desired-state=running", service
        )
        return sum(line.startswith("Running") for line in states.splitlines())

    def deploy(self, stack: str, replicas: int, delay: str = "0s") -> float:
        """Returns the seconds from `docker stack deploy` until all replicas are running."""
        file = self.directory / "stack.yml"
        file.write_text(STACK.format(replicas=replicas, delay=delay))
        started = time.monotonic()
        self.run("stack", "deploy", "--resolve-image", "never", "-c", str(file), stack)
        _wait(lambda: self.running(f"{stack}_sleeper") >= replicas)
        return time.monotonic() - started

    def batch(self, number: int, *, at_once: bool) -> float:
        """Runs short-lived containers and returns the seconds from the first request to the last exit.

        Uses the API directly, because Docker's client takes longer to start than a container.
        """

        def one(_: int) -> None:
            connection = _Connection(self.socket)
            request = {"Image": "bench:1", "Cmd": ["sh", "-c", ":"], "HostConfig": {"NetworkMode": "none"}}
            created = connection.post("/containers/create", request)["Id"]
            connection.post(f"/containers/{created}/start")
            if connection.post(f"/containers/{created}/wait")["StatusCode"]:
                raise RuntimeError(f"container {created} failed")
            connection.close()

        started = time.monotonic()
        with ThreadPoolExecutor(number if at_once else 1) as threads:
            list(threads.map(one, range(number)))
        elapsed_s = time.monotonic() - started
        self.run("container", "prune", "--force")
        return elapsed_s

    def remove(self, stack: str) -> float:
        """Returns the seconds from `docker stack rm` until no container is left."""
        started = time.monotonic()
        self.run("stack", "rm", stack)
        _wait(lambda: not self.run("ps", "-q", "--filter", f"label=com.docker.stack.namespace={stack}"))
        return time.monotonic() - started


class _Connection(http.client.HTTPConnection):
    """HTTP over the daemon's unix socket."""

    def __init__(self, path: Path, timeout_s: float = STEP_LIMIT_S) -> None:
        super().__init__("docker", timeout=timeout_s)
        self._path = str(path)

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)

    def post(self, path: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        self.request("POST", path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
        response = self.getresponse()
        content = response.read()
        if response.status >= 400:
            raise RuntimeError(f"docker {path}: {content.decode()}")
        found: dict[str, Any] = json.loads(content) if content else {}
        return found


def _wait(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + STEP_LIMIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("docker did not get there in time")
        time.sleep(0.02)


def docker_client() -> str:
    """Returns Debian's client. Another one on PATH might not match the daemon's version."""
    return "/usr/bin/docker" if Path("/usr/bin/docker").exists() else shutil.which("docker") or "docker"


def unavailable_reason() -> str | None:
    """Returns why Docker cannot be used, or None if it can."""
    absent = [tool for tool in ("dockerd", "containerd", "runc") if shutil.which(tool) is None]
    return f"{', '.join(absent)} missing: use tests/bench/record.sh, which installs them" if absent else None


@contextmanager
def engine(*options: str) -> Iterator[Docker]:
    """Runs a temporary dockerd with the busybox image `bench:1`. `options` are dockerd's."""
    with _daemon(["unshare", "--net"], *options) as peer:
        peer.run("import", "--change", "ENV PATH=/bin", "-", "bench:1", stdin=_root_file_system(peer.directory))
        yield peer


@contextmanager
def swarm(*options: str) -> Iterator[Docker]:
    """Runs an `engine` as a single-node Swarm."""
    with engine(*options) as peer:
        peer.run("swarm", "init", "--advertise-addr", "127.0.0.1", "--listen-addr", "127.0.0.1")
        print(f"dockerd {peer.version}", flush=True)
        yield peer


@contextmanager
def manager_and_worker() -> Iterator[tuple[Docker, Callable[[], None]]]:
    """Runs a Swarm of two nodes. Yields the manager, and a function that cuts the worker's power."""
    # The open file keeps the worker's namespace alive, so that the manager's link stays up, as it would on a switch.
    with engine() as manager, engine() as worker, worker.network.open("rb"):
        manager.ip(f"link add eth0 type veth peer name eth0 netns {worker.pid}")
        for node, address in ((manager, _MANAGER_ADDRESS), (worker, _WORKER_ADDRESS)):
            node.ip(f"address add {address}/24 dev eth0")
            node.ip("link set eth0 up")
        manager.run("swarm", "init", "--advertise-addr", _MANAGER_ADDRESS)
        token = manager.run("swarm", "join-token", "--quiet", "worker")
        worker.run("swarm", "join", "--token", token, f"{_MANAGER_ADDRESS}:2377")
        _wait(lambda: manager.run("node", "ls", "--format", "{{.Status}}").count("Ready") == 2)

        def cut_power() -> None:
            worker.ip("address flush dev eth0")  # Otherwise the kernel would close the worker's connections.
            os.kill(worker.pid, signal.SIGKILL)

        yield manager, cut_power


@contextmanager
def three_managers() -> Iterator[list[Docker]]:
    """Runs a Swarm of three managers on the loopback addresses of one namespace. The first is the leader."""
    options = ("--bridge=none", "--iptables=false")
    with ExitStack() as stack:
        first = stack.enter_context(_daemon(["unshare", "--net"], *options))
        first.run("swarm", "init", "--advertise-addr", "127.0.0.1", "--listen-addr", "127.0.0.1")
        token, managers = first.run("swarm", "join-token", "--quiet", "manager"), [first]
        for address in ("127.0.0.2", "127.0.0.3"):
            managers.append(stack.enter_context(_daemon(["nsenter", f"--net={first.network}", "unshare"], *options)))
            addresses = ("--advertise-addr", address, "--listen-addr", address)
            managers[-1].run("swarm", "join", "--token", token, *addresses, "127.0.0.1:2377")
        _wait(lambda: first.run("node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}").count("Ready Reach") == 2)
        yield managers


@contextmanager
def _daemon(unshare: list[str], *options: str) -> Iterator[Docker]:
    directory = Path(tempfile.mkdtemp(prefix="orch-bench-docker-", dir="/var/tmp"))
    peer = Docker(directory)
    log = (directory / "log").open("w")
    # In a PID namespace, containerd, the shims and the containers all exit with the daemon.
    daemon = subprocess.Popen(
        [
            *(*unshare, "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"),
            *("sh", "-ec", _START, "dockerd"),
            *("--data-root", str(directory / "data"), "--exec-root", str(directory / "exec")),
            *("--pidfile", str(directory / "pid"), "--host", f"unix://{peer.socket}"),
            *("--cgroup-parent", f"/{directory.name}", *options),
        ],
        stdout=log,
        stderr=log,
        start_new_session=True,
    )
    peer.network = Path(f"/proc/{daemon.pid}/ns/net")
    try:
        deadline = time.monotonic() + START_LIMIT_S
        while not (version := peer.run("version", "--format", "{{.Server.Version}}", check=False)):
            if daemon.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"dockerd did not start: {(directory / 'log').read_text()[-2000:]}")
            time.sleep(0.1)
        peer.version = version
        peer.pid = int(Path(f"/proc/{daemon.pid}/task/{daemon.pid}/children").read_text())
        yield peer
    finally:
        # Killing PID 1 kills every process in the namespace.
        daemon.kill()
        daemon.wait()
        time.sleep(1)
        log.close()
        remove_with_cgroups(directory)


def _root_file_system(directory: Path) -> bytes:
    tree = directory / "tree"
    (tree / "bin").mkdir(parents=True)
    busybox = shutil.which("busybox")
    assert busybox is not None
    shutil.copy(busybox, tree / "bin" / "busybox")
    for name in ("sh", "sleep"):
        (tree / "bin" / name).symlink_to("busybox")
    return subprocess.run(["tar", "-C", str(tree), "-c", "."], capture_output=True, check=True).stdout


def remove_with_cgroups(directory: Path) -> None:
    """Removes a daemon's directory, and the cgroups of the same name."""
    for hierarchy in Path("/sys/fs/cgroup").iterdir():
        for root, _, _ in os.walk(hierarchy / directory.name, topdown=False):
            try:
                Path(root).rmdir()
            except OSError as error:
                print(f"left behind: {root}: {error}")
    shutil.rmtree(directory, ignore_errors=True)
