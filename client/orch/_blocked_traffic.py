"""Finds what keeps traffic from services that have just been deployed, for `Services.blocked_traffic`."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from orch._connection.connection import Connection
from orch._node_calls import ask_nodes
from orch._objects import Objects
from orch_model.ingress.listing import service_routes
from orch_model.status.blocked_traffic import affected_services, is_checked, stored_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.node_pb2 import NodeCall, PortsProbeCall
from orch_proto.objects_pb2 import NODE_STATE_READY, NetworkProblem, Node, Service, Task
from orch_support.clock import now_unix_ms
from orch_support.text import natural_key

#: How many nodes are asked. The leader's checks find a closed port on the other nodes a little later.
_ASKED_NODES: Final = defaults.NETWORK_CHECK_GROUP_NODES


async def find_blocked_traffic(connection: Connection, services: Sequence[Service]) -> list[NetworkProblem]:
    """Returns the services' ports that the nodes' firewalls close, and the stored problems that affect the services."""
    nodes = {node.id: node for node in await Objects(connection, Node).list(brief=True)}
    snapshot = Snapshot(now_unix_ms(), nodes=nodes, services={service.id: service for service in services})
    return [*await _closed_ports(connection, services, nodes), *await _stored(connection, snapshot)]


async def _closed_ports(
    connection: Connection, services: Sequence[Service], nodes: Mapping[str, Node]
) -> list[NetworkProblem]:
    public = [each.id for each in services if each.endpoint.ports or service_routes([each])]
    if not public:
        return []
    ready = [node for node in nodes.values() if node.status.state == NODE_STATE_READY and is_checked(node)]
    ready.sort(key=lambda node: (not node.HasField("manager"), natural_key(node.description.hostname)))
    call = NodeCall(ports_probe=PortsProbeCall(service_ids=public))
    answers = await ask_nodes(connection, call, "probe the ports", among=[node.id for node in ready[:_ASKED_NODES]])
    problems: dict[bytes, NetworkProblem] = {}
    for answer in sorted(answers, key=lambda answer: natural_key(answer.node_hostname)):
        for each in answer.result.ports_probe.findings:
            first = NetworkProblem(
                subject=each.subject, summary=each.what, cause=each.why, advice=each.advice, command=each.command
            )
            problem = problems.setdefault(each.SerializeToString(), first)
            problem.node_ids.append(answer.node_id)
            problem.node_names.append(answer.node_hostname)
    return list(problems.values())


async def _stored(connection: Connection, snapshot: Snapshot) -> list[NetworkProblem]:
    problems = stored_problems(snapshot.nodes.values())
    if not problems:
        return []
    tasks = await Objects(connection, Task).list(brief=True, service=list(snapshot.services))
    snapshot = replace(snapshot, tasks={task.id: task for task in tasks})
    return [each for each in problems if affected_services(snapshot, each)]
