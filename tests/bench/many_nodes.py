"""Many nodes against one real manager process: a certificate, a TLS connection and a gRPC session for each node.

    python tests/bench/many_nodes.py NODES [TASKS [SERVICES]] [--networks N] [--phases deploy,idle,...]
    python tests/bench/many_nodes.py 500 --managers 3 --datastore etcd --phases failover,freeze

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

import argparse
import asyncio
import gc
import json
import os
import random
import resource
import shutil
import signal
import socket
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.stall_probe import PATIENCE, TICK_S

# isort: split
import grpc.aio

from bench.probed_manager import peak_mib
from bench.protocol_cluster import ProtocolCluster
from bench.protocol_node import FAILED, RUNNING
from orch_model.gateway_listeners import GatewayListener, send_listener
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as wire
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_rpc.wakeups import merge_wakeups
from support.etcd_server import EtcdServer
from support.manager.manager_cluster import ManagerCluster
from support.simulation.many_nodes import cpu_s as cpu_of

PHASES = "attach,deploy,idle,fail,update,join,ps,docker,scrape,reconnect,restart,loss,remove"
#: The figures of one phase, by name.
Result = dict[str, Any]


class Bench(ProtocolCluster):
    """Each phase is a method. It may add figures, and may return when its work ended if it then waits for quiet."""

    async def measure(self, name: str) -> Result:
        result: Result = {}
        before = {manager: (await manager.log_bytes(), manager.cpu_s()) for manager in self.managers}
        for manager in self.managers:
            manager.take_stalls_ms()
        self.seen.counts.clear()
        self.seen.broken.clear()
        began, own_cpu_s, ended = time.monotonic(), time.process_time(), None
        try:
            async with asyncio.timeout(self.options.timeout):
                ended = await getattr(self, name)(result)
        except (TimeoutError, RuntimeError, grpc.aio.AioRpcError) as error:
            result["error"] = str(error) or f"not finished: {len(self.seen.running)} of {self.expected} tasks run"
        manager = self.manager
        log_bytes, cpu_s = before[manager]
        result["wall_s"] = round(max(0, (ended or time.monotonic()) - began), 3)
        result["cpu_s"] = round(manager.cpu_s() - cpu_s, 3)
        result["stall_cpu_ms"], result["stall_wall_ms"] = manager.take_stalls_ms()
        result |= {"peak_mib": manager.peak_mib(), "nodes_cpu_s": round(time.process_time() - own_cpu_s, 2)}
        result |= {key: self.seen.counts[key] for key in ("messages", "sent_bytes", "drains_timed_out")}
        result |= {"broken_sessions": self.seen.broken.total()} | (
            {"why": dict(self.seen.broken)} if self.seen.broken else {}
        )
        result["log_bytes"] = await manager.log_bytes() - log_bytes
        if "error" not in result and name not in ("attach", "idle", "ps", "docker", "scrape", "remove"):
            try:
                await self.verify()
            except RuntimeError as error:
                result["error"] = str(error)
        print(f"{name:9}", " ".join(f"{key}={value}" for key, value in result.items()), flush=True)
        return result

    # ---- phases --------------------------------------------------------------------------------------

    async def attach(self, _result: Result) -> float:
        for node in self.nodes:
            self.start_node(node)
        return await self.settled()

    async def deploy(self, _result: Result) -> float:
        self.expected = self.replicas * self.options.services
        await self.control.ApplyStack(control.ApplyStackRequest(spec=self.stack()))
        return await self.settled()

    async def idle(self, _result: Result) -> None:
        self.manager.pause_probe(paused=True)
        # PATIENCE lengthens the heartbeat period, so these bring the rate back to normal.
        for node in (self.nodes * 2)[: 10 * defaults.HEARTBEATS_PER_SECOND] if PATIENCE > 1 else ():
            beat = wire.AgentMessage(heartbeat=wire.Heartbeat(sequence=1))
            asyncio.get_running_loop().call_later(random.uniform(0, 10), node.outgoing.put_nowait, beat)
        await asyncio.sleep(9)
        self.manager.pause_probe(paused=False)
        await asyncio.sleep(1)

    async def fail(self, result: Result) -> float:
        """Five tasks of different services fail, one after the other."""
        times = []
        for number in range(5):
            name = f"shop_web{number % self.options.services}"
            node, task_id, task = next(
                (node, task_id, task)
                for node in self.nodes
                for task_id, task in node.tasks.items()
                if task.service == name and task.slot == number + 1 and task.state == RUNNING
            )
            began = time.monotonic()
            node.report(task_id, FAILED)
            node.flush()
            await self.until(lambda key=(name, task.slot), began=began: self.seen.arrived_s[key] > began)
            times.append(self.seen.arrived_s[name, task.slot] - began)
            ended = await self.settled()
        result["replaced_ms"] = round(1000 * sorted(times)[2])
        return ended

    async def update(self, _result: Result) -> float:
        """A rolling update of the first service, ten tasks at a time."""
        old = {task_id for task_id, task in self.seen.running.items() if task.service == "shop_web0"}
        await self.control.ApplyStack(control.ApplyStackRequest(spec=self.stack(release=2), resolve_image="changed"))
        return await self.settled(lambda: self.seen.running.keys().isdisjoint(old))

    async def join(self, _result: Result) -> float:
        """One more node attaches for the first time."""
        self.nodes.append(self.spare)
        self.start_node(self.spare)
        return await self.settled()

    async def command(self, result: Result, lines: int, *command: str, **environment: str) -> None:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        process = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE, env=os.environ | environment | {"HOME": str(self.folder)}
        )
        output, _ = await process.communicate()
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        result["client_cpu_s"] = round(sum(after[:2]) - sum(before[:2]), 2)
        if process.returncode or len(output.splitlines()) < lines:
            raise RuntimeError(f"{command[-1]} exited with {process.returncode} and {len(output.splitlines())} lines")

    async def ps(self, result: Result) -> None:
        orch = str(Path(sys.executable).with_name("orch"))
        await self.command(result, self.expected, orch, "ps", ORCH_HOST=f"unix://{self.manager.socket}")

    async def docker(self, result: Result) -> None:
        """`docker service ls` through a real gateway: when it has just started, and again after one small write."""
        if not shutil.which("docker"):
            return
        path = self.folder / "docker.sock"
        channel, child = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with channel, child, socket.create_server(str(path), family=socket.AF_UNIX) as listening:
            listening.settimeout(0)
            command = ["-m", "orch_gateway", "--run-dir", self.manager.directory, "--log-level", "warning"]
            gateway = await asyncio.create_subprocess_exec(sys.executable, *command, stdin=child.fileno())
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

    async def scrape(self, _result: Result) -> None:
        await self.manager.log_bytes()
        await asyncio.sleep(3 * TICK_S)

    async def reconnect(self, _result: Result) -> float:
        """Every node closes its connection and opens a new one, as after a change of leader."""
        await asyncio.gather(*(node.stop() for node in self.nodes))
        return await self.attach({})

    async def restart(self, result: Result) -> float:
        for node in self.nodes:
            node.is_cut_off = True
        await self.manager.kill()
        await self.manager.start()
        result["start_cpu_s"] = round(cpu_of(self.manager.process.pid), 2)
        self.manager.take_stalls_ms()
        await self.find_leader()
        return await self.settled(lambda: not any(node.is_cut_off for node in self.nodes))

    async def failover(self, result: Result, number: signal.Signals = signal.SIGKILL) -> float:
        """The leader is killed. The phase lasts until any node that was wrongly given up would be down."""
        former, tasks = self.manager, set(self.seen.running)
        downs = self.nodes_called_down()
        for node in self.nodes:
            node.is_cut_off = True
        former.process.send_signal(number)
        others = ManagerCluster(self.folder)
        others.nodes = [manager for manager in self.managers if manager is not former]
        self.manager = await others.leader(besides=former.node_id)
        ended = await self.settled(lambda: not any(node.is_cut_off for node in self.nodes))
        await asyncio.sleep(self.options.watch)
        result["nodes_down"] = self.nodes_called_down() - downs
        result["tasks_restarted"] = len(tasks - set(self.seen.running))
        if result["nodes_down"] or result["tasks_restarted"]:
            raise RuntimeError("the loss of the leader affected nodes or tasks")
        await former.kill()
        await former.start()
        await self.find_leader()
        return ended

    async def freeze(self, result: Result) -> float:
        """The leader stops answering, but its connections stay open, as after a power cut."""
        return await self.failover(result, signal.SIGSTOP)

    def nodes_called_down(self) -> int:
        return sum(manager.log.count("node.down") for manager in self.managers)

    async def loss(self, _result: Result) -> float:
        """A tenth of the nodes vanish. The phase includes the 10 to 15 s until the manager calls them down."""
        lost = [node for node in self.nodes if not node.witness][: len(self.nodes) // 10]
        await asyncio.gather(*(node.stop() for node in lost))
        for node in lost:
            self.nodes.remove(node)
            for task_id in node.tasks:
                self.seen.running.pop(task_id, None)
        return await self.settled()

    async def remove(self, _result: Result) -> float:
        self.expected = 0
        await self.control.RemoveStack(control.RemoveStackRequest(name="shop"))
        return await self.settled(lambda: not any(node.tasks for node in self.nodes))

    async def run(self, datastore: DatastoreSpec | None) -> Result:
        merge_wakeups()
        await self.start_managers(datastore)
        gc.freeze()
        gc.set_threshold(100_000)
        results: dict[str, Result] = {}
        try:
            for name in dict.fromkeys(["attach", "deploy", *self.options.phases.split(",")]):
                results[name] = await self.measure(name)
                if "error" in results[name]:
                    break
        finally:
            for manager in self.managers:
                await manager.kill()
            await asyncio.gather(*(node.stop() for node in self.nodes))
            if self.options.keep:
                self.options.keep.write_text("".join(manager.log for manager in self.managers))
        phases = results.values()
        return {
            **{key: getattr(self.options, key) for key in ("nodes", "tasks", "services", "networks", "published")},
            "ok": not any("error" in phase for phase in phases),
            **{
                key: round(sum(phase[key] for phase in phases), 2)
                for key in ("wall_s", "cpu_s", "sent_bytes", "log_bytes", "broken_sessions")
            },
            **{key: max(phase[key] for phase in phases) for key in ("stall_cpu_ms", "stall_wall_ms", "peak_mib")},
            "nodes_called_down": self.nodes_called_down(),
            "phases": results,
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
