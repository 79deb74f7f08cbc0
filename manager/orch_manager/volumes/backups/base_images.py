"""Finds the images that no registry has, and that are needed to build those of services again."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.relay.build_bases import local_base
from orch_manager.state.image_sources import may_be_source
from orch_model.builds.order import recorded_bases
from orch_proto.node_pb2 import ImageListCall, NodeCall
from orch_proto.objects_pb2 import Node

#: What `SavedBackup.base_images` can hold.
_ENTRY: Final = re.compile(r"[\w.:/-]{1,512}@sha256:[0-9a-f]{64}", re.ASCII)
#: Of all entries. A team chooses their names, and one message must hold those of all saved states.
_BYTES_MAX: Final = 50_000


async def base_images(calls: NodeCallClient, images: Mapping[str, str]) -> dict[str, str]:
    """Returns the IDs of the bases of `local_images`, and of their bases, by name.

    Anyone can write a label, so it supplies only the name. The nodes that are trusted for that name supply the ID.
    """
    if not images:
        return {}
    sources = [node for node in await calls.nodes_to_call(None) if may_be_source(node)]
    responses = await calls.call_all(sources, NodeCall(image_list=ImageListCall()))
    labels: dict[str, set[str]] = {}
    nodes_by_image: dict[str, list[Node]] = {}
    for node, response in zip(sources, responses, strict=True):
        for image in response.result.image_list.images:
            labels.setdefault(image.id, set()).update(image.labels)
            for name in image.references:
                nodes_by_image.setdefault(name, []).append(node)
    bases: dict[str, str] = {}
    room_bytes = _BYTES_MAX
    derived = list(images.items())
    for image_id, image_name in derived:  # the list grows
        for name in sorted(recorded_bases(image_name, labels.get(image_id, ())) & nodes_by_image.keys()):
            base_id = await local_base(calls, nodes_by_image.pop(name), name)
            entry = f"{name}@{base_id}"
            if len(entry) <= room_bytes and _ENTRY.fullmatch(entry):
                room_bytes -= len(entry)
                bases[name] = base_id
                derived.append((base_id, name))
    return bases
