"""Gives the renamed keys in a stack file their new names. `orch_model.renamed_keys` lists them.

This happens in each file before ``extends`` and merging, so one file can override a key that another has under its old
name.
"""

from __future__ import annotations

from dataclasses import replace

from orch_compose.attributes.from_settings import X_ORCH
from orch_compose.paths import change_entries, each_named
from orch_compose.schema import Table
from orch_compose.syntax.nodes import ListNode, MapNode, Node
from orch_model.renamed_keys import current_key


def with_current_keys(root: MapNode) -> MapNode:
    """Returns a checked file with only the new names of keys. All renamed keys are below a service's ``x-orch``."""

    def in_service(service: MapNode) -> Node:
        return change_entries(service, {"x-orch": lambda settings: _renamed(settings, X_ORCH)})

    return change_entries(root, {"services": each_named(in_service)})


def _renamed(node: Node, table: Table) -> Node:
    """Renames the keys of a mapping that `table` describes, and of the mappings and lists of mappings in it."""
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
