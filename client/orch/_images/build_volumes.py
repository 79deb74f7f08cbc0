"""Predicts the volumes of the images that a deploy would build, for its plan."""

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress

from orch._connection.connection import Connection
from orch._images.delivery import inspect_call
from orch._node_calls import ask_nodes
from orch_model.access.image_scope import tagged_name
from orch_model.builds.order import OrderedBuild
from orch_model.images.references import unambiguous
from orch_proto import defaults
from orch_proto.node_pb2 import ImageResolveCall, NodeCall
from orch_rpc.errors import OrchError


async def predict_volumes(connection: Connection, builds: Sequence[OrderedBuild]) -> dict[str, set[str]]:
    """Returns the paths of the volumes that the builds' images will declare, by the `tagged_name` of each tag."""
    built = {tagged_name(name) for each in builds for name in (each.build.image, *each.build.tags)}
    outside = sorted({each.volumes.base for each in builds if tagged_name(each.volumes.base) not in built} - {""})
    found = await asyncio.gather(*(_base_volumes(connection, base) for base in outside))
    volumes = dict(zip(map(tagged_name, outside), found, strict=True))
    for each in builds:  # A base that the stack builds comes before the images that inherit its volumes.
        paths = {*each.volumes.paths, *volumes.get(tagged_name(each.volumes.base), ())}
        for name in (each.build.image, *each.build.tags):
            volumes[tagged_name(name)] = paths
    return {name: volumes[name] for name in built}


async def _base_volumes(connection: Connection, image: str) -> set[str]:
    """Returns the volumes of an image on a node or else in its registry, or nothing if it cannot be read in time."""
    action = f"look for the image {image}"
    with suppress(OrchError, TimeoutError, ValueError, LookupError, TypeError, AttributeError):
        async with asyncio.timeout(defaults.IMAGE_PLATFORMS_WAIT_MS / 1000):
            responses = await ask_nodes(connection, inspect_call(unambiguous(image)), action)
            for response in responses:
                if response.result.HasField("image_inspect"):
                    config = json.loads(response.result.image_inspect.config_json)["config"]
                    return set(map(str, config.get("Volumes") or ()))
            resolve = NodeCall(image_resolve=ImageResolveCall(reference=image, with_config=True))
            (response,) = await ask_nodes(connection, resolve, action, responses[0].node_id)
            return set(response.result.image_resolve.volumes.paths)
    return set()
