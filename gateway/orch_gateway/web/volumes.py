"""The web UI's calls that list the copies of volumes on the nodes.

Volumes cannot be watched, so the nodes are polled, and the browser tabs of a feed share the result.
"""

import asyncio
from collections.abc import AsyncGenerator
from functools import partial
from typing import Final

from orch import Client, Unavailable
from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route, metered
from orch_gateway.web.rows import slowdown
from orch_model.status.snapshot import Snapshot
from orch_model.volumes.copies import copy_state
from orch_proto import defaults
from orch_proto.node_pb2 import LocalVolume
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, VOLUME_COPY_STATE_CURRENT, VOLUME_COPY_STATE_LOST


def _row(volume: LocalVolume, *, is_unreachable: bool) -> Json:
    is_needed = volume.state in (VOLUME_COPY_STATE_CURRENT, VOLUME_COPY_STATE_LOST)
    return {
        "name": volume.name,
        "node": volume.node_hostname or volume.node_id,
        "state": "unreachable" if is_unreachable else copy_state(volume),
        "usedBy": list(volume.needed_by or volume.used_by),
        "backup": volume.last_backup_unix_ms,
        "wantsStandby": bool(volume.standby_ms),
        "standby": {"node": volume.standby_node, "at": volume.standby_unix_ms} if volume.standby_node else None,
        "canRestore": is_needed and bool(volume.last_backup_unix_ms) and not volume.activity,
        "damage": volume.damage,
        "type": volume.options.get("type", ""),
        "size": volume.size_bytes if volume.HasField("size_bytes") and not volume.options else None,
    }


async def _list(client: Client, node: str, *, sizes: bool = False) -> list[Json]:
    try:
        volumes = await client.volumes.list(node=node, sizes=sizes)
    except Unavailable:
        volumes = await client.volumes.recorded(node=node)
    return [_row(volume, is_unreachable=volume.is_unseen) for volume in volumes]


def _cache_version(snapshot: Snapshot) -> object:
    """Returns a cache key for the list of volumes, which changes when the nodes should be asked again.

    That is when a node goes up or down, when a task with a volume changes state, and periodically.
    """
    task_states = {
        (task.id, task.status.state)
        for service_id, service in snapshot.services.items()
        if any(mount.type == MOUNT_TYPE_VOLUME for mount in service.spec.task.container.mounts)
        for task in snapshot.tasks_by_service[service_id]
    }
    period_ms = defaults.WEB_UI_VOLUMES_MS * slowdown(snapshot)
    return snapshot.nodes.keys() - snapshot.down.keys(), task_states, snapshot.now_unix_ms // period_ms


async def _volumes(call: Call) -> AsyncGenerator[Json]:
    """Yields the copies of volumes: at once from the manager's records, and then as the nodes list them.

    The nodes' list is yielded again whenever it changes.
    """
    node = call.text("node")
    feed = call.feed
    sent = None
    down = (await feed.wait_loaded()).down
    recorded = await call.client.volumes.recorded(node=node)
    yield {"copies": [_row(volume, is_unreachable=volume.node_id in down) for volume in recorded], "checked": False}
    while True:
        async with metered(call.principal):
            cache_version = _cache_version(feed.snapshot())
        copies = await feed.reads.result(("volumes", node), cache_version, partial(_list, feed.client, node))
        if copies != sent:
            yield {"copies": copies, "checked": True}
            sent = copies
        await asyncio.sleep(1)


async def _sizes(call: Call) -> AsyncGenerator[Json]:
    yield {"copies": await _list(call.client, call.text("node"), sizes=True)}


ROUTES: Final = (Route("volumes", _volumes), Route("volumes.sizes", _sizes))
