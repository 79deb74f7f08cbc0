"""Indexed tables of objects. Stored objects are replaced, never modified."""

import hashlib
from collections.abc import Iterable
from typing import Any, Protocol, cast

from orch_manager.store.errors import ObjectMutated, UnknownIndex
from orch_manager.store.schema import KINDS, SCHEMA, AnyKind, Keys, Kind, StoreObject, label
from orch_proto.objects_pb2 import Cluster


class StoreReader(Protocol):
    """The read interface shared by the store and its transactions."""

    def get[T: StoreObject](self, kind: type[T], object_id: str) -> T | None:
        """Returns an object by ID, or None."""
        ...

    def find[T: StoreObject](self, kind: type[T], **keys: object) -> list[T]:
        """Returns the objects that match every key. Each keyword names an index."""
        ...

    def all[T: StoreObject](self, kind: type[T]) -> list[T]:
        """Returns all objects of a kind."""
        ...


def cluster_of(reader: StoreReader) -> Cluster:
    """Returns the store's `Cluster` object, or an empty `Cluster` if it has not been created yet."""
    return next(iter(reader.all(Cluster)), None) or Cluster()


class Table:
    """An in-memory table of the objects of one kind, which can be looked up by ID or through an index."""

    def __init__(self, kind: AnyKind) -> None:
        self.kind = kind
        self.objects: dict[str, Any] = {}
        self._schema = SCHEMA[kind]
        #: Maps index name and key to the object IDs, in insertion order. An update that keeps an object's keys does not
        #: change this order.
        self._indexes: dict[str, dict[object, dict[str, None]]] = {name: {} for name in self._schema.indexes}
        self._key_functions = tuple(self._schema.indexes.values())
        #: Each object's current keys, by object ID, with one item for each index.
        self._keys: dict[str, tuple[Keys, ...]] = {}
        self._no_keys: tuple[Keys, ...] = ((),) * len(self._indexes)

    def put(self, item: StoreObject) -> StoreObject | None:
        """Adds or replaces an object, and returns the previous version."""
        item_id = item.id
        old: StoreObject | None = self.objects.get(item_id)
        self.objects[item_id] = item
        old_keys = self._keys.get(item_id, self._no_keys)
        new_keys = tuple([keys_of(item) for keys_of in self._key_functions])
        if old is None or new_keys != old_keys:
            self._keys[item_id] = new_keys
            for index, before, now in zip(self._indexes.values(), old_keys, new_keys, strict=True):
                for key in before:
                    if key not in now:
                        _drop(index, key, item_id)
                for key in now:
                    index.setdefault(key, {})[item_id] = None
        return old

    def remove(self, object_id: str) -> StoreObject | None:
        """Removes and returns an object, if it exists."""
        old = self.objects.pop(object_id, None)
        if old is not None:
            for index, keys in zip(self._indexes.values(), self._keys.pop(object_id), strict=True):
                for key in keys:
                    _drop(index, key, object_id)
        return cast("StoreObject | None", old)

    def under(self, index: str, key: object) -> dict[str, None]:
        """Returns the IDs of the objects that an index lists under a key, as the keys of a dict.

        The result must not be modified.

        Raises:
            UnknownIndex: the kind has no such index.
        """
        by_key = self._indexes.get(index)
        if by_key is None:
            raise UnknownIndex(self._schema.label, index, sorted(self._indexes))
        return by_key.get(key, _NOTHING)

    def find(self, keys: dict[str, object]) -> list[Any]:
        """Returns the objects that match all of `keys`, which maps index names to the key to look up."""
        ids, *others = sorted([self.under(index, key) for index, key in keys.items()], key=len)
        if others:
            ids = {item_id: None for item_id in ids if all(item_id in other for other in others)}
        return list(map(self.objects.__getitem__, ids))


_NOTHING: dict[str, None] = {}


def _drop(index: dict[object, dict[str, None]], key: object, object_id: str) -> None:
    bucket = index[key]
    del bucket[object_id]
    if not bucket:
        del index[key]


class State:
    """The committed state, with one table per kind.

    Args:
        verify: keep a digest of each object, so that `check_unmodified` can detect in-place changes.
    """

    def __init__(self, *, verify: bool = False) -> None:
        self.tables: dict[AnyKind, Table] = {kind: Table(kind) for kind in KINDS}
        self._digests: dict[tuple[AnyKind, str], bytes] | None = {} if verify else None

    def get[T: StoreObject](self, kind: type[T], object_id: str) -> T | None:
        """Returns an object by ID, or None."""
        return self.tables[kind].objects.get(object_id)

    def find[T: StoreObject](self, kind: type[T], **keys: object) -> list[T]:
        """Returns the objects of a kind that match every key. Each keyword names an index."""
        return self.tables[kind].find(keys) if keys else self.all(kind)

    def all[T: StoreObject](self, kind: type[T]) -> list[T]:
        """Returns all objects of a kind."""
        return list(self.tables[kind].objects.values())

    def put(self, item: StoreObject) -> StoreObject | None:
        """Adds or replaces an object, and returns the previous version."""
        kind = type(item)
        if self._digests is not None:
            self._check(kind, item.id)
            self._digests[kind, item.id] = _digest(item)
        return self.tables[kind].put(item)

    def remove(self, kind: AnyKind, object_id: str) -> StoreObject | None:
        """Removes and returns an object, if it exists."""
        if self._digests is not None:
            self._check(kind, object_id)
            self._digests.pop((kind, object_id), None)
        return self.tables[kind].remove(object_id)

    def counts(self) -> dict[Kind, int]:
        """Returns the number of objects of each kind."""
        return {kind: len(self.tables[kind].objects) for kind in KINDS}

    def check_unmodified(self, kinds: Iterable[Kind] = KINDS) -> None:
        """Checks that no stored object was modified in place. Does nothing unless `verify` is set.

        Raises:
            ObjectMutated: an object was modified in place.
        """
        for kind in kinds:
            for object_id in self.tables[kind].objects:
                self._check(kind, object_id)

    def _check(self, kind: AnyKind, object_id: str) -> None:
        item = self.tables[kind].objects.get(object_id)
        if self._digests is not None and item is not None and _digest(item) != self._digests[kind, object_id]:
            raise ObjectMutated(label(kind), object_id)


def _digest(item: StoreObject) -> bytes:
    return hashlib.blake2b(item.SerializeToString(deterministic=True), digest_size=16).digest()
