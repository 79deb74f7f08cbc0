"""Prints cluster objects as JSON, or as indented text for ``inspect --pretty``."""

import argparse
import base64
import json
from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from orch_cli.output.units import format_memory, format_time
from orch_model.enums import enum_word
from orch_proto import objects_pb2, specs_pb2, types_pb2
from orch_support.text import is_decimal
from orch_support.units import format_duration_ms, format_share, format_size_bytes


def _size(size_bytes: int) -> str:
    """Formats a size exactly if the result is short, such as ``1500M``, and otherwise rounds it."""
    exact = format_size_bytes(size_bytes)
    return exact if len(exact) <= len("1500M") else format_memory(size_bytes)


#: The fields that contain maps of user-defined keys and values, which are printed verbatim.
_MAPS: Final = ("labels", "Labels", "service_labels", "options", "Options", "driver_options", "sysctls")
_UNITS: Final[dict[str, Callable[[int], str]]] = {
    "_unix_ms": format_time,
    "_ms": format_duration_ms,
    "_bytes": _size,
}


@cache
def _enum_words() -> dict[str, str]:
    """Maps the name of each protobuf enum value to the word that users see, such as ``running``."""
    modules = (types_pb2, specs_pb2, objects_pb2)
    enums = (getattr(module, name) for module in modules for name in module.DESCRIPTOR.enum_types_by_name)
    return {name: enum_word(enum, value).replace("_", "-") for enum in enums for name, value in enum.items()}


def to_json(message: Message) -> dict[str, object]:
    """Converts a protobuf message to JSON values, keeping the original field names."""
    return MessageToDict(message, preserving_proto_field_name=True)


def add_json_option(parser: argparse.ArgumentParser) -> None:
    """Adds ``--format text|json``."""
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format (default: text)")


def print_json(value: object) -> None:
    """Prints a protobuf message, or plain values, as indented JSON."""
    print(json.dumps(to_json(value) if isinstance(value, Message) else value, indent=4, ensure_ascii=False))


def print_values(values: Sequence[dict[str, object]], *, pretty: bool) -> None:
    """Prints dictionaries as a JSON array, or as indented text if ``pretty`` is set."""
    if not pretty:
        print_json(values)
        return
    for index, value in enumerate(values):
        if index:
            print()
        print("\n".join(_mapping_lines(value, 0)))


def _in_words(key: str, value: object) -> tuple[str, object]:
    """Rewrites a field for ``inspect --pretty``, and returns the new (key, value).

    Times, durations, sizes and enum values become human-readable, and a unit suffix such as ``_ms`` is removed from the
    key. Other fields are unchanged.
    """
    if key == "nano_cpus" and is_decimal(str(value)):
        return "cpus", f"{int(str(value)) / 1e9:g}"
    if key in ("traffic", "cpu_share", "tolerance") and isinstance(value, float):
        return key, format_share(value)
    for suffix, convert in _UNITS.items():
        if key.endswith(suffix) and isinstance(value, list):
            return key.removesuffix(suffix), [_in_words(key, item)[1] for item in value]
        if key.endswith(suffix) and is_decimal(str(value)):
            return key.removesuffix(suffix), convert(int(str(value)))
    if isinstance(value, str):
        return key, _enum_words().get(value, value)
    return key, value


def _mapping_lines(fields: dict[str, object], depth: int, *, is_verbatim: bool = False) -> list[str]:
    if not is_verbatim:
        fields = dict(_in_words(key, item) for key, item in fields.items())
    indent = "  " * depth
    width = max((len(key) for key, item in fields.items() if not isinstance(item, dict | list)), default=0)
    lines = []
    for key, item in fields.items():
        label = (key if is_verbatim else key.replace("_", " ")) + ":"
        if isinstance(item, dict):
            lines += [indent + label, *_mapping_lines(item, depth + 1, is_verbatim=key in _MAPS)]
        elif key == "data" and not is_verbatim and (text := _decoded_text(str(item))):
            lines += [indent + label, *(f"{indent}  {line}" for line in text.splitlines())]
        elif isinstance(item, list):
            lines += [indent + label, *_list_lines(item, depth + 1)]
        else:
            lines.append(f"{indent}{label:<{width + 1}} {item}".rstrip())
    return lines


def _decoded_text(encoded: str) -> str:
    """Decodes a config's content from base64. Returns "" if the content is not text."""
    try:
        return base64.b64decode(encoded, validate=True).decode()
    except ValueError:
        return ""


def _list_lines(items: list[object], depth: int) -> list[str]:
    indent = "  " * depth
    lines = []
    for item in items:
        if isinstance(item, dict):
            inner = _mapping_lines(item, depth + 1)
            lines.append(f"{indent}- {inner[0].strip()}" if inner else f"{indent}-")
            lines.extend(inner[1:])
        else:
            lines.append(f"{indent}- {item}")
    return lines
