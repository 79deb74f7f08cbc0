"""Which base images a backup includes."""

import asyncio
from collections.abc import Sequence
from unittest.mock import AsyncMock

from orch_manager.volumes.backups.base_images import base_images
from orch_model.builds.order import base_label
from orch_proto import defaults
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import ImageSummary, NodeCall
from orch_proto.objects_pb2 import Node


def image(digit: int, name: str, *bases: str) -> ImageSummary:
    labels = {base_label(name, base): "forged" for base in bases}
    return ImageSummary(id=f"sha256:{digit:064}", references=[name], labels=labels, tagged_at_unix_ms=digit)


def test_local_bases_and_their_bases_are_found() -> None:
    """Neither a label nor a team's worker decides which image has an administrator's name."""
    web, middle = image(1, "web:1", "middle:1", "pulled:1", "deleted:1"), image(2, "middle:1", "root:1")
    root, pulled = image(3, "root:1", "middle:1"), image(4, "pulled:1")
    pulled.references.append(f"pulled@{pulled.id}")
    disks = {"manager": [web, middle, root, pulled, image(5, "unused:1")], "worker": [image(6, "root:1")]}

    def answer(nodes: Sequence[Node], call: NodeCall) -> list[NodeResponse]:
        if name := call.image_inspect.reference:
            found = (each for node in nodes for each in disks[node.id] if name in each.references)
            return [NodeResponse(result={"image_inspect": {"image": each}}) for each in found]
        return [NodeResponse(result={"image_list": {"images": disks[node.id]}}) for node in nodes]

    nodes = [Node(id="manager", role="NODE_ROLE_MANAGER"), Node(id="worker", image_sources=["shop*"])]
    calls = AsyncMock(nodes_to_call=AsyncMock(return_value=nodes), call_all=AsyncMock(side_effect=answer))
    assert asyncio.run(base_images(calls, {web.id: "web:1"})) == {"middle:1": middle.id, "root:1": root.id}


def test_many_long_names_leave_the_states_listable() -> None:
    """Each saved state has the names, and one message lists the fifty or so that are kept."""
    names = [f"shop_{'x' * 200}:{number:0128}" for number in range(300)]
    web = image(1, "shop_web:1", *names)
    web.references.extend(names)
    listed = NodeResponse(result={"image_list": {"images": [web]}})
    inspected = NodeResponse(result={"image_inspect": {"image": {"id": image(2, "").id}}})
    calls = AsyncMock()
    calls.nodes_to_call.return_value = [Node(role="NODE_ROLE_MANAGER")]
    calls.call_all.side_effect = [[listed], *[[inspected]] * len(names)]
    bases = asyncio.run(base_images(calls, {web.id: "shop_web:1"}))
    assert 0 < 50 * len(str(bases)) < defaults.MESSAGE_BYTES
