"""Drives a playground through the command line and inspects it through the control API."""

import os
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import grpc

from orch_playground import disk, etcd, faults, record
from orch_playground.cleanup import cgroup_directories
from orch_playground.layout import Layout, NodeLayout
from orch_playground.power import MODULES, processes_of, processes_of_part
from orch_playground.processes import ProcessId, identify
from orch_proto import control_pb2, control_pb2_grpc, objects_pb2, specs_pb2, types_pb2
from support.process_state import in_network_namespace

ORCH = Path(sys.executable).with_name("orch")
COMMAND_TIMEOUT_S = 50.0
POLL_S = 0.02
MAX_POLL_S = 0.1
_MAX_COMMAND_POLL_S = 1.0
#: Where playgrounds keep their state unless a test chooses: embedded or etcd.
DATASTORE = os.environ.get("ORCH_TEST_DATASTORE") or "embedded"

__all__ = [
    "MODULES",
    "Playground",
    "Result",
    "command_line",
    "is_up",
    "on_node",
    "task_processes",
    "unique_subnet",
    "wait_for",
]


@dataclass(frozen=True)
class Result:
    """The exit status and output of a command."""

    status: int
    stdout: str
    stderr: str


def wait_for[T](condition: Callable[[], T | None], what: str, limit_s: float = 20.0, *, pause_s: float = POLL_S) -> T:
    """Polls until a condition is true and returns its value. Fails with the last value on timeout.

    Polling takes CPU time from the cluster that the test is waiting for. So the pauses grow from ``pause_s``, and they
    grow further if the condition runs commands.
    """
    deadline = time.monotonic() + limit_s
    commands_before_s = _cpu_time_of_commands_s()
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {limit_s:g} s waiting for {what}; last value: {value!r}")
        commands_s = _cpu_time_of_commands_s() - commands_before_s
        time.sleep(max(pause_s, min(commands_s / 2, _MAX_COMMAND_POLL_S)))
        if pause_s < MAX_POLL_S:
            pause_s *= 1.1


def _cpu_time_of_commands_s() -> float:
    """Returns the CPU time of all child processes that have exited."""
    times = os.times()
    return times.children_user + times.children_system


def unique_subnet(number: int) -> str:
    """Returns a subnet derived from the PID, so that concurrent test runs are unlikely to collide."""
    return f"172.31.{(os.getpid() * 8 + number) % 240}.0/24"


@dataclass
class Playground:
    """A playground, by default with a single manager.

    Nodes are numbered from 1, as in `playground.power_off(2)`.
    Members of etcd go by name, as in `playground.power_off("etcd2")`.
    """

    name: str
    subnet: str
    folder: Path
    managers: int = 1
    workers: int = 0
    datastore: str = DATASTORE
    #: Starts the members of etcd even if the cluster does not use them.
    with_etcd: bool = False
    #: The quota of the members that are started from now on. 0 is etcd's default.
    etcd_quota_bytes: int = 0
    #: The `orch` to run. The nodes run the orchd beside it.
    program: Path | None = None
    _index: int = field(default=0)
    _denied: tuple[str, ...] = ()

    @property
    def layout(self) -> Layout:
        return Layout(self.name, IPv4Network(self.subnet), self.managers + self.workers, self.with_etcd or self.on_etcd)

    @property
    def on_etcd(self) -> bool:
        return self.datastore == "etcd"

    @property
    def nodes(self) -> tuple[NodeLayout, ...]:
        return self.layout.nodes

    @property
    def node(self) -> NodeLayout:
        """The first node."""
        return self.layout.nodes[0]

    def node_layout(self, node: int | str) -> NodeLayout:
        return self.layout.node(node) if isinstance(node, str) else self.layout.nodes[node - 1]

    # ---- the command line ------------------------------------------------------------------------

    def orch(
        self,
        *args: str,
        ok: bool = True,
        limit_s: float = COMMAND_TIMEOUT_S,
        env: dict[str, str] | None = None,
        node: int = 1,
        stdin: str = "",
    ) -> Result:
        """Runs `orch` against a node's manager. The command must succeed unless ``ok`` is False."""
        process = subprocess.run(
            [self.program or ORCH, *args],
            capture_output=True,
            text=True,
            timeout=limit_s,
            check=False,
            input=stdin,
            env={**os.environ, "ORCH_HOST": f"unix://{self.node_layout(node).manager_socket}", **(env or {})},
        )
        result = Result(process.returncode, process.stdout, process.stderr)
        assert not ok or result.status == 0, f"orch {' '.join(args)}: {result}\n{self.log_tail()}"
        assert "Traceback" not in result.stderr, result.stderr
        return result

    def playground(self, verb: str, *args: str, ok: bool = True) -> Result:
        """Runs `orch playground VERB` for this playground."""
        env = {"ORCHD_DENY": " ".join(self._denied), "ORCHD_GENERIC_RESOURCES": "gpu=a gpu=b licence=4"}
        env["ORCHD_DOCKER_TLS"] = "0.0.0.0"
        env["ETCD_QUOTA_BACKEND_BYTES"] = str(self.etcd_quota_bytes)
        limit_s = COMMAND_TIMEOUT_S * max(1, len(self.nodes) / 5)
        return self.orch("playground", verb, "--name", self.name, *args, ok=ok, env=env, limit_s=limit_s)

    def up(self, *options: str) -> None:
        size = ("--managers", str(self.managers), "--workers", str(self.workers))
        datastore = ("--datastore", self.datastore, *(["--etcd"] if self.with_etcd else []))
        self.playground("up", "--subnet", self.subnet, "--metrics", *size, *datastore, *options)

    def prioritize_containers(self) -> None:
        """Gives the containers the highest CPU weight, for tests that need prompt answers on a busy machine.

        By default, all containers of a playground together get the CPU share of a single process.
        """
        for directory in cgroup_directories(self.layout.cgroup_root):
            for name, highest in (("cpu.shares", "262144"), ("cpu.weight", "10000")):
                if (directory / name).exists():
                    (directory / name).write_text(highest)

    def down(self) -> None:
        self.playground("down")

    def file(self, text: str, name: str = "stack.yml") -> str:
        """Writes a stack file to a new directory and returns its path."""
        self._index += 1
        directory = self.folder / f"stack{self._index}"
        directory.mkdir()
        (directory / name).write_text(text)
        return str(directory / name)

    def deploy(
        self, stack: str, text: str, *options: str, ok: bool = True, limit_s: float = COMMAND_TIMEOUT_S
    ) -> Result:
        return self.orch("deploy", "--stack", stack, *options, self.file(text), ok=ok, limit_s=limit_s)

    def remove_stacks(self) -> None:
        """Removes all stacks and their anonymous volumes, and waits until their tasks are gone."""
        names = [item.stack.annotations.name for item in self.objects(types_pb2.OBJECT_KIND_STACK)]
        if names:
            leaves_volumes = any(service.has_anonymous_volumes for service in self.services().values())
            self.orch("stack", "rm", *names, node=self.leader())
            if leaves_volumes:
                self.orch("volume", "prune", "--force", node=self.leader(), ok=False)  # A node may be down.

    # ---- access ----------------------------------------------------------------------------------

    @contextmanager
    def team(self, name: str, *, kept: Iterable[str] = (), **permissions: Any) -> Iterator[None]:
        """Has a team within a block, and then removes it with its stacks and members. Takes the fields of `Team`.

        The team adopts what has its names, except the stacks in `kept`, and binds administrators too. On a shared
        playground, choose a name that no other module uses.
        """
        creation = control_pb2.SetTeamRequest(
            team=specs_pb2.Team(name=name, **permissions), adopt=True, kept=kept, force=True
        )
        self._call_any(lambda stub: stub.SetTeam(creation, timeout=COMMAND_TIMEOUT_S))
        try:
            yield
        finally:
            teams = self._call_any(lambda stub: stub.ListTeams(control_pb2.ListTeamsRequest(), timeout=5)).teams
            (summary,) = (each for each in teams if each.team.name == name)
            if summary.stacks:
                self.orch("stack", "rm", *summary.stacks, ok=False)  # one that is being removed may be gone by now
            if summary.members:
                self.orch("user", "rm", *summary.members)
            removal = control_pb2.RemoveTeamRequest(name=name, force=True)
            self._call_any(lambda stub: stub.RemoveTeam(removal, timeout=COMMAND_TIMEOUT_S))

    def user_context(self, name: str, *options: str) -> str:
        """Creates a user, or renews one that an earlier test has created. Returns the text of the context file."""
        arguments = (name, *options, "--output", "-")
        created = self.orch("user", "create", *arguments, ok=False)
        if "orch user renew" in created.stderr:
            return self.orch("user", "renew", *arguments).stdout
        assert created.status == 0, created.stderr
        return created.stdout

    def user(self, name: str, *options: str) -> dict[str, str]:
        """Creates a user with the options of `orch user create`. Returns the variables to run `orch` as them."""
        env = {"ORCH_CONFIG": tempfile.mkdtemp(prefix=name, dir=self.folder)}
        context = self.user_context(name, *options)
        self.orch("context", "import", name, "-", stdin=context, env=env)
        return env | {"ORCH_HOST": name}

    @contextmanager
    def denying(self, *privileges: str) -> Iterator[None]:
        """Runs the first node's orchd with ``--deny`` within a block. That takes two restarts."""

        def is_known() -> bool:
            nodes = (item.node for item in self.objects(types_pb2.OBJECT_KIND_NODE))
            return {each for node in nodes for each in node.description.denied_privileges} == set(self._denied)

        def restart(denied: tuple[str, ...]) -> None:
            self._denied = denied
            self.kill("orchd")
            self.restart_daemon()
            wait_for(is_known, "the node's new description")

        try:
            restart(privileges)
            yield
        finally:
            restart(())

    # ---- etcd ------------------------------------------------------------------------------------

    @property
    def datastore_options(self) -> tuple[str, ...]:
        """The options that point `orch cluster init`, `restore` or `migrate` at the playground's etcd."""
        return etcd.options(self.layout)

    def etcdctl(self, *args: str, member: str = "", ok: bool = True, stdin: str = "") -> Result:
        """Runs etcdctl against one member or all. The command must succeed unless ``ok`` is False."""
        env = {**os.environ, **etcd.environment(self.layout)}
        if member:
            env["ETCDCTL_ENDPOINTS"] = etcd.endpoint(self.node_layout(member))
        process = subprocess.run(
            ["etcdctl", *args],
            capture_output=True,
            input=stdin.encode(),
            timeout=COMMAND_TIMEOUT_S,
            check=False,
            env=env,
        )
        result = Result(process.returncode, process.stdout.decode("latin-1"), process.stderr.decode())
        assert not ok or result.status == 0, f"etcdctl {' '.join(args)}: {result}"
        return result

    def etcd_leader(self) -> str:
        """Returns the name of the member that leads etcd."""

        def find() -> str | None:
            members = (member for member in self.layout.etcd_members if processes_of_part(member, "etcd"))
            return next((item.hostname for item in members if etcd.state(self.layout, item) == etcd.LEADER), None)

        return wait_for(find, "a leader of etcd")

    # ---- the control API -------------------------------------------------------------------------

    def objects(self, kind: types_pb2.ObjectKind.ValueType) -> list[objects_pb2.Object]:
        """Returns all objects of a kind. Retries while the managers are unavailable."""
        request = control_pb2.ListRequest(kind=kind)
        return list(self._call_any(lambda stub: stub.List(request, timeout=5)).objects)

    def info(self) -> control_pb2.ClusterInfoResponse:
        """Returns the cluster information from a manager that has a quorum."""

        def call(stub: control_pb2_grpc.ControlStub) -> control_pb2.ClusterInfoResponse:
            # List requires a quorum, whereas ClusterInfo does not.
            stub.List(control_pb2.ListRequest(kind=types_pb2.OBJECT_KIND_CLUSTER), timeout=5)
            return stub.ClusterInfo(control_pb2.ClusterInfoRequest(), timeout=5)

        return self._call_any(call)

    def _call_any[T](self, call: Callable[[control_pb2_grpc.ControlStub], T]) -> T:
        """Returns the response of the first available manager."""

        def attempt() -> T | None:
            responses = (self._call(node, call) for node in self.nodes)
            return next((response for response in responses if response is not None), None)

        return wait_for(attempt, "a response from a manager")

    @staticmethod
    def _call[T](node: NodeLayout, call: Callable[[control_pb2_grpc.ControlStub], T]) -> T | None:
        if not node.manager_socket.exists():
            return None
        with grpc.insecure_channel(f"unix:{node.manager_socket}") as channel:
            try:
                return call(control_pb2_grpc.ControlStub(channel))
            except grpc.RpcError as error:
                if error.code() not in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}:
                    raise
                return None

    def services(self) -> dict[str, objects_pb2.Service]:
        found = [item.service for item in self.objects(types_pb2.OBJECT_KIND_SERVICE)]
        return {service.spec.annotations.name: service for service in found}

    def output(self, service: str) -> str:
        """Returns what a service has printed, without the lines of earlier services with its name."""
        return self.orch("logs", "--raw", self.services()[service].id).stdout

    def tasks(self, service: str | None = None) -> list[objects_pb2.Task]:
        """Returns the tasks of one service or of all, sorted by slot and then by creation time."""
        ids = {name: item.id for name, item in self.services().items()}
        tasks = [item.task for item in self.objects(types_pb2.OBJECT_KIND_TASK)]
        ids |= {task.service_name: task.service_id for task in tasks if task.spec.HasField("standalone")}
        chosen = [task for task in tasks if service is None or task.service_id == ids.get(service)]
        return sorted(chosen, key=lambda task: (task.slot, task.meta.created_at_unix_ms, task.meta.version_index))

    def running(self, service: str | None = None) -> list[objects_pb2.Task]:
        return [task for task in self.tasks(service) if is_up(task)]

    def wait_running(self, service: str, count: int, limit_s: float = 30.0) -> list[objects_pb2.Task]:
        """Waits until exactly ``count`` tasks are running in distinct slots and no others are pending."""

        def converged() -> list[objects_pb2.Task]:
            tasks = self.tasks(service)
            desired = [task for task in tasks if task.desired_state <= types_pb2.TASK_STATE_RUNNING]
            up = [task for task in desired if is_up(task)]
            return up if len(up) == len(desired) == count == len({task.slot or task.node_id for task in up}) else []

        return wait_for(converged, f"{count} running tasks of {service}", limit_s)

    @contextmanager
    def heartbeats(self, period_s: int) -> Iterator[None]:
        """Changes the heartbeat period temporarily, so that node failures are detected sooner."""
        self.orch("cluster", "update", "--dispatcher-heartbeat", f"{period_s}s", node=self.leader())
        try:
            yield
        finally:
            self.orch("cluster", "update", "--dispatcher-heartbeat", "5s", node=self.leader())

    # ---- failures --------------------------------------------------------------------------------

    def process(self, part: str, node: int | str = 1) -> ProcessId:
        """Returns one of a node's processes: orchd, manager, keeper, supervisor, network or etcd."""

        def find() -> ProcessId | None:
            return next(iter(processes_of_part(self.node_layout(node), part)), None)

        return wait_for(find, f"a {part} process of node {node}")

    def kill(self, part: str, node: int | str = 1) -> ProcessId:
        """Kills a component and waits for it to exit. If it is orchd, the test must restart it."""
        victim = self.process(part, node)
        victim.kill()
        wait_for(lambda: not victim.is_alive(), f"{part} to exit")
        return victim

    def restart_daemon(self, node: int = 1) -> None:
        self.playground("start", self.node_layout(node).hostname)

    def power_off(self, node: int | str) -> None:
        """Simulates a power loss on a node."""
        self.playground("kill", self.node_layout(node).hostname)

    def set_disk(self, node: int | str, state: str) -> None:
        """Sets a node's disk to "dead", "read-only", "hang" or "ok". See `orch playground disk --help`."""
        self.playground("disk", self.node_layout(node).hostname, state)

    def freeze(self, node: int | str, part: str = "all") -> None:
        """Sends SIGSTOP to a node's processes."""
        self.playground("kill", self.node_layout(node).hostname, "--signal", "STOP", "--part", part)

    def thaw(self, node: int | str, part: str = "all") -> None:
        self.playground("kill", self.node_layout(node).hostname, "--signal", "CONT", "--part", part)

    def start(self, *nodes: int | str) -> None:
        """Starts the given nodes, or all stopped nodes by default."""
        self.playground("start", *(self.node_layout(node).hostname for node in nodes))

    def partition(self, *expressions: str) -> None:
        """Replaces the current network partition. See `orch playground partition --help`."""
        self.playground("partition", *expressions)

    def heal(self) -> None:
        self.playground("heal")

    def processes(self, node: int) -> list[ProcessId]:
        """Returns all processes of a node, including containers."""
        return processes_of([self.node_layout(node)])

    def run_on(self, node: int, *command: str, ok: bool = True) -> Result:
        """Runs a command on a node."""
        return self.playground("exec", self.node_layout(node).hostname, "--", *command, ok=ok)

    def leader(self) -> int:
        """Returns the leader's node number, according to a manager that has a quorum."""
        by_name = {node.hostname: node.number for node in self.nodes}

        def find() -> int | None:
            leaders = [member.hostname for member in self.info().members if member.leader]
            return by_name[leaders[0]] if leaders else None

        return wait_for(find, "a leader")

    def clear_faults(self) -> None:
        """Ends partitions and delays, heals disks, resumes frozen processes, and starts stopped nodes."""
        # Most tests leave little to repair, and looking costs much less than running a command.
        if faults.load(self.layout) != faults.Faults():
            self.heal()
        hosts = self.layout.hosts
        for host in hosts:
            if disk.state_of(host) != disk.State.OK:
                self.set_disk(host.hostname, "ok")
        if any(process.is_stopped() for process in processes_of(hosts)):
            for host in hosts:
                self.playground("kill", host.hostname, "--signal", "CONT", ok=False)
        if not all(daemon and daemon.is_alive() for daemon in map(record.daemon_of, hosts)):
            self.start()

    def recover(self, limit_s: float = 40.0) -> None:
        """Clears all faults, starts stopped nodes, and waits until every node is ready."""
        self.clear_faults()

        def all_ready() -> bool:
            info = self.info()
            voters = [item for item in info.members if item.reachable and not item.learner]
            connected = info.nodes_by_state["ready"] + info.nodes_by_state["unhealthy"]
            return connected == len(self.nodes) and len(voters) >= self.managers

        wait_for(all_ready, "all nodes ready", limit_s)

    def log_tail(self, lines: int = 40) -> str:
        """Returns the end of the daemon's log, for failure messages."""
        try:
            return "\n".join(self.node.log_file.read_text(errors="replace").splitlines()[-lines:])
        except FileNotFoundError:
            return "(no log)"

    # ---- the network -----------------------------------------------------------------------------

    def get(self, port: int, path: str = "/", limit_s: float = 10.0) -> str:
        """Retries an HTTP request to a published port until it succeeds, and returns the body."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def attempt() -> str | None:
            try:
                with opener.open(f"http://{self.node.address}:{port}{path}", timeout=3) as answer:
                    return answer.read().decode()
            except urllib.error.HTTPError as response:
                response.close()
                return None
            except OSError:
                return None

        return wait_for(attempt, f"a response on port {port}", limit_s)


def on_node[T](layout: NodeLayout, function: Callable[[], T]) -> T:
    """Calls a function in a node's network namespace. Sockets that it creates stay in that namespace."""
    return in_network_namespace(layout.namespace_path, function)


def is_up(task: objects_pb2.Task) -> bool:
    """Returns whether a task's desired and actual states are both RUNNING."""
    return task.status.state == types_pb2.TASK_STATE_RUNNING and task.desired_state == types_pb2.TASK_STATE_RUNNING


def command_line(pid: int) -> list[str]:
    """Returns the arguments of a process, or an empty list if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
    except FileNotFoundError, ProcessLookupError:
        return []


def task_processes(tasks: Iterable[objects_pb2.Task]) -> dict[str, ProcessId | None]:
    """Returns the main process of each task, by task ID."""
    return {task.id: identify(task.status.container.pid) for task in tasks}
