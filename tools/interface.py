"""Lists orch's public interface, and checks that the changelog names whatever has left it since the last release.

Usage: ``python tools/interface.py [--check | --record]``. Without an option, the interface is printed. ``--record``
stores it in tests/compatibility/interface.txt, for a release. ``--check`` compares it with that record.
"""

import argparse
import ast
import inspect
import pkgutil
import re
import sys
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from types import CodeType, FunctionType
from typing import Final, NamedTuple

from google.protobuf.descriptor import Descriptor

import orch
from orch_agent.daemon.options import option_parser
from orch_cli.command_table import GROUPS
from orch_cli.dispatch import describe_commands
from orch_cli.hosts.decisions import SSH_LABEL
from orch_cli.output.listing import Listing
from orch_cli.parser import global_parser
from orch_compose.attributes.top import TOP
from orch_compose.schema import Support, Table
from orch_model import labels
from orch_model.ingress.options import ROUTE_OPTIONS
from orch_model.volumes.policies import POLICIES
from orch_model.x_orch_settings import SETTINGS
from orch_proto.version import VERSION

ROOT: Final = Path(__file__).resolve().parents[1]
RECORD: Final = ROOT / "tests/compatibility/interface.txt"

#: The messages that commands print as JSON, by their module in `orch_proto`. The messages in them are followed.
_PRINTED_MESSAGES: Final = {
    "objects_pb2": ("Config", "Network", "Node", "Secret", "Service", "Stack", "Task"),
    "control_pb2": ("AuditRecord", "ClusterEvent", "ClusterInfoResponse", "DiffStackResponse", "PlanStackResponse"),
    "daemon_pb2": ("HostFirewallResponse", "NodeInfoResponse"),
    "node_pb2": ("ImageSummary",),
}
#: The modules and functions that write a command's JSON as dictionaries with literal keys.
_WRITTEN_JSON: Final = {
    "orch context inspect": ("orch_cli.commands.context",),
    "orch doctor": ("orch_cli.commands.doctor",),
    "orch inspect": (
        *("orch_cli.commands.inspect", "orch_cli.output.networks:members", "orch_docker.containers"),
        *("orch_docker.images", "orch_docker.networks", "orch_docker.nodes", "orch_docker.secrets_configs"),
        *("orch_docker.service_to_docker", "orch_docker.volumes"),
    ),
    "orch stack deploy": ("orch_cli.output.convergence:JsonProgress",),
    "orch events": ("orch_cli.commands.events",),
    "orch status": ("orch_cli.commands.status",),
    "orch team inspect": ("orch_cli.output.teams:team_document",),
    "orch version": ("orch_cli.commands.version",),
}


class Name(NamedTuple):
    """One name that a user's script, file or program may contain."""

    #: Such as ``flag`` or ``key``.
    kind: str
    #: The command, key, class, function or message that has the name, or "" if the name stands alone.
    owner: str
    name: str

    @property
    def full(self) -> str:
        """The name with its owner, such as ``orch stack rm --yes`` or ``Stacks.deploy``."""
        separator = " " if re.match(r"orchd?( |$)", self.owner) else "."
        return f"{self.owner}{separator}{self.name}" if self.owner else self.name


def _flags(command: str, parser: argparse.ArgumentParser) -> Iterator[Name]:
    for action in parser._actions:  # noqa: SLF001 - argparse has no public list of arguments
        if action.dest != "help":
            yield from (Name("flag", command, flag) for flag in action.option_strings)
        if action.option_strings:
            yield from (Name("value", f"{command} {action.option_strings[-1]}", str(c)) for c in action.choices or ())
    yield from (Name("filter", f"{command} --filter", key) for key in parser.get_default("filter_keys") or ())


def _global_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _global_names(constant)


def _listings(run: Callable[..., object]) -> Iterator[Listing[object]]:
    """Yields the listings that a command's function refers to, directly or through other functions of the CLI."""
    pending: list[object] = [run]
    seen = set()
    while pending:
        value = pending.pop()
        if isinstance(value, partial):
            pending += [value.func, *value.args, *value.keywords.values()]
        elif isinstance(value, Listing):
            yield value
        elif isinstance(value, FunctionType) and value.__module__.startswith("orch_cli") and value not in seen:
            seen.add(value)
            module = sys.modules[value.__module__]
            pending += [getattr(module, name, None) for name in _global_names(value.__code__)]


def commands() -> Iterator[Name]:
    """Yields the commands of ``orch`` under all their spellings, their flags and columns, and ``orchd``'s flags."""
    yield from _flags("orch", global_parser())
    yield from _flags("orchd", option_parser())
    for group_name, group in GROUPS.items():
        for name, command in group.commands.items():
            spellings = [f"{group_name} {word}" for word in (name, *command.aliases)]
            spellings += [*group.aliases, *command.shortcuts, *command.hidden_shortcuts]
            yield from (Name("command", "", f"orch {spelling}") for spelling in spellings)
    for group_name, name, parser in describe_commands(shortcuts=False)[1]:
        handler = pkgutil.resolve_name(f"orch_cli.commands.{GROUPS[group_name].commands[name].handler}")
        yield from _flags(f"orch {group_name} {name}", parser)
        for listing in _listings(handler.run):
            yield from (Name("field", f"orch {group_name} {name}", field) for field in listing.headers())


def _keys(table: Table, owner: str) -> Iterator[Name]:
    for key, attribute in table.items():
        if attribute.support is not Support.REFUSED:
            name = Name("key", owner, key)
            yield name
            yield from _keys(attribute.children or {}, name.full)


def stack_file_keys() -> Iterator[Name]:
    """Yields the keys that a stack file may have, orch's labels, and the options in the values of those labels."""
    yield from _keys(TOP, "")
    for setting in (*SETTINGS.values(), *POLICIES):
        yield Name("label", "", setting.label)
        yield from (Name("label", setting.label, part) for part in getattr(setting.syntax, "parts", ()))
    yield from (Name("label", SETTINGS["routes"].label, option) for option in ROUTE_OPTIONS)
    yield Name("label", "", SSH_LABEL)
    yield from (Name("label", "", label) for name, label in vars(labels).items() if name.endswith("_LABEL"))


def _parameters(owner: str, value: object) -> Iterator[Name]:
    if inspect.isfunction(value) or inspect.ismethod(value):
        parameters = inspect.signature(value, annotation_format=Format.STRING).parameters.values()
        by_name = (each for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY))
        yield from (Name("parameter", owner, each.name) for each in by_name if each.name != "self")


def python_names() -> Iterator[Name]:
    """Yields the names in ``orch.__all__``, the public members of its classes, and the parameters of functions."""
    for name in orch.__all__:
        value = getattr(orch, name)
        yield Name("python", "", name)
        yield from _parameters(name, value)
        members = set()
        for base in getattr(value, "__mro__", ()):
            is_shared_by_all_errors = base is orch.OrchError and base is not value
            if base.__module__.startswith("orch") and not is_shared_by_all_errors:
                members.update(vars(base), getattr(base, "__static_attributes__", ()))
                members.update(get_annotations(base, format=Format.STRING))
        for member in members:
            if not member.startswith("_"):
                yield Name("python", name, member)
                yield from _parameters(f"{name}.{member}", getattr(value, member, None))


def _literal_keys(source: str) -> Iterator[object]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Dict):
            yield from (key.value for key in node.keys if isinstance(key, ast.Constant))
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
            yield getattr(node.slice, "value", None)


def json_fields() -> Iterator[Name]:
    """Yields the fields and enum values in the JSON that commands print, apart from the columns of lists."""
    pending: list[Descriptor] = []
    for module, messages in _PRINTED_MESSAGES.items():
        pending += [getattr(import_module(f"orch_proto.{module}"), message).DESCRIPTOR for message in messages]
    seen = set()
    while pending:
        message = pending.pop()
        if message in seen:
            continue
        seen.add(message)
        pending += [field.message_type for field in message.fields if field.message_type]
        if not message.GetOptions().map_entry:
            yield Name("message", "", message.name)
            yield from (Name("field", message.name, field.name) for field in message.fields)
        for enum in (field.enum_type for field in message.fields if field.enum_type):
            yield from (Name("value", "", value.name) for value in enum.values)
    for command, places in _WRITTEN_JSON.items():
        for place in places:
            keys = _literal_keys(inspect.getsource(pkgutil.resolve_name(place)))
            yield from (Name("field", command, key) for key in keys if isinstance(key, str) and key.isidentifier())


def metrics() -> Iterator[Name]:
    """Yields the metrics in their reference page, which a test compares with what a cluster serves."""
    page = (ROOT / "docs/reference/metrics.md").read_text("utf-8")
    yield from (Name("metric", "", name) for name in re.findall(r"`((?:orch|container|machine)_\w+)`", page))


def interface() -> set[Name]:
    """Returns all public names of the code that is imported."""
    return {*commands(), *stack_file_keys(), *python_names(), *json_fields(), *metrics()}


def as_text(names: set[Name]) -> str:
    """Returns one sorted line for each name, with tabs between its kind, its owner and the name itself."""
    return "".join("\t".join(name) + "\n" for name in sorted(names))


def read_record(text: str) -> tuple[str, set[Name]]:
    """Returns the version in the first line of a record, and the names in the other lines."""
    version, *lines = text.splitlines()
    return version, {Name(*line.split("\t")) for line in lines}


def entries_since(version: str, changelog: str) -> list[set[str]]:
    """Returns the code spans of each table row, list item and paragraph that the changelog has above a version.

    Raises:
        ValueError: the changelog has no section for the version.
    """
    newer, *older = re.split(rf"(?m)^## {re.escape(version)}$", changelog)
    if not older:
        raise ValueError(f"CHANGELOG.md has no section for {version}")
    return [set(re.findall(r"`([^`]+)`", entry)) for entry in re.split(r"\n(?=[-|\n])", newer)]


def unannounced(recorded: set[Name], current: set[Name], entries: list[set[str]]) -> list[Name]:
    """Returns the recorded names that have disappeared, and that no entry of the changelog names.

    An entry must have the full name as one code span, or else the owner and the name as two. A name that went together
    with its owner, such as a flag of a removed command, needs no entry of its own.
    """
    gone = recorded - current
    gone_owners = {name.full for name in gone} - {name.full for name in current}
    return sorted(
        name
        for name in gone
        if name.owner not in gone_owners
        and not any(name.full in spans or {name.owner, name.name} <= spans for spans in entries)
    )


def main() -> None:
    """Prints, records or checks the interface."""
    match sys.argv[1:]:
        case []:
            sys.stdout.write(as_text(interface()))
        case ["--record"] if ".dev" in VERSION:
            sys.exit(f"interface: {VERSION} is not a release; set the version in proto/orch_proto/version.py first")
        case ["--record"]:
            RECORD.write_text(f"{VERSION}\n{as_text(interface())}", encoding="utf-8")
        case ["--check"]:
            version, recorded = read_record(RECORD.read_text("utf-8"))
            entries = entries_since(version, (ROOT / "CHANGELOG.md").read_text("utf-8"))
            if names := unannounced(recorded, interface(), entries):
                problem = f"interface: these names of {version} are gone; restore them, or give each one's replacement"
                lines = [f"  {name.kind} `{name.full}`" for name in names]
                sys.exit("\n".join([f"{problem} in CHANGELOG.md, above the section of {version}:", *lines]))
        case unknown:
            sys.exit(f"interface: unknown arguments {unknown}: the options are --check and --record")


if __name__ == "__main__":
    main()
