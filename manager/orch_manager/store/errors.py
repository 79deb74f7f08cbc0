"""The errors of the store.

`Store.update` also raises the datastore's proposal errors. After `ProposalOutcomeUnknown`, the write may have been
applied. After any other error, nothing was written.
"""


class StoreError(Exception):
    """The base class of all store errors."""


class TransactionError(StoreError):
    """A transaction was rejected, and none of its changes were written."""


class ObjectNotFound(TransactionError):
    """The object to change or remove does not exist."""

    def __init__(self, kind: str, object_id: str) -> None:
        super().__init__(
            f"cannot change {kind} {object_id}: it does not exist or has been removed; list the {kind}s and try again"
        )


class DuplicateId(TransactionError):
    """An object cannot be created because another object of its kind has the same ID."""

    def __init__(self, kind: str, object_id: str) -> None:
        super().__init__(f"cannot create {kind} {object_id}: an object with this ID exists; use another ID")


class NameTaken(TransactionError):
    """Another object of the same kind has this name."""

    def __init__(self, kind: str, name: str, existing_id: str) -> None:
        self.kind = kind
        self.name = name
        #: The ID of the object that has the name.
        self.existing_id = existing_id
        super().__init__(
            f"cannot name a {kind} {name!r}: {kind} {existing_id} has this name; "
            f"choose another name, or remove that {kind} first"
        )


class VersionConflict(TransactionError):
    """An update was rejected because the object has changed since the writer read it."""

    def __init__(self, kind: str, object_id: str) -> None:
        super().__init__(
            f"cannot update {kind} {object_id}: it was changed since it was read; read it again and repeat the change"
        )


class TransactionTooLarge(TransactionError):
    """One transaction's changes exceed the size limit."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"cannot write {size_bytes} bytes in one transaction: the limit is {limit_bytes} bytes; "
            f"split the change, or make its configs and secrets smaller"
        )


class StoreBusy(StoreError):
    """A write was refused because the queue was full or it waited too long there. Nothing was written."""

    def __init__(self, why: str) -> None:
        super().__init__(f"cannot write to the store: {why}; nothing was written, try again later")


class StorePaused(StoreBusy):
    """The write timed out while a migration had paused the store. Nothing was written."""


class SnapshotUnreadable(StoreError):
    """A snapshot is incomplete or was written by a newer version."""

    def __init__(self, why: str) -> None:
        super().__init__(
            f"cannot restore the store from its snapshot: {why}; "
            f"start the version of orch that wrote it, or a newer one"
        )


class ObjectMutated(StoreError):
    """A stored object was modified in place, which is a bug."""

    def __init__(self, kind: str, object_id: str) -> None:
        super().__init__(
            f"{kind} {object_id} was edited in place: objects of the store are shared by all readers; edit a copy "
            f"(`Transaction.edit`) and hand that to `Transaction.update`"
        )


class UnknownIndex(StoreError):
    """A lookup used an undeclared index, which is a bug."""

    def __init__(self, kind: str, index: str, known: list[str]) -> None:
        super().__init__(f"{kind} has no index {index!r}: it has {', '.join(known)}; declare it in schema.py")
