"""Reports the problems that the leader's network checks have stored on the nodes, and the stacks that they affect."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Final

from orch_model.ingress.listing import service_routes
from orch_model.services.task_counts import down_nodes
from orch_model.status.problem import ClusterProblem, Impact, Severity, sentence
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import NetworkProblem, Node, Service
from orch_proto.types_pb2 import TASK_STATE_RUNNING
from orch_support.text import natural_key

#: The subjects of problems with the paths between nodes.
BETWEEN_NODES: Final = frozenset({"path", "overlay", "encryption", "size", "offload"})
#: The subject of the problem that a node's host keeps clients from its routes or published ports.
PORTS: Final = "ports"
#: The subject of the problem that a node's proxy cannot reach the tasks.
PROXY: Final = "proxy"
#: The subject of the problem that a node's tasks cannot connect out.
EGRESS: Final = "egress"
_ASK_ADMIN: Final = "ask an administrator to look at the firewall"


def is_checked(node: Node) -> bool:
    """Returns whether the leader checks a node's network while the node is connected.

    A rootless node has no data-path address, and an unhealthy node has a problem that would explain any failed probe.
    """
    description = node.description
    if description.problems or description.stop_reason:
        return False
    return bool(description.data_path_address)


def problems_of_joining(node_ids: Collection[str], problems: Iterable[NetworkProblem]) -> list[NetworkProblem]:
    """Returns the problems that concern nodes that have just joined: their own, and those of paths between nodes."""
    return [each for each in problems if each.subject in BETWEEN_NODES or not set(each.node_ids).isdisjoint(node_ids)]


def stored_problems(nodes: Collection[Node]) -> list[NetworkProblem]:
    """Returns each of the nodes' network problems once, except those that name a node that is down or was removed."""
    problems = {each.key: each for node in nodes for each in node.network_problems}
    if not problems:
        return []
    present = {node.id for node in nodes} - down_nodes(nodes).keys()
    return [each for each in problems.values() if present.issuperset(each.node_ids)]


def hide_port_owners(node: Node) -> None:
    """Redacts, in place, a node's problems with closed ports for a team, because they name other teams' services."""
    for problem in node.network_problems:
        if problem.subject == PORTS:
            problem.summary = "does not admit clients to some routes or published ports"
            problem.advice = _ASK_ADMIN
            problem.command = ""


def traffic_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields the stored network problems for `orch status`.

    A problem is critical if it cuts services off from the proxy or from each other. A closed port or blocked outgoing
    traffic is a warning, because the administrator may intend it.
    """
    for each in stored_problems(snapshot.nodes.values()):
        services = affected_services(snapshot, each)
        stacks = frozenset(filter(None, map(snapshot.stack_name, services)))
        is_outage = bool(services) and each.subject != EGRESS
        names = sorted(map(snapshot.node_name, each.node_ids), key=natural_key)
        advice = sentence(each.advice) if each.advice else ""
        if each.command:
            advice = f"{advice} Run the command on {', '.join(names)}.".lstrip()
        problem = ClusterProblem(
            each.key,
            Severity.CRITICAL if is_outage else Severity.WARNING,
            "node",
            ", ".join(names),
            each.summary,
            each.cause,
            advice,
            each.command or "orch doctor network",
            since_unix_ms=each.since_unix_ms,
        )
        if each.subject in BETWEEN_NODES:  # its summary names the nodes
            problem = replace(problem, kind="cluster", name="cluster", summary=f"has a network problem: {each.summary}")
        if stacks:
            problem = replace(problem, impact=Impact(stacks, problem.summary, advice=sentence(_ASK_ADMIN)))
        yield problem


def affected_services(snapshot: Snapshot, problem: NetworkProblem) -> list[Service]:
    """Returns the services whose traffic a network problem blocks.

    A closed port has none, because the problem does not say whose port it is.
    """
    services = snapshot.services.values()
    routed = {route.service.id: route.service for route in service_routes(services)}
    if problem.subject == PROXY:
        return list(routed.values())
    nodes = {service.id: _nodes_of(snapshot, service) for service in services}
    if problem.subject == EGRESS:
        return [service for service in services if not nodes[service.id].isdisjoint(problem.node_ids)]
    if problem.subject not in BETWEEN_NODES:
        return []
    affected = []
    for stack, members in snapshot.services_by_stack.items():
        of_stack = {node_id for member in members for node_id in nodes[member.id]}
        affected += [each for each in members if _is_split(of_stack if stack else nodes[each.id], problem)]
    return affected


def _is_split(node_ids: Collection[str], problem: NetworkProblem) -> bool:
    """Returns whether tasks on the given nodes need a path that the problem concerns.

    A problem that names one node concerns all paths of that node. Otherwise it concerns those between the named nodes.
    """
    named = sum(node_id in node_ids for node_id in problem.node_ids)
    return len(node_ids) > 1 and named >= min(2, len(problem.node_ids))


def _nodes_of(snapshot: Snapshot, service: Service) -> set[str]:
    tasks = snapshot.groups.get(service.id, {}).values()
    return {task.node_id for task in tasks if task.node_id and task.desired_state <= TASK_STATE_RUNNING}
