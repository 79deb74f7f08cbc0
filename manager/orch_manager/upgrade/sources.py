"""The schema migration step that moves the stack files of orch 0.2.0 into the sources of their releases."""

from orch_manager.store.schema import copy_of
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import Stack


def move_stack_files(transaction: Transaction) -> None:
    """Keeps the text of each release for reading. It cannot be edited, because 0.2.0 did not store the variables."""
    for stack in transaction.all(Stack):
        edited = copy_of(stack)
        for release in (edited.current, *edited.history):
            if release.old_source:
                release.source.compose_files.add(path="stack.yml", text=release.old_source)
                release.ClearField("old_source")
        if edited != stack:
            transaction.update(edited)
