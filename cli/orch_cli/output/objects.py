"""Prints cluster objects as JSON, or as indented text for ``inspect --pretty``."""

from __future__ import annotations

import argparse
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
    """Returns a size exactly if that takes few digits, and otherwise rounded."""
    exact = format_size_bytes(size_bytes)
    return exact if len(exact) <= len("1500M") else format_memory(size_bytes)


#: The fields whose keys and values the user chose.
_MAPS: Final = ("labels", "Labels", "service_labels", "options", "Options", "driver_options", "sysctls")
_UNITS: Final[dict[str, Callable[[int], str]]] = {
    "_unix_ms": format_time,
    "_ms": format_duration_ms,
    "_bytes": _size,
}


@cache
def _enum_words() -> dict[str, str]:
    """Returns the words for the names of all enum values."""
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
        print("\n".join(_pretty(value, 0)))


def _in_words(key: str, value: object) -> tuple[str, object]:
    """Returns a field with a time, duration, size or enum value as people write it."""
    if key == "nano_cpus" and is_decimal(str(value)):
        return "cpus", f"{int(str(value)) / 1e9:g}"
    if key in ("traffic", "cpu_share", "tolerance") and isinstance(value, float):
        return key, format_share(value)
    for suffix, convert in _UNITS.items():
        if key.endswith(suffix) and isinstance(value, list):
            return key.removesuffix(suffix), [_in_words(key, item)[1] for item in value]
        if key.endswith(suffix) and is_decimal(str(value)):
            return key.removesuffix(suffix), convert(int(str(value)))
    return key, _enum_words().get(value, value) if isinstance(value, str) else value


def _pretty(value: object, depth: int, parent: str = "") -> list[str]:
    lines = []
    indent = "  " * depth
    if isinstance(value, dict):
        value = value if parent in _MAPS else dict(_in_words(str(key), item) for key, item in value.items())
        width = max((len(str(key)) for key, item in value.items() if not isinstance(item, dict | list)), default=0)
        for key, item in value.items():
            label = str(key) if parent in _MAPS else str(key).replace("_", " ")
            if isinstance(item, dict | list) and item:
                lines.append(f"{indent}{label}:")
                lines.extend(_pretty(item, depth + 1, str(key)))
            else:
                lines.append(f"{indent}{label + ':':<{width + 1}} {'' if item in ({}, []) else item}".rstrip())
    elif isinstance(value, list):
        for item in value:
            if isinstance(item, dict):
                inner = _pretty(item, depth + 1)
                lines.append(f"{indent}- {inner[0].strip()}" if inner else f"{indent}-")
                lines.extend(inner[1:])
            else:
                lines.append(f"{indent}- {item}")
    else:
        lines.append(f"{indent}{value}")
    return lines
