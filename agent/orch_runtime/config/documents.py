"""Converts documents that other tools write, such as seccomp profiles and CDI specifications, into typed structs.

Tools written in Go write an unset field as null or as an empty value. So null counts as missing, and an unknown key is
ignored if its value is empty, even where a struct forbids unknown keys.
"""

from __future__ import annotations

from functools import cache
from typing import Annotated

import msgspec
from msgspec.inspect import CollectionType, StructType, Type, UnionType, type_info

from orch_runtime.errors import InvalidConfig

#: A string without NUL.
Text = Annotated[str, msgspec.Meta(pattern=r"^[^\x00]*$")]
_type_info = cache(type_info)


def read_document[Struct: msgspec.Struct](document: object, struct: type[Struct], where: str) -> Struct:
    """Validates a parsed JSON or YAML document, and converts it into an instance of `struct`.

    Raises InvalidConfig, which names the document (`where`) and the invalid field.
    """
    try:
        return msgspec.convert(_without_unset(document, _type_info(struct)), struct)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise InvalidConfig(where, str(error)) from error


def _without_unset(value: object, expected: Type) -> object:
    if isinstance(expected, UnionType):
        for alternative in expected.types:
            value = _without_unset(value, alternative)
        return value
    if isinstance(expected, CollectionType) and isinstance(value, list):
        return [_without_unset(entry, expected.item_type) for entry in value]
    if isinstance(expected, StructType) and isinstance(value, dict):
        known = {field.encode_name: field.type for field in expected.fields}
        kept = {}
        for key, entry in value.items():
            if key in known and entry is not None:
                kept[key] = _without_unset(entry, known[key])
            elif entry:
                kept[key] = entry
        return kept
    return value
