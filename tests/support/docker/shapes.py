"""Reduces JSON documents to their keys and types."""

from collections.abc import Iterator
from pathlib import Path

#: Objects whose keys are data, such as label or network names.
MAPS = frozenset({"Labels", "Options", "Attributes", "Networks", "networks", "Containers", "Ports", "ExposedPorts"})
TYPES = {dict: "object", list: "list", str: "string", bool: "bool", int: "number", float: "number", type(None): "null"}


def fields(value: object, path: str = "$") -> Iterator[str]:
    """Yields ``PATH:TYPE`` for everything inside a value. ``*`` stands for the items of a list or map."""
    children: list[tuple[str, object]] = []
    if isinstance(value, dict):
        is_map = path.rpartition(".")[2] in MAPS
        children = [("*" if is_map else key, child) for key, child in value.items()]
    elif isinstance(value, list):
        children = [("*", child) for child in value]
    for key, child in children:
        yield f"{path}.{key}:{TYPES[type(child)]}"
        yield from fields(child, f"{path}.{key}")


def dockerd_fields(kind: str) -> set[str]:
    """Returns the recorded fields of one kind of document, except those that orch is known to omit."""
    lines = Path(__file__).with_name("dockerd-shapes.txt").read_text().splitlines()
    rows = [line.split()[1:] for line in lines if line.startswith(f"{kind} ")]
    assert rows, kind
    return {f"{parent}.{field}" for parent, *children in rows for field in children if not field.startswith("-")}


def missing_fields(expected: set[str], documents: list[object]) -> list[str]:
    """Returns the fields that no document has, or that one has with another type. A recorded null matches any type."""
    actual = {field for document in documents for field in fields(document)}
    keys = {field.rpartition(":")[0] for field in actual}
    mistyped = {field.rpartition(":")[0] for field in actual - expected if not field.endswith(":null")}

    def is_missing(field: str) -> bool:
        key, _, kind = field.rpartition(":")
        return key not in keys if kind == "null" else field not in actual or key in mistyped

    return sorted(filter(is_missing, expected))
