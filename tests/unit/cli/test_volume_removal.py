"""What `orch volume rm` makes of the nodes' answers."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import LocalVolume, NodeCallResult
from orch_proto.objects_pb2 import Node
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from unit.cli.fake_control import FakeControl, Ran, orch, serving


@dataclass
class Nodes(FakeControl):
    """Nodes with volumes, by the node's id: the names, each with the tasks that mount it."""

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
                    LocalVolume(name=name, node_id=node_id, node_hostname=node_id, used_by=users)
                    for name, users in self.volumes[node_id].items()
                )
            answers.append(control.NodeResponse(node_id=node_id, node_hostname=node_id, result=result))
        return control.CallNodesResponse(answers=answers)


def remove(folder: Path, nodes: Nodes, *words: str) -> Ran:
    """Runs `orch volume rm`."""

    async def go() -> Ran:
        async with serving(folder, nodes) as host:
            return await orch("--host", host, "volume", "rm", *words)

    return asyncio.run(go())


def test_a_volume_goes_from_every_node_that_has_it(tmp_path: Path) -> None:
    """All names are tried: those that are there go everywhere, one that no node has is named and gives status 1."""
    nodes = Nodes(volumes={"node1": {"db": [], "other": []}, "node2": {"db": []}, "node3": {}})
    ran = remove(tmp_path, nodes, "none", "db")
    assert (ran.status, ran.out) == (1, "db\n")
    assert "cannot remove the volume none: no node has it" in ran.err
    assert nodes.volumes == {"node1": {"other": []}, "node2": {}, "node3": {}}
    ran = remove(tmp_path, nodes, "--force", "none")
    assert (ran.status, ran.out, ran.err) == (0, "none\n", "")


def test_a_volume_in_use_stays_on_all_nodes(tmp_path: Path) -> None:
    """The refusal names the task and its node; the node without such a task can be named alone."""
    nodes = Nodes(volumes={"node1": {"db": []}, "node2": {"db": ["shop_db.1"]}})
    ran = remove(tmp_path, nodes, "db")
    assert (ran.status, ran.out) == (1, "")
    assert "it is used by shop_db.1 on node node2" in ran.err
    assert "db" in nodes.volumes["node1"]
    assert remove(tmp_path, nodes, "--node", "node1", "db").status == 0
    assert nodes.volumes == {"node1": {}, "node2": {"db": ["shop_db.1"]}}


def test_a_node_that_cannot_be_asked_is_named(tmp_path: Path) -> None:
    """The others' volumes go; the status is 1, since the silent node may have one too."""
    nodes = Nodes(volumes={"node1": {"db": []}})
    silent = Node(id="node2")
    silent.description.hostname = "n2"
    nodes.objects[OBJECT_KIND_NODE]["node2"] = silent
    ran = remove(tmp_path, nodes, "db")
    assert (ran.status, ran.out) == (1, "db\n")
    assert "node n2 cannot be asked" in ran.err
