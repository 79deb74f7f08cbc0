"""The ``--filter`` option of the commands that list or prune objects."""

import argparse

from orch_cli.errors import UsageError
from orch_docker.filters import FilterKeys, Filters
from orch_proto.control_pb2 import Filter
from orch_proto.node_pb2 import PruneFilter


def add_filter_option(parser: argparse.ArgumentParser, keys: FilterKeys) -> None:
    """Adds ``-f`` and ``--filter`` with the given keys to a list command. `read_filters` parses them."""
    _add(parser, keys, ("-f", "--filter"), "show only what matches")


def add_prune_filter_option(parser: argparse.ArgumentParser, keys: FilterKeys) -> None:
    """Adds ``--filter`` with the given keys to a prune command. `read_prune_filter` parses it.

    As in Docker, the option has no short form there.
    """
    _add(parser, keys, ("--filter",), "remove only what matches")


def _add(parser: argparse.ArgumentParser, keys: FilterKeys, flags: tuple[str, ...], effect: str) -> None:
    text = f"{effect} (repeatable); the keys are {', '.join(sorted(keys))}"
    parser.add_argument(*flags, metavar="KEY=VALUE", action="append", default=[], help=text)
    parser.set_defaults(filter_keys=keys)


def read_filters(arguments: argparse.Namespace, keys: FilterKeys | None = None) -> Filters:
    """Parses a command's ``--filter KEY=VALUE`` options.

    `keys` are the valid filter keys. They default to the keys that the command's help lists.

    Raises:
        UsageError: a filter lacks its value.
        InvalidFilterError: a key or a value is unknown.
    """
    values: dict[str, list[str]] = {}
    for text in arguments.filter:
        key, _, value = text.partition("=")
        # An empty value often comes from an unset variable, and would select everything.
        if not value:
            raise UsageError(f"invalid filter {text!r}", "it has no value", "use KEY=VALUE")
        values.setdefault(key, []).append(value)
    return Filters(values, keys or arguments.filter_keys)


def read_prune_filter(arguments: argparse.Namespace) -> PruneFilter | None:
    """Parses a prune command's ``--filter`` options, or returns None if none were given.

    It raises the same errors as `read_filters`.
    """
    return read_filters(arguments).prune_filter() if arguments.filter else None


def take_for_manager(filters: Filters, *keys: str) -> list[Filter]:
    """Removes the given keys from `filters`, and returns them as API filters for the manager to apply.

    The command applies the remaining filters itself.
    """
    return [Filter(key=key, values=values) for key in keys if (values := filters.pop(key))]
