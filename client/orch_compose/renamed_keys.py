"""Replaces the old names of renamed keys in a stack file with their new names.

`orch_model.renamed_keys` lists the keys. Each file is converted before ``extends`` and merging, so that a file can
override a key that another file has under its old name.
"""

from dataclasses import replace

from orch_compose.attributes.from_settings import X_ORCH
from orch_compose.paths import change_entries, each_named
from orch_compose.schema import Table
from orch_compose.syntax.nodes import ListNode, MapNode, Node
from orch_model.renamed_keys import current_key


def with_current_keys(root: MapNode) -> MapNode:
    """Returns a copy of a validated stack file in which each renamed key has its new name.

    Only the ``x-orch`` settings of services are searched, because all renamed keys are there.
    """

    def in_service(service: MapNode) -> Node:
        return change_entries(service, {"x-orch": lambda settings: _renamed(settings, X_ORCH)})

    return change_entries(root, {"services": each_named(in_service)})


def _renamed(node: Node, table: Table) -> Node:
    """Returns a copy of a mapping with old key names replaced by new ones, including in nested mappings and lists.

    `table` lists the mapping's valid keys. The old names are recorded in ``written_as``, for error messages.
    """
    if not isinstance(node, MapNode):
        return node
    names = {current_key(written, table): written for written in node.entries}
    entries = {key: node.entries[written] for key, written in names.items()}
    for key in entries.keys() & table.keys():
        entries[key] = _renamed_value(entries[key], table[key].children or {})
    marks = {key: node.mark_of(written) for key, written in names.items()}
    old_names = {key: written for key, written in names.items() if key != written}
    return MapNode(entries, node.mark, marks, node.tag, old_names)


def _renamed_value(value: Node, table: Table) -> Node:
    if isinstance(value, ListNode):
        return replace(value, items=[_renamed(item, table) for item in value.items])
    return _renamed(value, table)
