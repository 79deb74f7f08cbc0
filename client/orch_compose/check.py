"""Validates a stack file's keys and value types against the tables in ``attributes``.

Each file is checked before merging, so that every message points to a line that the user wrote.
"""

from orch_compose.attributes.from_settings import PORT_CHECK, ROUTE, VOLUME_X_ORCH, X_ORCH
from orch_compose.attributes.service import HEALTHCHECK
from orch_compose.attributes.top import TOP
from orch_compose.schema import Attribute, Shape, Support, Table, find
from orch_compose.syntax.nodes import ListNode, MapNode, Mark, Node, ScalarNode, describe, is_null, to_plain
from orch_compose.syntax.report import Report
from orch_model.ingress.options import ROUTE_OPTIONS
from orch_model.old_keys import NEW_NAMES, old_key_problem
from orch_support.text import did_you_mean

_SHAPE_NAMES = {
    Shape.SCALAR: "a single value",
    Shape.LIST: "a list",
    Shape.PAIRS: "a mapping of names to values",
    Shape.TABLE: "a mapping",
    Shape.NAMED: "a mapping of names",
    Shape.ENTRIES: "a list of mappings",
}


def check_file(root: MapNode, report: Report) -> None:
    """Validates a parsed stack file, and adds each unknown or unsupported key and wrongly typed value to `report`."""
    if "services" not in root.entries:
        services = [
            key
            for key, value in root.entries.items()
            if isinstance(value, MapNode) and {"image", "build"} & value.entries.keys()
        ]
        if any(find(TOP, key) is None for key in services):
            why = "this looks like the legacy version 1 format"
            report.error(root.mark, "", "`services:` is missing", why, "move the services under `services:`")
            return
    check_table(root, TOP, "", report)


def check_table(node: MapNode, table: Table, path: str, report: Report) -> None:
    """Validates the keys and values of a YAML mapping against the attributes in `table`, recursively.

    Problems are added to `report`. `path` is the mapping's position in the file, such as ``services.web``, or "" for
    the top level.
    """
    for key, value in node.entries.items():
        where = f"{path}.{key}" if path else key
        attribute = find(table, key)
        mark = node.mark_of(key)
        if problem := old_key_problem(key, table):
            report.error(mark, where, problem)
            continue
        if attribute is None:
            report.error(mark, where, "the key is unknown", "Compose has no such attribute here", _advice(key, table))
            continue
        if key == "x-orch" and key not in table:
            report.warn(mark, where, "has no effect here", "", "move it into a service, beside `image`")
        if _check_support(attribute, value, where, mark, report) and not is_null(value):
            check_shape(value, attribute, where, mark, report)


def _advice(key: str, table: Table) -> str:
    """Returns the hint for an error about an unknown key.

    The hint says where the key belongs if it is valid elsewhere in a stack file. Otherwise it suggests a similar key,
    lists the known keys, or advises removing the key.
    """
    name = NEW_NAMES.get(key, key)
    if name in X_ORCH:
        return "move it to the service's x-orch" + (f", as {name}" if name != key else "")
    if key in VOLUME_X_ORCH:
        return "move it to the x-orch of a volume in the top-level `volumes:`"
    if table is X_ORCH and name in ROUTE_OPTIONS:
        return f"move it into a route: routes: [{{host: shop.example.com, {name}: ...}}]"
    if table is HEALTHCHECK and key in PORT_CHECK:
        return "move it to x-orch.healthcheck"
    if table is PORT_CHECK and key in HEALTHCHECK:
        return "move it to the service's healthcheck, outside x-orch"
    known = [each for each in table if each != "x-"]
    is_too_long_to_list = len(known) > 12 and table not in (X_ORCH, ROUTE)
    otherwise = "remove it" if is_too_long_to_list else f"known keys: {', '.join(known)}"
    return did_you_mean(key, known) or otherwise


def _check_support(attribute: Attribute, value: Node, path: str, mark: Mark, report: Report) -> bool:
    """Reports an error for an attribute that orch refuses, or a warning for an attribute that orch ignores.

    Returns whether the caller should also validate the type of the attribute's value.
    """
    if attribute.support is Support.REFUSED:
        if to_plain(value):  # A refused attribute with an empty or false value asks for nothing, so it is allowed.
            report.error(mark, path, "not supported", "", attribute.note or "remove it")
        return False
    if attribute.support is Support.WARNED:
        report.warn(mark, path, "has no effect", attribute.note)
    return attribute.shape is not Shape.ANY


def check_shape(node: Node, attribute: Attribute, path: str, mark: Mark, report: Report) -> None:
    """Reports an error if a non-null value has a YAML type that its attribute does not allow.

    Lists and mappings are checked recursively.
    """
    shape = attribute.shape
    if Shape.ANY in shape:
        return
    if isinstance(node, ScalarNode):
        if Shape.SCALAR not in shape:
            _report_wrong_type(node, shape, path, mark, report)
    elif isinstance(node, ListNode):
        _check_list(node, attribute, path, mark, report)
    else:
        _check_mapping(node, attribute, path, mark, report)


def _check_list(node: ListNode, attribute: Attribute, path: str, mark: Mark, report: Report) -> None:
    shape = attribute.shape
    if not shape & (Shape.LIST | Shape.ENTRIES):
        _report_wrong_type(node, shape, path, mark, report)
        return
    for index, item in enumerate(node.items):
        where = f"{path}[{index}]"
        is_valid_scalar = Shape.LIST in shape and isinstance(item, ScalarNode) and not is_null(item)
        if isinstance(item, MapNode) and Shape.ENTRIES in shape and attribute.children is not None:
            check_table(item, attribute.children, where, report)
        elif not is_valid_scalar:
            hint = "quote values that contain `: `" if isinstance(item, MapNode) else ""
            expected = "a single value" if Shape.LIST in shape else "a mapping"
            report.error(item.mark, where, f"expected {expected}", f"got {describe(item)}", hint)


def _check_mapping(node: MapNode, attribute: Attribute, path: str, mark: Mark, report: Report) -> None:
    shape = attribute.shape
    children = attribute.children
    if Shape.TABLE in shape and children is not None:
        check_table(node, children, path, report)
        return
    if not shape & (Shape.PAIRS | Shape.NAMED):
        _report_wrong_type(node, shape, path, mark, report)
        return
    for key, value in node.entries.items():
        where = f"{path}.{key}"
        is_valid_scalar = is_null(value) or (isinstance(value, ScalarNode) and Shape.PAIRS in shape)
        if isinstance(value, MapNode) and Shape.NAMED in shape and children is not None:
            check_table(value, children, where, report)
        elif isinstance(value, ListNode) and Shape.MULTI in shape:
            _check_list(value, attribute, where, mark, report)
        elif not is_valid_scalar and not key.startswith("x-"):
            expected = "a single value" if Shape.PAIRS in shape else "a mapping"
            report.error(node.mark_of(key), where, f"expected {expected}", f"got {describe(value)}")


def _report_wrong_type(node: Node, shape: Shape, path: str, mark: Mark, report: Report) -> None:
    expected = " or ".join(_SHAPE_NAMES[single] for single in Shape if single in shape and single in _SHAPE_NAMES)
    report.error(mark, path, f"expected {expected}", f"got {describe(node)}", value=node)
