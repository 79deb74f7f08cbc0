"""Transactions, which see the committed state, earlier transactions of their batch, and their own writes.

Written objects carry `PENDING_VERSION`, because their real version is a log index that is not known yet. An update
based on such an object applies only if the same entry wrote that version (see `changes.py`).
"""

from dataclasses import dataclass, field
from typing import cast

from orch_manager.store.errors import DuplicateId, NameTaken, ObjectMutated, ObjectNotFound, VersionConflict
from orch_manager.store.schema import KINDS, SCHEMA, AnyKind, StoreObject, T, copy_of, label, wrap
from orch_manager.store.tables import StoreReader, Table
from orch_proto.objects_pb2 import (
    CHANGE_ACTION_CREATE,
    CHANGE_ACTION_DELETE,
    CHANGE_ACTION_UPDATE,
    ChangeAction,
    StoreChange,
    StoreChanges,
)

#: The placeholder version of an object whose log entry has no index yet.
PENDING_VERSION = 2**64 - 1


class PendingState:
    """An overlay of uncommitted, reversible changes on top of another state."""

    def __init__(self, base: StoreReader) -> None:
        self._base = base
        self._tables: dict[AnyKind, Table] = {}
        #: The IDs that the overlay overrides. One that is missing from its table has been deleted.
        self._covered: dict[AnyKind, set[str]] = {kind: set() for kind in KINDS}

    def get(self, kind: type[T], object_id: str) -> T | None:
        """Returns an object by ID, or None. It is shared and must not be modified."""
        if object_id in self._covered[kind]:
            return cast("T | None", self._tables[kind].objects.get(object_id))
        return self._base.get(kind, object_id)

    def find(self, kind: type[T], **keys: object) -> list[T]:
        """Returns the objects that match every key."""
        covered = self._covered[kind]
        found = self._base.find(kind, **keys)
        if not covered:
            return found
        table = self._tables[kind]
        pending = table.find(keys) if keys else list(table.objects.values())
        return [item for item in found if item.id not in covered] + pending

    def all(self, kind: type[T]) -> list[T]:
        """Returns all objects of a kind."""
        return self.find(kind)

    def set(self, kind: AnyKind, object_id: str, item: StoreObject | None) -> "Undo":
        """Stores an object, or deletes it if `item` is None. Returns an undo record."""
        table = self._tables.setdefault(kind, Table(kind))
        covered = self._covered[kind]
        undo = Undo(kind, object_id, object_id in covered, table.objects.get(object_id))
        covered.add(object_id)
        if item is None:
            table.remove(object_id)
        else:
            table.put(item)
        return undo

    def take_back(self, undo: "Undo") -> None:
        """Reverts a `set`. Changes must be reverted in reverse order."""
        table = self._tables[undo.kind]
        if undo.item is None:
            table.remove(undo.object_id)
        else:
            table.put(undo.item)
        if not undo.was_covered:
            self._covered[undo.kind].discard(undo.object_id)


@dataclass(frozen=True, slots=True)
class Undo:
    """What an overlay held before a change."""

    kind: AnyKind
    object_id: str
    was_covered: bool
    item: StoreObject | None


@dataclass(slots=True)
class Transaction:
    """What a function given to `Store.update` reads and writes through. Not to be used after that function returned."""

    _overlay: PendingState
    _now_unix_ms: int
    changes: StoreChanges = field(default_factory=StoreChanges)
    _undo: list[Undo] = field(default_factory=list)

    @property
    def now_unix_ms(self) -> int:
        """The time that this transaction's writes carry."""
        return self._now_unix_ms

    @property
    def written(self) -> set[tuple[AnyKind, str]]:
        """The kind and ID of every object that this transaction creates, updates or deletes."""
        return {(undo.kind, undo.object_id) for undo in self._undo}

    def get(self, kind: type[T], object_id: str) -> T | None:
        """The object with an id, own writes included. Shared with all readers: not to be edited."""
        return self._overlay.get(kind, object_id)

    def find(self, kind: type[T], **keys: object) -> list[T]:
        """The objects that stand under every key, own writes included. Not to be edited.

        Raises:
            UnknownIndex: the kind has no index of that name.
        """
        return self._overlay.find(kind, **keys)

    def all(self, kind: type[T]) -> list[T]:
        """Every object of a kind, own writes included. Not to be edited."""
        return self._overlay.all(kind)

    def edit(self, kind: type[T], object_id: str) -> T:
        """Returns a copy of an object to modify and pass to `update`.

        Raises:
            ObjectNotFound: the object does not exist.
        """
        current = self._overlay.get(kind, object_id)
        if current is None:
            raise ObjectNotFound(label(kind), object_id)
        return copy_of(current)

    def create(self, item: StoreObject) -> None:
        """Adds an object. The store sets its `meta`.

        Raises:
            ValueError: it has no ID.
            DuplicateId: its ID is in use.
            NameTaken: its name is in use.
        """
        kind = type(item)
        if not item.id:
            raise ValueError(f"cannot create a {label(kind)} without an ID")
        if self._overlay.get(kind, item.id) is not None:
            raise DuplicateId(label(kind), item.id)
        self._check_unique(kind, item)
        fresh = copy_of(item)
        fresh.meta.Clear()
        fresh.meta.created_at_unix_ms = self._now_unix_ms
        self._put(kind, fresh, CHANGE_ACTION_CREATE, base_version=0)

    def update(self, item: StoreObject, *, created_at_unix_ms: int = 0) -> None:
        """Replaces an object with a modified copy, provided that the version in the copy's `meta` is current.

        The creation time is preserved, unless `created_at_unix_ms` corrects it after a clock step.

        Raises:
            ObjectNotFound: the object does not exist.
            VersionConflict: the object has changed since that version.
            NameTaken: its new name is in use.
            ObjectMutated: `item` is the stored object instead of a copy.
        """
        kind = type(item)
        current = self._overlay.get(kind, item.id)
        if current is None:
            raise ObjectNotFound(label(kind), item.id)
        if current is item:
            raise ObjectMutated(label(kind), item.id)
        base_version = item.meta.version_index
        if base_version != current.meta.version_index:
            raise VersionConflict(label(kind), item.id)
        self._check_unique(kind, item)
        fresh = copy_of(item)
        fresh.meta.CopyFrom(current.meta)
        fresh.meta.created_at_unix_ms = created_at_unix_ms or current.meta.created_at_unix_ms
        self._put(kind, fresh, CHANGE_ACTION_UPDATE, base_version=base_version)

    def delete(self, kind: type[T], object_id: str) -> None:
        """Deletes an object.

        Raises:
            ObjectNotFound: the object does not exist.
        """
        if self._overlay.get(kind, object_id) is None:
            raise ObjectNotFound(label(kind), object_id)
        self._undo.append(self._overlay.set(kind, object_id, None))
        self.changes.changes.add(action=CHANGE_ACTION_DELETE, kind=SCHEMA[kind].number, id=object_id)

    def roll_back(self) -> None:
        """Reverts every write. Called by the store."""
        while self._undo:
            self._overlay.take_back(self._undo.pop())

    def _put(self, kind: AnyKind, fresh: StoreObject, action: ChangeAction.ValueType, *, base_version: int) -> None:
        fresh.meta.updated_at_unix_ms = self._now_unix_ms
        fresh.meta.version_index = base_version
        change: StoreChange = self.changes.changes.add(action=action)
        wrap(fresh, change.object)
        fresh.meta.version_index = PENDING_VERSION
        self._undo.append(self._overlay.set(kind, fresh.id, fresh))

    def _check_unique(self, kind: type[T], item: T) -> None:
        schema = SCHEMA[kind]
        for index in schema.unique:
            for key in schema.indexes[index](item):
                for holder in self._overlay.find(kind, **{index: key}):
                    if holder.id != item.id:
                        raise NameTaken(schema.label, str(key), holder.id)
