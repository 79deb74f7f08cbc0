"""Sends and receives the snapshots of the node's pool as zstd-compressed ``btrfs send`` streams."""

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NoReturn

from orch_agent.client_threads import run_to_the_end
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import STREAM_TIMEOUT_S, Helper, start_helper
from orch_agent.volumes.btrfs import subvolumes
from orch_agent.volumes.btrfs.pool import Pool
from orch_agent.volumes.btrfs.requirements import PROGRAM_PATH
from orch_agent.volumes.errors import VolumeError
from orch_agent.volumes.messages import RECEIVE_HELPER, ROOM_BYTES, SEND_HELPER, Granted, NeedsRoom, Receive, Send
from orch_proto import defaults
from orch_proto.node_pb2 import VolumeSnapshot
from orch_runtime.capabilities import capability_mask
from orch_support.cancellation import first_error_group
from orch_support.helper_protocol import Done

#: The capabilities of ``btrfs receive``: those needed to create any file, and CAP_SYS_ADMIN, without which the kernel
#: does not look up the parent snapshot.
_CAPABILITIES: Final = (
    "CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_FSETID", "CAP_MKNOD", "CAP_SETFCAP", "CAP_SYS_ADMIN",
)  # fmt: skip
_EXIT_TIMEOUT_S: Final = 60.0
_ROOM_CHECK_S: Final = 0.5


async def send(pool: Pool, snapshot: VolumeSnapshot, write: Callable[[bytes], Awaitable[None]]) -> None:
    """Runs ``btrfs send`` on a snapshot in the pool, and passes the compressed output to `write` in chunks.

    The stream is incremental if the snapshot names a parent.

    Raises:
        VolumeError: btrfs cannot read the snapshot or its parent.
    """
    request = await asyncio.to_thread(_send_request, pool, snapshot)
    name = "the helper that sends the snapshot"
    async with start_helper(SEND_HELPER, request, name=name, owner=CLUSTER, timeout_s=STREAM_TIMEOUT_S) as helper:
        while data := await helper.read(defaults.RELAY_CHUNK_BYTES):
            await write(data)
        try:
            await helper.wait_until_done()
        except RelayFailed as error:
            raise VolumeError(error.reason, error.advice) from error


async def receive(
    pool: Pool,
    snapshot: VolumeSnapshot,
    read: Callable[[], Awaitable[bytes]],
    report: Callable[[int], Awaitable[None]],
) -> None:
    """Receives a compressed ``btrfs send`` stream from another node, and adds it to the pool as a snapshot.

    Either the snapshot is complete and on disk afterwards, or the pool is left as it was.

    Args:
        pool: this node's pool.
        snapshot: names the new snapshot and its parent. The stream cannot change or read anything else.
        read: returns the next part of the stream, and b"" at its end. It is then called once more, and may raise.
        report: receives the number of bytes that have been written so far.

    Raises:
        NoSpace: the pool has no room for the snapshot.
        RelayFailed, VolumeError: the stream is damaged, or belongs to another snapshot.
    """
    cleanup = ExitStack()
    try:
        staging = await run_to_the_end(lambda: cleanup.enter_context(pool.incoming()))
        request = await asyncio.to_thread(_receive_request, pool, snapshot, staging)
        name = "the helper that receives the snapshot"
        timeout_s = defaults.VOLUME_TRANSFER_IDLE_MS / 1000
        async with (
            start_helper(
                RECEIVE_HELPER, request, name=name, owner=CLUSTER, timeout_s=timeout_s, exit_wait_s=_EXIT_TIMEOUT_S
            ) as helper,
            first_error_group() as group,
        ):
            feeding = group.create_task(_feed(read, helper), name="snapshot-feed")
            watching = group.create_task(_watch_room(pool), name="snapshot-room")
            await _grant_room(pool, helper, report)
            feeding.cancel()
            watching.cancel()
        await run_to_the_end(lambda: _adopt(pool, snapshot, staging / snapshot.id))
    finally:
        await run_to_the_end(cleanup.close)


def _program() -> str:
    return os.path.realpath(shutil.which("btrfs", path=PROGRAM_PATH) or "/usr/bin/btrfs")


def _send_request(pool: Pool, snapshot: VolumeSnapshot) -> Send:
    parent = ["-p", str(pool.snapshot_path(snapshot.volume, snapshot.parent_id))] if snapshot.parent_id else []
    path = str(pool.snapshot_path(snapshot.volume, snapshot.id))
    return Send([_program(), "--quiet", "send", *parent, path], path)


def _receive_request(pool: Pool, snapshot: VolumeSnapshot, staging: Path) -> Receive:
    parent = parent_in_subvolume = ""
    if snapshot.parent_id:
        path = pool.snapshot_path(snapshot.volume, snapshot.parent_id)
        parent, parent_in_subvolume = str(path), subvolumes.path_in_subvolume(path.parent) + path.name
    return Receive(_program(), capability_mask([*_CAPABILITIES]), str(staging), parent, parent_in_subvolume)


async def _feed(read: Callable[[], Awaitable[bytes]], helper: Helper) -> None:
    with suppress(ConnectionError):  # If the helper has exited or has passed its deadline, `receive` says so.
        while data := await read():
            await helper.write(data)
        helper.close_input()
        await read()  # Keep reading, to notice if the caller hangs up: a stream can make btrfs receive wait for ever.


async def _grant_room(pool: Pool, helper: Helper, report: Callable[[int], Awaitable[None]]) -> None:
    while True:
        message: NeedsRoom | Done = await helper.receive(NeedsRoom | Done)
        if isinstance(message, Done):
            return
        await asyncio.to_thread(pool.require_room, ROOM_BYTES)
        helper.send(Granted())
        await report(message.done_bytes)


async def _watch_room(pool: Pool) -> NoReturn:
    """Checks the pool's free space periodically while a snapshot is received, and raises `NoSpace` if it runs out.

    The helper's count of the stream's bytes is not enough, because one short command can clone a file with a million
    extents.
    """
    while True:
        await asyncio.sleep(_ROOM_CHECK_S)
        await asyncio.to_thread(pool.require_room, 0)


def _adopt(pool: Pool, snapshot: VolumeSnapshot, received: Path) -> None:
    if not subvolumes.is_subvolume(received):
        raise RelayFailed("INVALID_ARGUMENT", "the stream is that of another snapshot", "check the other node")
    pool.add_snapshot(received, snapshot.volume, snapshot.id)
