"""Many nodes against one real manager process: a certificate, a TLS connection and a gRPC session for each node.

    python tests/bench/many_nodes.py NODES [TASKS [SERVICES]] [--networks N] [--phases deploy,idle,...]

Run it with the project's Python. It needs neither root nor a playground, and all traffic stays on loopback.
The nodes run no containers. Otherwise they behave like the agent: they have its timeouts and backoff, send heartbeats,
keep one status batch in flight, report PREPARING and then RUNNING, confirm drains and wait for them. Three witnesses
also pass every assignment set to the agent's own `Assignments`. After each phase, their endpoints must equal the
manager's running tasks, so a manager cannot become fast by leaving something out.

For each phase it prints: wall time, the manager's CPU time, its longest event loop stall (in CPU time, which other load
on the machine does not inflate, and in wall time), its peak memory, the messages and bytes sent to nodes, the bytes
written to the Raft log, and the sessions that broke. The last line is JSON.

On a busy machine, PATIENCE=20 in the environment multiplies the timeouts and the heartbeat period by 20. CPU time and
bytes then remain meaningful. Acceptance runs use neither that nor a busy machine.
"""

# ruff: noqa: ANN001, B023, FBT003
from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import random
import resource
import shutil
import socket
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.stall_probe import PATIENCE, TICK_S

# isort: split
import signal
from contextlib import ExitStack

import grpc.aio

from bench.probed_manager import ProbedManager, peak_mib
from bench.protocol_node import FAILED, RUNNING, Node
from etcd_server import EtcdServer
from orch_agent.assignments import Assignments
from orch_agent.daemon.bootstrap import create_trust
from orch_consensus.engine import Member
from orch_manager import engines
from orch_model.compatibility import SCHEMA_VERSION
from orch_model.gateway_listeners import GatewayListener, send_listener
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as wire
from orch_proto import objects_pb2 as objects
from orch_proto import specs_pb2 as specs
from orch_proto import types_pb2 as types
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_rpc.certificates import Authority, CertificateRole, Subject, new_key, new_request
from orch_rpc.channels import unix_channel
from orch_rpc.identity import Identity
from orch_support.clock import now_unix_ms
from simulation.many_nodes import cpu_s as cpu_of
from unit.managers.manager_cluster import ManagerCluster

PHASES = "attach,deploy,idle,fail,update,join,ps,docker,scrape,reconnect,restart,loss,remove"
CLUSTER_ID = "cluster"


def _new_id() -> str:
    return f"{random.getrandbits(100):025x}"


def _new_identity(authority: Authority, *, is_manager: bool) -> Identity:
    key, role = new_key(), CertificateRole.MANAGER if is_manager else CertificateRole.WORKER
    subject = Subject(_new_id(), role, CLUSTER_ID)
    certificate = authority.issue(new_request(key), subject, lifetime_ms=90 * 86_400_000, now_unix_ms=now_unix_ms())
    return Identity(certificate, key, authority.certificate_pem)


class Bench:
    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options, self.folder = options, folder
        self.counts: Counter[str] = Counter()
        self.broken: Counter[str] = Counter()
        #: The tasks whose RUNNING the manager has acknowledged.
        self.running: dict[str, list] = {}
        #: When each slot's latest task reached a node.
        self.arrived: dict[tuple[str, int], float] = {}
        self.active_s, self.expected, self.results, self.checked = 0.0, 0, {}, {}
        self.stop_delay_s = defaults.STOP_DELAY_MS / 1000
        self.replicas = options.tasks // options.services
        trust = create_trust(CLUSTER_ID, _new_id())
        authority = Authority(trust.root_ca.certificate_pem, trust.root_ca.key_pem)
        first, self.nodes, self.managers = objects.StoreChanges(), [], []
        cluster = first.changes.add(action=objects.CHANGE_ACTION_CREATE).object.cluster
        cluster.CopyFrom(objects.Cluster(id=CLUSTER_ID, root_ca=trust.root_ca, schema_version=SCHEMA_VERSION))
        cluster.spec.annotations.name = "default"
        for number in range(options.nodes + 1):
            is_manager = number < options.managers
            identity = _new_identity(authority, is_manager=is_manager) if number else trust.identity
            role = specs.NODE_ROLE_MANAGER if is_manager else specs.NODE_ROLE_WORKER
            node = first.changes.add(action=objects.CHANGE_ACTION_CREATE).object.node
            node.id, node.role, node.spec.desired_role = identity.name, role, role
            node.spec.availability, node.status.state = specs.NODE_AVAILABILITY_ACTIVE, objects.NODE_STATE_DOWN
            node.status.since_unix_ms = now_unix_ms()
            node.certificate.CopyFrom(trust.node_certificate)
            node.certificate.role, node.certificate.certificate_pem = role, identity.certificate_pem
            self.nodes.append(Node(self, number, identity))
            if is_manager:
                self.managers.append(ProbedManager(folder, f"m{number + 1}", identity))
        (folder / "first.pb").write_bytes(first.SerializeToString())
        self.spare = self.nodes.pop()
        self.witnesses = [self.nodes[0], self.nodes[len(self.nodes) // 2], self.nodes[-1]]
        for node in self.witnesses:
            node.witness = Assignments()
        #: The leader.
        self.manager = self.managers[0]

    async def start_managers(self, datastore: DatastoreSpec | None) -> None:
        first = self.manager
        if datastore is not None:
            member = Member(engines.new_raft_id(), first.node_id, str(first.address))
            await engines.create_state(first.directory / "state", member, CLUSTER_ID, datastore)
        first.startup_args += ["--bootstrap", self.folder / "first.pb"]
        for manager in self.managers[1:]:
            manager.startup_args += ["--join", str(first.address)]
        for manager in self.managers:
            await manager.start()
        await self.find_leader()

    async def find_leader(self) -> None:
        """Waits until all managers vote and agree on a leader."""
        cluster = ManagerCluster(self.folder)
        cluster.nodes = self.managers
        await cluster.voters(len(self.managers))
        self.manager = await cluster.leader()
        self.control = ControlStub(unix_channel(self.manager.socket))

    def stack(self, release: int = 1) -> specs.StackSpec:
        """Returns the stack. The services are dealt out to the networks, and the first ones publish a port."""
        options, spec = self.options, specs.StackSpec(name="shop")
        for number in range(options.networks):
            network = spec.networks.add()
            network.annotations.name = f"shop_net{number}"
            subnet = "10.64.0.0/14" if options.networks == 1 else f"10.{64 + number // 16}.{number % 16 * 16}.0/20"
            network.ipam.pools.add(subnet=subnet)
        for number in range(options.services):
            service = spec.services.add()
            service.annotations.name, service.mode.replicated.replicas = f"shop_web{number}", self.replicas
            service.task.container.image, service.task.restart.delay_ms = "web:1", 0
            service.task.container.env.append(f"RELEASE={1 if number else release}")
            service.task.container.env.extend(f"SETTING_{n:04}={'x' * 35}" for n in range(options.spec_bytes // 50))
            service.task.networks.add(target=f"shop_net{number % options.networks}")
            service.update.parallelism, service.update.monitor_ms = 10, 0
            if number < options.published:
                service.endpoint.ports.add(target_port=80, published_port=8000 + number, protocol=1, mode=1)
        return spec

    async def until(self, condition, poll_s: float = 0.05 * PATIENCE**0.5) -> None:
        while not condition():
            if not self.manager.is_running:
                raise RuntimeError("the manager exited: " + self.manager.log[-2000:])
            await asyncio.sleep(poll_s)

    async def settled(self, condition=lambda: True) -> float:
        """Waits until all tasks run and the manager has nothing more to say. Returns the time of its last message."""
        while True:
            await self.until(
                lambda: (
                    len(self.running) == self.expected
                    and time.monotonic() - self.active_s > 0.4 + 0.1 * PATIENCE
                    and all(node.is_complete and not node.in_flight for node in self.nodes)
                    and condition()
                    and not any(map(self.wrong_services, self.witnesses))
                )
            )
            active_s, cpu_s = self.active_s, self.manager.cpu_s()
            await asyncio.sleep(0.25)
            if active_s == self.active_s and self.manager.cpu_s() - cpu_s < 0.1:
                return active_s

    def needs(self, node: Node, names) -> set[str]:
        """Returns the services that a node must know: those on the networks of its tasks, and the published ones."""
        number, networks = lambda name: int(name.removeprefix("shop_web")), self.options.networks
        own = {number(task[0]) % networks for task in node.tasks.values() if task[4] == RUNNING}
        return {name for name in names if number(name) % networks in own or number(name) < self.options.published}

    def wrong_services(self, node: Node) -> list[str]:
        """Returns the services whose endpoints a witness does not have yet. The answer is cached for each set."""
        if self.checked.get(node.id, ("",))[0] != (key := (node.holds, self.active_s)):
            truth: dict[str, set[str]] = {}
            for task_id, task in self.running.items():
                truth.setdefault(task[0], set()).add(task_id)
            seen = {
                service.name: {item.task_id for network in service.networks for item in network.endpoints}
                for service in node.witness.assigned.services.values()
            }
            names = self.needs(node, truth) | seen.keys()
            self.checked[node.id] = key, [name for name in names if seen.get(name, set()) != truth.get(name, set())]
        return self.checked[node.id][1]

    async def verify(self) -> None:
        """Compares each witness's endpoints with the running tasks that the manager lists."""
        request = control.ListRequest(kind=types.OBJECT_KIND_TASK, paged=True, brief=True)
        truth: dict[str, dict] = {}
        address_of = {node.id: node.description.data_path_address for node in self.nodes}
        while True:
            page = await self.control.List(request, wait_for_ready=True)
            for task in (item.task for item in page.objects):
                if task.status.state == task.desired_state == RUNNING:
                    place = task.slot, task.networks[0].addresses[0].split("/")[0], address_of.get(task.node_id)
                    truth.setdefault(task.service_name, {})[task.id] = place
            if not (token := page.next_page_token):
                break
            request.page_token = token
        if (count := sum(map(len, truth.values()))) != self.expected:
            raise RuntimeError(f"the manager lists {count} running tasks, not {self.expected}")
        for node in self.witnesses:
            seen = {
                service.name: {
                    item.task_id: (item.slot, item.address.split("/")[0], item.data_path_address)
                    for network in service.networks
                    for item in network.endpoints
                }
                for service in node.witness.assigned.services.values()
            }
            if wrong := [name for name in self.needs(node, truth) | seen.keys() if seen.get(name) != truth.get(name)]:
                raise RuntimeError(f"{node.description.hostname} has wrong endpoints for {sorted(wrong)[:3]}")

    async def measure(self, name: str) -> bool:
        result = {}
        before = {manager: (await manager.log_bytes(), manager.cpu_s()) for manager in self.managers}
        for manager in self.managers:
            manager.take_stalls_ms()
        self.counts.clear()
        self.broken.clear()
        began, own_cpu_s, ended = time.monotonic(), time.process_time(), None
        try:
            async with asyncio.timeout(self.options.timeout):
                ended = await getattr(self, name)(result)
        except (TimeoutError, RuntimeError, grpc.aio.AioRpcError) as error:
            result["error"] = str(error) or f"not finished: {len(self.running)} of {self.expected} tasks run"
        manager = self.manager
        log_bytes, cpu_s = before[manager]
        result["wall_s"] = round(max(0, (ended or time.monotonic()) - began), 3)
        result["cpu_s"] = round(manager.cpu_s() - cpu_s, 3)
        result["stall_cpu_ms"], result["stall_wall_ms"] = manager.take_stalls_ms()
        result |= {"peak_mib": manager.peak_mib(), "nodes_cpu_s": round(time.process_time() - own_cpu_s, 2)}
        result |= {key: self.counts[key] for key in ("messages", "sent_bytes", "drains_timed_out")}
        result |= {"broken_sessions": self.broken.total()} | ({"why": dict(self.broken)} if self.broken else {})
        result["log_bytes"] = await manager.log_bytes() - log_bytes
        if "error" not in result and name not in ("attach", "idle", "ps", "docker", "scrape", "remove"):
            try:
                await self.verify()
            except RuntimeError as error:
                result["error"] = str(error)
        self.results[name] = result
        print(f"{name:9}", " ".join(f"{key}={value}" for key, value in result.items()), flush=True)
        return "error" not in result

    # ---- phases --------------------------------------------------------------------------------------

    async def attach(self, _result: dict) -> float:
        for node in self.nodes:
            node.start()
        return await self.settled()

    async def deploy(self, _result: dict) -> float:
        self.expected = self.replicas * self.options.services
        await self.control.ApplyStack(control.ApplyStackRequest(spec=self.stack()))
        return await self.settled()

    async def idle(self, _result: dict) -> None:
        self.manager.pause_probe(paused=True)
        for node in (
            (self.nodes * 2)[: 10 * defaults.HEARTBEATS_PER_SECOND] if PATIENCE > 1 else ()
        ):  # at the normal rate
            beat = wire.AgentMessage(heartbeat=wire.Heartbeat(sequence=1))
            asyncio.get_running_loop().call_later(random.uniform(0, 10), node.outgoing.put_nowait, beat)
        await asyncio.sleep(9)
        self.manager.pause_probe(paused=False)
        await asyncio.sleep(1)

    async def fail(self, result: dict) -> float:
        """Five tasks of different services fail, one after the other."""
        times = []
        for number in range(5):
            name = f"shop_web{number % self.options.services}"
            node, task_id, task = next(
                (node, task_id, task)
                for node in self.nodes
                for task_id, task in node.tasks.items()
                if task[0] == name and task[1] == number + 1 and task[4] == RUNNING
            )
            began = time.monotonic()
            node.report(task_id, FAILED)
            node.flush()
            await self.until(lambda: self.arrived[name, task[1]] > began)
            times.append(self.arrived[name, task[1]] - began)
            ended = await self.settled()
        result["replaced_ms"] = round(1000 * sorted(times)[2])
        return ended

    async def update(self, _result: dict) -> float:
        """A rolling update of the first service, ten tasks at a time."""
        old = {task_id for task_id, task in self.running.items() if task[0] == "shop_web0"}
        await self.control.ApplyStack(control.ApplyStackRequest(spec=self.stack(release=2), resolve_image="changed"))
        return await self.settled(lambda: self.running.keys().isdisjoint(old))

    async def join(self, _result: dict) -> float:
        """One more node attaches for the first time."""
        self.nodes.append(self.spare)
        self.spare.start()
        return await self.settled()

    async def command(self, result: dict, lines: int, *command: str, **environment: str) -> None:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        process = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE, env=os.environ | environment | {"HOME": str(self.folder)}
        )
        output, _ = await process.communicate()
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        result["client_cpu_s"] = round(sum(after[:2]) - sum(before[:2]), 2)
        if process.returncode or len(output.splitlines()) < lines:
            raise RuntimeError(f"{command[-1]} exited with {process.returncode} and {len(output.splitlines())} lines")

    async def ps(self, result: dict) -> None:
        orch = str(Path(sys.executable).with_name("orch"))
        await self.command(result, self.expected, orch, "ps", ORCH_HOST=f"unix://{self.manager.socket}")

    async def docker(self, result: dict) -> None:
        """`docker service ls` through a real gateway: when it has just started, and again after one small write."""
        if not shutil.which("docker"):
            return
        path = self.folder / "docker.sock"
        channel, child = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with channel, child, socket.create_server(str(path), family=socket.AF_UNIX) as listening:
            listening.setblocking(False)
            command = [
                sys.executable,
                "-m",
                "orch_gateway",
                "--run-dir",
                self.manager.directory,
                "--log-level",
                "warning",
            ]
            gateway = await asyncio.create_subprocess_exec(*command, stdin=child.fileno())
            send_listener(channel, GatewayListener("local"), listening)
            await self.command({}, 1, "docker", "version", DOCKER_HOST=f"unix://{path}")
            for key in ("first", "again"):
                before = cpu_of(gateway.pid), self.manager.cpu_s()
                await self.command({}, self.options.services, "docker", "service", "ls", DOCKER_HOST=f"unix://{path}")
                result[f"{key}_gateway_cpu_s"] = round(cpu_of(gateway.pid) - before[0], 3)
                result[f"{key}_manager_cpu_s"] = round(self.manager.cpu_s() - before[1], 3)
                await self.command({}, 1, "docker", "config", "create", key, __file__, DOCKER_HOST=f"unix://{path}")
            result["gateway_mib"] = peak_mib(gateway.pid)
            gateway.terminate()
            await gateway.wait()

    async def scrape(self, _result: dict) -> None:
        await self.manager.log_bytes()
        await asyncio.sleep(3 * TICK_S)

    async def reconnect(self, _result: dict) -> float:
        """Every node closes its connection and opens a new one, as after a change of leader."""
        await asyncio.gather(*(node.stop() for node in self.nodes))
        return await self.attach({})

    async def restart(self, result: dict) -> float:
        for node in self.nodes:
            node.is_cut_off = True
        await self.manager.kill()
        await self.manager.start()
        result["start_cpu_s"] = round(cpu_of(self.manager.process.pid), 2)
        self.manager.take_stalls_ms()
        await self.find_leader()
        return await self.settled(lambda: not any(node.is_cut_off for node in self.nodes))

    async def failover(self, result: dict, number: signal.Signals = signal.SIGKILL) -> float:
        """The leader is killed. The phase lasts until any node that was wrongly given up would be down."""
        former, tasks = self.manager, set(self.running)
        downs = self.nodes_called_down()
        for node in self.nodes:
            node.is_cut_off = True
        former.process.send_signal(number)
        others = ManagerCluster(self.folder)
        others.nodes = [manager for manager in self.managers if manager is not former]
        self.manager = await others.leader(besides=former.node_id)
        ended = await self.settled(lambda: not any(node.is_cut_off for node in self.nodes))
        await asyncio.sleep(self.options.watch)
        result["nodes_down"], result["tasks_restarted"] = (
            self.nodes_called_down() - downs,
            len(tasks - set(self.running)),
        )
        if result["nodes_down"] or result["tasks_restarted"]:
            raise RuntimeError("the loss of the leader affected nodes or tasks")
        await former.kill()
        await former.start()
        await self.find_leader()
        return ended

    async def freeze(self, result: dict) -> float:
        """The leader stops answering, but its connections stay open, as after a power cut."""
        return await self.failover(result, signal.SIGSTOP)

    def nodes_called_down(self) -> int:
        return sum(manager.log.count("node.down") for manager in self.managers)

    async def loss(self, _result: dict) -> float:
        """A tenth of the nodes vanish. The phase includes the 10 to 15 s until the manager calls them down."""
        lost = [node for node in self.nodes if not node.witness][: len(self.nodes) // 10]
        await asyncio.gather(*(node.stop() for node in lost))
        for node in lost:
            self.nodes.remove(node)
            for task_id in node.tasks:
                self.running.pop(task_id, None)
        return await self.settled()

    async def remove(self, _result: dict) -> float:
        self.expected = 0
        await self.control.RemoveStack(control.RemoveStackRequest(name="shop"))
        return await self.settled(lambda: not any(node.tasks for node in self.nodes))

    async def run(self, datastore: DatastoreSpec | None) -> dict:
        await self.start_managers(datastore)
        gc.freeze()
        gc.set_threshold(100_000)
        try:
            for name in dict.fromkeys(["attach", "deploy", *self.options.phases.split(",")]):
                if not await self.measure(name):
                    break
        finally:
            for manager in self.managers:
                await manager.kill()
            await asyncio.gather(*(node.stop() for node in self.nodes))
            if self.options.keep:
                self.options.keep.write_text("".join(manager.log for manager in self.managers))
        phases = self.results.values()
        return {
            **{key: getattr(self.options, key) for key in ("nodes", "tasks", "services", "networks", "published")},
            "ok": not any("error" in phase for phase in phases),
            **{
                key: round(sum(phase[key] for phase in phases), 2)
                for key in ("wall_s", "cpu_s", "sent_bytes", "log_bytes", "broken_sessions")
            },
            **{key: max(phase[key] for phase in phases) for key in ("stall_cpu_ms", "stall_wall_ms", "peak_mib")},
            "nodes_called_down": self.nodes_called_down(),
            "phases": self.results,
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("nodes", type=int)
    parser.add_argument("tasks", type=int, nargs="?", help="default: ten for each node")
    parser.add_argument("services", type=int, nargs="?", help="default: one for each hundred tasks")
    parser.add_argument("--networks", type=int, default=1, help="1, the default, is the worst case: all reach all")
    parser.add_argument("--published", type=int, default=1, help="how many services publish an ingress port")
    parser.add_argument("--spec-bytes", type=int, default=1000, help="size of each service's environment")
    parser.add_argument("--phases", default=PHASES, help=f"default: {PHASES}")
    parser.add_argument("--timeout", type=float, default=180 * PATIENCE, help="seconds for each phase")
    parser.add_argument("--managers", type=int, default=1, help="the phases failover and freeze need three")
    parser.add_argument("--datastore", choices=("embedded", "etcd"), default="embedded")
    parser.add_argument("--watch", type=float, default=60, help="seconds to wait for nodes to go down after a failover")
    parser.add_argument("--keep", type=Path, help="copy the manager's log to this file")
    options = parser.parse_args()
    options.tasks = options.tasks or 10 * options.nodes
    options.services = options.services or max(1, options.tasks // 100)
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        datastore = stack.enter_context(EtcdServer(folder / "etcd")).spec() if options.datastore == "etcd" else None
        result = uvloop.run(Bench(options, folder).run(datastore))
    print(json.dumps(result), flush=True)
    os._exit(0 if result["ok"] else 1)  # closing thousands of channels takes long


if __name__ == "__main__":
    main()
