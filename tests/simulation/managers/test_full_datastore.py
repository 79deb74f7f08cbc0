"""A leader whose datastore refuses writes keeps leading, and its nodes stay up."""

import asyncio
from typing import Any

import pytest

from orch_consensus.errors import DatastoreFull, ExternalDatastoreError
from orch_manager.errors import translate_errors
from orch_proto.dispatcher_pb2 import AgentMessage, Heartbeat, ManagerMessage, SessionOpen, TaskStatusUpdate
from orch_proto.objects_pb2 import NODE_STATE_DOWN, NODE_STATE_READY, Node, Task
from orch_proto.types_pb2 import TASK_STATE_FAILED, TaskStatus
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import OrchError, ResourceExhausted, Unavailable
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

FULL = DatastoreFull("etcd at https://10.0.0.1:2379 is full", "defragment it")
AWAY = ExternalDatastoreError("etcd at https://10.0.0.1:2379 does not answer", "start it")


@pytest.mark.parametrize("problem", [FULL, AWAY], ids=["full", "away"])
def test_leader_waits_for_its_datastore(problem: ExternalDatastoreError) -> None:
    """With work to do for every loop, nothing crashes or spins, and the work is done once writes succeed."""

    async def scenario() -> None:
        cluster = SimulatedCluster(3)
        await cluster.start()
        await cluster.apply(stack(service("web", 6)))
        await cluster.converge()
        datastore = cluster.datastore
        assert datastore is not None
        running = [set(agent.running()) for agent in cluster.agents]
        await cluster.scale("shop_web", 9)
        datastore.problem = problem
        cluster.agents[2].connected = False
        with pytest.raises(OrchError, match=f"{problem.reason}; nothing was changed; {problem.advice}"):
            await cluster.scale("shop_web", 1)
        await asyncio.sleep(100)
        assert datastore.refused_writes < 200
        assert [set(agent.running()) for agent in cluster.agents] == running
        assert await cluster.store.read_barrier()
        datastore.problem = None
        await asyncio.sleep(10)
        states = [cluster.store.get(Node, agent.node_id).status.state for agent in cluster.agents]  # type: ignore[union-attr]
        assert states == [NODE_STATE_READY, NODE_STATE_READY, NODE_STATE_DOWN]
        cluster.agents[2].connected = True
        await cluster.converge()
        await cluster.finish()

    run(scenario())


class _Stream:
    """The manager's end of an agent's stream."""

    def __init__(self) -> None:
        self.incoming: asyncio.Queue[AgentMessage] = asyncio.Queue()
        self.sent: list[ManagerMessage] = []
        self.read = self.incoming.get

    async def write(self, message: ManagerMessage) -> None:
        self.sent.append(message)

    def peer(self) -> str:
        return "ipv4:10.0.0.9:1"

    async def beat(self, count: int) -> None:
        for _ in range(count):
            self.incoming.put_nowait(AgentMessage(heartbeat=Heartbeat()))
            await asyncio.sleep(5)

    def last(self, kind: str) -> Any:
        return next((getattr(each, kind) for each in reversed(self.sent) if each.WhichOneof("message") == kind), None)


def test_session_outlasts_a_full_datastore() -> None:
    """An agent attaches and stays attached. It is told to restart its own tasks, and its reports are stored later."""

    async def scenario() -> None:
        cluster = SimulatedCluster(3, nodes=1)
        await cluster.start()
        await cluster.apply(stack(service("web", 1)))
        await cluster.converge()
        (task,), (agent,), datastore = cluster.store.all(Task), cluster.agents, cluster.datastore
        assert datastore is not None
        agent.connected = False
        await asyncio.sleep(1)
        datastore.problem = FULL

        stream, report = _Stream(), AgentMessage()
        opening = SessionOpen(node_id=agent.node_id, description=agent.description)
        opening.description.platform.architecture = "riscv64"
        report.statuses.updates.append(TaskStatusUpdate(task_id=task.id, status=TaskStatus(state=TASK_STATE_FAILED)))
        for message in (AgentMessage(open=opening), report):
            stream.incoming.put_nowait(message)
        calling_as(Caller(CallerKind.LOCAL))
        session = asyncio.create_task(cluster.manager._dispatcher.Attach(None, stream))
        await stream.beat(20)
        assert not session.done()
        assert stream.last("heartbeat").cannot_write
        assert stream.last("status_ack") is None
        assert datastore.refused_writes < 100

        datastore.problem = None
        await stream.beat(2)
        assert not stream.last("heartbeat").cannot_write
        assert stream.last("status_ack") is not None
        (node,), ended = cluster.store.all(Node), cluster.store.get(Task, task.id)
        assert (node.status.state, node.status.address) == (NODE_STATE_READY, "10.0.0.9")
        assert node.description.platform.architecture == "riscv64"
        assert ended is not None
        assert ended.status.state == TASK_STATE_FAILED
        session.cancel()
        await cluster.finish()

    run(scenario())


@pytest.mark.parametrize(("problem", "kind"), [(FULL, ResourceExhausted), (AWAY, Unavailable)], ids=["full", "away"])
@pytest.mark.parametrize("role", UserRole)
def test_only_administrators_learn_addresses(
    problem: ExternalDatastoreError, kind: type[OrchError], role: UserRole
) -> None:
    """Every user learns that etcd is the cause and that nothing was changed."""

    async def scenario() -> None:
        calling_as(Caller(CallerKind.USER, "ann", user_role=role), "Control/Create")
        with pytest.raises(kind, match=r"etcd.*nothing was changed") as caught, translate_errors("cannot create"):
            raise problem
        assert ("10.0.0.1" in str(caught.value)) is (role is UserRole.ADMIN)

    run(scenario())
