"""Finds the local base images that must be backed up, so that a restored cluster can rebuild its images."""

import re
from collections.abc import Mapping
from typing import Final

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.relay.build_bases import local_base
from orch_manager.state.image_sources import may_be_source
from orch_model.builds.order import recorded_bases
from orch_proto.node_pb2 import ImageListCall, NodeCall
from orch_proto.objects_pb2 import Node

#: The format of an entry in `SavedBackup.base_images`.
_ENTRY: Final = re.compile(r"[\w.:/-]{1,512}@sha256:[0-9a-f]{64}", re.ASCII)
#: The total size of the entries. Teams choose the names, and the entries of all saved states must fit in one message.
_BYTES_MAX: Final = 50_000


async def base_images(calls: NodeCallClient, images: Mapping[str, str]) -> dict[str, str]:
    """Returns the base images of the given local images, and their bases in turn, as {name: image ID}.

    `images` maps image IDs to names. An image's labels say which bases it was built from. Because anyone can write a
    label, only the base's name is taken from it, and the ID comes from the nodes that are trusted for that name.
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
    for image_id, image_name in derived:  # The list grows, because a base can have bases too.
        for name in sorted(recorded_bases(image_name, labels.get(image_id, ())) & nodes_by_image.keys()):
            base_id = await local_base(calls, nodes_by_image.pop(name), name)
            entry = f"{name}@{base_id}"
            if len(entry) <= room_bytes and _ENTRY.fullmatch(entry):
                room_bytes -= len(entry)
                bases[name] = base_id
                derived.append((base_id, name))
    return bases
