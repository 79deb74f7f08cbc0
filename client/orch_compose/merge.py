"""Merges stack files according to section 13 of the Compose Specification. Later files win.

Two YAML tags change the rules: ``!reset`` removes a value, and ``!override`` replaces it without merging.
"""

import posixpath
from collections.abc import Callable

from orch_compose.attributes.service import SERVICE
from orch_compose.attributes.top import TOP
from orch_compose.schema import Attribute, Merge, Shape, Table, find, supported
from orch_compose.syntax.nodes import ListNode, MapNode, Node, ScalarNode, is_null
from orch_compose.syntax.short_forms import parse_ports, split_extra_host
from orch_compose.syntax.yaml_reader import OVERRIDE, RESET
from orch_model.services.container_settings import SECRETS_DIRECTORY
from orch_model.volumes.short_syntax import parse_volume

_ANY_ADDRESS = "0.0.0.0"  # noqa: S104 - only compared
_PLAIN = supported(Shape.ANY)


def merge_files(roots: list[MapNode]) -> MapNode:
    """Merges parsed stack files into one tree, with later files overriding earlier ones.

    Values keep their original source locations.
    """
    merged = _drop_reset(roots[0])
    for root in roots[1:]:
        merged = _merge_table(merged, root, TOP)
    return merged


def merge_service(base: MapNode, later: MapNode) -> MapNode:
    """Merges the service definition `later` over `base`, as ``extends`` requires.

    The ``!reset`` tags of `later` stay in the result, so that they also apply when the files are merged afterwards.
    """
    return _with_resets(_merge_table(_drop_reset(base), later, SERVICE), later)


def _with_resets(merged: MapNode, later: MapNode) -> MapNode:
    entries = dict(merged.entries)
    for key, value in later.entries.items():
        present = entries.get(key)
        if value.tag == RESET:
            entries[key] = value
        elif isinstance(value, MapNode) and isinstance(present, MapNode):
            entries[key] = _with_resets(present, value)
    return MapNode(entries, merged.mark, merged.key_marks, later.tag)


def _drop_reset(node: MapNode) -> MapNode:
    """Returns a copy of a mapping without the entries tagged ``!reset``, including those in nested mappings."""
    entries: dict[str, Node] = {}
    for key, value in node.entries.items():
        if value.tag != RESET:
            entries[key] = _unmerged(value)
    return MapNode(entries, node.mark, node.key_marks)


def _unmerged(node: Node) -> Node:
    """Prepares a value that is used whole instead of being merged, by dropping its entries tagged ``!reset``.

    There is no earlier value for these tags to remove.
    """
    return _drop_reset(node) if isinstance(node, MapNode) else node


def _merge_table(base: MapNode, later: MapNode, table: Table | None) -> MapNode:
    entries = dict(base.entries)
    marks = dict(base.key_marks)
    for key, value in later.entries.items():
        if value.tag == RESET:
            entries.pop(key, None)
            continue
        is_bare_key = is_null(value) and not value.tag
        if is_bare_key and key in entries:
            continue
        attribute = find(table or {}, key) or _PLAIN
        if key in entries:
            entries[key] = _merge_value(entries[key], value, attribute, key)
        else:
            entries[key] = _unmerged(value)
        is_replaced = value.tag == OVERRIDE or isinstance(value, ScalarNode)
        if is_replaced or key not in marks:
            marks[key] = later.mark_of(key)
    return MapNode(entries, base.mark, marks)


def _merge_value(base: Node, later: Node, attribute: Attribute, key: str) -> Node:  # noqa: PLR0911 - one return per rule
    if later.tag == OVERRIDE or attribute.merge is Merge.REPLACE or is_null(base):
        return _unmerged(later)
    if attribute.merge is Merge.BY_TARGET:
        return _merge_entries(base, later, lambda item: _absolute_target(item, key))
    if attribute.merge is Merge.BY_PORT:
        return _merge_entries(base, later, _port_key)
    if attribute.merge is Merge.LOGGING and _drivers_differ(base, later):
        return _unmerged(later)
    shape = attribute.shape
    if key == "build":
        base, later = _as_context(base), _as_context(later)
    if key == "extra_hosts":
        base, later = _as_hosts(base), _as_hosts(later)
    elif shape & (Shape.PAIRS | Shape.NAMED) and Shape.LIST in shape:
        base, later = as_pairs(base), as_pairs(later)
    if isinstance(base, MapNode) and isinstance(later, MapNode):
        if Shape.NAMED in shape:
            return _merge_named(base, later, attribute.children)
        return _merge_table(base, later, attribute.children)
    if isinstance(base, ListNode) or isinstance(later, ListNode):
        return _join(base, later)
    return later


def _merge_named(base: MapNode, later: MapNode, children: Table | None) -> MapNode:
    entries = dict(base.entries)
    marks = {**later.key_marks, **base.key_marks}
    for name, value in later.entries.items():
        present = entries.get(name)
        if value.tag == RESET:
            entries.pop(name, None)
        elif isinstance(present, MapNode) and isinstance(value, MapNode) and value.tag != OVERRIDE:
            entries[name] = _merge_table(present, value, children)
        elif present is None or not is_null(value):
            entries[name] = _unmerged(value)
    return MapNode(entries, base.mark, marks)


def _join(base: Node, later: Node) -> ListNode:
    """Concatenates two lists without duplicates. A scalar counts as a one-item list."""
    items: list[Node] = []
    seen: set[str] = set()
    for item in [*_items(base), *_items(later)]:
        if isinstance(item, ScalarNode):
            if item.text in seen:
                continue
            seen.add(item.text)
        items.append(item)
    return ListNode(items, base.mark)


def _items(node: Node) -> list[Node]:
    return node.items if isinstance(node, ListNode) else [node]


def _merge_entries(base: Node, later: Node, key_of: Callable[[Node], object]) -> Node:
    entries = {key_of(item): item for item in [*_items(base), *_items(later)]}
    return ListNode(list(entries.values()), base.mark)


def _text(node: MapNode, key: str) -> str:
    value = node.entries.get(key)
    return value.text if isinstance(value, ScalarNode) else ""


def _absolute_target(item: Node, section: str) -> object:
    target = _target_key(item)
    directory = SECRETS_DIRECTORY if section == "secrets" else "/"
    return posixpath.normpath(posixpath.join(directory, target)) if isinstance(target, str) else target


def _target_key(item: Node) -> object:
    """Returns the key by which a service's volume, secret or config entries are merged: the path in the container."""
    if isinstance(item, MapNode):
        return _text(item, "target") or _text(item, "source")
    if isinstance(item, ScalarNode):
        try:
            return parse_volume(item.text).target
        except ValueError:
            return item.text
    return id(item)


def _port_key(item: Node) -> object:
    """Returns the key by which ``ports`` entries are merged: (address, published port, target port, protocol).

    A port range or an invalid entry is identified by its text instead.
    """
    if isinstance(item, MapNode):
        return (
            _text(item, "host_ip") or _ANY_ADDRESS,
            _text(item, "published"),
            _text(item, "target"),
            _text(item, "protocol") or "tcp",
        )
    if isinstance(item, ScalarNode):
        try:
            ports = parse_ports(item.text)
        except ValueError:
            return item.text
        if len(ports) == 1:
            port = ports[0]
            return (port.host_ip or _ANY_ADDRESS, str(port.published or ""), str(port.target), port.protocol)
        return item.text
    return id(item)


def _drivers_differ(base: Node, later: Node) -> bool:
    drivers = {_text(node, "driver") for node in (base, later) if isinstance(node, MapNode)}
    return len(drivers - {""}) > 1


def _as_context(node: Node) -> Node:
    """Converts the short syntax ``build: PATH`` to ``{context: PATH}``. Other nodes are returned unchanged."""
    if isinstance(node, ScalarNode):
        return MapNode({"context": node}, node.mark, {"context": node.mark})
    return node


def as_pairs(node: Node) -> Node:
    """Converts a YAML list of ``NAME=value`` items to a mapping, in which a name without ``=`` has a null value.

    A node that is not a list is returned unchanged.
    """
    if not isinstance(node, ListNode):
        return node
    entries: dict[str, Node] = {}
    marks = {}
    for item in node.items:
        if isinstance(item, ScalarNode):
            name, equals, value = item.text.partition("=")
            entries[name] = ScalarNode(value if equals else None, value, item.mark)
            marks[name] = item.mark
    return MapNode(entries, node.mark, marks)


def _as_hosts(node: Node) -> Node:
    """Converts an ``extra_hosts`` list of ``name:address`` items to a mapping from names to lists of addresses."""
    if not isinstance(node, ListNode):
        return node
    hosts: dict[str, ListNode] = {}
    for item in node.items:
        if isinstance(item, ScalarNode):
            name, address = split_extra_host(item.text)
            hosts.setdefault(name, ListNode([], item.mark)).items.append(ScalarNode(address, address, item.mark))
    return MapNode(dict(hosts), node.mark)
