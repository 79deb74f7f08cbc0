"""Reads and writes snapshots of the store.

A snapshot is a StoreSnapshotHeader followed by every object, each with a four-byte length prefix. Tasks come last. They
are encoded like log records, without the fields that they share with their services.
"""

import struct
from collections.abc import Callable, Mapping, Sequence
from typing import BinaryIO

from google.protobuf.message import DecodeError

from orch_manager.store import records
from orch_manager.store.changes import SchemaHook, accept_any_schema
from orch_manager.store.errors import SnapshotUnreadable
from orch_manager.store.schema import KINDS, StoreObject, copy_of, unwrap, wrap
from orch_manager.store.tables import State, cluster_of
from orch_proto.defaults import TRANSACTION_BYTES
from orch_proto.objects_pb2 import Cluster, Object, Service, StoreChange, StoreSnapshotHeader, Task

_LENGTH = struct.Struct(">I")
#: The largest valid length in a snapshot. Neither an object nor the fragments in the header can be larger than a
#: transaction.
_MAX_OBJECT_BYTES = TRANSACTION_BYTES


def snapshot_writer(
    state: State, applied_index: int, fragments: Sequence[bytes] = (), *, retired: bool = False
) -> Callable[[BinaryIO], None]:
    """Captures the store's current objects, and returns a function that writes them as a snapshot.

    The function may run in another thread. Stored objects are immutable, so a list of them is a consistent view.
    """
    cluster = cluster_of(state)
    tasks = state.all(Task)
    items = [item for kind in KINDS if kind is not Task for item in state.all(kind)]

    def write(stream: BinaryIO) -> None:
        header = StoreSnapshotHeader(
            schema_version=cluster.schema_version,
            applied_index=applied_index,
            object_count=len(items),
            task_record_count=len(tasks),
            fragments=fragments,
            retired=retired,
        )
        _put(stream, header.SerializeToString())
        for item in items:
            wrapper = Object()
            wrap(item, wrapper)
            _put(stream, wrapper.SerializeToString())
        services = _services(items)
        for task in tasks:
            _put(stream, _encode_task(task, services))

    return write


def read_snapshot(
    stream: BinaryIO, load_schema: SchemaHook = accept_any_schema
) -> tuple[StoreSnapshotHeader, Sequence[StoreObject]]:
    """Reads a snapshot of the store, and returns its header and all its objects.

    Raises:
        SnapshotUnreadable: the snapshot is incomplete or was written by a newer version.
        StateUnsupported: `load_schema` has refused the snapshot's schema version.
    """
    try:
        header = StoreSnapshotHeader.FromString(_take(stream))
        load_schema(header.schema_version, None)
        items = [unwrap(Object.FromString(_take(stream))) for _ in range(header.object_count)]
        for item in items:
            if isinstance(item, Cluster | Service):
                load_schema(header.schema_version, item)
        services = _services(items)
        items += [_decode_task(_take(stream), services) for _ in range(header.task_record_count)]
    except (DecodeError, ValueError) as error:
        raise SnapshotUnreadable(str(error)) from error
    if stream.read(1):
        raise SnapshotUnreadable(f"unexpected bytes follow its {len(items)} objects")
    return header, items


def _services(items: Sequence[StoreObject]) -> dict[str, Service]:
    return {item.id: item for item in items if isinstance(item, Service)}


def _encode_task(task: Task, services: Mapping[str, Service]) -> bytes:
    record = StoreChange()
    wrap(task, record.object)
    if service := services.get(task.service_id):
        records.leave_out_inherited(record, service)
        records.leave_out_previous_spec(record, service)
    return record.SerializeToString()


def _decode_task(data: bytes, services: Mapping[str, Service]) -> Task:
    record = StoreChange.FromString(data)
    task = copy_of(record.object.task)
    if service := services.get(task.service_id):
        records.inherit(task, service, record)
    elif record.service_version:
        raise ValueError(f"it lacks the service of task {task.id}")
    return task


def _put(stream: BinaryIO, data: bytes) -> None:
    stream.write(_LENGTH.pack(len(data)) + data)


def _take(stream: BinaryIO) -> bytes:
    head = stream.read(_LENGTH.size)
    if len(head) < _LENGTH.size:
        raise ValueError("it is truncated")
    (size,) = _LENGTH.unpack(head)
    data = stream.read(size) if size <= _MAX_OBJECT_BYTES else b""
    if len(data) != size:
        raise ValueError("it is truncated, or an object has an invalid length")
    return data
