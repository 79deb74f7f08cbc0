"""The store's snapshot format: a StoreSnapshotHeader and then every object, each with a four-byte length prefix."""

import struct
from collections.abc import Callable, Sequence
from typing import BinaryIO

from google.protobuf.message import DecodeError

from orch_manager.store.errors import SnapshotUnreadable
from orch_manager.store.old_services import from_old_form
from orch_manager.store.schema import StoreObject, unwrap, wrap
from orch_manager.store.tables import State, cluster_of
from orch_model.compatibility import SCHEMA_VERSION, is_converted, schema_of
from orch_proto.defaults import TRANSACTION_BYTES
from orch_proto.objects_pb2 import Cluster, Object, Service, StoreSnapshotHeader

_LENGTH = struct.Struct(">I")
#: Neither an object nor the header's fragments can be larger than a transaction.
_MAX_OBJECT_BYTES = TRANSACTION_BYTES


def snapshot_writer(
    state: State, applied_index: int, fragments: Sequence[bytes] = (), *, retired: bool = False
) -> Callable[[BinaryIO], None]:
    """Captures the current state and returns a function that writes it, possibly in another thread.

    Stored objects are immutable, so a list of them is a consistent view.
    """
    items: list[StoreObject] = [item for table in state.tables.values() for item in table.objects.values()]
    # Until the state is converted, managers of the earlier release must be able to read its snapshots and backups.
    schema_version = schema_of(cluster_of(state))

    def write(stream: BinaryIO) -> None:
        header = StoreSnapshotHeader(
            schema_version=schema_version,
            applied_index=applied_index,
            object_count=len(items),
            fragments=fragments,
            retired=retired,
        )
        _put(stream, header.SerializeToString())
        for item in items:
            wrapper = Object()
            wrap(item, wrapper)
            _put(stream, wrapper.SerializeToString())

    return write


def read_snapshot(stream: BinaryIO) -> tuple[StoreSnapshotHeader, Sequence[StoreObject]]:
    """Reads the header and objects of a snapshot.

    Raises:
        SnapshotUnreadable: it is incomplete or was written by a newer version.
    """
    try:
        header = StoreSnapshotHeader.FromString(_take(stream))
        if header.schema_version > SCHEMA_VERSION:
            raise SnapshotUnreadable(
                f"it has schema version {header.schema_version}, but this version of orch reads {SCHEMA_VERSION}"
            )
        items = [unwrap(Object.FromString(_take(stream))) for _ in range(header.object_count)]
    except (DecodeError, ValueError) as error:
        raise SnapshotUnreadable(str(error)) from error
    if stream.read(1):
        raise SnapshotUnreadable(f"unexpected bytes follow its {header.object_count} objects")
    if any(isinstance(item, Cluster) and not is_converted(item) for item in items):
        items = [from_old_form(item) if isinstance(item, Service) else item for item in items]
    return header, items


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
