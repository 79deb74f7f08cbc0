"""How `orch volume rm` handles the responses of nodes."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc

from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import LocalVolume, NodeCallResult
from orch_proto.objects_pb2 import Node
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from support.cli.fake_control import CliResult, FakeControl, orch, serving


@dataclass
class Nodes(FakeControl):
    """Fake nodes. Maps each node ID to its volumes, and each volume to the tasks that mount it."""

    volumes: dict[str, dict[str, list[str]]] = field(default_factory=dict)

    async def CallNodes(self, request: Any, context: Any) -> Any:  # noqa: N802, ARG002 - gRPC's
        answers = []
        for node_id in [request.node] if request.node else self.volumes:
            result = NodeCallResult()
            if request.call.HasField("volume_remove"):
                del self.volumes[node_id][request.call.volume_remove.name]
                result.volume_remove.SetInParent()
            else:
                result.volume_list.volumes.extend(
                    LocalVolume(name=name, node_id=node_id, node_hostname=node_id, used_by=tasks)
                    for name, tasks in self.volumes[node_id].items()
                )
            answers.append(control.NodeResponse(node_id=node_id, node_hostname=node_id, result=result))
        return control.CallNodesResponse(answers=answers)


def remove(directory: Path, nodes: Nodes, *words: str) -> CliResult:
    """Runs `orch volume rm`."""

    async def scenario() -> CliResult:
        async with serving(directory, nodes) as host:
            return await orch("--host", host, "volume", "rm", *words)

    return asyncio.run(scenario())


def test_volume_is_removed_from_all_nodes(tmp_path: Path) -> None:
    """Existing volumes are removed from all nodes. A missing volume is reported and gives status 1."""
    nodes = Nodes(volumes={"node1": {"db": [], "other": []}, "node2": {"db": []}, "node3": {}})
    result = remove(tmp_path, nodes, "none", "db")
    assert (result.status, result.out) == (1, "db\n")
    assert "cannot remove the volume none: no node has it" in result.err
    assert nodes.volumes == {"node1": {"other": []}, "node2": {}, "node3": {}}
    result = remove(tmp_path, nodes, "--force", "none")
    assert (result.status, result.out, result.err) == (0, "none\n", "")


def test_a_volume_in_use_stays_on_all_nodes(tmp_path: Path) -> None:
    """The error names the task and its node. An unused copy can still be removed with --node."""
    nodes = Nodes(volumes={"node1": {"db": []}, "node2": {"db": ["shop_db.1"]}})
    result = remove(tmp_path, nodes, "db")
    assert (result.status, result.out) == (1, "")
    assert "it is used by shop_db.1 on node node2" in result.err
    assert "db" in nodes.volumes["node1"]
    assert remove(tmp_path, nodes, "--node", "node1", "db").status == 0
    assert nodes.volumes == {"node1": {}, "node2": {"db": ["shop_db.1"]}}


def test_unreachable_node_is_reported(tmp_path: Path) -> None:
    """Reachable nodes remove the volume. The status is 1, because the unreachable node may have a copy."""
    nodes = Nodes(volumes={"node1": {"db": []}})
    silent = Node(id="node2")
    silent.description.hostname = "n2"
    nodes.objects[OBJECT_KIND_NODE]["node2"] = silent
    result = remove(tmp_path, nodes, "db")
    assert (result.status, result.out) == (1, "db\n")
    assert "node n2 is unreachable" in result.err


@dataclass
class Electing(Nodes):
    """A cluster that loses its leader during the first two calls to nodes."""

    failures: int = 2

    async def CallNodes(self, request: Any, context: Any) -> Any:  # noqa: N802 - gRPC's
        if self.failures:
            self.failures -= 1
            await context.abort(grpc.StatusCode.UNAVAILABLE, "cannot call the nodes\nthe leader has changed\ntry again")
        return await super().CallNodes(request, context)


def test_a_call_to_nodes_is_repeated_after_a_change_of_leader(tmp_path: Path) -> None:
    """The user sees no error."""
    nodes = Electing(volumes={"node1": {"db": []}})
    result = remove(tmp_path, nodes, "db")
    assert (result.status, result.err, nodes.volumes) == (0, "", {"node1": {}})
