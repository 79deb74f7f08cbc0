"""Runs a complete manager with simulated agents, in virtual time and reproducibly from a seed."""

import asyncio
import random
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from orch_consensus.datastore import Datastore, Observer, StateMachine
from orch_manager import background
from orch_manager.clock import IdSource
from orch_manager.server.process import Manager, ManagerOptions
from orch_manager.state import task_states
from orch_manager.state.owners import all_teams
from orch_manager.store.schema import unwrap
from orch_manager.store.watch import Watch
from orch_manager.teams.calls import set_team
from orch_model.services.modes import is_global, slot_of
from orch_proto.control_pb2 import (
    ApplyStackRequest,
    RemoveStackRequest,
    ScaleServicesRequest,
    ServiceScale,
    SetTeamRequest,
)
from orch_proto.objects_pb2 import Cluster, Node, Object, Service, Task
from orch_proto.specs_pb2 import NodeAvailability, NodeRole, ServiceSpec, StackSpec, Team
from support.simulation.agents import Behaviour, SimulatedAgent
from support.simulation.invariants import Invariants
from support.simulation.memory_datastore import MemoryDatastore, SharedLog
from support.simulation.virtual_time import LoopClock

MIB = 1024 * 1024


def service(name: str, replicas: int, *, stack: str = "shop", memory_mib: int = 0) -> ServiceSpec:
    """Returns a service spec with a network, fast restarts and fast updates."""
    spec = ServiceSpec()
    spec.annotations.name = f"{stack}_{name}"
    spec.mode.replicated.replicas = replicas
    spec.task.container.image = f"{name}:1"
    spec.task.networks.add(target=f"{stack}_default")
    spec.task.restart.delay_ms = 100
    spec.task.restart.max_delay_ms = 1000
    spec.task.resources.reservations.memory_bytes = memory_mib * MIB
    spec.update.parallelism = 2
    spec.update.monitor_ms = 100
    spec.update.max_failure_ratio = 1.0
    return spec


def stack(*services: ServiceSpec, name: str = "shop") -> StackSpec:
    """Returns a stack with these services on its default network."""
    spec = StackSpec(name=name, services=services)
    spec.networks.add().annotations.name = f"{name}_default"
    return spec


class SimulatedCluster:
    """A manager with simulated agents whose invariants are checked continuously."""

    def __init__(self, seed: int, *, nodes: int = 3, memory_mib: int = 1024) -> None:
        self.rng = random.Random(seed)
        self.log = SharedLog()
        self.behaviour = Behaviour()
        self.agents = [
            SimulatedAgent(
                f"node{number}", random.Random(seed * 100 + number), self.behaviour, memory_bytes=memory_mib * MIB
            )
            for number in range(nodes)
        ]
        self.invariants = Invariants()
        self.lost_outcomes = 0.0
        #: Where the manager keeps its events. By default, they stay in memory.
        self.state_dir = Path("/nonexistent")
        self._seed = seed
        self._tasks: list[asyncio.Task[None]] = []
        self._watch: Watch | None = None
        self._alone: list[asyncio.Task[None]] = []

    # ---- lifecycle -----------------------------------------------------------------------------------

    async def start(self) -> None:
        """Starts or restarts the manager on the existing log. The agents attach automatically."""
        loop = asyncio.get_running_loop()
        unused_dir = Path("/nonexistent")
        options = ManagerOptions(
            run_dir=unused_dir,
            audit_dir=unused_dir / "audit",
            node_id="node0",
            version="simulation",
            state_dir=self.state_dir,
        )
        self.datastore: MemoryDatastore | None = None
        background.crash_counts.clear()

        def make_datastore(machine: StateMachine, _observer: Observer) -> Datastore:
            self.datastore = MemoryDatastore(self.log, machine, self.rng, lost_outcomes=self.lost_outcomes)
            return self.datastore

        self.manager = Manager(
            options, make_datastore, clock=LoopClock(loop), ids=IdSource(random.Random(self.rng.random()))
        )
        self.store = self.manager.store
        await self.store.start()
        if not self.store.all(Cluster):
            await self._bootstrap()
        self._watch = self.store.watch()
        if not self._alone:
            self._alone = [asyncio.create_task(agent.replace_offline()) for agent in self.agents]
        self._tasks = [
            asyncio.create_task(self.manager.leader_services.run()),
            asyncio.create_task(self._check()),
            *(asyncio.create_task(agent.serve(self.manager.registry)) for agent in self.agents),
        ]

    async def _bootstrap(self) -> None:
        assert self.datastore is not None
        self.datastore.lost_outcomes = 0.0
        items = [Object(cluster=Cluster(id="cluster"))]
        for agent in self.agents:
            node = Node(id=agent.node_id, role=NodeRole.NODE_ROLE_MANAGER)
            node.spec.availability = NodeAvailability.NODE_AVAILABILITY_ACTIVE
            items.append(Object(node=node))
        await self.store.update(lambda tx: [tx.create(unwrap(item)) for item in items], reason="found")
        self.datastore.lost_outcomes = self.lost_outcomes

    async def stop(self) -> None:
        """Kills the manager and the agents' sessions. Its events are saved, and tasks keep running."""
        for task in self._tasks:
            task.cancel()
        results = await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.store.stop()
        await self.manager.events.close()
        for result in results:
            if isinstance(result, Exception):
                raise result
        assert not background.crash_counts, "a background service has met an unexpected error"

    async def finish(self) -> None:
        """Stops everything."""
        await self.stop()
        for task in self._alone:
            task.cancel()
        await asyncio.gather(*self._alone, return_exceptions=True)
        for agent in self.agents:
            agent.stop()
        await asyncio.sleep(0)

    def stop_checking(self) -> None:
        """Ends the checks of invariants, which read every task."""
        self._tasks.pop(1).cancel()

    async def _check(self) -> None:
        signal = self.store.signal()
        assert self._watch is not None
        while True:
            await signal.wait()
            self.invariants.follow(self._watch, self.store)

    # ---- user actions --------------------------------------------------------------------------------

    async def apply(self, spec: StackSpec) -> None:
        """Deploys a stack."""
        await self.manager.control.stacks.apply(ApplyStackRequest(spec=spec, prune=True))

    async def remove(self, name: str) -> None:
        """Removes a stack."""
        await self.manager.control.stacks.remove(RemoveStackRequest(name=name))

    async def scale(self, name: str, replicas: int) -> None:
        """Scales a service."""
        scales = [ServiceScale(service=name, replicas=replicas)]
        await self.manager.control.objects.scale(ScaleServicesRequest(scales=scales))

    async def set_team(self, name: str = "shop", **permissions: Any) -> list[str]:
        """Creates a team or replaces its settings, and returns the warnings.

        The team adopts the objects with its names.
        """
        team, previous = Team(name=name, **permissions), all_teams(self.store).get(name)
        request = SetTeamRequest(team=team, previous=previous, adopt=previous is None, force=True)
        return list((await self.store.update(partial(set_team, request), reason="set team")).warnings)

    # ---- convergence ---------------------------------------------------------------------------------

    def divergence_reason(self) -> str:
        """Returns how the cluster differs from its desired state, or an empty string."""
        running = {task_id for agent in self.agents for task_id in agent.running()}
        desired_ids: set[str] = set()
        for service_now in self.store.all(Service):
            name = service_now.spec.annotations.name
            if service_now.pending_delete:
                return f"{name} is being removed"
            tasks = [task for task in self.store.find(Task, service_id=service_now.id) if task_states.should_run(task)]
            up = [
                task
                for task in tasks
                if task.status.state == task_states.RUNNING
                and task.desired_state == task_states.RUNNING
                and task.spec_version == service_now.spec_version
            ]
            desired = len(self.agents) if is_global(service_now) else service_now.spec.mode.replicated.replicas
            if len(up) != desired or len(tasks) != desired:
                stuck = [
                    f"{slot_of(t)}:{t.status.state}/{t.desired_state} {t.status.message}" for t in tasks if t not in up
                ][:5]
                return f"{name}: {len(up)} of {desired} run, {stuck}"
            if is_global(service_now) and len({task.node_id for task in up}) != desired:
                return f"{name}: some node has two tasks"
            desired_ids |= {task.id for task in up}
        if running != desired_ids:
            return f"programs that run and should not: {running - desired_ids}, that should: {desired_ids - running}"
        return ""

    async def converge(self, *, within_s: float = 120.0) -> None:
        """Waits in virtual time until the cluster reaches its desired state.

        Raises:
            AssertionError: it does not converge, or an invariant is violated.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + within_s
        reason = self.divergence_reason()
        while reason and loop.time() < deadline_s:
            await asyncio.sleep(0.25)
            reason = self.divergence_reason()
            self._fail_on_dead_loops()
        assert not self.invariants.broken, f"seed {self._seed}: {self.invariants.broken[:5]}"
        assert not reason, f"seed {self._seed}: not converged in {within_s} s: {reason}"

    def _fail_on_dead_loops(self) -> None:
        for task in self._tasks:
            if task.done():
                with suppress(asyncio.CancelledError):
                    error = task.exception()
                    assert error is None, f"seed {self._seed}: {error!r}"
